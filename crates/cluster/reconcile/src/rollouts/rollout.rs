//! Rolls a service from one revision to another, batch by batch.
//!
//! A slot is *fresh* (never filled), *waiting* (runs another revision), *in flight* (being replaced) or *settled* (the
//! new replica serves, or its failure has been counted). The next batch starts when no slot is in flight and the delay
//! has passed. The second batch also waits for the monitor period of the first, so a revision that fails soon after
//! starting affects only one batch. The rollout completes when no slot is waiting and the last batch's monitor period
//! has passed without too many failures.
//!
//! Canary and blue-green rollouts proceed in stages (see `stage`). A `trial` precedes the first batch, or follows it.
//!
//! **Invariant:** at most one batch of previously serving slots is in flight.
//! **Invariant:** a rollout terminates: a replica that does not settle within its deadline counts as failed (see
//! `failures`).
//! **Invariant:** all progress is stored in [`Rollout`] and the replicas. Batches are timed by the leader's clock.

use gantry_model::event::EventKind;
use gantry_model::explain::{Explanation, WaitReason};
use gantry_model::object::{Replica, Rollout, RolloutKind, RolloutState, Service, Slot};
use gantry_model::phase::Desired;
use gantry_model::spec::{FailureAction, RolloutEngine, UpdateConfig, UpdateOrder};
use gantry_model::{DurationMs, ReplicaId, Timestamp, plural};

use crate::builder::PlanBuilder;
use crate::claims::unclaimed;
use crate::names::{auxiliary_exit, display_name, last_exit};
use crate::plan::{DesiredSlots, Goal};
use crate::requirements::desired::was_scaled_in;
use crate::requirements::revisions::ignores_revisions;
use crate::requirements::strategy::{self, engine_of};
use crate::requirements::{budget, unhealthy};
use crate::rollouts::rollback::{rollback_to, rollback_warning};
use crate::rollouts::trial::TrialStage;
use crate::rollouts::{failures, surplus, trial};
use crate::slots::progress::{SlotProgress, progress};
use crate::slots::{closed_node, fence, members, overlap, stage, stateful};

/// How many slots a growing batch has for each that is done, so that the batches have 1, 4, 16 and so on.
const BATCH_GROWTH: usize = 3;

/// A growing batch has at most one in this many slots, which bounds the additional replicas.
const SLOTS_PER_SURGE: usize = 3;

/// Returns the goal of each slot, and advances the stored rollout.
pub(crate) fn goals(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots, slots: &[Slot]) -> Vec<(Slot, Goal)> {
    let mut goals = match builder.service.rollout.clone() {
        Some(rollout) if rollout.is_running() && builder.gate != rollout.blocked => {
            record_gate(builder, &rollout);
            paused_goals(builder, slots, &rollout)
        }
        Some(rollout) if rollout.is_running() && builder.gate.is_some() => paused_goals(builder, slots, &rollout),
        Some(rollout) if rollout.is_running() => match engine_of(&builder.service.spec, rollout.kind).clone() {
            RolloutEngine::Batches(config) => advance(builder, slots, &rollout, &config),
            // Only `window::goals` advances a window.
            RolloutEngine::Window(_) => paused_goals(builder, slots, &rollout),
        },
        Some(rollout) if rollout.state == RolloutState::Paused => {
            let mut goals = paused_goals(builder, slots, &rollout);
            restore_failed(builder, wanted, &rollout, &mut goals);
            goals
        }
        Some(_) | None if ignores_revisions(builder.service) => slots
            .iter()
            .map(|slot| (*slot, on_delete_goal(builder, *slot)))
            .collect(),
        Some(_) | None => steady_goals(builder, slots),
    };
    replace_obsolete(builder, &mut goals);
    goals
}

/// A superseded revision that only ever waited for dependencies must not start when they are ready.
pub(crate) fn replace_obsolete(builder: &PlanBuilder<'_>, goals: &mut [(Slot, Goal)]) {
    let revision = builder.service.revision;
    for (slot, goal) in goals {
        if matches!(builder.slot(*slot), [only] if only.revision != revision && is_blocked(only)) {
            let replacing = Some(UpdateOrder::StopFirst);
            *goal = Goal { revision, replacing };
        }
    }
}

