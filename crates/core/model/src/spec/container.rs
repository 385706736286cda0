//! The container spec: process, user, mounts and isolation settings.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{
    DataMount, EnvFrom, Environment, Expansion, HealthCheck, ImageMount, LogLimits, Mount, ProjectMount, ServiceLinks,
};
use crate::boxed_or_default::{is_default, static_default};
use crate::{BoxedOrDefault, ByteSize, DurationMs, SmallMap};

/// The default grace period between the stop signal and SIGKILL, as in Docker and Swarm.
pub const STOP_GRACE_DEFAULT: DurationMs = DurationMs::secs(10);

/// The container of a replica. Unset fields fall back to the image's configuration, as in Docker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerSpec {
    /// The image as the user wrote it, such as `nginx:1.27`.
    pub image: String,
    /// The manifest digest (`sha256:…`) that the reference resolved to at apply time; pinned by the control plane.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_digest: Option<String>,
    /// Replaces the image's entrypoint; an empty list removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entrypoint: Option<Vec<String>>,
    /// Replaces the image's command. The image's command is also ignored if `entrypoint` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<Vec<String>>,
    /// Added to the image's environment. It takes precedence over `env_from`.
    #[serde(default, skip_serializing_if = "Environment::is_empty")]
    pub environment: Environment,
    /// Configs and secrets whose keys become variables. Later ones take precedence, also over `service_links`.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub env_from: BoxedOrDefault<Vec<EnvFrom>>,
    /// The frontends whose addresses become variables.
    #[serde(default, skip_serializing_if = "is_default")]
    pub service_links: ServiceLinks,
    /// What the node replaces in variables and arguments.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expansion: Expansion,
    /// Runs as this user instead of the image's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<Box<User>>,
    /// The primary group, if the user is that of the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_as_group: Option<u32>,
    /// Whether the container may start only with a numeric user other than root.
    #[serde(default, skip_serializing_if = "is_default")]
    pub run_as_non_root: bool,
    /// Supplementary groups, names or numbers.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub group_add: BoxedOrDefault<Vec<String>>,
    /// Absolute path of the working directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub working_dir: Option<String>,
    /// Host name inside; a template such as `{{.Service.Name}}-{{.Task.Slot}}` is expanded per replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// Run Gantry's init as PID 1, to reap zombies and forward signals.
    #[serde(default)]
    pub init: bool,
    /// Mount the root file system read-only.
    #[serde(default)]
    pub read_only: bool,
    /// A terminal is allocated.
    #[serde(default)]
    pub tty: bool,
    /// Standard input stays open.
    #[serde(default)]
    pub stdin_open: bool,
    /// All capabilities and devices, nothing masked.
    #[serde(default)]
    pub privileged: bool,
    /// `no_new_privs` is set.
    #[serde(default)]
    pub no_new_privileges: bool,
    /// No system call filter (`security_opt: seccomp:unconfined`).
    #[serde(default)]
    pub seccomp_unconfined: bool,
    /// Capabilities on top of the default set, without `CAP_`; `ALL` is all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cap_add: Vec<String>,
    /// Capabilities dropped from the default set; `ALL` drops all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cap_drop: Vec<String>,
    /// Labels of the container.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Bind mounts, volumes and tmpfs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<Mount>,
    /// Whether the missing subpath of a mount is created as a directory. Otherwise the container fails to start.
    #[serde(default, skip_serializing_if = "is_default")]
    pub create_subpaths: bool,
    /// The targets of the read-only mounts whose submounts stay as they are. Those of any other become read-only too.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub non_recursive_read_only: BoxedOrDefault<Vec<String>>,
    /// Files and directories of the project, as the CLI resolved its project-relative bind mounts.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub project_mounts: BoxedOrDefault<Vec<ProjectMount>>,
    /// Read-only mounts of images.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub image_mounts: BoxedOrDefault<Vec<ImageMount>>,
    /// Configs written into the root file system.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub configs: Vec<DataMount>,
    /// Secrets placed on a tmpfs under `/run/secrets`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<DataMount>,
    /// Overrides the image's health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<Box<HealthCheck>>,
    /// A name (`SIGTERM`) or number; the image's, or SIGTERM, when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
    /// Time between the stop signal and SIGKILL; 10 s when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_grace_period: Option<DurationMs>,
    /// Resource limits of the process, by name without `RLIMIT_` in lower case (`nofile`).
    #[serde(default, skip_serializing_if = "SmallMap::is_empty")]
    pub ulimits: SmallMap<String, Ulimit>,
    /// Kernel parameters of the container's own namespaces.
    #[serde(default, skip_serializing_if = "SmallMap::is_empty")]
    pub sysctls: SmallMap<String, String>,
    /// Lines for `/etc/hosts`: name and address (`host-gateway` is the node).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub extra_hosts: Vec<(String, String)>,
    /// The resolver settings that `dns`, `dns_search` and `dns_opt` are combined with.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dns_policy: DnsPolicy,
    /// DNS servers to use instead of the node's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns: Vec<String>,
    /// Search domains of the resolver.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub dns_search: BoxedOrDefault<Vec<String>>,
    /// Resolver options.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub dns_opt: BoxedOrDefault<Vec<String>>,
    /// Size of `/dev/shm`; 64 MiB when absent, as in Docker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shm_size: Option<ByteSize>,
    /// What a restart does with the writable layer.
    #[serde(default, skip_serializing_if = "is_default")]
    pub writable_layer: WritableLayer,
    /// Disk space that the writable layer may use (`storage_opt.size`). A replica that exceeds it is evicted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writable_layer_limit: Option<ByteSize>,
    /// OOM killer score adjustment, −1000 to 1000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oom_score_adj: Option<i32>,
    /// NIS domain name inside.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domainname: Option<String>,
    /// Devices of the node.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub devices: BoxedOrDefault<Vec<DeviceSpec>>,
    /// Devices by CDI name (`vendor.com/class=name`), from `--gpus` and `devices`.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub cdi_devices: BoxedOrDefault<Vec<String>>,
    /// Device cgroup rules in addition to those of `devices`, in kernel syntax: `c 42:* rmw`.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub device_cgroup_rules: BoxedOrDefault<Vec<String>>,
    /// PID namespace mode.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub pid: BoxedOrDefault<NamespaceMode>,
    /// IPC namespace mode.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub ipc: BoxedOrDefault<NamespaceMode>,
    /// UTS namespace mode.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub uts: BoxedOrDefault<NamespaceMode>,
    /// Cgroup namespace mode.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub cgroup: BoxedOrDefault<NamespaceMode>,
    /// User namespace mode.
    #[serde(default, skip_serializing_if = "is_default")]
    pub userns: UserNamespace,
    /// A seccomp profile instead of the default one: Docker's JSON, or `localhost/PATH` for a file in the node's directory of profiles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seccomp_profile: Option<String>,
    /// Name of an AppArmor profile of the node; `unconfined` for none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub apparmor_profile: Option<String>,
    /// Nothing of `/proc` and `/sys` is masked or read-only (`security_opt: systempaths=unconfined`).
    #[serde(default)]
    pub system_paths_unconfined: bool,
    /// Log rotation limits and the log driver.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub log: BoxedOrDefault<LogLimits>,
}

