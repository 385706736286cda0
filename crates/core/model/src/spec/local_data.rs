//! Classifies the mounts that keep data on one node, and names the anonymous volumes of slots.

use std::hash::Hasher;
use std::path::{Path, PathBuf};

use fnv::FnvHasher;
use serde::{Deserialize, Serialize};

use super::{Mount, MountKind};
use crate::ServiceId;
use crate::slot::Slot;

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
    pub(super) fn local_kind(&self) -> Option<LocalKind> {
        match &self.kind {
            MountKind::Volume { name: None, .. } => Some(LocalKind::Anonymous),
            MountKind::Volume { device, .. } => match device.as_deref() {
                Some(device) if device.is_shared() => None,
                Some(device) if device.kind == "tmpfs" => Some(LocalKind::Memory),
                Some(_) | None => Some(LocalKind::Named),
            },
            MountKind::Bind { source, .. } => (!self.read_only && !is_system_path(source)).then_some(LocalKind::Bind),
            MountKind::Tmpfs { .. } => None,
        }
    }
}

/// Whether the source of a bind mount is a socket or one of the [`SYSTEM_PATHS`].
pub(super) fn is_system_path(source: &str) -> bool {
    source.ends_with(".sock") || SYSTEM_PATHS.iter().any(|path| Path::new(source).starts_with(path))
}

/// The common prefix of the anonymous volumes of a slot: `anon.SERVICE.SLOT.`. A service that is deleted and created again has a new
/// id and so new volumes, as after `docker compose down`, unless a rollback creates it.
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
    use super::*;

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
