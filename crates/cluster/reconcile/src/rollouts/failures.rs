//! Determines which replicas a rollout counts as failed: those that fail soon after starting, and those that miss the
//! progress deadline.
//!
//! **Invariant:** each replica is counted once. The count is stored with the rollout and survives a failover.

use gantry_model::object::{Replica, Rollout, Slot};
use gantry_model::phase::{Desired, Exit, Observed, Phase};
use gantry_model::spec::RestartCondition;
use gantry_model::{DurationMs, ReplicaId, Timestamp};

use crate::builder::PlanBuilder;
use crate::slots::progress::{SlotProgress, is_old_and_alive, progress};
use crate::slots::slot::is_terminating;

/// Returns this rollout's replicas that failed within the monitor period and have not been counted yet.
pub(crate) fn new_failures(builder: &PlanBuilder<'_>, rollout: &Rollout, monitor: DurationMs) -> Vec<ReplicaId> {
    let replicas = builder.replicas().filter(|replica| is_from_rollout(rollout, replica));
    replicas
        .filter(|replica| replica.desired == Desired::Run && !rollout.failed.contains(&replica.id))
        .filter(|replica| !is_finished(builder, replica) && !is_on_unwritable_node(builder, replica))
        .filter(|replica| failed_at(replica).is_some_and(|at| counts(rollout, replica, at, monitor)))
        .map(|replica| replica.id)
        .collect()
}

/// Whether the rollout has created the replica.
fn is_from_rollout(rollout: &Rollout, replica: &Replica) -> bool {
    replica.revision == rollout.to && replica.created_at >= rollout.started_at
}

/// Whether the replica's node cannot write, which is no fault of the revision.
fn is_on_unwritable_node(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    let node = replica.node.and_then(|id| builder.view.state.node(id));
    node.is_some_and(|node| node.write_error().is_some())
}

/// Whether the replica completed and will not be restarted, such as a migration. Swarm counts this as a failure.
fn is_finished(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    let is_over = replica.observed.phase == Phase::Completed;
    is_over && builder.effective_spec(replica).restart.condition != RestartCondition::Any
}

/// Whether a failure counts against the revision: it occurred within the monitor period or before the replica was ever
/// ready. A failure that the user acknowledged does not count, but every later failure of that replica does. All times
/// come from the agent, so clock skew does not matter.
fn counts(rollout: &Rollout, replica: &Replica, failed_at: Timestamp, monitor: DurationMs) -> bool {
    match rollout
        .acknowledged_failures
        .iter()
        .find(|acknowledged| acknowledged.replica == replica.id)
    {
        Some(acknowledged) => failed_at > acknowledged.until,
        None => replica
            .observed
            .ready_since
            .get()
            .is_none_or(|since| failed_at <= since.after(monitor)),
    }
}

/// Returns when any container of the replica last failed.
fn failed_at(replica: &Replica) -> Option<Timestamp> {
    let observed = &replica.observed;
    match observed.phase {
        _ if observed.is_interrupted_by_shutdown() => None,
        Phase::Failed | Phase::Rejected | Phase::Completed => Some(observed.at),
        Phase::Running if observed.is_unhealthy() => Some(observed.at),
        Phase::Pending | Phase::Assigned | Phase::Preparing | Phase::Starting | Phase::Running => {
            let exit = observed
                .last_restarted()
                .map_or(*observed.last_exit, |status| status.last_exit);
            let ended_at = exit.map_or(observed.at, |exit| exit.at);
            has_crashed(observed).then_some(ended_at)
        }
        Phase::Stopped | Phase::Lost => None,
    }
}

/// Whether a container was restarted, other than after a power cut.
fn has_crashed(observed: &Observed) -> bool {
    if observed.containers.is_empty() {
        return is_crash(observed.restarts, *observed.last_exit);
    }
    let mut containers = observed.containers.iter();
    containers.any(|container| is_crash(container.restarts, container.last_exit))
}

/// Whether a container with these restarts and this last exit has crashed. One that has vanished has lost its power.
fn is_crash(restarts: u32, exit: Option<Exit>) -> bool {
    restarts > 0 && exit.is_none_or(|exit| !exit.vanished)
}

