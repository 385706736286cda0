//! Classifies the mounts that keep data on one node, and derives the consequences for placement, updates and fencing.
//!
//! The leader and the agent must agree on these predicates, so they depend only on the spec.

use std::hash::Hasher;
use std::path::{Path, PathBuf};

use fnv::FnvHasher;
use serde::{Deserialize, Serialize};

use super::{ContainerSpec, Mode, Mount, MountKind, RolloutStrategy, ServiceSpec, VOLUME_SLOT, VolumeRule};
use crate::object::Slot;
use crate::{Name, ServiceId};

/// Host paths that expose the node itself rather than application data.
const SYSTEM_PATHS: &[&str] = &["/dev", "/proc", "/sys", "/etc/localtime", "/etc/timezone"];

/// First component of the name of a slot's anonymous volumes.
const ANONYMOUS: &str = "anon";

/// A kind of node-local storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LocalKind {
    /// A named volume on the node's disk.
    Named,
    /// A named volume of type `tmpfs`: its users share a node, but it pins none of them.
    Memory,
    /// The anonymous volumes of a slot, including those that the image declares with `VOLUME`.
    Anonymous,
    /// A writable bind mount of a host path.
    Bind,
}

impl LocalKind {
    /// Whether services can share it by name.
    #[must_use]
    pub const fn is_named(self) -> bool {
        matches!(self, Self::Named | Self::Memory)
    }

    /// For messages: `volume shop_data`, `host path /srv/db`.
    #[must_use]
    pub fn describe(self, name: &str) -> String {
        match self {
            Self::Named | Self::Memory => format!("volume {name}"),
            Self::Anonymous => "anonymous volumes".to_string(),
            Self::Bind => format!("host path {name}"),
        }
    }
}

impl Mount {
    /// The kind of node-local storage behind the mount; `None` for a tmpfs mount, a network file system, and a bind mount that is
    /// read-only or exposes a socket or a system path.
    fn local_kind(&self) -> Option<LocalKind> {
        match &self.kind {
            MountKind::Volume { name: None, .. } => Some(LocalKind::Anonymous),
            MountKind::Volume { device, .. } => match device.as_deref() {
                Some(device) if device.is_shared() => None,
                Some(device) if device.kind == "tmpfs" => Some(LocalKind::Memory),
                Some(_) | None => Some(LocalKind::Named),
            },
            MountKind::Bind { source, .. } => {
                let is_system = SYSTEM_PATHS.iter().any(|path| Path::new(source).starts_with(path));
                (!self.read_only && !is_system && !source.ends_with(".sock")).then_some(LocalKind::Bind)
            }
            MountKind::Tmpfs { .. } => None,
        }
    }
}

impl ContainerSpec {
    /// Returns whether a mount has this target, in which case an image `VOLUME` at that path creates no anonymous
    /// volume.
    #[must_use]
    pub fn mounts_at(&self, target: &str) -> bool {
        let shipped = self.project_mounts.iter().filter_map(super::ProjectMount::target);
        let images = self.image_mounts.iter().map(|mount| &mount.target);
        let mut targets = self
            .mounts
            .iter()
            .map(|mount| &mount.target)
            .chain(shipped)
            .chain(images);
        targets.any(|other| Path::new(other) == Path::new(target))
    }
}

impl ServiceSpec {
    /// Whether anonymous volumes pass to the slot's next replica. Each attempt of a job starts with new ones.
    #[must_use]
    pub fn keeps_anonymous_volumes(&self) -> bool {
        !self.mode.is_job() && !self.behavior.temporary_anonymous_volumes
    }

    /// Whether the anonymous volumes of each attempt of a job become deleted copies. Those of `run --rm` are temporary.
    #[must_use]
    pub fn has_recoverable_job_volumes(&self) -> bool {
        let removes_itself = self.is_one_off() && self.job.ttl.is_some();
        self.mode.is_job() && !self.behavior.temporary_anonymous_volumes && !removes_itself
    }

