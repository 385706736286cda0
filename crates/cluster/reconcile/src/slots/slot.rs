//! Reconciles one slot of a service: creates, replaces and retires its replicas.

use std::cmp::Reverse;

use gantry_model::explain::Filter;
use gantry_model::object::{RelocationCause, Replica, Slot, StopCause, StopReason};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{RolloutEngine, UpdateOrder};
use gantry_model::{ReplicaId, Timestamp};
use gantry_scheduler::Disruption;

use crate::builder::{Disposition, PlanBuilder};
use crate::plan::Goal;
use crate::requirements::{budget, strategy};
use crate::slots::placement_status::{
    PlacementStatus, is_stranded, node_is_live, node_placement_status, placement_status,
};
use crate::slots::{backoff, fence, overlap, preparation, relocate, stage};

/// Whether an empty slot gets a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Create one now.
    Create,
    /// Wait until this time.
    Wait(Timestamp),
    /// Not until the spec changes: the last replica completed or failed.
    Finished,
}

/// An active replica that must be replaced, and why.
struct Outgoing<'a> {
    replica: &'a Replica,
    reason: StopReason,
    stale: bool,
}

impl Outgoing<'_> {
    /// Stops the replica before its successor serves, unless it has to wait for that.
    fn stop_first(&self, builder: &mut PlanBuilder<'_>) {
        let disruption = if self.stale {
            builder.update
        } else {
            Disruption::Eviction
        };
        preparation::stop_first(builder, self.replica, disruption, &self.reason);
    }
}

/// The active replicas of a slot, classified.
#[derive(Default)]
struct SlotReplicas<'a> {
    current: Vec<&'a Replica>,
    outgoing: Vec<Outgoing<'a>>,
    /// Replicas on unreachable nodes.
    unreachable: Vec<Outgoing<'a>>,
}

/// Moves one slot a step towards its goal.
pub(crate) fn reconcile_slot(builder: &mut PlanBuilder<'_>, slot: Slot, goal: Goal) {
    let replicas = builder.slot(slot);
    if builder.is_exclusive() && !fence::is_clear(builder, replicas) {
        return;
    }
    relocate::clear_cancelled(builder, replicas);
    if relocate::cancel_failed(builder, replicas, goal) {
        return;
    }
    if matches!(replicas, [only] if is_settled(builder, only, goal)) {
        return;
    }
    let classified = classify(builder, replicas, goal);
    if classified.outgoing.iter().any(|old_replica| old_replica.stale) {
        // A concurrent update that supersedes the rollout may need the replica that this plan replaces.
        builder.require_unchanged_service();
    }
    let outgoing = keep_one_incumbent(builder, classified.outgoing);
    let placed = classified
        .current
        .iter()
        .chain(outgoing.iter().map(|old_replica| &old_replica.replica));
    let succeeded = placed.into_iter().any(|replica| replica.node.is_some());
    evict_unreachable(builder, &classified.unreachable, goal, succeeded);
    match best(&classified.current, goal.revision) {
        Some(survivor) => {
            hand_over(builder, survivor, &classified.current, &outgoing);
            keep_blue(builder, survivor, replicas);
        }
        None if outgoing.is_empty() => fill(builder, slot, replicas, goal),
        None => replace(builder, slot, replicas, &outgoing, goal),
    }
}

/// Whether a slot that has only this replica needs nothing. Most slots are in this state in every pass.
fn is_settled(builder: &PlanBuilder<'_>, replica: &Replica, goal: Goal) -> bool {
    replica.is_active()
        && !replica.held
        && !goal.replaces(replica)
        && placement_status(builder, replica) == PlacementStatus::Valid
}

