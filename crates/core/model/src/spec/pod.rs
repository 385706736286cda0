//! The settings of a replica that is a Kubernetes pod.
//!
//! A pod refers to configs and secrets by name, and its node resolves them: variables at each start of a container, and files
//! whenever the content changes. They need not exist, and a change creates no revision.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{DataKind, Protocol, ServiceSpec};
use crate::object::Slot;
use crate::{DurationMs, NAME_LENGTH_MAX, Name, ReplicaId};

/// The start of the status message of a container that waits for its configuration.
pub const CONFIG_ERROR: &str = "CreateContainerConfigError: ";

/// What a pod template specifies beyond the other fields of a replica template.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PodSettings {
    /// The `PodTemplateSpec` as JSON. Only the Kubernetes API reads it.
    pub document: String,
    /// How the pods are named.
    pub naming: PodNaming,
    /// The name of the service account.
    pub service_account: String,
    /// The host name; derived from the pod's name when absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// The headless service under which the host name resolves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subdomain: Option<String>,
    /// The resolver settings that those of the containers are added to.
    #[serde(skip_serializing_if = "DnsPolicy::is_default")]
    pub dns_policy: DnsPolicy,
    /// The declared ports of the containers and then of the sidecars.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<ContainerPort>,
    /// Whether the containers get variables with the addresses of the namespace's frontends.
    pub service_links: bool,
    /// The group that owns the files of shared volumes and of node-local volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fs_group: Option<u32>,
    /// The files that the node writes into shared volumes, by volume. Such a volume is in memory, and is mounted read-only.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub projections: BTreeMap<Name, Projection>,
    /// Settings by container. A container without an entry has the defaults.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub containers: BTreeMap<Name, PodContainer>,
}

/// Where a pod's `/etc/resolv.conf` comes from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DnsPolicy {
    /// The cluster's DNS server and search domains, followed by the node's search domains.
    #[default]
    Cluster,
    /// The node's file. Kubernetes calls this `Default`.
    Node,
    /// Nothing but the settings of the containers.
    None,
}

impl DnsPolicy {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// How the name of a pod follows from its replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PodNaming {
    /// `PREFIX-ID`, with the replica's id.
    Generated {
        /// Without the hyphen.
        prefix: String,
    },
    /// `PREFIX-ORDINAL`, which the replicas of a slot share.
    Ordinal {
        /// Without the hyphen.
        prefix: String,
        /// The ordinal of the first slot.
        start: u32,
    },
    /// This name.
    Fixed(String),
}

/// A port that a container declares.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerPort {
    /// The name that services refer to; may be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The port number.
    pub port: u16,
    /// TCP or UDP.
    pub protocol: Protocol,
}

/// The settings of one container that its node resolves at each start. It also expands `$(NAME)` in the entrypoint and command.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PodContainer {
    /// Configs and secrets whose keys become variables. Later ones take precedence.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub env_from: Vec<EnvFrom>,
    /// Variables, which take precedence over `env_from`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<EnvVar>,
    /// Whether the container may start only with a numeric user other than root.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub run_as_non_root: bool,
    /// The primary group, if the user is that of the image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run_as_group: Option<u32>,
    /// By mount target, the part of the volume that is mounted. It is created as a directory if it is missing.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sub_paths: BTreeMap<String, SubPath>,
    /// By mount target, the type that the source of a bind mount must have.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub host_path_types: BTreeMap<String, HostPathType>,
}

/// A config or secret of the pod's namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataReference {
    /// Config or secret.
    pub kind: DataKind,
    /// Its name.
    pub name: String,
    /// Whether a container starts without it, or without a key that it selects.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub optional: bool,
}

/// The variables of a config or secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EnvFrom {
    /// The config or secret.
    pub source: DataReference,
    /// Prepended to each key.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
}

/// An environment variable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EnvVar {
    /// The name.
    pub name: String,
    /// The source of its value.
    pub value: EnvValue,
}

/// The source of a variable's value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum EnvValue {
    /// Text in which `$(NAME)` stands for an earlier variable.
    Text(String),
    /// A key of a config or secret.
    Key {
        /// The config or secret.
        source: DataReference,
        /// The key.
        key: String,
    },
    /// A field of the pod.
    Field(PodField),
}

