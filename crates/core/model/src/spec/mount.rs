//! Container mounts: bind mounts, volumes, tmpfs, configs and secrets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::limits::{MOUNTED_BYTES_MAX, MOUNTED_FILES_MAX};
use crate::{ByteSize, Bytes64, DataId, Name, UnitError};

/// Placeholder for the slot in the names of per-slot volumes; the agent expands it.
pub const VOLUME_SLOT: &str = "{{.Task.Slot}}";

impl crate::slot::Slot {
    /// Replaces [`VOLUME_SLOT`] in the name of a volume.
    #[must_use]
    pub fn volume_name(self, name: &str) -> String {
        name.replace(VOLUME_SLOT, &self.to_string())
    }
}

/// The prefix of the target of a volume or image that a replica has without mounting it. The replica is placed for it like for any
/// other, so that an ephemeral container can mount it later. Nothing can be mounted at such a path.
pub const UNUSED_TARGET_PREFIX: &str = "/proc/unused/";

/// One mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// Absolute path inside the container.
    pub target: String,
    /// Whether the mount is read-only.
    #[serde(default)]
    pub read_only: bool,
    /// The mount source.
    #[serde(flatten)]
    pub kind: MountKind,
}

/// The error for invalid tmpfs options.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TmpfsError {
    /// Invalid `size`.
    #[error(transparent)]
    Size(#[from] UnitError),
    /// This `mode` is invalid.
    #[error("invalid file mode '{0}': expected octal digits")]
    Mode(String),
    /// This option is unknown, or has the wrong kind of value.
    #[error("invalid tmpfs option '{0}'")]
    InvalidOption(String),
}

/// The source of a mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum MountKind {
    /// A host path.
    Bind {
        /// Absolute path on the node.
        source: String,
        /// Create the directory if it is missing (Compose's short syntax). Otherwise a missing path is an error, as in
        /// Swarm.
        create_host_path: bool,
        /// Mount propagation.
        propagation: Propagation,
        /// A part of the path to mount instead of all of it. It cannot lead out of `source`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        subpath: Option<String>,
        /// The type that the path must have. The container waits until it has.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        path_type: Option<HostPathType>,
    },
    /// A named volume of the application, or an anonymous volume that is deleted with the replica.
    Volume {
        /// Key in the application's `volumes`; `None` for an anonymous volume.
        name: Option<Name>,
        /// The volume's name on the node, filled in when the application is resolved (`namespace_name`).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        node_name: Option<String>,
        /// Do not populate a new volume with the image's content at the target.
        #[serde(default)]
        no_copy: bool,
        /// A subdirectory of the volume to mount instead of its root.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        subpath: Option<String>,
        /// The backing device; if absent, the volume is a directory on the node.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        device: Option<Box<VolumeDevice>>,
    },
    /// A tmpfs.
    Tmpfs {
        /// Maximum size; half of the machine's memory when absent.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        size: Option<ByteSize>,
        /// Mode bits of its root; 0o1777 when absent.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        mode: Option<u32>,
        /// Additional `mount(8)` options, such as `exec` or `uid=33`. The default is `noexec,nodev,nosuid`, as in
        /// Docker.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        options: Vec<String>,
    },
}

/// A submitted PersistentVolume, which a replica mounts in place of the volume of its claim, or the volume of an ephemeral claim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubmittedVolume {
    /// The name of the claim's [volume](crate::claim_volumes).
    pub replaces: String,
    /// What is mounted, without a name and a subpath.
    pub source: MountKind,
    /// Whether every mount is read-only.
    pub is_read_only: bool,
    /// Whether it states which nodes have its data, so that no record has to.
    pub has_node_affinity: bool,
    /// Whether its files are given to the pod's `fs_group`.
    pub applies_fs_group: bool,
    /// Set if a CSI driver provides it. The node then mounts what the driver publishes, instead of `source`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub csi: Option<Box<crate::csi::CsiVolume>>,
}

