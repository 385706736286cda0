//! The node-local data of a service, its policies, and the consequences for placement, updates and fencing.
//!
//! The leader and the agent must agree on these predicates, so they depend only on the spec.

use std::borrow::Cow;

use super::{Mode, ServiceSpec};
use crate::slot::Slot;
use crate::spec::{
    Delivery, LocalKind, Mount, MountKind, ProjectMount, RolloutEngine, RolloutStrategy, SubmittedVolume, UpdateOrder,
    VOLUME_SLOT, VolumePolicy, VolumeRule,
};
use crate::{ByteSize, Name, NodeId};

impl ServiceSpec {
    /// Whether anonymous volumes pass to the slot's next replica. Each attempt of a job starts with new ones.
    #[must_use]
    pub fn keeps_anonymous_volumes(&self) -> bool {
        !self.mode.is_job() && !self.behavior.temporary_anonymous_volumes()
    }

    /// Whether the anonymous volumes of each attempt of a job become deleted copies. Those of `run --rm` are temporary.
    #[must_use]
    pub fn has_recoverable_job_volumes(&self) -> bool {
        let removes_itself = self.is_one_off() && self.job.ttl.is_some();
        self.mode.is_job() && !self.behavior.temporary_anonymous_volumes() && !removes_itself
    }

    /// Node-local storage of all containers, with its mount; the volumes that images declare have none.
    fn local_mounts(&self) -> impl Iterator<Item = (LocalKind, Option<&Mount>)> {
        let mounts = self.containers().flat_map(|container| &container.mounts);
        let of_images = self.placement.image_volumes.then_some((LocalKind::Anonymous, None));
        mounts
            .filter(|mount| {
                !mount.kind.node_name().is_some_and(|name| {
                    self.is_file_share(name) || self.is_attached_volume(name) || self.is_ephemeral_volume(name)
                })
            })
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
    /// `NAMESPACE_KEY` and no class are excluded, because they may be shared.
    pub fn own_volumes(&self, namespace: &Name) -> impl Iterator<Item = String> {
        let mounts = self.containers().flat_map(|container| &container.mounts);
        mounts.filter_map(move |mount| {
            let MountKind::Volume { name, node_name, .. } = &mount.kind else {
                return None;
            };
            let own = format!("{namespace}_{}", name.as_ref()?);
            let actual = node_name.clone().unwrap_or_else(|| own.clone());
            let has_class = self
                .volume_policies
                .iter()
                .any(|policy| policy.class.is_some() && Some(&policy.volume) == name.as_ref());
            (has_class || actual == own || actual == format!("{own}.{VOLUME_SLOT}")).then_some(actual)
        })
    }

    /// Whether the volume is one of the [file shares](crate::spec::Placement::file_shares).
    #[must_use]
    pub fn is_file_share(&self, volume: &str) -> bool {
        self.placement.file_shares.iter().any(|share| share == volume)
    }

    /// Whether the name in one of its mounts is among the [attached volumes](crate::spec::Placement::attached_volumes).
    #[must_use]
    pub fn is_attached_volume(&self, volume: &str) -> bool {
        self.placement.attached_volumes.iter().any(|name| name == volume)
    }

    /// Whether the volume of a claim is one of the attached volumes of any slot.
    #[must_use]
    pub fn attaches(&self, volume: &str) -> bool {
        let mut names = self.placement.attached_volumes.iter();
        names.any(|name| is_instance(name, volume))
    }

    /// Returns the spec with the mounts that a slot has with these volumes.
    #[must_use]
    pub fn with_submitted(&self, volumes: &[SubmittedVolume], slot: Slot) -> Cow<'_, Self> {
        if volumes.is_empty() {
            return Cow::Borrowed(self);
        }
        let mut spec = self.clone();
        for mount in spec.containers_mut().flat_map(|container| &mut container.mounts) {
            let name = mount.kind.node_name().map(|name| slot.volume_name(name));
            if let Some(volume) = volumes.iter().find(|volume| Some(&volume.replaces) == name.as_ref()) {
                volume.apply(mount);
            }
        }
        Cow::Owned(spec)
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
    /// assumed to tolerate a second process on its files. An attached volume always counts, because a successor on another node
    /// gets it only after all of its users have exited.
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
        !self.placement.attached_volumes.is_empty()
            || (self.placement.volumes == VolumeRule::Stay && self.local_mounts().any(is_private))
    }

    /// Returns whether a replica must exit before its replacement starts, regardless of the update order. A blue-green
    /// service is exempt: `apply` rejects it with private data, so it has had concurrent replicas and was scaled to
    /// one.
    #[must_use]
    pub fn is_single_writer(&self) -> bool {
        self.has_private_data() && !self.is_blue_green()
    }