/// A value of the downward API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PodField {
    /// A value that is the same for all pods of the template.
    Constant(String),
    /// The pod's name.
    Name,
    /// See [`pod_uid`].
    Uid,
    /// The ordinal or completion index.
    Index,
    /// The label with this key.
    Label(String),
    /// All labels, one per line.
    Labels,
    /// The node's name.
    NodeName,
    /// The node's address.
    HostIp,
    /// The pod's address.
    PodIp,
    /// The node's allocatable CPU, in multiples of this many millicores.
    NodeCpu(u64),
    /// The node's allocatable memory, in multiples of this many bytes.
    NodeMemory(u64),
    /// The node's disk space, in multiples of this many bytes.
    NodeDisk(u64),
}

/// A relative path in a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubPath {
    /// The path.
    pub path: String,
    /// Whether `$(NAME)` stands for a variable of the container.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expand: bool,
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

/// The files of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Projection {
    /// For the same path, a later entry takes precedence.
    pub files: Vec<ProjectedFile>,
}

/// A file of a volume, or one for each key of a config or secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProjectedFile {
    /// The relative path; empty for [`FileSource::AllKeys`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path: String,
    /// The permission bits.
    pub mode: u32,
    /// The content.
    pub source: FileSource,
}

/// The content of a projected file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum FileSource {
    /// Every key of a config or secret, as a file of that name.
    AllKeys(DataReference),
    /// A key of a config or secret.
    Key {
        /// The config or secret.
        source: DataReference,
        /// The key.
        key: String,
    },
    /// A field of the pod.
    Field(PodField),
    /// A token of the service account.
    Token(TokenProjection),
    /// The certificates that the API's clients trust.
    CaCertificate,
}

/// A token of a pod's service account, which its node requests and renews.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenProjection {
    /// Whom the token is meant for; empty for the cluster's own API.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub audience: String,
    /// The requested lifetime.
    pub lifetime: DurationMs,
}

impl TokenProjection {
    /// The token that a pod gets by default. Kubernetes recognizes it by the same lifetime.
    pub const AUTOMOUNTED: Self = Self {
        audience: String::new(),
        lifetime: DurationMs::secs(3607),
    };
}

impl Default for PodNaming {
    fn default() -> Self {
        let prefix = "pod".to_string();
        Self::Generated { prefix }
    }
}

impl PodNaming {
    /// Returns the name of a replica's pod.
    #[must_use]
    pub fn pod_name(&self, replica: ReplicaId, slot: Slot) -> String {
        match (self, self.index(slot)) {
            (Self::Ordinal { prefix, .. }, Some(ordinal)) => format!("{prefix}-{ordinal}"),
            (Self::Generated { prefix } | Self::Ordinal { prefix, .. }, _) => format!("{prefix}-{replica}"),
            (Self::Fixed(name), _) => name.clone(),
        }
    }

    /// Returns the ordinal or completion index of a slot; `None` for that of a node.
    #[must_use]
    pub fn index(&self, slot: Slot) -> Option<u64> {
        let start = match self {
            Self::Ordinal { start, .. } => *start,
            Self::Generated { .. } | Self::Fixed(_) => 0,
        };
        Some(u64::from(start) + u64::from(slot.index()?))
    }
}

impl PodSettings {
    /// Returns the name of a replica's pod.
    #[must_use]
    pub fn pod_name(&self, replica: ReplicaId, slot: Slot) -> String {
        self.naming.pod_name(replica, slot)
    }

    /// Returns the host name of a replica's pod: that of the template, or as much of the pod's name as fits a DNS label.
    #[must_use]
    pub fn host_name(&self, replica: ReplicaId, slot: Slot) -> String {
        self.hostname.clone().unwrap_or_else(|| {
            let name = self.pod_name(replica, slot);
            let label = crate::limits::truncate(&name, NAME_LENGTH_MAX);
            label.trim_end_matches(['-', '.']).to_string()
        })
    }

    /// Returns the number of the port with this name.
    #[must_use]
    pub fn port_named(&self, name: &str, protocol: Protocol) -> Option<u16> {
        let mut ports = self.ports.iter();
        let found = ports.find(|candidate| candidate.name == name && candidate.protocol == protocol);
        found.map(|candidate| candidate.port)
    }