impl SubmittedVolume {
    /// Gives a mount of the claim's volume this source. That of a CSI volume keeps its name, since only the node knows the path.
    pub fn apply(&self, mount: &mut Mount) {
        if self.csi.is_some() {
            mount.read_only |= self.is_read_only;
            return;
        }
        let MountKind::Volume { name, subpath, .. } = std::mem::replace(&mut mount.kind, self.source.clone()) else {
            return;
        };
        mount.read_only |= self.is_read_only;
        if let Some(part) = mount.kind.subpath_mut() {
            *part = subpath;
        }
        if let MountKind::Volume { name: key, .. } = &mut mount.kind {
            *key = name;
        }
    }
}

/// The required type of a host path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostPathType {
    /// A directory.
    Directory,
    /// A directory, which is created if it is missing.
    DirectoryOrCreate,
    /// A regular file.
    File,
    /// A regular file, which is created if it is missing.
    FileOrCreate,
    /// A Unix socket.
    Socket,
    /// A character device.
    CharDevice,
    /// A block device.
    BlockDevice,
}

/// The error for invalid driver options of a volume.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VolumeOptionError {
    /// The driver has no option with this name.
    #[error("unknown volume option '{0}'")]
    Unknown(String),
    /// The other options require the one with this name.
    #[error("missing volume option '{0}'")]
    Missing(&'static str),
}

impl VolumeOptionError {
    /// Returns how to correct the options.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::Unknown(_) => "use type, device and o, as with Docker's `local` driver",
            Self::Missing(_) => {
                "use `type: nfs`, `device: ':/export'` and `o: addr=192.0.2.1`, \
                 or `type: none`, `device: /directory` and `o: bind`"
            }
        }
    }
}

/// A file system that is mounted as a volume: options `type`, `device` and `o` of Docker's `local` driver.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeDevice {
    /// `nfs`, `cifs`, `ext4`, `tmpfs`; `none` for a host directory.
    #[serde(rename = "type")]
    pub kind: String,
    /// The mount source: `:/export/data`, `/dev/sdb1`, `/srv/data`.
    pub device: String,
    /// Comma-separated `mount(8)` options: `addr=192.0.2.1,rw,nfsvers=4`.
    #[serde(rename = "o", default, skip_serializing_if = "String::is_empty")]
    pub options: String,
}

/// File systems that show the same files on every node that mounts them.
const SHARED_FILE_SYSTEMS: &[&str] = &[
    "nfs",
    "nfs4",
    "cifs",
    "smb3",
    "ceph",
    "glusterfs",
    "lustre",
    "9p",
    "smbfs",
    "beegfs",
    "virtiofs",
    "fuse.ceph",
    "fuse.glusterfs",
    "fuse.sshfs",
    "ocfs2",
    "gfs2",
];

impl VolumeDevice {
    /// Parses a volume's driver options. Returns `None` for no options, which means a directory on the node.
    ///
    /// # Errors
    /// Fails if an option is unknown or missing.
    pub fn from_options(given: &BTreeMap<String, String>) -> Result<Option<Self>, VolumeOptionError> {
        const KNOWN: [&str; 3] = ["type", "device", "o"];
        if let Some(name) = given.keys().find(|name| !KNOWN.contains(&name.as_str())) {
            return Err(VolumeOptionError::Unknown(name.clone()));
        }
        if given.is_empty() {
            return Ok(None);
        }
        let [kind, device, options] = KNOWN.map(|name| given.get(name).cloned().unwrap_or_default());
        let found = Self { kind, device, options };
        if found.device.is_empty() || found.kind.is_empty() && !found.is_bind() {
            let missing = if found.device.is_empty() { "device" } else { "type" };
            return Err(VolumeOptionError::Missing(missing));
        }
        Ok(Some(found))
    }

    /// Returns whether this is a bind mount of a host directory.
    #[must_use]
    pub fn is_bind(&self) -> bool {
        self.options.split(',').any(|option| matches!(option, "bind" | "rbind"))
    }

    /// Returns whether every node that mounts the device sees the same files.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        SHARED_FILE_SYSTEMS.contains(&self.kind.as_str())
    }
}

/// Tmpfs options without a value. The second of each pair is the default.
const TMPFS_FLAGS: &[&str] = &[
    "exec",
    "noexec",
    "suid",
    "nosuid",
    "dev",
    "nodev",
    "atime",
    "noatime",
    "diratime",
    "nodiratime",
    "relatime",
    "strictatime",
];