/// Whether an unscheduled replica waits for dependencies or images, rather than for a client.
fn is_blocked(replica: &Replica) -> bool {
    let waiting = replica
        .explanation
        .as_deref()
        .filter(|why| !matches!(why.reason, Some(WaitReason::Gated | WaitReason::Scheduler)));
    replica.node.is_none() && waiting.and_then(Explanation::blocker).is_some()
}

/// Stores what the rollout waits for, or that it no longer waits. Time spent waiting counts towards no deadline.
fn record_gate(builder: &mut PlanBuilder<'_>, stored: &Rollout) {
    let blocked = builder.gate.clone();
    let now = builder.view.now;
    match &blocked {
        Some(why) => builder.record(EventKind::RolloutBlocked, why.summary.clone()),
        None => builder.requeue_at(now),
    }
    builder.edit_service().rollout = Some(Box::new(Rollout {
        blocked,
        resumed_at: Some(now),
        ..stored.clone()
    }));
}

/// Keeps every slot at its current revision.
fn paused_goals(builder: &PlanBuilder<'_>, slots: &[Slot], rollout: &Rollout) -> Vec<(Slot, Goal)> {
    let fresh = if builder.is_runnable(rollout.from) && !builder.gates_all {
        rollout.from
    } else {
        rollout.to
    };
    let goals = slots.iter().map(|&slot| {
        let revision = match strategy::keeps_stable(builder.service, slot, rollout.to) {
            true => fresh,
            false => paused_revision(builder, slot, rollout).unwrap_or(fresh),
        };
        (
            slot,
            Goal {
                revision,
                replacing: None,
            },
        )
    });
    goals.collect()
}

/// Returns the revision that a slot keeps while the rollout does not advance; `None` if the slot starts fresh.
fn paused_revision(builder: &PlanBuilder<'_>, slot: Slot, rollout: &Rollout) -> Option<u32> {
    let revision = slot_revision(builder, slot)?;
    // A slot that is scaled out again must not restore a revision from before this rollout.
    let was_removed = builder.slot(slot).last().is_some_and(|last| was_scaled_in(last));
    if was_removed && revision != rollout.from && revision != rollout.to {
        return None;
    }
    Some(runnable_instead_of(builder, revision, rollout))
}

/// After a scale-in, slots whose update failed return to the revision of the surplus replicas, which can then stop. Not for a service
/// with state, which the new revision may already have migrated: its surplus replicas stay.
fn restore_failed(builder: &PlanBuilder<'_>, wanted: &DesiredSlots, rollout: &Rollout, goals: &mut [(Slot, Goal)]) {
    let surplus = surplus::serving(builder, wanted);
    let old = surplus.iter().find(|replica| replica.revision != rollout.to);
    let Some(old) = old.filter(|_| overlap::is_service_stateless(builder)) else {
        return;
    };
    for (slot, goal) in goals {
        let replicas = builder.slot(*slot);
        let has_failed = replicas.iter().any(|replica| rollout.failed.contains(&replica.id));
        if goal.revision == rollout.to && has_failed && !replicas.iter().any(|replica| replica.is_endpoint()) {
            *goal = Goal {
                revision: old.revision,
                replacing: Some(UpdateOrder::StartFirst),
            };
        }
    }
}

/// Returns the goals without a rollout: the current revision everywhere. Leftovers of another revision, as on a node
/// that was unreachable, start a new rollout.
fn steady_goals(builder: &mut PlanBuilder<'_>, slots: &[Slot]) -> Vec<(Slot, Goal)> {
    let to = builder.service.revision;
    let pseudo = Rollout::new(to, to, RolloutKind::Update, Timestamp::default());
    let leftover = slots
        .iter()
        .find(|slot| is_waiting(builder, **slot, &pseudo))
        .and_then(|slot| slot_revision(builder, *slot));
    if let Some(leftover) = leftover {
        let from = runnable_instead_of(builder, leftover, &pseudo);
        let now = builder.view.now;
        // The revision has already passed all stages.
        builder.edit_service().rollout = Some(Box::new(Rollout {
            stage: u32::MAX,
            first_batch_verified: true,
            ..Rollout::new(from, to, RolloutKind::Update, now)
        }));
        builder.record(
            EventKind::RolloutStarted,
            format!("replicas of revision {leftover} remain, rolling out {to}"),
        );
        builder.requeue_at(now);
    }
    let current = Goal {
        revision: to,
        replacing: Some(budget::order(builder.budget, builder.service.spec.update_order())),
    };
    let goals = slots.iter().map(|&slot| match is_waiting(builder, slot, &pseudo) {
        true => (slot, keep(builder, slot, &pseudo)),
        false => (slot, current),
    });
    goals.collect()
}