    /// Iterates over the references to configs and secrets, with duplicates.
    pub fn references(&self) -> impl Iterator<Item = &DataReference> {
        let variables = self.containers.values().flat_map(|container| {
            let keys = container.env.iter().filter_map(|variable| match &variable.value {
                EnvValue::Key { source, .. } => Some(source),
                EnvValue::Text(_) | EnvValue::Field(_) => None,
            });
            container.env_from.iter().map(|all| &all.source).chain(keys)
        });
        variables.chain(self.files().filter_map(|file| file.source.reference()))
    }

    /// Returns whether a volume has the token of the service account.
    #[must_use]
    pub fn mounts_token(&self) -> bool {
        self.files().any(|file| file.source.token().is_some())
    }

    /// Returns the different tokens in the volumes.
    #[must_use]
    pub fn tokens(&self) -> BTreeSet<&TokenProjection> {
        self.files().filter_map(|file| file.source.token()).collect()
    }

    fn files(&self) -> impl Iterator<Item = &ProjectedFile> {
        self.projections.values().flat_map(|projection| &projection.files)
    }
}

impl FileSource {
    /// Returns the config or secret that has the content.
    #[must_use]
    pub const fn reference(&self) -> Option<&DataReference> {
        match self {
            Self::AllKeys(source) | Self::Key { source, .. } => Some(source),
            Self::Field(_) | Self::Token(_) | Self::CaCertificate => None,
        }
    }

    /// Returns the token that is the content.
    #[must_use]
    pub const fn token(&self) -> Option<&TokenProjection> {
        match self {
            Self::Token(token) => Some(token),
            Self::AllKeys(_) | Self::Key { .. } | Self::Field(_) | Self::CaCertificate => None,
        }
    }
}

impl ServiceSpec {
    /// Iterates over the configs and secrets whose current version the replicas use, with duplicates.
    pub fn referenced_data(&self) -> impl Iterator<Item = (DataKind, Name)> {
        let references = self.template.pod.iter().flat_map(|pod| pod.references());
        references.filter_map(|reference| Some((reference.kind, Name::long(&reference.name).ok()?)))
    }
}

/// Returns the `metadata.uid` of a replica's pod: its id in the form of a UUID.
#[must_use]
pub fn pod_uid(replica: ReplicaId) -> String {
    let high = replica.0 >> 32;
    let low = replica.0 & 0xffff_ffff;
    format!("{high:08x}-0000-8000-8000-0000{low:08x}")
}

/// Replaces each `$(NAME)` for which `lookup` has a value, and `$$` by `$`. Everything else remains, as in Kubernetes. Returns `None`
/// if the result exceeds `bytes_max`.
pub fn expand_variables<'a>(text: &str, lookup: impl Fn(&str) -> Option<&'a str>, bytes_max: usize) -> Option<String> {
    let mut expanded = String::new();
    let mut rest = text;
    // Searching for a parenthesis that does not exist would take quadratic time.
    let mut may_close = true;
    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);
        let opened = after.strip_prefix('(').filter(|_| may_close);
        if let Some((name, tail)) = opened.and_then(|inner| inner.split_once(')')) {
            expanded.push_str(lookup(name).unwrap_or(&rest[before.len()..rest.len() - tail.len()]));
            rest = tail;
        } else {
            may_close &= opened.is_none();
            expanded.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
        }
        if expanded.len() > bytes_max {
            return None;
        }
    }
    expanded.push_str(rest);
    (expanded.len() <= bytes_max).then_some(expanded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_variables_are_expanded() {
        let expand = |text| expand_variables(text, |name| (name == "A").then_some("$(A)1"), 12);
        for (text, expected) in [
            ("x$(A)y", "x$(A)1y"),
            ("$(B)", "$(B)"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$$(A)1"),
            ("$A ${A} $", "$A ${A} $"),
            ("$(A $$", "$(A $"),
        ] {
            assert_eq!(expand(text).as_deref(), Some(expected), "{text}");
        }
        assert_eq!(expand("$(A)$(A)$(A)"), None);
    }

    #[test]
    fn host_name_is_a_dns_label() {
        let pod = |naming| PodSettings {
            naming,
            ..PodSettings::default()
        };
        let prefix = "db".to_string();
        let start = 5;
        let host_name = |naming| pod(naming).host_name(ReplicaId(1), Slot::Index(2));
        assert_eq!(host_name(PodNaming::Ordinal { prefix, start }), "db-6");
        let prefix = "a".repeat(62);
        assert_eq!(host_name(PodNaming::Generated { prefix }), "a".repeat(62));
    }
}
