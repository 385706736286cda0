//! Holds up the update of an exclusive replica whose data is on a node that cannot take its successor.
//!
//! Suppose that `db.1` serves on alpha, which is drained with `--keep-volumes`. The successor of another pinned replica would wait beside
//! it, unscheduled. An exclusive slot gets a successor only after its replica has stopped, so an update would leave it empty until alpha is
//! activated. Its batch therefore does not begin.

use gantry_model::object::{Replica, Service};
use gantry_scheduler::{Tenant, eligible};
use gantry_state::State;

use crate::names::display_name;
use crate::requirements::exclusive::is_exclusive;
use crate::storage::volumes;

/// Returns why a rollout in batches leaves a replica serving, if it does. Other rollouts stop the replica, as Kubernetes does.
pub(crate) fn describe_rollout(state: &State, service: &Service) -> Option<String> {
    if !is_exclusive(&service.spec) || service.spec.update.limits().is_some() {
        return None;
    }
    let mut replicas = state.replicas_of(service.id);
    replicas.find_map(|replica| describe_wait(state, service, replica))
}

/// Returns why a replica keeps serving instead of making way for the service's current revision, if it does.
pub(crate) fn describe_wait(state: &State, service: &Service, replica: &Replica) -> Option<String> {
    let spec = &service.spec;
    if !is_exclusive(spec) || !replica.is_endpoint() || replica.revision == service.revision {
        return None;
    }
    let node = state.node(replica.node.filter(|id| state.is_ready(*id))?)?;
    let obstacle = match eligible(node, spec, Tenant::of(state, &service.namespace), None) {
        // Pressure on the node does not keep a replica from its data.
        Ok(()) if node.is_open_to(&spec.placement) => return None,
        Ok(()) => "accepts no new replicas",
        Err(_) => "is not eligible for the new revision",
    };
    volumes::is_pinned(state, service, spec, replica.slot).then(|| {
        format!(
            "{}: it is exclusive and keeps serving, because its data is on node {}, which {obstacle}",
            display_name(state, replica),
            node.name
        )
    })
}
