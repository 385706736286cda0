//! Builds the remedies that refer to a service or a replica.

use gantry_model::object::{Replica, Service};
use gantry_model::{Remedy, RemedyTarget};
use gantry_state::State;

use crate::names::{display_name, replica_name};

/// Refers to a service.
pub(crate) fn target(service: &Service) -> RemedyTarget {
    RemedyTarget::new(service.namespace.as_str(), service.name.as_str())
}

/// Refers to the logs of all replicas of a service.
pub(crate) fn service_logs(service: &Service) -> Remedy {
    Remedy::Logs {
        service: target(service),
        replica: None,
        container: None,
    }
}

/// Refers to the logs of a replica, or of one of its containers.
pub(crate) fn replica_logs(state: &State, replica: &Replica, container: Option<String>) -> Remedy {
    Remedy::Logs {
        service: service_of(replica),
        replica: Some(display_name(state, replica)),
        container,
    }
}

/// Refers to the explanation of a service.
pub(crate) fn explain_service(service: &Service) -> Remedy {
    Remedy::Explain {
        service: target(service),
        replica: None,
    }
}

/// Refers to the explanation of a replica.
pub(crate) fn explain_replica(state: &State, replica: &Replica) -> Remedy {
    Remedy::Explain {
        service: service_of(replica),
        replica: Some(replica_name(state, replica)),
    }
}

fn service_of(replica: &Replica) -> RemedyTarget {
    RemedyTarget::new(replica.namespace.as_str(), replica.service_name.as_str())
}