/// Whether the slot runs another revision than the rollout's, and its replacement has not begun.
fn is_waiting(builder: &PlanBuilder<'_>, slot: Slot, rollout: &Rollout) -> bool {
    matches!(progress(builder, slot, rollout), SlotProgress::Waiting { .. })
}

/// Returns the goal of a slot whose replica stays, and whose next replica has the current revision.
pub(crate) fn on_delete_goal(builder: &PlanBuilder<'_>, slot: Slot) -> Goal {
    let is_empty = !builder.slot(slot).iter().any(|replica| replica.is_active());
    Goal {
        revision: builder.service.revision,
        replacing: is_empty.then_some(UpdateOrder::StartFirst),
    }
}

/// Advances a running rollout by one step.
fn advance(
    builder: &mut PlanBuilder<'_>,
    slots: &[Slot],
    stored: &Rollout,
    config: &UpdateConfig,
) -> Vec<(Slot, Goal)> {
    let mut rollout = stored.clone();
    let failed = failures::new_failures(builder, &rollout, strategy::monitor(&rollout, config));
    rollout.failed.extend(failed);
    let stuck = failures::stuck(builder, slots, &rollout, config.progress_deadline);
    rollout.failed.extend(stuck);
    if let Some(message) = failure(builder, &rollout, config, slots.len()) {
        handle_failure(builder, rollout, config, message);
        let after = builder.edit_service().rollout.clone();
        return after.map_or_else(Vec::new, |after| paused_goals(builder, slots, &after));
    }
    let moving = trial::moving_slots(builder, &rollout);
    let progress: Vec<(Slot, SlotProgress)> = slots
        .iter()
        .map(|slot| match moving.contains(slot) {
            true => (*slot, SlotProgress::InFlight),
            false => (*slot, progress(builder, *slot, &rollout)),
        })
        .collect();
    let (for_trial, stage) = trial_batch(builder, &rollout, config, &progress);
    if trial::update(builder, &mut rollout, config, stage) {
        // The next plan acts on it, because slots and new replicas read the stored rollout.
        builder.edit_service().rollout = Some(Box::new(rollout));
        builder.requeue_at(builder.view.now);
        return Vec::new();
    }
    let (selected, surplus) = match rollout.is_on_trial() {
        true => (for_trial, Vec::new()),
        false => (
            schedule(builder, &mut rollout, &progress, config),
            surplus(builder, &progress, rollout.to, config),
        ),
    };
    let order = overlap::order(builder, config, slots.len());
    let from = rollout.from;
    let to = rollout.to;
    let beyond = match builder.is_runnable(from) {
        true => stage::over_quota(builder, &rollout, config, &progress),
        false => Vec::new(),
    };
    let grows_old_revision = adds_capacity_from_old_revision(builder, &rollout);
    if rollout != *stored {
        builder.edit_service().rollout = Some(Box::new(rollout));
    }
    let old_goal = Goal {
        revision: from,
        replacing: None,
    };
    let mut goals = Vec::with_capacity(progress.len());
    for (slot, progress) in progress {
        let goal = match progress {
            _ if moving.contains(&slot) => Goal {
                revision: from,
                replacing: Some(UpdateOrder::StartFirst),
            },
            SlotProgress::Waiting { .. } if !selected.contains(&slot) => keep(builder, slot, stored),
            SlotProgress::InFlight if surplus.contains(&slot) => keep(builder, slot, stored),
            // The old revision of a global service may not fit the node of a new slot.
            SlotProgress::Fresh if grows_old_revision && slot.index().is_some() => old_goal,
            SlotProgress::Fresh | SlotProgress::InFlight if beyond.contains(&slot) => old_goal,
            SlotProgress::Waiting { .. }
            | SlotProgress::Fresh
            | SlotProgress::InFlight
            | SlotProgress::Held
            | SlotProgress::Settled => Goal {
                revision: to,
                replacing: Some(match strategy::keeps_stable(builder.service, slot, to) {
                    true => UpdateOrder::StartFirst,
                    false => order,
                }),
            },
        };
        goals.push((slot, goal));
    }
    goals
}

