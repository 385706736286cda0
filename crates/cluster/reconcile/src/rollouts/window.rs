//! Rollouts with [`RolloutLimits`]: the next slot is replaced whenever one has an available new replica.
//!
//! Nothing counts as a failure, unless the rollout obeys its trial. A revision that never becomes available occupies the window, and the other slots keep serving.
//!
//! **Invariant:** if a surge is allowed, the last available replica stops before its successor is available only if that cannot run beside it.

use std::collections::BTreeSet;

use gantry_model::explain::{Filter, WaitReason};
use gantry_model::object::{Replica, Rollout, Slot, StopCause, StopReason};
use gantry_model::phase::Desired;
use gantry_model::spec::{Replacement, RolloutLimits, UpdateOrder};

use crate::builder::{Disposition, PlanBuilder};
use crate::plan::Goal;
use crate::quotas::resource_quotas::Refusal;
use crate::requirements::desired::was_scaled_in;
use crate::requirements::{budget, strategy};
use crate::rollouts::{rollout, trial};
use crate::slots::progress::is_old_and_alive;
use crate::slots::{overlap, preparation, stateful};
use crate::storage::volumes;

/// Scheduler filters that a successor may pass once its predecessor has exited.
const CONTENDED_FILTERS: [Filter; 4] = [
    Filter::Cpu,
    Filter::Memory,
    Filter::GenericResource,
    Filter::ServiceAffinity,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// It has never been filled.
    Fresh,
    Waiting,
    Started,
    /// Its only active replica is new and available.
    Updated,
}

#[derive(Debug, Clone, Copy)]
struct SlotState {
    slot: Slot,
    stage: Stage,
    /// Whether a replica of any revision is available.
    is_available: bool,
}

/// Returns the goals of the slots that may change; `None` unless a rollout with limits is running.
pub(crate) fn goals(builder: &mut PlanBuilder<'_>, slots: &[Slot]) -> Option<Vec<(Slot, Goal)>> {
    let service = builder.service;
    let limits = service.spec.update.limits()?;
    requeue_when_available(builder);
    let stored = service.rollout.as_deref().filter(|rollout| rollout.is_running())?;
    if builder.is_waking {
        return Some(Vec::from_iter(
            slots.iter().map(|slot| (*slot, rollout::keep(builder, *slot, stored))),
        ));
    }
    let changed = trial::update_window(builder, stored, &limits);
    if let Some(changed) = &changed {
        builder.edit_service().rollout = Some(Box::new(changed.clone()));
        if !changed.is_running() {
            return Some(Vec::new());
        }
    }
    let stored = changed.as_ref().unwrap_or(stored);
    let awaits_verdict = trial::holds_back(builder, stored);
    let mut states: Vec<SlotState> = slots.iter().map(|slot| state_of(builder, *slot, stored)).collect();
    let may_recreate = limits.replacement == Replacement::Recreate && limits.partition == 0 && builder.gate.is_none();
    if may_recreate && !builder.unprepared.is_empty() {
        return Some(goals_before_recreate(builder, slots, stored));
    }
    if may_recreate && stop_old(builder, stored.to) {
        return Some(Vec::new());
    }
    if !awaits_verdict && states.iter().all(|slot_state| slot_state.stage == Stage::Updated) {
        let mut completed = stored.clone();
        rollout::complete(builder, &mut completed);
        builder.edit_service().rollout = Some(Box::new(completed));
    }
    let order = match limits.surge(slots.len()) {
        0 => budget::order(builder.budget, UpdateOrder::StopFirst),
        _ => UpdateOrder::StartFirst,
    };
    let stops_first = order == UpdateOrder::StopFirst
        || builder.is_exclusive()
        || volumes::has_single_writer(builder.view.state, service);
    if order == UpdateOrder::StopFirst && withdraw_previews(builder) {
        return Some(Vec::new());
    }
    let is_rolling = limits.replacement == Replacement::Rolling;
    let share =
        proportional_share(builder, &states, &limits).filter(|_| is_rolling && order == UpdateOrder::StartFirst);
    if is_rolling {
        match stops_first {
            _ if awaits_verdict => {}
            true => start_stopping_first(builder, &mut states, &limits),
            false => start_surging(builder, &mut states, &limits),
        }
        release_capacity(builder, &states, &limits);
    }
    let order = if shows_failed_pull(builder) {
        UpdateOrder::StartFirst
    } else {
        order
    };
    Some(goals_of(builder, &states, (stored, &limits), order, share))
}

