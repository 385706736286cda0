//! What the operations of a transaction write, add and cost.

use std::collections::BTreeSet;

use gantry_model::{ReplicaId, ServiceId};
use gantry_reconcile::{ServicePlan, is_limit};
use gantry_state::{Key, Object, Op, Precondition, State, StoredForm};

/// Returns the service whose record the operation writes, if any.
pub fn service_record(op: &Op) -> Option<ServiceId> {
    match op {
        Op::Delete(Key::Service(id)) => Some(*id),
        _ => op.service().map(|service| service.id),
    }
}

/// Whether only one plan of a transaction may have the precondition, because each would take what the other has seen as free.
pub fn is_exclusive(precondition: &Precondition) -> bool {
    matches!(precondition, Precondition::Unclaimed { .. })
        || matches!(precondition, Precondition::Unchanged { key: Key::Resource(key), .. } if is_limit(key))
}

/// Returns the number of desired replicas of the services that the operations create, such as the runs of cron jobs.
pub fn replicas_added(state: &State, ops: &[Op]) -> u64 {
    let written = ops.iter().filter_map(Op::service);
    let created = written.filter(|service| state.service(service.id).is_none());
    created
        .map(|service| state.counts().replicas_for(service.spec.mode))
        .sum()
}

/// Returns the replica whose change the scheduler cache assumes before the operation is committed.
pub fn assumed_replica(op: &Op) -> Option<ReplicaId> {
    match op {
        Op::Assign { replica, .. } | Op::SetDesiredState { replica, .. } => Some(*replica),
        Op::Put(_)
        | Op::Delete(_)
        | Op::EvictUnreachable { .. }
        | Op::EnableTraffic { .. }
        | Op::MarkWatched { .. }
        | Op::Transfer { .. }
        | Op::SetMetadata { .. }
        | Op::Relocate { .. }
        | Op::ClearRelocation { .. }
        | Op::Prepare { .. }
        | Op::SetMemberTasks { .. }
        | Op::Observe { .. }
        | Op::Explain { .. }
        | Op::AddImageLocation { .. }
        | Op::RemoveImageLocation { .. }
        | Op::MarkNodeDown { .. }
        | Op::ResetFutureTimes
        | Op::Record(_)
        | Op::Audit(_) => None,
    }
}

/// Estimates the encoded size of an operation in bytes.
pub fn estimated_size(op: &Op) -> usize {
    match op {
        Op::Observe { observed, .. } => {
            let messages = observed
                .containers
                .iter()
                .map(|container| container.termination_message.len());
            384 + observed.message.len() + messages.sum::<usize>()
        }
        Op::AddImageLocation { image, .. } => {
            let manifest = &image.manifest;
            let volumes: usize = manifest.volumes.iter().map(|path| path.len() + 3).sum();
            1536 + volumes + 192 * (manifest.blobs.len() + manifest.manifests.len())
        }
        Op::Record(event) => 384 + event.message.len(),
        Op::Audit(_) | Op::Put(_) | Op::SetMetadata { .. } | Op::Prepare { .. } | Op::SetMemberTasks { .. } => {
            384 + op.stored_size().unwrap_or(0)
        }
        Op::RemoveImageLocation { digest, .. } => 384 + digest.len(),
        Op::Delete(_)
        | Op::Assign { .. }
        | Op::SetDesiredState { .. }
        | Op::EnableTraffic { .. }
        | Op::MarkWatched { .. }
        | Op::Transfer { .. }
        | Op::Relocate { .. }
        | Op::ClearRelocation { .. }
        | Op::EvictUnreachable { .. }
        | Op::Explain { .. }
        | Op::ResetFutureTimes
        | Op::MarkNodeDown { .. } => 384,
    }
}

/// Postpones the creation of replicas beyond `most` to a later pass, to bound the entry size. Returns how many were
/// postponed.
pub fn limit_new(plan: &mut ServicePlan, most: usize) -> u32 {
    let mut new = 0;
    let mut postponed = BTreeSet::new();
    plan.ops.retain(|op| {
        let Some(Object::Replica(replica)) = op.object() else {
            return true;
        };
        new += 1;
        if new > most {
            postponed.insert(replica.id);
        }
        new <= most
    });
    if !postponed.is_empty() {
        plan.place.retain(|request| !postponed.contains(&request.replica));
    }
    u32::try_from(postponed.len()).unwrap_or(u32::MAX)
}
