//! The connections of the replicas of services that scale in, as the leader has last had them counted.

use std::collections::BTreeMap;

use gantry_model::demand::Clients;
use gantry_model::object::Service;
use gantry_model::{ReplicaId, ServiceId, Timestamp};

/// The latest counts of each service.
#[derive(Debug, Clone, Default)]
pub struct ClientCounts(BTreeMap<ServiceId, ServiceCounts>);

#[derive(Debug, Clone)]
struct ServiceCounts {
    /// Identifies the scale-in, so that no choice relies on the counts for an earlier one.
    updated_at: Timestamp,
    replicas: BTreeMap<ReplicaId, Clients>,
}

impl ClientCounts {
    /// Records the counts for the service's current spec.
    pub fn insert(&mut self, service: &Service, replicas: BTreeMap<ReplicaId, Clients>) {
        let updated_at = service.updated_at;
        self.0.insert(service.id, ServiceCounts { updated_at, replicas });
    }

    /// Returns the counts, if they were made for the service's current spec.
    #[must_use]
    pub fn of(&self, service: &Service) -> Option<&BTreeMap<ReplicaId, Clients>> {
        let counts = self.0.get(&service.id)?;
        (counts.updated_at == service.updated_at).then_some(&counts.replicas)
    }
}
