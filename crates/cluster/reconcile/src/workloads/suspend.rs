//! Stops a service without deleting it, for a user or for sleep, and starts it again, in the order of `depends_on`.
//!
//! **Invariant:** a suspended service keeps its slots, so the records, logs and volumes of its replicas remain.
//! **Invariant:** no replica of a suspended service is created or placed, and its rollout does not advance.

use gantry_model::DurationMs;
use gantry_model::event::EventKind;
use gantry_model::object::{StopCause, StopReason, Suspension};

use crate::builder::{Disposition, PlanBuilder};
use crate::plan::DesiredSlots;
use crate::requirements::{depends, undone};

/// Interval between checks of a dependant that must stop first, in case it is started again or its node goes down.
const DEPENDANT_POLL: DurationMs = DurationMs::secs(1);

/// Takes the next step of a suspended service.
pub(crate) fn advance(builder: &mut PlanBuilder<'_>, suspension: Suspension) {
    let state = builder.view.state;
    let service = builder.service;
    let now = builder.view.now;
    match suspension {
        Suspension::Stopped => {
            let mut active = builder.replicas().filter(|replica| replica.is_active()).peekable();
            if active.peek().is_some() && depends::stopped_first(state, service).is_some() {
                builder.requeue_at(now.after(DEPENDANT_POLL));
                return;
            }
            for replica in active {
                builder.force_stop(replica, "service stopped", Disposition::Stop);
            }
        }
        Suspension::Starting if depends::start_gate(state, service).is_none() => {
            builder.edit_service().suspension = None;
            builder.requeue_at(now);
        }
        Suspension::Asleep => {
            for replica in builder.replicas().filter(|replica| replica.is_active()) {
                builder.force_stop(replica, StopReason::new(StopCause::Asleep, "asleep"), Disposition::Stop);
            }
        }
        Suspension::Starting | Suspension::Idle => {}
    }
}

/// Stops a job of an undone release instead of repeating its failed attempt. Returns whether it has.
pub(crate) fn stop_undone(builder: &mut PlanBuilder<'_>) -> bool {
    let view = builder.view;
    let is_due = builder.service.suspension.is_none() && undone::has_failed(view.state, builder.service);
    if is_due {
        builder.edit_service().suspension = Some(Suspension::Stopped);
        builder.record(EventKind::Stopped, "it has failed, and its release was rolled back");
        builder.requeue_at(view.now);
    }
    is_due
}

/// Stops the replicas of the slots that a user has stopped. A slot that was scaled in starts afresh if it returns.
pub(crate) fn stop_slots(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots) {
    let service = builder.service;
    for &slot in &service.metadata.stopped_slots {
        if !wanted.contains(slot) {
            builder.edit_service().metadata.stopped_slots.remove(&slot);
        }
        for replica in builder.slot(slot).iter().filter(|replica| replica.is_active()) {
            builder.force_stop(replica, "stopped by a user", Disposition::Stop);
        }
    }
}
