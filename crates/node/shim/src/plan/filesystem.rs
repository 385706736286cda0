//! The plan for a container's root file system, mounts, files and devices.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::IdRanges;

/// The root file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootPlan {
    /// The source of the root.
    pub source: RootSource,
    /// Where the root is mounted in the container's mount namespace before it becomes `/`.
    pub mount_point: PathBuf,
    /// Whether the root is read-only.
    pub read_only: bool,
    /// Propagation mode of the root and its submounts. If `None`, they only receive the host's unmounts.
    pub propagation: Option<PropagationPlan>,
    /// Whether files on disk have container IDs, regardless of the user namespace's range. Otherwise they have host
    /// IDs.
    pub idmap: bool,
}

/// The source of a root file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RootSource {
    /// Read-only layers below a writable one.
    Layers {
        /// Directories of the image's layers, topmost first.
        lower: Vec<PathBuf>,
        /// The directory that contains the writable layer, `upper`, and the overlayfs work directory, `work`.
        writable: PathBuf,
    },
    /// A plain directory.
    Directory(PathBuf),
}

/// One mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountPlan {
    /// Absolute path in the container, created if missing.
    pub target: PathBuf,
    /// The mount source.
    pub source: MountSource,
    /// Changes to the `MOUNT_ATTR_*` bits of the mount itself.
    pub attributes: AttributePlan,
    /// Changes to the mount and its submounts (such as `rro`).
    pub recursive_attributes: AttributePlan,
    /// The propagation mode. If `None`, the kernel's default is kept.
    pub propagation: Option<PropagationPlan>,
    /// The ID mapping of the mount's files.
    pub idmap: Option<IdmapPlan>,
}

/// `MOUNT_ATTR_*` bits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttributePlan {
    /// Bits to set.
    pub set: u64,
    /// Bits to clear first.
    pub clear: u64,
}

impl AttributePlan {
    /// Returns a plan that sets the given bits and clears none.
    #[must_use]
    pub const fn setting(set: u64) -> Self {
        Self { set, clear: 0 }
    }
}

/// The ID mapping of a mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdmapPlan {
    /// The mapping from on-disk IDs (inside) to the IDs that the host sees (outside). `None` uses the container's user
    /// namespace, or no mapping if it has none.
    pub ranges: Option<IdRanges>,
    /// Whether to also map submounts.
    pub recursive: bool,
    /// Whether a file system that cannot be mapped is mounted without the mapping. The container then owns none of its files.
    pub is_optional: bool,
}

impl IdmapPlan {
    /// The mapping for files that have container IDs on disk.
    pub const CONTAINER: Self = Self {
        ranges: None,
        recursive: true,
        is_optional: false,
    };
}

/// The source of a mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MountSource {
    /// A host directory or file.
    Bind {
        /// Absolute path.
        path: PathBuf,
        /// A path to mount instead of `path` itself. It is resolved beneath `path`, whose content is untrusted.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        subpath: Option<PathBuf>,
        /// The mount namespace of another container in which to resolve the path, instead of the host's.
        namespace: Option<PathBuf>,
        /// Whether to include submounts.
        recursive: bool,
        /// Whether to first populate an empty directory with the image's content at the target.
        copy_up: bool,
    },
    /// A new file system.
    FileSystem {
        /// The type, such as `tmpfs`.
        kind: String,
        /// The source shown in the mount table. Defaults to the type if empty.
        source: String,
        /// The options. Those without a value are flags.
        options: Vec<(String, Option<String>)>,
        /// Whether to first populate the file system with the image's content at the target.
        copy_up: bool,
    },
}

/// A mount's propagation mode, and whether it also applies to submounts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PropagationPlan {
    /// The propagation mode.
    pub mode: PropagationMode,
    /// Whether it also applies to submounts.
    pub recursive: bool,
}

/// A propagation mode. See `mount_namespaces(7)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PropagationMode {
    /// No propagation.
    Private,
    /// Host mounts propagate into the container.
    Slave,
    /// Mounts propagate in both directions.
    Shared,
    /// No propagation, and the mount cannot be bind-mounted elsewhere.
    Unbindable,
}

/// One file with its content.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilePlan {
    /// Absolute path inside the container.
    pub target: PathBuf,
    /// The owner, as a container ID.
    pub uid: u32,
    /// The group, as a container ID.
    pub gid: u32,
    /// Mode bits.
    pub mode: u32,
    /// The content, two hexadecimal digits per byte.
    pub content_hex: String,
}

impl std::fmt::Debug for FilePlan {
    /// Omits the content, which may be a secret.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            formatter,
            "FilePlan({}, {} bytes)",
            self.target.display(),
            self.content_hex.len() / 2
        )
    }
}

/// A device node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevicePlan {
    /// Absolute path inside the container.
    pub path: PathBuf,
    /// The device type.
    pub kind: DeviceKindPlan,
    /// Major number.
    pub major: u32,
    /// Minor number.
    pub minor: u32,
    /// Mode bits.
    pub mode: u32,
    /// The owner, as a container ID.
    pub uid: u32,
    /// The group, as a container ID.
    pub gid: u32,
}

/// The type of a device node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceKindPlan {
    /// A block device.
    Block,
    /// A character device.
    Character,
    /// A named pipe. The device numbers are ignored.
    Fifo,
}