/// Returns the replicas that block their slot for longer than `deadline`: new ones that are not ready and old ones that
/// have not exited. Requeues the service for the next deadline.
pub(crate) fn stuck(
    builder: &mut PlanBuilder<'_>,
    slots: &[Slot],
    rollout: &Rollout,
    deadline: DurationMs,
) -> Vec<ReplicaId> {
    if deadline == DurationMs::ZERO {
        return Vec::new();
    }
    let mut stuck = Vec::new();
    for slot in slots {
        if progress(builder, *slot, rollout) != SlotProgress::InFlight {
            continue;
        }
        let Some((replica, since)) = blocking_replica(builder, *slot, rollout) else {
            continue;
        };
        // Time before this rollout started or was resumed does not count.
        let since = since
            .max(rollout.started_at)
            .max(rollout.resumed_at.unwrap_or_default());
        let due = builder.view.deadline(since, deadline);
        if due > builder.view.now {
            builder.requeue_at(due);
        } else {
            stuck.push(replica);
        }
    }
    stuck
}

/// Returns the replica that an in-flight slot is waiting for, and since when by the leader's clock.
fn blocking_replica(builder: &PlanBuilder<'_>, slot: Slot, rollout: &Rollout) -> Option<(ReplicaId, Timestamp)> {
    let replicas = builder.slot(slot);
    if let Some(new) = replicas
        .iter()
        .filter(|replica| may_miss_deadline(builder, rollout, replica))
        .rfind(|replica| is_starting(rollout, replica))
    {
        return Some((new.id, new.created_at.max(reachable_since(builder, new))));
    }
    let old = replicas
        .iter()
        .filter(|replica| may_miss_deadline(builder, rollout, replica))
        .find(|replica| is_leaving(builder, rollout, replica, replicas))?;
    Some((old.id, exit_due(builder, last_to_stop(builder, old, replicas))))
}

/// Whether a missed deadline would count against the replica: it has not failed already, and its node is not to blame.
fn may_miss_deadline(builder: &PlanBuilder<'_>, rollout: &Rollout, replica: &Replica) -> bool {
    let is_excused = is_on_unwritable_node(builder, replica) || replica.observed.is_interrupted_by_shutdown();
    !rollout.failed.contains(&replica.id) && !is_excused
}

/// Whether the replica has the new revision, and has yet to become ready.
fn is_starting(rollout: &Rollout, replica: &Replica) -> bool {
    replica.revision == rollout.to && replica.is_active() && !replica.is_ready()
}

/// Whether the replica is desired to stop, and is either an old one that still runs or the last of its slot's `replicas`.
fn is_leaving(builder: &PlanBuilder<'_>, rollout: &Rollout, replica: &Replica, replicas: &[&Replica]) -> bool {
    replica.desired > Desired::Run
        && (is_old_and_alive(builder, replica, rollout.to) || replicas.last().is_some_and(|last| last.id == replica.id))
}

/// Returns the replica of `slot` whose stop is timed. A `replica` that has ended or is unreachable stands for its empty slot, so the slot's
/// latest stop counts: it may be a successor that was withdrawn long ago, while an older one has served until now.
fn last_to_stop<'a>(builder: &PlanBuilder<'_>, replica: &'a Replica, slot: &[&'a Replica]) -> &'a Replica {
    if is_terminating(builder, replica) {
        return replica;
    }
    let stopped = slot.iter().copied().filter(|other| other.desired > Desired::Run);
    stopped.max_by_key(|other| stop_requested_at(other)).unwrap_or(replica)
}

fn stop_requested_at(replica: &Replica) -> Timestamp {
    replica.desired_since.get().unwrap_or(replica.created_at)
}

/// Returns when a replica that must stop has used up its drain timeout and its grace period.
fn exit_due(builder: &PlanBuilder<'_>, replica: &Replica) -> Timestamp {
    let since = stop_requested_at(replica).max(reachable_since(builder, replica));
    let spec = &*builder.effective_spec(replica);
    let drained_at = since.after(replica.drain_timeout(&spec.template));
    let stop_timeout = builder.service.metadata.stop_timeout.unwrap_or_default();
    drained_at.after(spec.shutdown_time().max(stop_timeout))
}

/// Returns when the status of the replica's node last changed. A node that reconnects gets a new deadline.
fn reachable_since(builder: &PlanBuilder<'_>, replica: &Replica) -> Timestamp {
    let node = replica.node.and_then(|id| builder.view.state.node(id));
    node.map_or(Timestamp::default(), |node| node.status_since)
}
