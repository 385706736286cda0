//! The host paths through which the services of a project can exchange files, as opposed to those that expose the node itself.
//!
//! Out of scope: which services therefore share a node (`reconcile`).

use std::path::Path;

use super::{Mount, MountKind, PortMode, ServiceSpec, VolumeRule};

/// Directories that tools mount to look at the node. A directory below one of them may belong to an application.
const NODE_DIRECTORIES: &[&str] = &["/", "/etc", "/run", "/usr", "/var", "/var/lib", "/var/log", "/var/run"];

/// Paths that the node maintains with all that is below them. Compose files often mount them without `:ro`.
const NODE_TREES: &[&str] = &[
    "/boot",
    "/etc/group",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/resolv.conf",
    "/etc/ssl/certs",
    "/lib",
    "/run/dbus",
    "/run/systemd",
    "/run/udev",
    "/tmp/.X11-unix",
    "/usr/bin",
    "/usr/lib",
    "/usr/share/zoneinfo",
    "/usr/src",
    "/var/lib/docker",
    "/var/log/journal",
    "/var/run/dbus",
];

/// The number of replicas for which a node has addresses by default. A larger service is meant to be spread.
const NODE_REPLICAS_MAX: u32 = 238;

/// A host path with an application's files, as one service mounts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DataPath<'a> {
    /// The source of the bind mount.
    pub path: &'a Path,
    /// Whether the mount is writable.
    pub writes: bool,
}

impl DataPath<'_> {
    /// Whether `other` is this path, or above or below it.
    #[must_use]
    pub fn overlaps(&self, other: &Path) -> bool {
        self.path.starts_with(other) || other.starts_with(self.path)
    }
}

impl Mount {
    fn data_path(&self) -> Option<DataPath<'_>> {
        let MountKind::Bind { source, .. } = &self.kind else {
            return None;
        };
        let path = Path::new(source);
        let is_of_node = super::local_data::is_system_path(source)
            || NODE_DIRECTORIES.iter().any(|directory| path == Path::new(directory))
            || NODE_TREES.iter().any(|tree| path.starts_with(tree));
        // A template, such as `{{.Task.Slot}}`, asks for a different path for each replica.
        (!is_of_node && !source.contains("{{")).then_some(DataPath {
            path,
            writes: !self.read_only,
        })
    }
}

impl ServiceSpec {
    /// The host paths for which its replicas can be kept on one node with other services. There are none if its settings ask to spread
    /// the replicas. Neither has a pod any: a `hostPath` is by definition that of whichever node runs it.
    pub fn data_paths(&self) -> impl Iterator<Item = DataPath<'_>> {
        let mounts = self.containers().flat_map(|container| &container.mounts);
        mounts.filter_map(Mount::data_path).take_while(|_| {
            self.placement.volumes != VolumeRule::Ignore && !self.behavior.outside_project() && self.fits_one_node()
        })
    }

    /// Whether its own settings let all of its replicas run on the same node.
    #[must_use]
    pub fn fits_one_node(&self) -> bool {
        let Some(slots) = self.mode.slots() else {
            return false;
        };
        let count = self.autoscale.as_ref().map_or(slots, |scale| scale.max);
        let placement = &self.placement;
        // A limit of 0 is none.
        let is_spread = (1..count).contains(&placement.max_replicas_per_node)
            || !placement.preferences.is_empty()
            || self.host_network
            || self.ports.iter().any(|port| port.fixed_host_port().is_some());
        count <= 1 || (count <= NODE_REPLICAS_MAX && !is_spread)
    }
}

impl super::PortSpec {
    /// The port that each replica takes on its node, unless it can choose among several.
    #[must_use]
    pub fn fixed_host_port(&self) -> Option<u16> {
        self.published
            .filter(|_| self.mode == PortMode::Host && self.published_last.is_none())
    }
}