fn classify<'a>(builder: &PlanBuilder<'_>, replicas: &[&'a Replica], goal: Goal) -> SlotReplicas<'a> {
    let mut classified = SlotReplicas::default();
    for &replica in replicas.iter().filter(|replica| replica.is_active()) {
        let stale = goal.replaces(replica);
        match placement_status(builder, replica) {
            PlacementStatus::Unreachable(_) if !builder.recovers_replicas() => classified.current.push(replica),
            PlacementStatus::Unreachable(reason) => classified.unreachable.push(Outgoing { replica, reason, stale }),
            // A replica that is also relocating is replaced under the rollout's rules.
            PlacementStatus::MustMigrate(_) | PlacementStatus::Valid if stale && may_stay_on_node(builder, replica) => {
                let message = format!("replaced by revision {}", goal.revision);
                let reason = StopReason::new(StopCause::Replaced, message);
                classified.outgoing.push(Outgoing { replica, reason, stale });
            }
            PlacementStatus::MustMigrate(reason) => classified.outgoing.push(Outgoing { replica, reason, stale }),
            PlacementStatus::Valid => classified.current.push(replica),
        }
    }
    classified
}

/// Whether the replica may stay on its node.
fn may_stay_on_node(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    node_placement_status(builder, replica) == PlacementStatus::Valid
}

/// Evicts unreachable replicas once another replica has a node. Until then one is spared, to continue when its node
/// reconnects: a partition that hides every node, or the only feasible one, must not restart everything.
fn evict_unreachable(builder: &mut PlanBuilder<'_>, unreachable: &[Outgoing<'_>], goal: Goal, succeeded: bool) {
    let replicas: Vec<&Replica> = unreachable.iter().map(|old_replica| old_replica.replica).collect();
    let spared = best(&replicas, goal.revision)
        .filter(|_| !succeeded)
        .map(|replica| replica.id);
    for old_replica in unreachable
        .iter()
        .filter(|old_replica| Some(old_replica.replica.id) != spared)
    {
        builder.terminate(old_replica.replica, &old_replica.reason, Disposition::Stop);
    }
}

/// Retires all but one of the serving outgoing replicas. One is enough until the successor serves.
fn keep_one_incumbent<'a>(builder: &mut PlanBuilder<'_>, outgoing: Vec<Outgoing<'a>>) -> Vec<Outgoing<'a>> {
    // The rollout may have retired one in this plan, relying on the other.
    let Some(incumbent) = outgoing
        .iter()
        .find(|old_replica| old_replica.replica.is_endpoint() && !builder.is_retired(old_replica.replica))
        .map(|old_replica| old_replica.replica.id)
    else {
        return outgoing;
    };
    let (kept, surplus): (Vec<_>, Vec<_>) = outgoing
        .into_iter()
        .partition(|old_replica| old_replica.replica.id == incumbent || !old_replica.replica.is_endpoint());
    for old_replica in surplus {
        builder.stop_redundant(old_replica.replica, &old_replica.reason);
    }
    kept
}

/// Orders the replicas of a slot by which to retain, the greatest first: one that serves, then one of the goal revision, then the one in
/// the latest phase, and then the oldest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    serves: bool,
    has_goal_revision: bool,
    phase: Phase,
    created_at: Reverse<Timestamp>,
    id: Reverse<ReplicaId>,
}

/// Chooses the replica to retain.
fn best<'a>(current: &[&'a Replica], revision: u32) -> Option<&'a Replica> {
    current.iter().copied().max_by_key(|replica| Rank {
        serves: replica.is_endpoint(),
        has_goal_revision: replica.revision == revision,
        phase: replica.observed.phase,
        created_at: Reverse(replica.created_at),
        id: Reverse(replica.id),
    })
}

fn hand_over(builder: &mut PlanBuilder<'_>, survivor: &Replica, current: &[&Replica], outgoing: &[Outgoing<'_>]) {
    for other in current.iter().filter(|other| other.id != survivor.id) {
        builder.stop_redundant(other, "another replica fills its slot");
    }
    // Host ports and per-node limits may prevent two replicas from overlapping, so the old one must stop first. This
    // does not apply to blue-green rollouts, where it would stop all old replicas at once, nor to a trial.
    let side_by_side = strategy::is_side_by_side(builder.service, survivor.revision)
        || strategy::keeps_stable(builder.service, survivor.slot, survivor.revision);
    let must_go_first = is_blocked_by_predecessor(builder, survivor)
        || (builder.awaits_predecessor(survivor) && builder.gate_of(survivor.revision).is_none());
    let taken_over = strategy::is_available(builder.service, survivor, builder.view.now);
    let blocks_successor = !side_by_side && must_go_first;
    for old_replica in outgoing {
        let is_needed = survivor.node.is_some() && is_needed_blue(builder, old_replica.replica, survivor.revision);
        let may_recover = !old_replica.stale && relocate::awaits_successor(builder, old_replica.replica);
        let free = taken_over || !(old_replica.replica.is_endpoint() || is_needed || may_recover);
        let blocks = (blocks_successor && builder.would_free_node(old_replica.replica, survivor.revision))
            || (!side_by_side && old_replica.stale && needs_its_capacity(builder, old_replica.replica, survivor));
        if free {
            builder.stop_redundant(old_replica.replica, &old_replica.reason);
        } else if blocks {
            old_replica.stop_first(builder);
        }
    }
}

