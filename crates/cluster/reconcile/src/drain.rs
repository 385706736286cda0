//! Stops draining replicas once no node routes to them.

use gantry_model::object::Replica;
use gantry_model::phase::Desired;

use crate::builder::PlanBuilder;
use crate::plan::DesiredSlots;
use crate::reap;

/// Stops replicas that can no longer receive traffic.
pub(crate) fn finish_drained(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots) {
    for replica in builder.replicas() {
        if replica.desired != Desired::Drain || !is_drained(builder, replica) {
            continue;
        }
        let disposition = reap::disposition(builder, replica, wanted);
        builder.terminate(replica, &replica.desired_reason, disposition);
    }
}

/// Whether all nodes have acknowledged the drain, or the replica has exited.
///
/// Neither a not-ready report nor the loss of its node is enough: nodes that have not seen that change still route to
/// it, its connections must be drained, and a node that reconnects immediately receives the decisions made in its
/// absence.
pub(crate) fn is_drained(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    replica.observed.phase.is_terminal() || builder.view.acks.drained(replica)
}
