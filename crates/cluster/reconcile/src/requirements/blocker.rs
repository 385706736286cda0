//! Dependencies and image pulls that block a service, as recorded in its explanations.

use gantry_model::explain::{Blocker, Explanation};
use gantry_model::object::{Replica, Service};

/// What blocks the current revision of a service, as last recorded by the leader; `replicas` are the service's own.
pub fn blocked<'a>(
    service: &'a Service,
    replicas: impl IntoIterator<Item = &'a Replica>,
) -> Option<(Blocker, &'a Explanation)> {
    if service.spec.depends_on.is_empty() && !service.spec.image_pull.pending {
        return None;
    }
    let rollout = service.rollout.as_deref().filter(|rollout| rollout.is_running());
    let of_replicas = replicas.into_iter().filter(|replica| is_pending(service, replica));
    let of_replicas = of_replicas.filter_map(|replica| replica.explanation.as_deref());
    let of_rollout = rollout.and_then(|rollout| rollout.blocked.as_deref());
    let mut explanations = of_rollout.into_iter().chain(of_replicas);
    explanations.find_map(|why| Some((why.blocker()?, why)))
}

/// Whether the replica is an active one of the current revision that has no node yet.
fn is_pending(service: &Service, replica: &Replica) -> bool {
    replica.revision == service.revision && replica.is_active() && replica.node.is_none()
}