static_default!(Vec<DeviceSpec>);

/// What happens to the files that a container has written outside its mounts when it is restarted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WritableLayer {
    /// They stay, as in Docker.
    #[default]
    Keep,
    /// They are deleted, so that each run begins with the files of the image, as in Kubernetes.
    Discard,
}

/// Where `/etc/resolv.conf` comes from. Except with `Inherit`, the container's settings are added to it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DnsPolicy {
    /// The node's file, in which each list of the container replaces the node's, as in Docker. On a network, the node's DNS server
    /// resolves the services and forwards other queries.
    #[default]
    Inherit,
    /// The cluster's DNS server and search domains, followed by the node's search domains.
    Cluster,
    /// The node's file. Kubernetes calls this `Default`.
    Node,
    /// Nothing but the settings of the container.
    None,
}

/// A device of the node inside a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeviceSpec {
    /// Absolute path on the node; a directory selects all devices below it.
    pub source: String,
    /// Absolute path in the container.
    pub target: String,
    /// Any of `r` (read), `w` (write) and `m` (mknod); `rwm` by default.
    pub permissions: String,
}

/// The mode of one of a container's namespaces.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NamespaceMode {
    /// A private namespace.
    #[default]
    Private,
    /// A private namespace that other containers may join (`ipc: shareable`).
    Shareable,
    /// The host's namespace.
    Host,
    /// The namespace of another container on the node, by id or name.
    Container(String),
    /// A private namespace without its usual mounts (`ipc: none`: no `/dev/shm`).
    None,
}

