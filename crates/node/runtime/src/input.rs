//! The agent's input for launching a container: its spec, its image and everything already resolved on the node.

use std::net::IpAddr;
use std::path::PathBuf;

use gantry_model::ByteSize;
use gantry_model::spec::{ContainerSpec, DeviceSpec, Propagation, Resources};
use gantry_shim::plan::{HooksPlan, LeasePlan};

/// The first lines of `/etc/hosts`, as Docker writes them (libnetwork, etchosts.go).
pub const LOOPBACK_HOSTS: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::\tip6-localnet\n\
    ff00::\tip6-mcastprefix\nff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n";

/// A container to launch.
#[derive(Debug, Clone)]
pub struct LaunchInput<'a> {
    /// Names the cgroup and appears in messages. Must be unique per agent, for example the replica ID.
    pub id: String,
    /// The container's directory on the node, with its writable layer, socket and records. Kept across in-place
    /// restarts.
    pub bundle: PathBuf,
    /// Directories of the image's layers, topmost first.
    pub layers: Vec<PathBuf>,
    /// The user's container spec.
    pub container: &'a ContainerSpec,
    /// The image's defaults.
    pub image: &'a ImageDefaults,
    /// Resource limits.
    pub resources: &'a Resources,
    /// The container's hostname, with templates expanded.
    pub hostname: String,
    /// The network namespace.
    pub network: Network,
    /// Mounts with their sources resolved on this node. Used instead of those in `container`.
    pub mounts: Vec<ResolvedMount>,
    /// Writable on-disk files provided by the node: `/etc/hosts`, `/etc/resolv.conf` and `/etc/hostname`.
    pub host_files: Vec<HostFile>,
    /// Configs and secrets, which are read-only and kept only in memory.
    pub data_files: Vec<DataFile>,
    /// The parent cgroup in every hierarchy, such as `gantry`.
    pub cgroup_parent: String,
    /// Log settings.
    pub log: LogSettings,
    /// Optional settings.
    pub options: LaunchOptions,
}

impl LaunchInput<'_> {
    /// Returns the cgroup that contains that of the container.
    pub(crate) fn enclosing_cgroup(&self) -> String {
        match &self.options.shared_cgroup {
            Some(shared) => format!("{}/{shared}", self.cgroup_parent),
            None => self.cgroup_parent.clone(),
        }
    }
}

/// Settings that only some containers need.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LaunchOptions {
    /// Create the container, but wait for [`crate::Handle::start`] before executing its program.
    pub hold: bool,
    /// The container's range of host UIDs and GIDs, if the spec requests one. The caller must give distinct ranges to
    /// containers that do not trust each other.
    pub user_ids: Option<UserIds>,
    /// The containers whose namespaces this one shares.
    pub peers: NamespacePeers,
    /// The IPC namespace that replaces a private one.
    pub ipc_namespace: Option<PathBuf>,
    /// The user namespace that replaces a new one. It maps `user_ids`.
    pub user_namespace: Option<PathBuf>,
    /// Whether a user is in the groups that the image's `/etc/group` lists it in. By default it is, unless a primary group is given.
    pub adds_image_groups: Option<bool>,
    /// An existing cgroup between the parent and that of the container.
    pub shared_cgroup: Option<String>,
    /// Whether an OOM kill ends all processes of the container. Ignored on cgroup v1, which cannot do that.
    pub oom_kills_container: bool,
    /// Hooks required by devices.
    pub hooks: HooksPlan,
    /// Additional devices from CDI, with their rules.
    pub devices: Vec<DeviceSpec>,
    /// A lease that the container must not outlive.
    pub lease: Option<LeasePlan>,
    /// Initial terminal size in rows and columns.
    pub console_size: Option<(u16, u16)>,
    /// The path in the container of an empty file that every user can write; see [`crate::termination`].
    pub termination_log: Option<PathBuf>,
    /// The copy of the log for log shippers; see [`gantry_shim::plan::LogPlan::pod_log`].
    pub pod_log: Option<PathBuf>,
}

/// A range of host IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UserIds {
    /// The first ID, which maps to root in the container.
    pub first: u32,
    /// The number of IDs.
    pub count: u32,
}