/// Returns why the rollout cannot continue, if its failure action has to decide about that.
fn failure(builder: &PlanBuilder<'_>, rollout: &Rollout, config: &UpdateConfig, slots: usize) -> Option<String> {
    if config.failure_action == FailureAction::Continue {
        return None;
    }
    if let Some(trial) = rollout.failed_trial() {
        return Some(trial.describe(rollout.to));
    }
    let message = exceeded(rollout, config, slots)?;
    if unhealthy::is_tolerated(builder.view.state, builder.service.id, rollout) {
        return None;
    }
    match rollout.failed.last().and_then(|id| describe_failure(builder, *id)) {
        Some(how) => Some(format!("{message}; {how}")),
        None => Some(message),
    }
}

/// Returns the slots that get a replica for the trial now, and how far its replicas have come. There is one until it has shown that it
/// starts and has clients, and then as many as the largest batch has. Those that have failed do not count.
fn trial_batch(
    builder: &PlanBuilder<'_>,
    rollout: &Rollout,
    config: &UpdateConfig,
    slots: &[(Slot, SlotProgress)],
) -> (Vec<Slot>, TrialStage) {
    let Some(running) = rollout.running_trial().filter(|trial| !trial.is_in_place) else {
        let has_begun = has_begun(builder, rollout);
        return (
            Vec::new(),
            if has_begun {
                TrialStage::Begun
            } else {
                TrialStage::Unbegun
            },
        );
    };
    let size = match config.has_default_pace() {
        true if running.share_ppm > 0 => slots.len().div_ceil(SLOTS_PER_SURGE),
        true => 1,
        false => config.batch(slots.len()),
    };
    let in_use = slots
        .iter()
        .filter(|(_, progress)| !matches!(progress, SlotProgress::Waiting { .. }))
        .filter(|(slot, progress)| !trial::has_failed(builder, *slot, *progress))
        .count();
    let most = stage::remaining_quota(rollout, config, slots).min(size.saturating_sub(in_use));
    let batch = next_batch(slots, most, keeps_first_slot(rollout, config));
    let is_spent = in_use == 0 && batch.is_empty();
    (batch, if is_spent { TrialStage::Spent } else { TrialStage::Begun })
}

/// Whether the first slot is replaced last, because a canary needs its old replica; see [`strategy::keeps_stable`].
fn keeps_first_slot(rollout: &Rollout, config: &UpdateConfig) -> bool {
    rollout.trial_beside().is_some() && !config.strategy.is_rolling()
}

/// Whether slots that are added now get the old revision, which serves, because the first batch has yet to prove the new one. Slots that
/// come with the update itself are that first batch.
fn adds_capacity_from_old_revision(builder: &PlanBuilder<'_>, rollout: &Rollout) -> bool {
    let is_unproven =
        rollout.kind == RolloutKind::Update && !rollout.first_batch_verified && rollout.from != rollout.to;
    let mut old = builder.replicas().filter(|replica| replica.revision == rollout.from);
    is_unproven
        && has_begun(builder, rollout)
        && builder.is_runnable(rollout.from)
        && old.any(|replica| budget::serves(builder.view.state, replica))
        && overlap::can_overlap(builder)
}

