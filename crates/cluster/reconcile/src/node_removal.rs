//! Decides which records of replicas outlast the removal of their node.

use std::collections::BTreeSet;

use gantry_model::object::Replica;
use gantry_model::phase::{Desired, Phase};
use gantry_model::{NodeId, ServiceId};
use gantry_state::{Key, Op, State};

/// Returns the operations that remove a node with its replicas. The records that keep work from being repeated stay: those of jobs, of pods
/// without a workload, and of replicas that have completed or failed for good. The last kind runs again if its data is abandoned, which
/// it may have initialized.
#[must_use]
pub fn remove_node(state: &State, node: NodeId) -> Vec<Op> {
    let users = state.volumes_pinned_to(node).flat_map(|record| state.users_of(record));
    let without_data: BTreeSet<ServiceId> = users.map(|service| service.id).collect();
    let stays = |replica: &Replica| {
        let has_ended =
            replica.desired == Desired::Run && matches!(replica.observed.phase, Phase::Completed | Phase::Failed);
        state.service(replica.service).is_some_and(|service| {
            service.spec.mode.is_job()
                || service.metadata.single_replica.is_some()
                || service.is_orphan()
                || (has_ended && !without_data.contains(&service.id))
        })
    };
    let deleted = state.replicas_on(node).filter(|replica| !stays(replica));
    let keys = deleted.map(|replica| Key::Replica(replica.id)).chain([Key::Node(node)]);
    keys.map(Op::Delete).collect()
}