/// Whether the replica must serve while revision `green` is held, even if it is not ready right now.
fn is_needed_blue(builder: &PlanBuilder<'_>, replica: &Replica, green: u32) -> bool {
    !replica.held && stage::blue_revision(builder, replica.slot, green).is_some() && may_stay_on_node(builder, replica)
}

/// Replaces a lost blue replica, since the held survivor does not serve.
fn keep_blue(builder: &mut PlanBuilder<'_>, survivor: &Replica, replicas: &[&Replica]) {
    if survivor.held
        && survivor.node.is_some()
        && replicas
            .iter()
            .all(|other| other.id == survivor.id || !other.is_active())
        && let Some(revision) = stage::blue_revision(builder, survivor.slot, survivor.revision)
    {
        let blue: Vec<&Replica> = replicas.iter().copied().filter(|replica| !replica.held).collect();
        let replacing = None;
        fill(builder, survivor.slot, &blue, Goal { revision, replacing });
    }
}

/// Whether a rollout that starts first only by default has to stop first after all, for lack of CPU or memory. Any rollout does
/// for lack of devices, as for a host port: few clusters keep a spare one.
fn needs_its_capacity(builder: &PlanBuilder<'_>, old_replica: &Replica, successor: &Replica) -> bool {
    let service = builder.service;
    let Some(rollout) = service.rollout.as_deref() else {
        return false;
    };
    let order = match strategy::engine_of(&service.spec, rollout.kind) {
        RolloutEngine::Batches(config) => config.order,
        RolloutEngine::Window(_) => service.spec.update_order(),
    };
    (order == UpdateOrder::StopFirst || overlap::lacks_devices_beside(builder, successor, old_replica))
        && overlap::is_unschedulable(successor)
        && overlap::fits_instead(builder, successor, old_replica, |other| other.id == old_replica.id)
}

/// Whether `successor` is unschedulable because of a per-node resource, such as its predecessor's host port. For a
/// per-node slot, any failure counts.
fn is_blocked_by_predecessor(builder: &PlanBuilder<'_>, successor: &Replica) -> bool {
    let rejections = successor
        .explanation
        .iter()
        .flat_map(|explanation| &explanation.rejections);
    let mut filters = rejections.map(|rejection| rejection.filter);
    overlap::is_unschedulable(successor) && filters.any(|filter| may_be_due_to_predecessor(builder, successor, filter))
}

fn may_be_due_to_predecessor(builder: &PlanBuilder<'_>, successor: &Replica, filter: Filter) -> bool {
    let is_per_node = matches!(filter, Filter::HostPort | Filter::MaxReplicasPerNode);
    let is_capacity = matches!(filter, Filter::Cpu | Filter::Memory | Filter::GenericResource);
    // A pinned successor cannot use the capacity of another node.
    matches!(successor.slot, Slot::Node(_))
        || is_per_node
        || (is_capacity && builder.is_pinned(successor.slot, successor.revision))
}

/// Fills a slot that has no active replica.
fn fill(builder: &mut PlanBuilder<'_>, slot: Slot, replicas: &[&Replica], goal: Goal) {
    let may_overlap = builder
        .service
        .spec
        .update
        .limits()
        .is_some_and(|limits| limits.surge(1) > 0)
        && !builder.is_exclusive()
        && !builder.is_single_writer(slot, goal.revision);
    if !may_overlap && replicas.iter().any(|replica| is_terminating(builder, replica)) {
        return;
    }
    act(builder, slot, verdict(replicas, goal, builder.view.now), goal);
}