/// Returns the in-flight slots in excess of one batch, as when a node that was unreachable during its slot's batch
/// reconnects during another. Their old replicas keep serving, and their unscheduled successors are withdrawn until a
/// later batch. Batches do not grow while a successor finds no node, because its predecessor may have to stop first.
fn surplus(builder: &PlanBuilder<'_>, slots: &[(Slot, SlotProgress)], to: u32, config: &UpdateConfig) -> Vec<Slot> {
    let most = match config.has_default_pace() && builder.replicas().any(overlap::is_unschedulable) {
        true => 1,
        false => batch_size(builder, slots, config),
    };
    let in_flight = slots.iter().filter(|(_, progress)| *progress == SlotProgress::InFlight);
    let (open, begun): (Vec<Slot>, Vec<Slot>) = in_flight
        .map(|(slot, _)| *slot)
        .partition(|slot| can_wait(builder, *slot, to));
    open.into_iter().skip(most.saturating_sub(begun.len())).collect()
}

/// Whether an old replica still serves in the slot, and no replica of revision `to` is on a node.
fn can_wait(builder: &PlanBuilder<'_>, slot: Slot, to: u32) -> bool {
    let replicas = builder.slot(slot);
    let has_serving_old = replicas
        .iter()
        .any(|old| old.revision != to && budget::serves(builder.view.state, old));
    let has_placed_new = replicas
        .iter()
        .any(|new| new.revision == to && new.is_active() && new.node.is_some());
    has_serving_old && !has_placed_new
}

/// Starts the next batch, waits, or completes the rollout. Returns the slots of a new batch.
fn schedule(
    builder: &mut PlanBuilder<'_>,
    rollout: &mut Rollout,
    slots: &[(Slot, SlotProgress)],
    config: &UpdateConfig,
) -> Vec<Slot> {
    let now = builder.view.now;
    if slots.iter().any(|slot| is_in_progress(builder, rollout, slot, slots)) {
        rollout.batch_done_at = None;
        return Vec::new();
    }
    // A clock that was set back must not delay the next batch until it catches up.
    let ahead = rollout.batch_done_at.is_some_and(|at| at > now);
    if ahead || (rollout.batch_done_at.is_none() && has_begun(builder, rollout)) {
        rollout.batch_done_at = Some(now);
    }
    if trial::holds_back(builder, rollout) {
        return Vec::new();
    }
    let is_unchecked =
        !stateful::is_ordered(builder.service) && unhealthy::never_passed(builder.view.state, builder.service.id);
    let size = if is_unchecked {
        slots.len()
    } else {
        batch_size(builder, slots, config)
    };
    let most = stage::remaining_quota(rollout, config, slots).min(size);
    let highest_first = stateful::is_ordered(builder.service) || keeps_first_slot(rollout, config);
    let mut next = next_batch(slots, slots.len(), highest_first);
    members::sort_by_role(builder, &mut next);
    next.truncate(most);
    let order = overlap::order(builder, config, slots.len());
    let mut batch = within_budget(builder, &next, slots, order);
    batch.retain(|slot| exclusive_obstacle(builder, *slot).is_none());
    if batch.is_empty() && !next.is_empty() {
        let obstacle = next.iter().find_map(|slot| exclusive_obstacle(builder, *slot));
        wait_or_pause(builder, rollout, config, obstacle);
        return Vec::new();
    }
    if awaits_images(builder, &batch, config, slots.len()) {
        batch.retain(|slot| slots.contains(&(*slot, SlotProgress::Waiting { serves: false })));
        if batch.is_empty() {
            return Vec::new();
        }
    }
    if batch.is_empty() && stage::hold(builder, rollout, config) {
        return Vec::new();
    }
    let pause = match batch.is_empty() {
        true => config.monitor,
        false if needs_first_batch_monitor(rollout, slots) => config.monitor.max(config.delay),
        false => config.delay,
    };
    let due = rollout.batch_done_at.map_or(now, |at| at.after(pause));
    if due > now {
        builder.requeue_at(due);
        return Vec::new();
    }
    if let Some(obstacle) = members::limit_batch(builder, &mut batch) {
        wait_or_pause(builder, rollout, config, Some(obstacle));
    } else if batch.is_empty() {
        complete(builder, rollout);
    } else {
        rollout.first_batch_verified = rollout.batch_done_at.is_some();
        rollout.batch_done_at = None;
    }
    batch
}

