//! Services with one replica on every eligible node.
//!
//! As in Swarm, a paused node keeps its replicas and a drained node loses them. Replicas on a down node are left alone:
//! they cannot run elsewhere, and keep serving if the node was only unreachable. A node under pressure counts as
//! paused. A drained node loses its global replicas last, since the others may rely on a log shipper or a proxy until
//! they exit.

use gantry_model::NodeId;
use gantry_model::object::{Availability, NodeStatus, Service, Slot};
use gantry_scheduler::{Tenant, eligible, may_stay};
use gantry_state::State;

use crate::plan::DesiredSlots;
use crate::storage::{csi_placement, move_group, volumes};

/// Returns the nodes that should run the service, in ID order.
pub(crate) fn slots(state: &State, service: &Service) -> DesiredSlots {
    let digest = service.spec.template.first().spec.image_digest.as_deref();
    let platform = digest
        .and_then(|digest| state.image(digest))
        .map(|image| image.platform.as_str());
    let tenant = Tenant::of(state, &service.namespace);
    let mut wanted = DesiredSlots::default();
    for node in state.nodes() {
        let eligible = eligible(node, &service.spec, tenant, platform).is_ok();
        match (node.status, node.availability) {
            (NodeStatus::Down, _) => {
                wanted.frozen.insert(Slot::Node(node.id));
            }
            (NodeStatus::Ready, _) if eligible && node.is_schedulable_for(&service.spec.placement) => {
                wanted.slots.insert(Slot::Node(node.id));
            }
            // A `NoSchedule` taint does not evict existing replicas.
            (NodeStatus::Ready, Availability::Pause | Availability::Active)
                if may_stay(node, &service.spec, tenant).is_ok()
                    || csi_placement::outlasts_eviction(state, &service.spec, tenant, node) =>
            {
                wanted.frozen.insert(Slot::Node(node.id));
            }
            (NodeStatus::Ready, Availability::Drain)
                if !service.spec.mode.is_job()
                    && (is_still_draining(state, node.id)
                        || csi_placement::may_serve_volumes(state, &service.spec, node)) =>
            {
                wanted.frozen.insert(Slot::Node(node.id));
            }
            (NodeStatus::Ready, Availability::Active | Availability::Pause | Availability::Drain) => {}
        }
    }
    wanted
}

/// Whether replicas of replicated services or jobs, or volumes, have yet to leave a drained node. Other pinned replicas stay.
pub(crate) fn is_still_draining(state: &State, node: NodeId) -> bool {
    let mut replicas = state.replicas_on(node).filter(|replica| replica.holds_resources());
    replicas.any(|replica| matches!(replica.slot, Slot::Index(_)) && volumes::explain(state, replica).is_none())
        || move_group::has_leaving_volumes(state, node)
}