    /// Returns the order that updates ask for. A window starts first if it has a surge and its replicas may overlap.
    #[must_use]
    pub fn update_order(&self) -> UpdateOrder {
        match &*self.update {
            RolloutEngine::Batches(config) => config.order,
            RolloutEngine::Window(limits) if limits.surge(1) > 0 && !self.is_single_writer() => UpdateOrder::StartFirst,
            RolloutEngine::Window(_) => UpdateOrder::StopFirst,
        }
    }

    /// Whether updates or rollbacks run both revisions side by side.
    #[must_use]
    pub fn is_blue_green(&self) -> bool {
        let strategies = [self.update.strategy(), self.rollback.strategy()];
        strategies
            .iter()
            .any(|strategy| matches!(strategy, RolloutStrategy::BlueGreen { .. }))
    }

    /// Returns the project directories that are bind-mounted, each with its node. The CLI adds a `node.id` constraint for that node.
    pub fn project_directories(&self) -> impl Iterator<Item = (&str, NodeId)> {
        let mounts = self.containers().flat_map(|container| container.project_mounts.iter());
        mounts.filter_map(|mount| match mount.delivery {
            Delivery::Bind { node, .. } => Some((mount.source.as_str(), node)),
            Delivery::Copy { .. } | Delivery::Seed { .. } => None,
        })
    }

    /// Returns the shipped files that are mounted writable and pass to the slot's next replica.
    pub fn writable_copies(&self) -> impl Iterator<Item = &ProjectMount> {
        let mounts = self.containers().flat_map(|container| container.project_mounts.iter());
        mounts.filter(|mount| {
            matches!(mount.delivery, Delivery::Copy { read_only: false, .. }) && self.keeps_anonymous_volumes()
        })
    }

    /// Returns whether there are any [`Self::writable_copies`].
    #[must_use]
    pub fn has_writable_copies(&self) -> bool {
        self.writable_copies().next().is_some()
    }

    /// Returns the policy of the volume that has this name on the node.
    #[must_use]
    pub fn volume_policy(&self, namespace: &Name, volume: &str) -> Option<&VolumePolicy> {
        let policy = |kind: &MountKind| {
            let MountKind::Volume { name, node_name, .. } = kind else {
                return None;
            };
            let policy = self
                .volume_policies
                .iter()
                .find(|policy| Some(&policy.volume) == name.as_ref())?;
            let own = format!("{namespace}_{}", policy.volume);
            is_instance(node_name.as_ref().unwrap_or(&own), volume).then_some(policy)
        };
        let mut mounts = self.containers().flat_map(|container| &container.mounts);
        mounts.find_map(|mount| policy(&mount.kind))
    }

    /// Whether the service mounts the volume that has this name on the node, and not as an external one.
    #[must_use]
    pub fn declares_volume(&self, namespace: &Name, volume: &str) -> bool {
        let mut names = self.local_volumes(namespace);
        names.any(|name| is_instance(&name, volume) && !self.external_volumes.contains(&name))
    }

    /// Whether a standby copy may replace one of the volumes without an operator.
    #[must_use]
    pub fn promotes_automatically(&self) -> bool {
        let mut standbys = self.volume_policies.iter().filter_map(|policy| policy.standby);
        standbys.any(|standby| standby.promote_max_age.is_some())
    }

    /// Iterates over the volumes that have a size limit.
    pub fn volume_sizes(&self) -> impl Iterator<Item = (&Name, ByteSize)> {
        self.volume_policies
            .iter()
            .filter(|policy| policy.class.is_none())
            .filter_map(|policy| Some((&policy.volume, policy.size?)))
    }
}

/// Whether `name` is `pattern`, with a number in place of [`VOLUME_SLOT`].
fn is_instance(pattern: &str, name: &str) -> bool {
    let Some((before, after)) = pattern.split_once(VOLUME_SLOT) else {
        return pattern == name;
    };
    let slot = name.strip_prefix(before).and_then(|rest| rest.strip_suffix(after));
    slot.is_some_and(|slot| slot.bytes().all(|byte| byte.is_ascii_digit()) && !slot.is_empty())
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
    fn a_pattern_matches_the_volumes_of_its_slots_only() {
        let pattern = format!("shop_data.{VOLUME_SLOT}");
        assert!(is_instance(&pattern, "shop_data.12"));
        for other in ["shop_data.", "shop_data", "shop_data.old", "shop_data.1.2"] {
            assert!(!is_instance(&pattern, other), "{other}");
        }
        assert!(is_instance("shop_data", "shop_data") && !is_instance("shop_data", "shop_data.1"));
    }
}