/// Tmpfs options with a numeric value.
const TMPFS_NUMERIC_OPTIONS: &[&str] = &["uid", "gid", "nr_inodes", "nr_blocks"];

/// The hint for an invalid tmpfs option.
pub const TMPFS_HINT: &str = "use size=64m, mode=1777, ro, exec, suid, dev, noatime, uid=, gid= or nr_inodes=";

impl MountKind {
    /// Returns a private bind mount of a whole host path.
    #[must_use]
    pub const fn bind(source: String, create_host_path: bool) -> Self {
        Self::Bind {
            source,
            create_host_path,
            propagation: Propagation::Rprivate,
            subpath: None,
            path_type: None,
        }
    }

    /// Returns the name of a volume on its node, if the mount states it.
    #[must_use]
    pub fn node_name(&self) -> Option<&str> {
        match self {
            Self::Volume { node_name, .. } => node_name.as_deref(),
            Self::Bind { .. } | Self::Tmpfs { .. } => None,
        }
    }

    /// Returns the subpath, unless this is a tmpfs.
    pub const fn subpath_mut(&mut self) -> Option<&mut Option<String>> {
        match self {
            Self::Bind { subpath, .. } | Self::Volume { subpath, .. } => Some(subpath),
            Self::Tmpfs { .. } => None,
        }
    }

    /// Returns whether this is a named volume whose files exist on only one node.
    #[must_use]
    pub fn is_node_local_volume(&self) -> bool {
        match self {
            Self::Volume {
                name: Some(_), device, ..
            } => !device.as_ref().is_some_and(|device| device.is_shared()),
            Self::Volume { name: None, .. } | Self::Bind { .. } | Self::Tmpfs { .. } => false,
        }
    }

    /// Parses comma-separated tmpfs options, as in `docker run --tmpfs` and Compose's `tmpfs`. Also returns whether the
    /// mount is read-only.
    ///
    /// # Errors
    /// Fails for an invalid option; [`TMPFS_HINT`] is the matching hint.
    pub fn tmpfs(text: &str) -> Result<(Self, bool), TmpfsError> {
        let mut size = None;
        let mut mode = None;
        let mut read_only = false;
        let mut options = Vec::new();
        for option in text.split(',').filter(|option| !option.is_empty()) {
            match option.split_once('=').unwrap_or((option, "")) {
                // A percentage of the machine's memory, which only the node can resolve.
                ("size", value) if value.ends_with('%') => options.push(option.to_string()),
                ("size", value) => size = Some(value.parse::<ByteSize>()?),
                ("mode", value) => mode = Some(octal(value)?),
                ("ro", "") => read_only = true,
                ("rw", "") => read_only = false,
                (word, "") if TMPFS_FLAGS.contains(&word) => options.push(option.to_string()),
                (key, value) if TMPFS_NUMERIC_OPTIONS.contains(&key) && value.parse::<u64>().is_ok() => {
                    options.push(option.to_string());
                }
                _ => return Err(TmpfsError::InvalidOption(option.to_string())),
            }
        }
        Ok((Self::Tmpfs { size, mode, options }, read_only))
    }
}

fn octal(text: &str) -> Result<u32, TmpfsError> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777);
    mode.ok_or_else(|| TmpfsError::Mode(text.to_string()))
}

/// Mount propagation (`mount_namespaces(7)`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Propagation {
    /// No mounts propagate in either direction, recursively; Docker's default.
    #[default]
    Rprivate,
    /// Like `Rprivate`, but not recursive.
    Private,
    /// Mounts propagate in both directions, recursively.
    Rshared,
    /// Mounts propagate in both directions.
    Shared,
    /// Mounts propagate from the host to the container, recursively.
    Rslave,
    /// Mounts propagate from the host to the container.
    Slave,
}

/// Whether content is a config or a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataKind {
    /// Readable by any client that may read the namespace.
    Config,
    /// Sent only to nodes that run a replica that uses it, held in memory there, and never printed.
    Secret,
}

impl DataKind {
    /// Maximum size of the values of a config or secret in bytes, as in Kubernetes. Helm stores a whole release in one secret.
    pub const BYTES_MAX: usize = 1 << 20;
}