/// Whether a batch would stop a serving replica before the node of its successor has the images. `slots` is the number of all slots.
fn awaits_images(builder: &PlanBuilder<'_>, batch: &[Slot], config: &UpdateConfig, slots: usize) -> bool {
    let mut unprepared = batch
        .iter()
        .filter(|slot| builder.unprepared.contains(*slot))
        .peekable();
    unprepared.peek().is_some()
        && (builder.is_exclusive()
            || overlap::order(builder, config, slots) == UpdateOrder::StopFirst
            || unprepared.any(|slot| builder.is_single_writer(*slot, builder.service.revision)))
}

/// Returns the batch size. A percentage refers to slots that were ever filled: half of a service that is still scaling
/// out, or starts in order, may be all of its serving replicas.
fn batch_size(builder: &PlanBuilder<'_>, slots: &[(Slot, SlotProgress)], config: &UpdateConfig) -> usize {
    let count = |wanted| slots.iter().filter(|(_, progress)| *progress == wanted).count();
    let filled = slots.len() - count(SlotProgress::Fresh);
    match overlap::has_growing_batches(builder, config) {
        true => (BATCH_GROWTH * count(SlotProgress::Settled) + 1).min(filled.div_ceil(SLOTS_PER_SURGE).max(1)),
        false => strategy::batch(config, filled),
    }
}

/// Whether the first batch must pass its monitor period before the second starts. Not needed for a rollback, whose
/// revision has run before, or if no waiting slot is serving.
fn needs_first_batch_monitor(rollout: &Rollout, slots: &[(Slot, SlotProgress)]) -> bool {
    !rollout.first_batch_verified
        && rollout.kind == RolloutKind::Update
        && slots
            .iter()
            .any(|(_, progress)| *progress == SlotProgress::Waiting { serves: true })
}

/// Describes what the second batch is waiting for.
pub(crate) fn describe_monitor_wait(service: &Service) -> Option<String> {
    let rollout = service.rollout.as_deref().filter(|rollout| rollout.is_running())?;
    let config = engine_of(&service.spec, rollout.kind).batches()?;
    let waits = !rollout.first_batch_verified && rollout.batch_done_at.is_some() && rollout.kind == RolloutKind::Update;
    (waits && config.monitor > config.delay).then(|| {
        format!(
            "the first batch is monitored for {} before the rollout continues",
            config.monitor
        )
    })
}

/// Whether a slot is being replaced or filled for the first time. A slot waiting for an ordered start does not count,
/// since it may depend on the slots that this rollout is meant to fix.
fn is_in_progress(
    builder: &PlanBuilder<'_>,
    rollout: &Rollout,
    (slot, progress): &(Slot, SlotProgress),
    slots: &[(Slot, SlotProgress)],
) -> bool {
    match progress {
        SlotProgress::InFlight => true,
        SlotProgress::Fresh => {
            let all: Vec<Slot> = slots.iter().map(|(slot, _)| *slot).collect();
            stateful::may_fill(builder, *slot, &all)
        }
        // It has passed the trial, and is about to take over.
        SlotProgress::Held => {
            rollout.trial_beside().is_some() && !strategy::keeps_stable(builder.service, *slot, rollout.to)
        }
        SlotProgress::Waiting { .. } | SlotProgress::Settled => false,
    }
}

/// Selects the next batch: non-serving slots first, since replacing them costs nothing, then in order. Ordered slots
/// are replaced from the highest down, as in Kubernetes, because the first is the most important.
fn next_batch(slots: &[(Slot, SlotProgress)], most: usize, highest_first: bool) -> Vec<Slot> {
    let mut unavailable = Vec::new();
    let mut serving = Vec::new();
    for (slot, progress) in slots {
        match progress {
            SlotProgress::Waiting { serves: false } => unavailable.push(*slot),
            SlotProgress::Waiting { serves: true } => serving.push(*slot),
            SlotProgress::Fresh | SlotProgress::InFlight | SlotProgress::Held | SlotProgress::Settled => {}
        }
    }
    for group in [&mut unavailable, &mut serving] {
        group.sort_unstable();
        if highest_first {
            group.reverse();
        }
    }
    unavailable.into_iter().chain(serving).take(most).collect()
}