/// Replaces the replicas of a slot whose active replicas are all outgoing.
fn replace(builder: &mut PlanBuilder<'_>, slot: Slot, replicas: &[&Replica], outgoing: &[Outgoing<'_>], goal: Goal) {
    let stop_first =
        goal.replacing == Some(UpdateOrder::StopFirst) && outgoing.iter().any(|old_replica| old_replica.stale);
    let single_writer = builder.is_single_writer(slot, goal.revision);
    let is_blocked = builder.is_pinned(slot, goal.revision)
        && outgoing
            .iter()
            .any(|old| serves_on_closed_node(builder, old.replica, goal));
    let stop_first = stop_first
        && !outgoing
            .iter()
            .any(|old| is_stranded(builder, old.replica, goal.revision));
    if ((stop_first || single_writer) && !is_blocked) || builder.is_exclusive() {
        for old_replica in outgoing {
            // A replica of the goal revision that only has to move serves until its successor does.
            let goes_first =
                old_replica.stale || !old_replica.replica.is_endpoint() || single_writer || builder.is_exclusive();
            if goes_first {
                old_replica.stop_first(builder);
            }
        }
        // An unscheduled replica leaves no record, so create its successor now to record that the slot's replacement
        // has started. If a terminating replica remains, that is the record, and the successor must not overlap it.
        let unplaced = outgoing.iter().all(|old_replica| old_replica.replica.node.is_none());
        if unplaced && !replicas.iter().any(|replica| is_terminating(builder, replica)) {
            builder.create(slot, goal.revision);
        }
        return;
    }
    if let [old_replica] = outgoing
        && !is_blocked
        && old_replica.replica.revision == goal.revision
        && moves_within_quota(builder, old_replica)
    {
        return;
    }
    // Ignore blue replicas created later: they do not reflect green's failures.
    let is_held = stage::blue_revision(builder, slot, goal.revision).is_some();
    let history: Vec<&Replica> = replicas
        .iter()
        .copied()
        .filter(|replica| replica.held || !is_held)
        .collect();
    let verdict = verdict(&history, goal, builder.view.now);
    act(builder, slot, verdict, goal);
    let mut has_blue = outgoing.iter().any(|old_replica| old_replica.replica.is_endpoint());
    for old_replica in outgoing.iter().filter(|old_replica| !old_replica.replica.is_endpoint()) {
        // A second one, as during a move, would be a third replica. So would an unscheduled one, besides an unreachable one.
        let is_needed = !has_blue
            && old_replica.replica.node.is_some()
            && is_needed_blue(builder, old_replica.replica, goal.revision);
        has_blue |= is_needed;
        if (verdict == Verdict::Create || !old_replica.stale) && !is_needed {
            builder.stop_redundant(old_replica.replica, &old_replica.reason);
        }
    }
}

/// Whether a pinned replica keeps serving because its node cannot take the successor, such as during a drain.
fn serves_on_closed_node(builder: &PlanBuilder<'_>, old: &Replica, goal: Goal) -> bool {
    old.is_endpoint() && builder.is_pinned(old.slot, old.revision) && !builder.would_free_node(old, goal.revision)
}

/// Stops a replica that has to move before its successor starts, one at a time, if a quota has no room for both. Returns whether the
/// successor must wait. That of the last serving replica exceeds the quota instead, so that no request is dropped.
fn moves_within_quota(builder: &mut PlanBuilder<'_>, outgoing: &Outgoing<'_>) -> bool {
    let old = outgoing.replica;
    if !builder.lacks_room_beside(old) {
        return false;
    }
    let others: Vec<&Replica> = builder.replicas().filter(|other| other.id != old.id).collect();
    let is_waiting = others
        .iter()
        .any(|other| is_terminating(builder, other) || builder.is_retired(other));
    let has_substitute = others.iter().any(|other| budget::serves(builder.view.state, other));
    if is_waiting {
        return true;
    }
    if old.is_endpoint() && !has_substitute {
        return false;
    }
    let is_evicted = old
        .relocation()
        .is_some_and(|relocation| relocation.request.cause == RelocationCause::Eviction);
    if may_stay_on_node(builder, old) && !is_evicted {
        // An optional move is not worth an interruption.
        relocate::cancel(builder, old, "a quota has no room for its successor");
    } else {
        preparation::stop_first(builder, old, Disruption::Eviction, &outgoing.reason);
    }
    true
}

