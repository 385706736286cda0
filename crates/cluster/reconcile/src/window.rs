//! Rollouts with [`RolloutLimits`]: the next slot is replaced whenever one has an available new replica.
//!
//! Nothing counts as a failure. A revision that never becomes available occupies the window, and the other slots keep serving.
//!
//! **Invariant:** if a surge is allowed, an old replica stops before its successor is available only if that cannot run beside it.

use gantry_model::explain::Filter;
use gantry_model::object::{Replica, Rollout, Slot, StopCause, StopReason};
use gantry_model::phase::Desired;
use gantry_model::spec::{Replacement, RolloutLimits, UpdateOrder};

use crate::builder::{Disposition, PlanBuilder};
use crate::desired::was_scaled_in;
use crate::plan::Goal;
use crate::progress::is_old_and_alive;
use crate::resource_quotas::Refusal;
use crate::{budget, overlap, rollout, strategy, volumes};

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
    let limits = service.spec.update.limits?;
    requeue_when_available(builder);
    let stored = service.rollout.as_deref().filter(|rollout| rollout.is_running())?;
    let mut states: Vec<SlotState> = slots.iter().map(|slot| state_of(builder, *slot, stored)).collect();
    let may_recreate = limits.replacement == Replacement::Recreate && limits.partition == 0 && builder.gate.is_none();
    if may_recreate && stop_old(builder, stored.to) {
        return Some(Vec::new());
    }
    if states.iter().all(|slot_state| slot_state.stage == Stage::Updated) {
        let mut completed = stored.clone();
        rollout::complete(builder, &mut completed);
        builder.edit_service().rollout = Some(Box::new(completed));
    }
    let order = match limits.surge(slots.len()) {
        0 => budget::order(builder.budget, UpdateOrder::StopFirst),
        _ => UpdateOrder::StartFirst,
    };
    // A scale-out must not add replicas of a revision that may be broken.
    let has = |stage| states.iter().any(|slot_state| slot_state.stage == stage);
    let is_rolling = limits.replacement == Replacement::Rolling;
    let is_unproven = is_rolling && order == UpdateOrder::StartFirst && has(Stage::Started) && !has(Stage::Updated);
    let is_unproven = is_unproven && states.iter().any(|slot_state| slot_state.is_available);
    if is_rolling {
        start_next(builder, &mut states, &limits, order);
        release_capacity(builder, &states, &limits);
    }
    let goal = |state: &SlotState| {
        let is_held = is_held(&limits, state.slot);
        let is_empty = || !builder.slot(state.slot).iter().any(|replica| replica.is_active());
        match state.stage {
            Stage::Fresh if (is_held || is_unproven) && builder.is_runnable(stored.from) => Goal {
                revision: stored.from,
                replacing: None,
            },
            Stage::Waiting if limits.replacement == Replacement::OnDelete && !is_held && !is_empty() => {
                rollout::on_delete_goal(builder, state.slot)
            }
            Stage::Waiting if is_held || is_rolling || !is_empty() => rollout::keep(builder, state.slot, stored),
            Stage::Fresh | Stage::Waiting | Stage::Started | Stage::Updated => Goal {
                revision: stored.to,
                replacing: Some(order),
            },
        }
    };
    let mut goals: Vec<(Slot, Goal)> = states.iter().map(|state| (state.slot, goal(state))).collect();
    rollout::replace_obsolete(builder, &mut goals);
    Some(goals)
}

fn is_held(limits: &RolloutLimits, slot: Slot) -> bool {
    slot.index().unwrap_or(0) < limits.partition
}

fn requeue_when_available(builder: &mut PlanBuilder<'_>) {
    let ready = builder.replicas().filter(|replica| replica.is_endpoint());
    let times = ready.filter_map(|replica| strategy::available_at(&builder.service.spec, replica));
    if let Some(next) = times.filter(|at| *at > builder.view.now).min() {
        builder.requeue_at(next);
    }
}

