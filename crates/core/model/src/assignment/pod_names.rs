//! The names by which the Kubernetes API knows a replica, and which therefore appear in the kubelet's paths.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ReplicaAssignment;
use crate::spec::pod_uid;

/// The names that do not follow from a replica's id and spec.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PodNames {
    /// The name of a submitted pod that a workload has adopted; otherwise empty.
    pub name: String,
    /// The UID of a submitted pod; otherwise empty.
    pub uid: String,
    /// The PersistentVolume of each claim, by the volume that the spec mounts in the replica's slot.
    pub persistent_volumes: BTreeMap<String, String>,
}

impl ReplicaAssignment {
    /// Returns the names that the leader has assigned, if any.
    #[must_use]
    pub fn pod_names(&self) -> Option<&PodNames> {
        self.pod.as_ref()?.names.as_deref()
    }

    /// Returns the `metadata.name` of the replica's pod.
    #[must_use]
    pub fn pod_name(&self) -> String {
        let assigned = self.pod_names().filter(|names| !names.name.is_empty());
        assigned
            .map(|names| names.name.clone())
            .or_else(|| self.spec.template.identity.name(self.id, self.slot))
            .unwrap_or_else(|| format!("{}-{}", self.service_name, self.id))
    }

    /// Returns the `metadata.uid` of the replica's pod.
    #[must_use]
    pub fn pod_uid(&self) -> String {
        let assigned = self.pod_names().filter(|names| !names.uid.is_empty());
        assigned.map_or_else(|| pod_uid(self.id), |names| names.uid.clone())
    }
}