/// The user namespace mode of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum UserNamespace {
    /// The agent's default: `Node`, unless the agent was started with `--userns auto`.
    #[default]
    Default,
    /// The host's user namespace: root in the container is root on the host, with fewer capabilities. Docker's default.
    Node,
    /// A private id range that no other container on the node uses.
    Auto {
        /// Number of ids in the range; 65,536 when absent.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        size: Option<u32>,
    },
}

impl ContainerSpec {
    /// Returns the grace period between the stop signal and SIGKILL.
    #[must_use]
    pub fn stop_grace(&self) -> DurationMs {
        self.stop_grace_period.unwrap_or(STOP_GRACE_DEFAULT)
    }

    /// Returns the path of the seccomp profile within the node's directory, if the node has to provide it.
    #[must_use]
    pub fn node_seccomp_profile(&self) -> Option<&str> {
        self.seccomp_profile.as_deref()?.strip_prefix("localhost/")
    }

    /// Iterates over the container's image and its mounted images, each with its pinned digest.
    pub fn images(&self) -> impl Iterator<Item = (&String, &Option<String>)> {
        let mounted = self
            .image_mounts
            .iter()
            .map(|mount| (&mount.image, &mount.image_digest));
        std::iter::once((&self.image, &self.image_digest)).chain(mounted)
    }

    /// Iterates mutably over [`Self::images`].
    pub fn images_mut(&mut self) -> impl Iterator<Item = (&mut String, &mut Option<String>)> {
        // Mutable access would allocate an empty list.
        let mounts = match self.image_mounts.is_empty() {
            true => None,
            false => Some(self.image_mounts.iter_mut()),
        };
        let mounted = mounts.into_iter().flatten();
        let mounted = mounted.map(|mount| (&mut mount.image, &mut mount.image_digest));
        std::iter::once((&mut self.image, &mut self.image_digest)).chain(mounted)
    }

    /// Returns the manifest digests of all images that the container needs: its own, mounted ones and those with project files.
    pub fn image_digests(&self) -> impl Iterator<Item = &String> {
        let project = self.project_mounts.iter().filter_map(ProjectMount::image);
        self.images().filter_map(|(_, digest)| digest.as_ref()).chain(project)
    }

    /// Returns whether a mount has this target, in which case an image `VOLUME` at that path creates no anonymous
    /// volume.
    #[must_use]
    pub fn mounts_at(&self, target: &str) -> bool {
        let shipped = self.project_mounts.iter().filter_map(ProjectMount::target);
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

/// A user and optionally a group, each a name of the image's `/etc/passwd` or a number, as in `user: "1000:www"`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// Name or number.
    pub user: String,
    /// Name or number; the user's own group when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
}

/// The error for an invalid `NAME=SOFT[:HARD]`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UlimitError {
    /// The text has no `=`.
    #[error("missing value")]
    MissingValue,
    /// This limit is neither a number from -1 nor `unlimited`.
    #[error("invalid limit '{0}'")]
    InvalidLimit(String),
    /// The soft limit exceeds the hard limit.
    #[error("the soft limit exceeds the hard limit")]
    SoftExceedsHard,
}

/// A soft and a hard limit; −1 is unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ulimit {
    /// The soft limit.
    pub soft: i64,
    /// The hard limit.
    pub hard: i64,
}

impl Ulimit {
    /// Parses `NAME=SOFT[:HARD]`, the value of `--ulimit`.
    ///
    /// # Errors
    /// Fails if the text is invalid.
    pub fn parse_named(text: &str) -> Result<(String, Self), UlimitError> {
        let (name, limits) = text.split_once('=').ok_or(UlimitError::MissingValue)?;
        let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
        let number = |part: &str| match part.parse::<i64>() {
            Ok(limit @ -1..) => Ok(limit),
            _ if part == "unlimited" => Ok(-1),
            _ => Err(UlimitError::InvalidLimit(part.to_string())),
        };
        let soft = number(soft)?;
        let hard = number(hard)?;
        if hard != -1 && (soft == -1 || soft > hard) {
            return Err(UlimitError::SoftExceedsHard);
        }
        Ok((name.to_string(), Self { soft, hard }))
    }
}