    /// Node-local storage of all containers, with its mount; the volumes that images declare have none.
    fn local_mounts(&self) -> impl Iterator<Item = (LocalKind, Option<&Mount>)> {
        let mounts = self.containers().flat_map(|container| &container.mounts);
        let of_images = self.placement.image_volumes.then_some((LocalKind::Anonymous, None));
        mounts
            .filter_map(|mount| Some((mount.local_kind()?, Some(mount))))
            .chain(of_images)
            .filter(|(kind, _)| *kind != LocalKind::Anonymous || self.keeps_anonymous_volumes())
    }

    /// Node-local storage with its name on the node: a volume name (which may contain [`VOLUME_SLOT`]), a host path, or an empty
    /// string for anonymous volumes. May contain duplicates.
    pub fn local_data(&self, namespace: &Name) -> impl Iterator<Item = (LocalKind, String)> {
        self.local_mounts().map(move |(kind, mount)| {
            let name = match mount.map(|mount| &mount.kind) {
                Some(MountKind::Volume {
                    name: Some(name),
                    node_name,
                    ..
                }) => node_name.clone().unwrap_or_else(|| format!("{namespace}_{name}")),
                Some(MountKind::Bind { source, .. }) => source.clone(),
                Some(MountKind::Volume { name: None, .. } | MountKind::Tmpfs { .. }) | None => String::new(),
            };
            (kind, name)
        })
    }

    /// The names of its node-local named volumes, as in [`Self::local_data`].
    pub fn local_volumes(&self, namespace: &Name) -> impl Iterator<Item = String> {
        let named = self.local_data(namespace).filter(|(kind, _)| kind.is_named());
        named.map(|(_, name)| name)
    }

    /// The names of the volumes that belong to the namespace, as in [`Self::local_data`]. Those with another name than
    /// `NAMESPACE_KEY` are excluded, because they may be shared.
    pub fn own_volumes(&self, namespace: &Name) -> impl Iterator<Item = String> {
        let mounts = self.containers().flat_map(|container| &container.mounts);
        mounts.filter_map(move |mount| {
            let MountKind::Volume { name, node_name, .. } = &mount.kind else {
                return None;
            };
            let own = format!("{namespace}_{}", name.as_ref()?);
            let actual = node_name.clone().unwrap_or_else(|| own.clone());
            (actual == own || actual == format!("{own}.{VOLUME_SLOT}")).then_some(actual)
        })
    }

    /// Whether replicas use any node-local storage.
    #[must_use]
    pub fn has_local_data(&self) -> bool {
        self.local_mounts().next().is_some()
    }

    /// Whether a slot waits for the node that has its data instead of moving.
    #[must_use]
    pub fn is_pinned(&self) -> bool {
        self.placement.volumes == VolumeRule::Stay && self.local_mounts().any(|(kind, _)| kind != LocalKind::Memory)
    }

    /// Returns whether a pinned slot writes data that no other slot of the service uses. Such an application cannot be
    /// assumed to tolerate a second process on its files.
    #[must_use]
    pub fn has_private_data(&self) -> bool {
        let replicas = match (self.mode, &self.autoscale) {
            (Mode::ReplicatedJob { .. } | Mode::GlobalJob, _) => return false,
            (Mode::Global, _) => 1,
            (Mode::Replicated { .. }, Some(autoscale)) => autoscale.max,
            (Mode::Replicated { replicas }, None) => replicas,
        };
        let is_per_slot = |mount: &Mount| matches!(&mount.kind, MountKind::Volume { node_name: Some(name), .. } if name.contains(VOLUME_SLOT));
        let is_private = |(kind, mount): (LocalKind, Option<&Mount>)| match kind {
            _ if mount.is_some_and(|mount| mount.read_only) => false,
            LocalKind::Named => replicas <= 1 || mount.is_some_and(is_per_slot),
            LocalKind::Anonymous | LocalKind::Bind => true,
            LocalKind::Memory => false,
        };
        self.placement.volumes == VolumeRule::Stay && self.local_mounts().any(is_private)
    }

    /// Returns whether a replica must exit before its replacement starts, regardless of the update order. A blue-green
    /// service is exempt: `apply` rejects it with private data, so it has had concurrent replicas and was scaled to
    /// one.
    #[must_use]
    pub fn is_single_writer(&self) -> bool {
        self.has_private_data() && !self.is_blue_green()
    }

