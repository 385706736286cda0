//! The complete content of a namespace, as declared by one manifest.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{PolicyRule, ServiceSpec, VolumeDevice};
use crate::{Bytes64, Name};

/// One Compose project. All of its objects belong to its namespace; `apply` prunes any others in that namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Application {
    /// The project's name.
    pub namespace: Name,
    /// The workloads by name.
    #[serde(default)]
    pub services: BTreeMap<Name, ServiceSpec>,
    /// Networks by name; every application has `default` unless no service uses it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub networks: BTreeMap<Name, NetworkSpec>,
    /// Named volumes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<Name, VolumeSpec>,
    /// Configs with their content.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub configs: BTreeMap<Name, DataSpec>,
    /// Secrets with their content; never printed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<Name, DataSpec>,
    /// The services for which the manifest names no replica count. They keep a count that was set by scaling.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub keep_replicas: BTreeSet<Name>,
    /// The other services of the manifest: their profiles are inactive, or a command has not selected them. They are not orphans.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unselected: BTreeSet<Name>,
}

impl Application {
    /// Returns the node-level names of the volumes that are declared external.
    pub fn external_volumes(&self) -> impl Iterator<Item = &str> {
        let external = self.volumes.iter().filter(|(_, spec)| spec.external);
        external.map(|(name, spec)| spec.shared_name.as_ref().unwrap_or(name).as_str())
    }
}

/// A network of an application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkSpec {
    /// The network's name in the cluster, if the manifest sets `name:` or declares it external. All namespaces that use
    /// this name share the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_name: Option<Name>,
    /// Must exist already.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub external: bool,
    /// Whether the network has no external connectivity.
    #[serde(default)]
    pub internal: bool,
    /// Whether the network is dual-stack.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv6: bool,
    /// Whether standalone containers may attach.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub attachable: bool,
    /// The network policy. If absent, all members may connect to each other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<Vec<PolicyRule>>,
    /// User labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

/// A named volume; its data lives on the node of the replica that uses it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeSpec {
    /// The name on the node, when it is not `namespace_name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_name: Option<Name>,
    /// Must exist already; it is never created and never removed.
    #[serde(default)]
    pub external: bool,
    /// Whether each slot of a service has its own volume, which the slot's successive replicas reuse.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub per_slot: bool,
    /// The backing device; if absent, the volume is a directory on the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<VolumeDevice>,
    /// User labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

/// A config or secret of an application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataSpec {
    /// The content. Absent if `external`, in which case the object must already exist in the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<Bytes64>,
    /// The name in the cluster, if it is not `namespace/name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_name: Option<Name>,
    /// User labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}