/// Returns the goals while the old replicas serve until the new images are ready. No other revision may start beside them: neither the new
/// one, nor an earlier one that a slot last ran before it was scaled in.
fn goals_before_recreate(builder: &PlanBuilder<'_>, slots: &[Slot], stored: &Rollout) -> Vec<(Slot, Goal)> {
    let active = builder.replicas().filter(|replica| replica.is_active());
    let mut running: BTreeSet<u32> = active.map(|replica| replica.revision).collect();
    running.remove(&stored.to);
    let kept = slots.iter().map(|slot| (*slot, rollout::keep(builder, *slot, stored)));
    kept.filter(|(_, goal)| running.contains(&goal.revision)).collect()
}

/// Returns the goal of each slot. `share` limits the slots with the new revision, as far as they are filled for the first time.
fn goals_of(
    builder: &PlanBuilder<'_>,
    states: &[SlotState],
    (stored, limits): (&Rollout, &RolloutLimits),
    order: UpdateOrder,
    share: Option<usize>,
) -> Vec<(Slot, Goal)> {
    let is_rolling = limits.replacement == Replacement::Rolling;
    let is_stuck = builder.gate.is_some() || count(states, Stage::Started) > 0;
    let follows_template = is_rolling && !is_stuck && builder.service.spec.template.identity.has_stable_names();
    let mut new_left = share.map_or(usize::MAX, |share| share.saturating_sub(count_new(states)));
    let mut goals = Vec::with_capacity(states.len());
    for state in states {
        let is_held = is_held(builder, limits, state.slot);
        let is_empty = !builder.slot(state.slot).iter().any(|replica| replica.is_active());
        let new = Goal {
            revision: stored.to,
            replacing: Some(order),
        };
        let goal = match state.stage {
            Stage::Fresh if (is_held || new_left == 0) && builder.is_runnable(stored.from) => Goal {
                revision: stored.from,
                replacing: None,
            },
            Stage::Fresh => {
                new_left = new_left.saturating_sub(1);
                new
            }
            Stage::Waiting if limits.replacement == Replacement::OnDelete && !is_held && !is_empty => {
                rollout::on_delete_goal(builder, state.slot)
            }
            // Stopping the replica that halts an ordered rollout is how a user continues it.
            Stage::Waiting if follows_template && !is_held && is_empty => new,
            Stage::Waiting if is_held || is_rolling || !is_empty => rollout::keep(builder, state.slot, stored),
            Stage::Waiting | Stage::Started | Stage::Updated => new,
        };
        goals.push((state.slot, goal));
    }
    rollout::replace_obsolete(builder, &mut goals);
    goals
}

fn is_held(builder: &PlanBuilder<'_>, limits: &RolloutLimits, slot: Slot) -> bool {
    builder.service.spec.position_of(slot).unwrap_or(0) < limits.partition
}

fn requeue_when_available(builder: &mut PlanBuilder<'_>) {
    let ready = builder.replicas().filter(|replica| replica.is_endpoint());
    let times = ready.filter_map(|replica| strategy::available_by(&builder.service.spec, replica, builder.view.now));
    if let Some(next) = times.filter(|at| *at > builder.view.now).min() {
        builder.requeue_at(next);
    }
}

fn state_of(builder: &PlanBuilder<'_>, slot: Slot, rollout: &Rollout) -> SlotState {
    let replicas = builder.slot(slot);
    let view = builder.view;
    let is_available = replicas.iter().any(|replica| {
        strategy::is_available(builder.service, replica, view.now) && budget::serves(view.state, replica)
    });
    let has_old = replicas
        .iter()
        .any(|replica| replica.is_active() && replica.revision != rollout.to);
    let stage = match replicas.last().filter(|last| !was_scaled_in(last)) {
        None if !has_old => Stage::Fresh,
        _ if !has_old && is_available => Stage::Updated,
        _ if replicas.iter().any(|replica| is_new(replica, rollout)) => Stage::Started,
        Some(last) if !has_old && (last.revision == rollout.to || last.desired_reason.is(StopCause::Replaced)) => {
            Stage::Started
        }
        Some(_) | None => Stage::Waiting,
    };
    SlotState {
        slot,
        stage,
        is_available,
    }
}