/// Why a config or secret cannot be mounted. The message continues a sentence that begins with the object.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DataMountError {
    /// The mount needs a single key, and the object has this many.
    #[error("has {0} keys, and the mount selects none")]
    NoKeySelected(usize),
    /// The object lacks this key, which the mount selects.
    #[error("has no key '{0}'")]
    MissingKey(String),
    /// The replica would mount too many files or bytes.
    #[error(
        "exceeds the limit of {} MiB in {MOUNTED_FILES_MAX} files for the mounted configs and secrets of a replica",
        MOUNTED_BYTES_MAX >> 20
    )]
    TooLarge,
}

/// A config or secret mounted into a container as a file, or as a directory of files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataMount {
    /// Key in the application's `configs` or `secrets`.
    pub source: Name,
    /// The content version, filled in by the control plane at `apply`, so that new content creates a new service
    /// revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<DataId>,
    /// Absolute path inside the container.
    pub target: String,
    /// Numeric owner.
    pub uid: u32,
    /// Numeric group.
    pub gid: u32,
    /// Mode bits; 0o444 by default.
    pub mode: u32,
    /// The keys to mount.
    #[serde(default, skip_serializing_if = "DataItems::is_single")]
    pub items: DataItems,
}

/// The keys of a config or secret that a mount selects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataItems {
    /// The only key, as a file.
    #[default]
    Single,
    /// This key, as a file.
    Key(String),
    /// Every key, as a file of that name in the target directory.
    Directory,
}

impl DataItems {
    const fn is_single(&self) -> bool {
        matches!(self, Self::Single)
    }
}

impl DataMount {
    /// Returns the path and content of each file.
    ///
    /// # Errors
    /// Fails if `entries` do not have the selected key.
    pub fn files<'a>(
        &self,
        entries: &'a BTreeMap<String, Bytes64>,
    ) -> Result<Vec<(String, &'a Bytes64)>, DataMountError> {
        let file = |content: &'a Bytes64| (self.target.clone(), content);
        match &self.items {
            DataItems::Single if entries.len() == 1 => Ok(entries.values().map(file).collect()),
            DataItems::Single => Err(DataMountError::NoKeySelected(entries.len())),
            DataItems::Key(key) => match entries.get(key) {
                Some(content) => Ok(vec![file(content)]),
                None => Err(DataMountError::MissingKey(key.clone())),
            },
            DataItems::Directory => {
                let directory = self.target.trim_end_matches('/');
                Ok(entries
                    .iter()
                    .map(|(key, content)| (format!("{directory}/{key}"), content))
                    .collect())
            }
        }
    }
}

/// The total size of the files that mounts of configs and secrets create.
#[derive(Debug, Default)]
pub struct MountedSize {
    files: usize,
    bytes: usize,
}

impl MountedSize {
    /// Adds the result of [`DataMount::files`].
    ///
    /// # Errors
    /// Fails if the total exceeds a limit.
    pub fn add_files(&mut self, files: &[(String, &Bytes64)]) -> Result<(), DataMountError> {
        self.files += files.len();
        self.bytes += files
            .iter()
            .map(|(path, content)| path.len() + content.0.len())
            .sum::<usize>();
        if self.files <= MOUNTED_FILES_MAX && self.bytes <= MOUNTED_BYTES_MAX {
            return Ok(());
        }
        Err(DataMountError::TooLarge)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tmpfs_options_match_docker() {
        let read = |text: &str| MountKind::tmpfs(text);
        let all = MountKind::Tmpfs {
            size: Some(ByteSize::mib(64)),
            mode: Some(0o755),
            options: ["exec", "uid=33"].map(str::to_string).to_vec(),
        };
        assert_eq!(read("rw,exec,size=64m,mode=755,uid=33"), Ok((all, false)));
        let half = MountKind::Tmpfs {
            size: None,
            mode: None,
            options: vec!["size=50%".to_string()],
        };
        assert_eq!(read("size=50%,ro"), Ok((half, true)));
        for invalid in ["exce", "size=much", "mode=9", "uid=www", "uid", "exec=1"] {
            assert!(read(invalid).is_err(), "{invalid}");
        }
    }
}