/// Returns the slots of `next` that the disruption budget allows. Non-serving and start-first slots cost nothing.
fn within_budget(
    builder: &mut PlanBuilder<'_>,
    next: &[Slot],
    slots: &[(Slot, SlotProgress)],
    order: UpdateOrder,
) -> Vec<Slot> {
    let mut left = match (builder.budget_left(), budget::order(builder.budget, order)) {
        (Some(left), UpdateOrder::StopFirst) => left,
        (Some(_) | None, _) => return next.to_vec(),
    };
    let mut allowed = Vec::new();
    for &slot in next {
        if !slots.contains(&(slot, SlotProgress::Waiting { serves: true })) {
            allowed.push(slot);
        } else if left > 0 {
            left -= 1;
            allowed.push(slot);
        }
    }
    allowed
}

/// Waits while no slot may be replaced, because of an `obstacle` or else the budget. Pauses the rollout after the progress deadline.
fn wait_or_pause(
    builder: &mut PlanBuilder<'_>,
    rollout: &mut Rollout,
    config: &UpdateConfig,
    obstacle: Option<String>,
) {
    if config.progress_deadline == DurationMs::ZERO {
        return;
    }
    let since = rollout.batch_done_at.unwrap_or(rollout.started_at);
    let since = since.max(rollout.resumed_at.unwrap_or_default());
    let due = builder.view.deadline(since, config.progress_deadline);
    if due > builder.view.now {
        builder.requeue_at(due);
        return;
    }
    let why = obstacle.or_else(|| budget::describe_exhausted(builder.budget?));
    rollout.message = why.unwrap_or_else(|| "its disruption budget allows no disruption".to_string());
    rollout.state = RolloutState::Paused;
    rollout.ended_at = Some(builder.view.now);
    builder.record(EventKind::RolloutPaused, rollout.message.clone());
}

/// Returns why an exclusive slot would get no running successor if its replacement began now.
fn exclusive_obstacle(builder: &PlanBuilder<'_>, slot: Slot) -> Option<String> {
    let mut replicas = builder.slot(slot).iter();
    fence::unfenced(builder, slot).or_else(|| {
        replicas.find_map(|replica| closed_node::describe_wait(builder.view.state, builder.service, replica))
    })
}

pub(crate) fn complete(builder: &mut PlanBuilder<'_>, rollout: &mut Rollout) {
    trial::close(builder, rollout);
    rollout.state = RolloutState::Completed;
    rollout.retained.clear();
    rollout.ended_at = Some(builder.view.now);
    let message = match rollout.failures() {
        0 => format!("revision {} is rolled out", rollout.to),
        failed => format!(
            "revision {} is rolled out, {} failed during the rollout",
            rollout.to,
            plural(failed, "replica")
        ),
    };
    builder.record(EventKind::RolloutCompleted, message);
}

/// Whether this rollout has created a replica of the new revision.
fn has_begun(builder: &PlanBuilder<'_>, rollout: &Rollout) -> bool {
    builder
        .replicas()
        .any(|replica| replica.revision == rollout.to && replica.created_at >= rollout.started_at)
}

/// Returns the revision that the slot runs or last ran.
fn slot_revision(builder: &PlanBuilder<'_>, slot: Slot) -> Option<u32> {
    let replicas = builder.slot(slot);
    let last = replicas
        .iter()
        .rfind(|replica| replica.is_active())
        .or_else(|| {
            replicas
                .iter()
                .rfind(|replica| !was_withdrawn(builder.service, replica))
        })
        .or(replicas.last())?;
    Some(last.revision)
}

/// Whether the replica is a successor that failed and was stopped, and so never took its slot over.
fn was_withdrawn(service: &Service, replica: &Replica) -> bool {
    let rollout = service.rollout.as_deref();
    replica.desired > Desired::Run && rollout.is_some_and(|rollout| rollout.failed.contains(&replica.id))
}

