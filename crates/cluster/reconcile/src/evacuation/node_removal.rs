//! Decides which records of replicas outlast the removal of their node. The data that it abandons is in `usable_copies`.

use std::collections::BTreeSet;

use gantry_model::object::{Replica, StopCause, StopReason};
use gantry_model::phase::{Desired, Phase};
use gantry_model::{NodeId, ServiceId};
use gantry_state::{Key, Op, State};

use crate::scaling::waking::has_slept;

/// Returns the operations that remove a node with its replicas. The records that keep work from being repeated stay: those of jobs, of pods
/// without a workload, and of replicas that have completed or failed for good. The last kind runs again if its data is abandoned, which
/// it may have initialized. The records that show a service as asleep stay too.
#[must_use]
pub fn remove_node(state: &State, node: NodeId) -> Vec<Op> {
    let users = state.volumes_pinned_to(node).flat_map(|record| state.users_of(record));
    let without_data: BTreeSet<ServiceId> = users.map(|service| service.id).collect();
    let deleted = state
        .replicas_on(node)
        .filter(|replica| !outlives_node(state, replica, &without_data));
    let keys = deleted.map(|replica| Key::Replica(replica.id)).chain([Key::Node(node)]);
    keys.map(Op::Delete).collect()
}

/// Whether a replica's record stays when its node is removed. `without_data` are the services whose data is abandoned with the node.
fn outlives_node(state: &State, replica: &Replica, without_data: &BTreeSet<ServiceId>) -> bool {
    let has_ended =
        replica.desired == Desired::Run && matches!(replica.observed.phase, Phase::Completed | Phase::Failed);
    state.service(replica.service).is_some_and(|service| {
        service.spec.mode.is_job()
            || service.metadata.single_replica.is_some()
            || service.is_orphan()
            || (service.is_asleep() && has_slept(replica))
            || (has_ended && !without_data.contains(&service.id))
    })
}

/// Returns the operation that marks a pod without a workload as lost, when a restore finds that its node has removed it. If its record
/// were deleted like that of another replica, the same pod would run again, and perhaps on another node.
#[must_use]
pub fn end_removed_pod(state: &State, replica: &Replica) -> Option<Op> {
    let service = state.service(replica.service)?;
    let is_single = service.metadata.single_replica.is_some() && service.spec.behavior.needs_workload_to_recover();
    let has_started = replica.is_active() && replica.observed.phase > Phase::Assigned;
    // A leader that fails repeats the comparison.
    let is_marked = replica.desired_reason.is(StopCause::NodeDown);
    (is_single && (has_started || is_marked || replica.is_stopped_by_node())).then(|| Op::SetDesiredState {
        replica: replica.id,
        desired: Desired::Stop,
        reason: StopReason::new(StopCause::NodeDown, "its node removed it before the recovery"),
    })
}