/// Whether a replica of the new revision is meant to run, and runs or has failed in this rollout.
fn is_new(replica: &Replica, rollout: &Rollout) -> bool {
    let counts = replica.is_active() || replica.created_at >= rollout.started_at;
    replica.revision == rollout.to && replica.desired == Desired::Run && counts
}

/// Whether an active replica has another revision than the current one.
fn is_old(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    replica.is_active() && replica.revision != builder.service.revision
}

/// Stops all replicas of other revisions, as the user has asked for, and returns whether any has yet to exit.
fn stop_old(builder: &mut PlanBuilder<'_>, to: u32) -> bool {
    let mut remains = false;
    for old in builder.replicas().filter(|replica| replica.revision != to) {
        remains |= old.is_active() || is_old_and_alive(builder, old, to);
        if old.is_active() {
            builder.require_unchanged_service();
            builder.force_stop(old, replaced(builder), Disposition::Stop);
        }
    }
    remains
}

/// Stops an old replica before its successor serves, unless it has to wait for that. Returns whether it does.
fn stop_first(builder: &mut PlanBuilder<'_>, old: &Replica) -> bool {
    let update = builder.update;
    let reason = replaced(builder);
    let is_stopped = preparation::stop_first(builder, old, update, &reason);
    if is_stopped {
        builder.require_unchanged_service();
    }
    is_stopped
}

fn replaced(builder: &PlanBuilder<'_>) -> StopReason {
    let message = format!("replaced by revision {}", builder.service.revision);
    StopReason::new(StopCause::Replaced, message)
}

fn count(states: &[SlotState], stage: Stage) -> usize {
    states.iter().filter(|state| state.stage == stage).count()
}

fn count_new(states: &[SlotState]) -> usize {
    count(states, Stage::Started) + count(states, Stage::Updated)
}

fn count_unavailable(states: &[SlotState]) -> usize {
    states.iter().filter(|state| !state.is_available).count()
}

/// Returns how many slots have the new revision after a scale-out that keeps the ratio of old and new replicas, as that of a Deployment
/// does; `None` unless there are both.
fn proportional_share(builder: &PlanBuilder<'_>, states: &[SlotState], limits: &RolloutLimits) -> Option<usize> {
    let old = builder.replicas().filter(|replica| is_old(builder, replica)).count();
    let new = count_new(states);
    let allowed = states.len() + limits.surge(states.len());
    // This is `allowed * new / (old + new)`, rounded to the nearest slot.
    (old > 0 && new > 0).then(|| (2 * new * allowed + old + new) / (2 * (old + new)))
}

/// Returns the slots that are next: unavailable ones first, and those of a stateful service from the highest down.
fn waiting<'a>(
    builder: &PlanBuilder<'_>,
    states: &'a mut [SlotState],
    limits: &RolloutLimits,
) -> Vec<&'a mut SlotState> {
    let mut waiting: Vec<&mut SlotState> = states
        .iter_mut()
        .filter(|state| state.stage == Stage::Waiting && !is_held(builder, limits, state.slot))
        .collect();
    if builder.service.spec.stateful.is_some() {
        waiting.reverse();
    }
    waiting.sort_by_key(|state| state.is_available);
    waiting
}

/// Starts as many waiting slots as may be unavailable. An ordered service halts while any slot is, as a StatefulSet does.
fn start_stopping_first(builder: &PlanBuilder<'_>, states: &mut [SlotState], limits: &RolloutLimits) {
    let unavailable = count_unavailable(states);
    let is_gated = builder.gate.is_some() && !shows_failed_pull(builder);
    if is_gated || (unavailable > 0 && stateful::is_ordered(builder.service)) {
        return;
    }
    let width = limits.unavailable(states.len()).max(1);
    let free = width.saturating_sub(count(states, Stage::Started));
    let mut spare = width.saturating_sub(unavailable);
    for state in waiting(builder, states, limits).into_iter().take(free) {
        if state.is_available {
            let Some(left) = spare.checked_sub(1) else { return };
            spare = left;
        }
        state.stage = Stage::Started;
    }
}