fn act(builder: &mut PlanBuilder<'_>, slot: Slot, verdict: Verdict, goal: Goal) {
    match verdict {
        Verdict::Create => builder.create(slot, goal.revision),
        Verdict::Wait(at) => builder.requeue_at(at),
        Verdict::Finished => {}
    }
}

/// Whether the replica was requested to stop and is still terminating on a live node.
pub(crate) fn is_terminating(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    replica.desired > Desired::Run && replica.holds_resources() && node_is_live(builder.view, replica)
}

/// Decides whether to create a successor for the slot's newest replica. `replicas` are sorted oldest first.
pub(crate) fn verdict(replicas: &[&Replica], goal: Goal, now: Timestamp) -> Verdict {
    let Some(last) = replicas.last() else {
        return Verdict::Create;
    };
    if last.desired > Desired::Run {
        return Verdict::Create;
    }
    match last.observed.phase {
        Phase::Pending | Phase::Assigned | Phase::Preparing | Phase::Starting | Phase::Running => Verdict::Create,
        Phase::Stopped | Phase::Lost => Verdict::Create,
        Phase::Completed | Phase::Failed | Phase::Rejected if goal.replaces(last) => Verdict::Create,
        Phase::Completed | Phase::Failed => Verdict::Finished,
        Phase::Rejected => match backoff::retry_at(replicas) {
            Some(at) if at > now => Verdict::Wait(at),
            Some(_) | None => Verdict::Create,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::phase::Observed;
    use gantry_model::{Name, ServiceId};

    fn replica(created: u64, revision: u32, desired: Desired, phase: Phase) -> Replica {
        Replica {
            id: ReplicaId(created),
            service: ServiceId(1),
            namespace: Name::new("shop").expect("a valid name"),
            service_name: Name::new("web").expect("a valid name"),
            slot: Slot::Index(1),
            revision,
            node: None,
            address: None,
            desired,
            desired_reason: Default::default(),
            observed: Observed {
                phase,
                ..Observed::default()
            },
            explanation: None,
            created_at: Timestamp(created),
            assigned_at: Default::default(),
            desired_since: Default::default(),
            held: false,
            is_watched: false,
            extra: Default::default(),
        }
    }

    /// Covers every phase and desired state, for the same and another revision, with and without replacement.
    #[test]
    fn slot_is_refilled_unless_its_replica_completed_or_failed() {
        const DESIRES: [Desired; 4] = [Desired::Run, Desired::Drain, Desired::Stop, Desired::Remove];
        for phase in Phase::ALL {
            for desired in DESIRES {
                for (replacing, revision) in [(false, 2), (true, 2), (false, 1), (true, 1)] {
                    let goal = Goal {
                        revision: 2,
                        replacing: replacing.then_some(UpdateOrder::StopFirst),
                    };
                    let last = replica(1_000, revision, desired, phase);
                    let is_desired = desired == Desired::Run;
                    let replaced = replacing && revision == 1;
                    let expected = match phase {
                        Phase::Completed | Phase::Failed if is_desired && !replaced => Verdict::Finished,
                        Phase::Rejected if is_desired && !replaced => Verdict::Wait(Timestamp(6_000)),
                        _ => Verdict::Create,
                    };
                    let found = verdict(&[&last], goal, Timestamp(1_000));
                    assert_eq!(found, expected, "{phase} {desired:?} {goal:?} revision {revision}");
                }
            }
        }
    }

    #[test]
    fn rejected_replicas_are_retried_with_exponential_backoff() {
        let goal = Goal {
            revision: 1,
            replacing: None,
        };
        let mut history = vec![replica(0, 1, Desired::Run, Phase::Rejected)];
        let mut waits = Vec::new();
        for _ in 0..9 {
            let replicas: Vec<&Replica> = history.iter().collect();
            let last = replicas.last().map_or(0, |replica| replica.created_at.0);
            let Verdict::Wait(at) = verdict(&replicas, goal, Timestamp(last)) else {
                panic!("it should wait");
            };
            assert_eq!(verdict(&replicas, goal, at), Verdict::Create);
            waits.push((at.0 - last) / 1000);
            history.push(replica(at.0, 1, Desired::Run, Phase::Rejected));
            history.drain(..history.len().saturating_sub(3));
        }
        assert_eq!(waits, [5, 10, 20, 40, 80, 160, 300, 300, 300]);
    }
}