/// Init PIDs of the containers named by a spec's `container:` modes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NamespacePeers {
    /// For `pid`.
    pub pid: Option<u32>,
    /// For `ipc`.
    pub ipc: Option<u32>,
    /// For `uts`.
    pub uts: Option<u32>,
    /// For `cgroup`.
    pub cgroup: Option<u32>,
}

/// The defaults from an image's config.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageDefaults {
    /// First part of the command.
    pub entrypoint: Vec<String>,
    /// Second part of the command.
    pub cmd: Vec<String>,
    /// Environment variables as `NAME=value`.
    pub env: Vec<String>,
    /// `user[:group]`, empty for root.
    pub user: String,
    /// The working directory, empty for `/`.
    pub working_dir: String,
}

/// The network namespace of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Network {
    /// The namespace at this path.
    Path(PathBuf),
    /// A new namespace with only a loopback interface.
    Empty,
    /// The host's namespace.
    Host,
}

/// A mount whose source has been resolved on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedMount {
    /// Absolute path in the container.
    pub target: PathBuf,
    /// Whether the mount is read-only.
    pub read_only: bool,
    /// The mount source.
    pub kind: ResolvedMountKind,
}

/// The source of a mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResolvedMountKind {
    /// A host path.
    Bind {
        /// Absolute path; must exist.
        source: PathBuf,
        /// The mount propagation mode.
        propagation: Propagation,
    },
    /// A volume's directory on the node.
    Volume {
        /// Absolute path; must exist.
        source: PathBuf,
        /// The part of the volume that is mounted. It is resolved beneath `source` at the time of the mount.
        subpath: Option<PathBuf>,
        /// Whether to populate an empty volume with the image's content at the target.
        copy_up: bool,
    },
    /// A tmpfs.
    Tmpfs {
        /// `mount(8)` options such as `exec`, `size=64m`, `mode=700` or `uid=33`. The defaults are half of the host's
        /// memory and mode 1777.
        options: Vec<String>,
    },
}

/// A file provided by the node, bind-mounted read-write over the image's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostFile {
    /// Absolute path in the container.
    pub target: PathBuf,
    /// The initial content.
    pub content: Vec<u8>,
}

impl HostFile {
    /// Builds `/etc/hosts` with the standard loopback entries, the container's addresses and extra hosts.
    #[must_use]
    pub fn hosts(hostname: &str, addresses: &[IpAddr], extra: &[(String, IpAddr)]) -> Self {
        let mut text = LOOPBACK_HOSTS.to_string();
        for (name, address) in extra {
            text.push_str(&format!("{address}\t{name}\n"));
        }
        for address in addresses {
            text.push_str(&format!("{address}\t{hostname}\n"));
        }
        Self {
            target: PathBuf::from("/etc/hosts"),
            content: text.into_bytes(),
        }
    }
}

/// A config or secret as a file.
#[derive(Clone, PartialEq, Eq)]
pub struct DataFile {
    /// Absolute path in the container.
    pub target: PathBuf,
    /// The content.
    pub content: Vec<u8>,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Mode bits.
    pub mode: u32,
}

impl std::fmt::Debug for DataFile {
    /// Omits the content, which may be a secret.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            formatter,
            "DataFile({}, {} bytes)",
            self.target.display(),
            self.content.len()
        )
    }
}

/// The location and retention of a container's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSettings {
    /// The log file. Rotated files get the suffixes `.1`, `.2` and so on.
    pub path: PathBuf,
    /// The file is rotated before it exceeds this size.
    pub size_max: ByteSize,
    /// Number of files to keep, including the current one.
    pub files_max: u32,
    /// The receiver of a copy of each line.
    pub forward: Option<gantry_shim::plan::ForwardPlan>,
}

impl LogSettings {
    /// Returns the default of three 10 MiB files. Docker's default keeps everything until the disk is full.
    #[must_use]
    pub fn at(path: PathBuf) -> Self {
        Self {
            path,
            size_max: ByteSize::mib(10),
            files_max: 3,
            forward: None,
        }
    }
}