/// Returns the revision that a slot keeps. A retired one gives way to the rollout's source, unless that is older and the service has
/// state, which may have been migrated.
fn runnable_instead_of(builder: &PlanBuilder<'_>, revision: u32, rollout: &Rollout) -> u32 {
    if builder.is_runnable(revision) {
        return revision;
    }
    let is_downgrade = rollout.from < revision && !overlap::is_service_stateless(builder);
    if builder.is_runnable(rollout.from) && !is_downgrade {
        rollout.from
    } else {
        rollout.to
    }
}

/// Returns the goal of a slot that the rollout does not replace yet.
pub(crate) fn keep(builder: &PlanBuilder<'_>, slot: Slot, rollout: &Rollout) -> Goal {
    Goal {
        revision: slot_revision(builder, slot)
            .map_or(rollout.to, |revision| runnable_instead_of(builder, revision, rollout)),
        replacing: None,
    }
}

/// Returns a failure message if the maximum failure ratio is exceeded.
fn exceeded(rollout: &Rollout, config: &UpdateConfig, slots: usize) -> Option<String> {
    let failed = rollout.failed.len();
    let allowed = config.max_failure_permille as usize * slots;
    (failed * 1000 > allowed).then(|| match slots {
        1 => format!("revision {} failed", rollout.to),
        _ => format!("{failed} of {slots} replicas failed with revision {}", rollout.to),
    })
}

/// Describes a replica's failure, such as `web.1: exited with code 3`.
fn describe_failure(builder: &PlanBuilder<'_>, id: ReplicaId) -> Option<String> {
    let replica = builder.replicas().find(|replica| replica.id == id)?;
    // The message of a running replica describes its start, not its exit.
    let observed = &replica.observed;
    let describes_failure = observed.phase.is_terminal() || observed.is_unhealthy() || observed.has_closed_ports();
    let reported = Some(&observed.message).filter(|reported| !reported.is_empty() && describes_failure);
    let how = reported
        .map(ToString::to_string)
        .or_else(|| auxiliary_exit(replica))
        .or_else(|| last_exit(replica))?;
    Some(format!("{}: {how}", display_name(builder.view.state, replica)))
}

/// Pauses a failed rollout or starts a rollback.
fn handle_failure(builder: &mut PlanBuilder<'_>, mut rollout: Rollout, config: &UpdateConfig, mut message: String) {
    let state = builder.view.state;
    let now = builder.view.now;
    let from = rollout.from;
    builder.requeue_at(now);
    let should_roll_back =
        config.failure_action == FailureAction::Rollback && rollout.kind == RolloutKind::Update && from != rollout.to;
    let former = state.revision_of(builder.service.id, from).filter(|_| should_roll_back);
    let followed = builder.service.metadata.follow.as_deref();
    let is_kept = followed.is_some_and(|status| status.kept_revision == Some(rollout.to));
    match former.map(|former| rollback_to(state, builder.service, former, now)) {
        Some(_) if is_kept => message.push_str("; not rolled back, because the new image may have migrated data"),
        Some(_) if trial::forbids_rollback(builder, &rollout) => {
            message.push_str("; not rolled back, because the new revision may have changed its data");
        }
        Some(Ok(back)) => return roll_back(builder, back, message),
        Some(Err(error)) => message = format!("{message}; cannot roll back to revision {from}: {}", error.reason),
        None => {}
    }
    builder.record(EventKind::RolloutPaused, message.clone());
    rollout.state = RolloutState::Paused;
    rollout.ended_at = Some(now);
    rollout.message = message;
    builder.edit_service().rollout = Some(Box::new(rollout));
}

fn roll_back(builder: &mut PlanBuilder<'_>, mut back: Service, message: String) {
    builder.record(
        EventKind::RollbackStarted,
        format!("{message}, rolling back to revision {}", back.revision),
    );
    if let Some(warning) = rollback_warning(builder.view.state, builder.service, back.revision) {
        builder.record(EventKind::Warning, warning);
    }
    unclaimed(builder.view.state, (&back).into()).for_each(|condition| builder.require(condition));
    if let Some(rollout) = &mut back.rollout {
        rollout.message = message;
    }
    *builder.edit_service() = back;
}