/// Starts as many waiting slots as the limits allow: beside their old replicas up to the surge, and then in place of them.
fn start_surging(builder: &mut PlanBuilder<'_>, states: &mut [SlotState], limits: &RolloutLimits) {
    let size = states.len();
    let surge = limits.surge(size).max(1);
    let tolerated = limits.unavailable(size).min(size.saturating_sub(1));
    let started = states.iter().filter(|state| state.stage == Stage::Started);
    let mut doubled = started.filter_map(|state| serving_old(builder, state.slot)).count();
    let free = (surge + tolerated).saturating_sub(count(states, Stage::Started));
    let mut spare = tolerated.saturating_sub(count_unavailable(states));
    for state in waiting(builder, states, limits).into_iter().take(free) {
        match serving_old(builder, state.slot) {
            None => {}
            Some(_) if doubled < surge => doubled += 1,
            // Stopping one of the two would not make way for a successor.
            Some(_) if is_handing_over(builder, state.slot) => continue,
            Some(old) if spare > 0 && stop_first(builder, old) => {
                state.is_available = false;
                spare -= 1;
            }
            Some(_) => continue,
        }
        state.stage = Stage::Started;
    }
}

/// Whether two replicas serve in the slot, as at the end of a move to another node.
fn is_handing_over(builder: &PlanBuilder<'_>, slot: Slot) -> bool {
    let replicas = builder.slot(slot).iter();
    replicas
        .filter(|replica| budget::serves(builder.view.state, replica))
        .count()
        > 1
}

fn serving_old<'a>(builder: &PlanBuilder<'a>, slot: Slot) -> Option<&'a Replica> {
    let mut replicas = builder.slot(slot).iter().copied();
    replicas.find(|replica| replica.revision != builder.service.revision && budget::serves(builder.view.state, replica))
}

/// Whether a rollout that would stop old replicas first creates new ones beside them, only to show why their image is missing.
fn shows_failed_pull(builder: &PlanBuilder<'_>) -> bool {
    let service = builder.service;
    service.spec.image_pull.pending
        && (service.pull.attempts > 0 || service.pull.failed)
        && builder.gate.is_some()
        && !service.spec.template.identity.has_stable_names()
        && !builder.is_exclusive()
        && !volumes::has_single_writer(builder.view.state, service)
}

/// Deletes the replicas of [`shows_failed_pull`] once that no longer holds, so that none runs beside its predecessor. Returns whether
/// there are any.
fn withdraw_previews(builder: &mut PlanBuilder<'_>) -> bool {
    if shows_failed_pull(builder) {
        return false;
    }
    let previews: Vec<&Replica> = builder
        .replicas()
        .filter(|replica| is_preview(builder, replica))
        .collect();
    for replica in &previews {
        builder.delete_replica(replica);
    }
    !previews.is_empty()
}

/// Whether a new replica waits for its image beside an old one.
fn is_preview(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    let reason = replica.explanation.as_deref().and_then(|why| why.reason.as_ref());
    replica.revision == builder.service.revision
        && replica.is_active()
        && replica.node.is_none()
        && matches!(reason, Some(WaitReason::Image(_)))
        && builder.slot(replica.slot).iter().any(|other| is_old(builder, other))
}

/// Whether the scheduler has rejected a replica for something that the exit of its predecessor may free.
fn is_contended(replica: &Replica) -> bool {
    let mut rejections = replica.explanation.iter().flat_map(|why| &why.rejections);
    overlap::is_unschedulable(replica) && rejections.any(|rejection| CONTENDED_FILTERS.contains(&rejection.filter))
}

/// Stops old replicas whose successors do not fit beside them, as far as the limit of unavailable slots allows.
fn release_capacity(builder: &mut PlanBuilder<'_>, states: &[SlotState], limits: &RolloutLimits) {
    let to = builder.service.revision;
    let mut spare = limits
        .unavailable(states.len())
        .saturating_sub(count_unavailable(states));
    for state in states.iter().filter(|slot_state| slot_state.stage == Stage::Started) {
        let replicas = builder.slot(state.slot);
        let old = replicas
            .iter()
            .find(|replica| replica.revision != to && replica.is_endpoint());
        let lacks_quota = matches!(builder.refusal(state.slot, to), Some(Refusal::NoRoom(_)));
        let lacks_node = replicas.iter().any(|new| new.revision == to && is_contended(new));
        if let Some(old) = old.filter(|_| spare > 0 && (lacks_quota || lacks_node))
            && builder.would_free_node(old, to)
            && stop_first(builder, old)
        {
            spare -= 1;
        }
    }
}