fn state_of(builder: &PlanBuilder<'_>, slot: Slot, rollout: &Rollout) -> SlotState {
    let replicas = builder.slot(slot);
    let view = builder.view;
    let is_available = |replica: &Replica| {
        strategy::is_available(builder.service, replica, view.now) && budget::serves(view.state, replica)
    };
    let is_new = |replica: &Replica| {
        let counts = replica.is_active() || replica.created_at >= rollout.started_at;
        replica.revision == rollout.to && replica.desired == Desired::Run && counts
    };
    let has_old = replicas
        .iter()
        .any(|replica| replica.is_active() && replica.revision != rollout.to);
    let stage = match replicas.last().filter(|last| !was_scaled_in(last)) {
        None if !has_old => Stage::Fresh,
        _ if !has_old && replicas.iter().any(|replica| is_available(replica)) => Stage::Updated,
        _ if replicas.iter().any(|replica| is_new(replica)) => Stage::Started,
        Some(last) if !has_old && (last.revision == rollout.to || last.desired_reason.is(StopCause::Replaced)) => {
            Stage::Started
        }
        Some(_) | None => Stage::Waiting,
    };
    SlotState {
        slot,
        stage,
        is_available: replicas.iter().any(|replica| is_available(replica)),
    }
}

/// Retires all replicas of other revisions, and returns whether any has yet to exit.
fn stop_old(builder: &mut PlanBuilder<'_>, to: u32) -> bool {
    let mut remains = false;
    for old in builder.replicas().filter(|replica| replica.revision != to) {
        remains |= old.is_active() || is_old_and_alive(builder, old, to);
        if old.is_active() {
            retire(builder, old);
        }
    }
    remains
}

fn retire(builder: &mut PlanBuilder<'_>, old: &Replica) {
    let message = format!("replaced by revision {}", builder.service.revision);
    builder.require_unchanged_service();
    builder.retire(old, StopReason::new(StopCause::Replaced, message), Disposition::Stop);
}

/// Starts as many waiting slots as the limits allow: unavailable ones first, and those of a stateful service from the highest down.
fn start_next(builder: &PlanBuilder<'_>, states: &mut [SlotState], limits: &RolloutLimits, order: UpdateOrder) {
    let service = builder.service;
    let size = states.len();
    let stops_first = order == UpdateOrder::StopFirst
        || builder.is_exclusive()
        || volumes::has_single_writer(builder.view.state, service);
    if stops_first && builder.gate.is_some() {
        return;
    }
    let width = if stops_first {
        limits.unavailable(size)
    } else {
        limits.surge(size)
    }
    .max(1);
    let free = width.saturating_sub(
        states
            .iter()
            .filter(|slot_state| slot_state.stage == Stage::Started)
            .count(),
    );
    let mut spare = width.saturating_sub(states.iter().filter(|slot_state| !slot_state.is_available).count());
    let is_next = |slot_state: &&mut SlotState| slot_state.stage == Stage::Waiting && !is_held(limits, slot_state.slot);
    let mut waiting: Vec<&mut SlotState> = states.iter_mut().filter(is_next).collect();
    if service.spec.stateful.is_some() {
        waiting.reverse();
    }
    waiting.sort_by_key(|slot_state| slot_state.is_available);
    for state in waiting.into_iter().take(free) {
        if stops_first && state.is_available {
            let Some(left) = spare.checked_sub(1) else { return };
            spare = left;
        }
        state.stage = Stage::Started;
    }
}

/// Stops old replicas whose successors do not fit beside them, as far as the limit of unavailable slots allows.
fn release_capacity(builder: &mut PlanBuilder<'_>, states: &[SlotState], limits: &RolloutLimits) {
    let to = builder.service.revision;
    let unavailable = states.iter().filter(|slot_state| !slot_state.is_available).count();
    let mut spare = limits.unavailable(states.len()).saturating_sub(unavailable);
    let is_blocked = |replica: &&Replica| {
        let mut rejections = replica.explanation.iter().flat_map(|why| &why.rejections);
        replica.revision == to
            && overlap::is_unschedulable(replica)
            && rejections.any(|rejection| CONTENDED_FILTERS.contains(&rejection.filter))
    };
    for state in states.iter().filter(|slot_state| slot_state.stage == Stage::Started) {
        let replicas = builder.slot(state.slot);
        let old = replicas
            .iter()
            .find(|replica| replica.revision != to && replica.is_endpoint());
        let lacks_quota = matches!(builder.refusal(state.slot, to), Some(Refusal::NoRoom(_)));
        if let Some(old) = old.filter(|_| spare > 0 && (lacks_quota || replicas.iter().any(is_blocked)))
            && builder.would_free_node(old, to)
            && builder.may_disrupt(old, budget::Disruption::Update)
        {
            retire(builder, old);
            spare -= 1;
        }
    }
}
