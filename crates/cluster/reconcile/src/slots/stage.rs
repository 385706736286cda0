//! Stages of canary and blue-green rollouts: how many replicas may be new, which receive traffic, and when promotion is
//! required.
//!
//! A canary stage limits how many slots run the new revision; traffic is proportional to replicas. The single stage of
//! a blue-green rollout runs a new replica alongside every old one. The new replicas are *held*: they do not become
//! endpoints until all are ready and the stage is over.
//!
//! A trial holds its replicas too, and nodes send them only their share of the traffic (see `rollouts::trial`).
//!
//! **Invariant:** a replica is held only while its rollout is in the stage that holds it.

use gantry_model::event::EventKind;
use gantry_model::object::{Replica, Rollout, RolloutKind, Slot};
use gantry_model::spec::UpdateConfig;
use gantry_state::Op;

use crate::builder::PlanBuilder;
use crate::requirements::strategy::{describe, holds, keeps_stable};
use crate::slots::progress::SlotProgress;

/// Returns how many more slots the current stage may replace.
pub(crate) fn remaining_quota(rollout: &Rollout, config: &UpdateConfig, slots: &[(Slot, SlotProgress)]) -> usize {
    let waiting = slots
        .iter()
        .filter(|(_, progress)| matches!(progress, SlotProgress::Waiting { .. }))
        .count();
    let replaced = slots.len() - waiting;
    config
        .strategy
        .share(rollout.stage, slots.len())
        .saturating_sub(replaced)
}

/// Returns the vacant slots in excess of the stage's quota of new replicas, as after a scale-out or after their old
/// replica was stopped for another reason. They are filled with the old revision and replaced later.
pub(crate) fn over_quota(
    builder: &PlanBuilder<'_>,
    rollout: &Rollout,
    config: &UpdateConfig,
    slots: &[(Slot, SlotProgress)],
) -> Vec<Slot> {
    let (vacant, filled): (Vec<_>, Vec<_>) = slots
        .iter()
        .partition(|(slot, progress)| is_vacant(builder, rollout, *slot, progress));
    let new = filled
        .iter()
        .filter(|(_, progress)| !matches!(progress, SlotProgress::Waiting { .. }))
        .count();
    let remaining_quota = match rollout.is_on_trial() {
        true => 0,
        false => config.strategy.share(rollout.stage, slots.len()).saturating_sub(new),
    };
    vacant.iter().skip(remaining_quota).map(|(slot, _)| *slot).collect()
}

/// Whether the slot has neither an old replica to replace nor a replica of this rollout.
fn is_vacant(builder: &PlanBuilder<'_>, rollout: &Rollout, slot: Slot, progress: &SlotProgress) -> bool {
    match progress {
        SlotProgress::Fresh => true,
        SlotProgress::InFlight => !builder.slot(slot).iter().any(|replica| {
            replica.revision == rollout.to && (replica.is_active() || replica.created_at >= rollout.started_at)
        }),
        SlotProgress::Waiting { .. } | SlotProgress::Held | SlotProgress::Settled => false,
    }
}

/// Holds a settled stage or advances to the next. Returns false if no stage is left.
pub(crate) fn hold(builder: &mut PlanBuilder<'_>, rollout: &mut Rollout, config: &UpdateConfig) -> bool {
    let Some(hold) = config.strategy.hold(rollout.stage) else {
        return false;
    };
    let now = builder.view.now;
    if rollout.stage_reached_at.is_none() {
        builder.record(EventKind::RolloutStage, describe(rollout, config, hold));
    }
    let reached = *rollout.stage_reached_at.get_or_insert(now);
    let Some(hold) = hold else { return true };
    let due = builder.view.deadline(reached, hold.max(config.monitor));
    if due > now {
        builder.requeue_at(due);
    } else {
        rollout.stage += 1;
        rollout.stage_reached_at = None;
        builder.requeue_at(now);
    }
    true
}

/// Returns the revision that must keep serving in the slot while `green` is held. Returns `None` while the green replicas of
/// a blue-green rollout are still starting, since they need the capacity more and have a deadline.
pub(crate) fn blue_revision(builder: &PlanBuilder<'_>, slot: Slot, green: u32) -> Option<u32> {
    let rollout = builder.service.rollout.as_deref()?;
    let is_idle = rollout.stage_reached_at.is_some() || !rollout.is_running();
    let is_needed = keeps_stable(builder.service, slot, green) || (holds(builder.service, slot, green) && is_idle);
    (is_needed && builder.is_runnable(rollout.from)).then_some(rollout.from)
}

/// Whether this is a blue replica created after its slot's green one, which has since taken over. If its record were
/// retained, the slot would appear to have run that revision last.
pub(crate) fn was_temporary_blue(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    let update = builder
        .service
        .rollout
        .as_deref()
        .filter(|rollout| rollout.kind == RolloutKind::Update);
    update.is_some_and(|update| {
        update.from != update.to
            && replica.revision == update.from
            && builder
                .slot(replica.slot)
                .iter()
                .any(|other| took_over(other, replica, update))
    })
}

/// Whether `green` is a replica of the update that serves, and is older than `blue`.
fn took_over(green: &Replica, blue: &Replica, update: &Rollout) -> bool {
    green.revision == update.to && green.is_endpoint() && green.created_at < blue.created_at
}

/// Enables traffic for replicas that are no longer held.
pub(crate) fn enable_traffic(builder: &mut PlanBuilder<'_>) {
    let service = builder.service;
    let replicas: Vec<&Replica> = builder
        .replicas()
        .filter(|replica| replica.held && replica.is_active() && !holds(service, replica.slot, replica.revision))
        .collect();
    for replica in replicas {
        // A superseded revision never receives traffic.
        if replica.revision == service.revision {
            builder.push(Op::EnableTraffic { replica: replica.id });
        }
    }
}
