//! The releases of a project.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::DataRecord;
use crate::spec::ServiceSpec;
use crate::{Name, NodeId, ServiceId, Timestamp};

/// Number of releases that a project keeps.
pub const RELEASES_KEPT: usize = 10;

/// A project as one apply or rollback has left it. It outlives the project's services and configs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Release {
    /// The project.
    pub namespace: Name,
    /// Its number in the project, starting at 1.
    pub number: u32,
    /// The name of the user.
    pub author: String,
    /// When it was applied.
    pub created_at: Timestamp,
    /// For a rollback, the release that it has restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restores: Option<u32>,
    /// The specs, with pinned images. A write leaves them out, and the state fills them in, so that a log entry does not repeat them.
    pub services: BTreeMap<Name, Option<Arc<ServiceSpec>>>,
    /// The versions of configs and secrets that the specs refer to. Those of secrets have no values. Set by the state.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data: Vec<DataRecord>,
    /// The services that it has failed to roll out. Set when it is superseded.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub failed: BTreeSet<Name>,
    /// The services that are known to run to completion, even if their specs do not show that.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub jobs: BTreeSet<Name>,
    /// What those of its services have left that were deleted since. Set by the state.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub left_volumes: BTreeMap<Name, Arc<LeftVolumes>>,
}

/// The anonymous volumes and modified shipped files of a deleted service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeftVolumes {
    /// The ID that the service had, which is part of their names.
    pub service: ServiceId,
    /// Their nodes, by the keys that their [records](super::VolumeRecord) had.
    pub nodes: BTreeMap<String, NodeId>,
}

impl Release {
    /// Iterates over the services and their specs.
    pub fn specs(&self) -> impl Iterator<Item = (&Name, &Arc<ServiceSpec>)> {
        let services = self.services.iter();
        services.filter_map(|(name, spec)| Some((name, spec.as_ref()?)))
    }

    /// Returns the spec of a service.
    #[must_use]
    pub fn spec(&self, service: &Name) -> Option<&Arc<ServiceSpec>> {
        self.services.get(service)?.as_ref()
    }

    /// Returns a copy without what the state fills in, for a write.
    #[must_use]
    pub fn outline(&self) -> Self {
        Self {
            services: self.services.keys().map(|name| (name.clone(), None)).collect(),
            data: Vec::new(),
            left_volumes: BTreeMap::new(),
            ..self.clone()
        }
    }

    /// The object part of a message: `release 3 of project shop`.
    #[must_use]
    pub fn object(&self) -> String {
        format!("release {} of project {}", self.number, self.namespace)
    }
}