    /// Whether updates or rollbacks run both revisions side by side.
    #[must_use]
    pub fn is_blue_green(&self) -> bool {
        let strategies = [&self.update.strategy, &self.rollback.strategy];
        strategies
            .iter()
            .any(|strategy| matches!(strategy, RolloutStrategy::BlueGreen { .. }))
    }
}

/// The common prefix of the anonymous volumes of a slot: `anon.SERVICE.SLOT.`. A service that is deleted and created again has a new
/// id and so new volumes, as after `docker compose down`.
#[must_use]
pub fn anonymous_prefix(service: ServiceId, slot: Slot) -> String {
    format!("{}{slot}.", anonymous_service_prefix(service))
}

/// The common prefix of the anonymous volumes of all slots of a service.
#[must_use]
pub fn anonymous_service_prefix(service: ServiceId) -> String {
    format!("{ANONYMOUS}.{service}.")
}

/// Returns the name of the anonymous volume of a slot's container at `target`; `container` is empty for the main
/// container.
#[must_use]
pub fn anonymous_volume(prefix: &str, container: &str, target: &str) -> String {
    let target: PathBuf = Path::new(target).components().collect();
    // FNV-1a, 64 bits: the name must not change between releases.
    let mut hasher = FnvHasher::default();
    hasher.write(format!("{container}:{}", target.display()).as_bytes());
    format!("{prefix}{:016x}", hasher.finish())
}

/// Whether [`anonymous_volume`] generated the name.
#[must_use]
pub fn is_anonymous_volume(name: &str) -> bool {
    let parts: Vec<&str> = name.split('.').collect();
    matches!(parts[..], [ANONYMOUS, service, _, hash] if service.parse::<ServiceId>().is_ok() && hash.len() == 16)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn spec(replicas: u32, mount: Value) -> ServiceSpec {
        let container = json!({ "image": "app:1", "mounts": [mount] });
        from_value(json!({ "mode": { "replicated": { "replicas": replicas } }, "template": { "containers": [{ "name": "main", "spec": container }] } }))
            .expect("a valid spec")
    }

    #[test]
    fn mounts_pin_and_serialize_updates_by_kind() {
        let volume = |more: Value| {
            let mut mount = json!({ "target": "/data", "type": "volume", "name": "data" });
            for (key, value) in more.as_object().expect("an object") {
                mount[key] = value.clone();
            }
            mount
        };
        let device = |kind: &str| volume(json!({ "device": { "type": kind, "device": "x" } }));
        let bind = |source: &str, read_only: bool| {
            json!({
                "target": "/data", "type": "bind", "source": source, "read_only": read_only,
                "create_host_path": true, "propagation": "rprivate",
            })
        };
        // Replicas, mount, pinned, single writer.
        for (replicas, mount, pinned, single) in [
            (1, volume(json!({})), true, true),
            (2, volume(json!({})), true, false),
            (2, volume(json!({ "node_name": "d.{{.Task.Slot}}" })), true, true),
            (1, volume(json!({ "read_only": true })), true, false),
            (2, volume(json!({ "name": null })), true, true),
            (1, device("ext4"), true, true),
            (1, device("nfs"), false, false),
            (1, device("tmpfs"), false, false),
            (1, bind("/srv/db", false), true, true),
            (1, bind("/system", false), true, true),
            (1, bind("/srv/db", true), false, false),
            (1, bind("/dev/dri", false), false, false),
            (1, bind("/var/run/docker.sock", false), false, false),
        ] {
            let mut spec = spec(replicas, mount.clone());
            assert_eq!((spec.is_pinned(), spec.is_single_writer()), (pinned, single), "{mount}");
            spec.placement.volumes = VolumeRule::Prefer;
            assert!(!spec.is_pinned() && !spec.is_single_writer(), "{mount}");
        }
    }

    #[test]
    fn anonymous_names_depend_on_container_and_normalized_target() {
        let prefix = anonymous_prefix(ServiceId(7), Slot::Index(1));
        let name = anonymous_volume(&prefix, "", "/a/b");
        assert!(is_anonymous_volume(&name) && !is_anonymous_volume("anon.data"));
        assert_eq!(name, anonymous_volume(&prefix, "", "/a//b/"));
        assert_ne!(name, anonymous_volume(&prefix, "", "/a@b"));
        assert_ne!(name, anonymous_volume(&prefix, "proxy", "/a/b"));
    }
}
