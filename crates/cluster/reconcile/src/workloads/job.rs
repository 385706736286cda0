//! Jobs: each slot runs to completion once, at most `parallelism` at a time.
//!
//! A completed replica never runs again. A failed replica has used up its restarts, so its slot stays failed unless the
//! job has a backoff limit. A rejected replica is retried after a delay, and one lost with its node immediately. A new
//! revision restarts the whole job. A pod is exclusive (see `fence`), and its loss is a failure.
//!
//! **Invariant:** once a job has finished (see `job_end`), none of its replicas starts until its spec changes.

use std::cmp::Reverse;

use gantry_model::event::EventKind;
use gantry_model::object::{Node, Replica, Rollout, RolloutState, Slot};
use gantry_model::spec::{Mode, UpdateOrder};
use gantry_scheduler::Disruption;

use crate::builder::{Disposition, PlanBuilder};
use crate::plan::{DesiredSlots, Goal};
use crate::requirements::job_results::JobResults;
use crate::slots::fence;
use crate::slots::placement_status::{PlacementStatus, placement_status};
use crate::slots::slot::Verdict;
use crate::workloads::job_end;
use crate::workloads::job_slot::{job_verdict, occupies, rerun_warning};

/// Stops outdated and misplaced replicas, and starts the slots that may start.
pub(crate) fn run_all(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots) {
    stop_misplaced(builder, wanted);
    let results = JobResults::of(builder.view.state, builder.service);
    if job_end::update_status(builder, wanted, &results) {
        stop_surplus(builder);
        if !builder.service.spec.job.is_work_queue || results.succeeded.is_empty() {
            start_all(builder, wanted, &results);
        }
    }
    complete_rollout(builder, wanted);
}

/// Stops the replicas beyond a lowered parallelism, those that have got the least far first.
fn stop_surplus(builder: &mut PlanBuilder<'_>) {
    let spec = &builder.service.spec;
    let Mode::ReplicatedJob {
        parallelism: parallelism @ 1..,
        ..
    } = spec.mode
    else {
        return;
    };
    if !spec.behavior.parallelism_stops_surplus() {
        return;
    }
    let active = builder
        .replicas()
        .filter(|replica| replica.is_active() && !builder.is_retired(replica));
    let mut active: Vec<&Replica> = active.collect();
    active.sort_by_key(|replica| (Reverse(replica.observed.phase), replica.created_at, replica.slot));
    for replica in active.into_iter().skip(parallelism as usize) {
        builder.force_stop(replica, "the parallelism was lowered", Disposition::Stop);
    }
}

fn start_all(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots, results: &JobResults<'_>) {
    let goal = Goal {
        revision: builder.service.revision,
        replacing: Some(UpdateOrder::StopFirst),
    };
    let mut free = match builder.service.spec.mode {
        Mode::ReplicatedJob { parallelism, .. } if parallelism > 0 => parallelism as usize,
        Mode::ReplicatedJob { .. } | Mode::GlobalJob | Mode::Replicated { .. } | Mode::Global => usize::MAX,
    };
    free = free.saturating_sub(running_count(builder));
    for &slot in &wanted.slots {
        if free == 0 {
            break;
        }
        let has_ended = results.succeeded.contains(&slot) || results.failed_slots.contains(&slot);
        if !has_ended && start(builder, slot, goal) {
            free -= 1;
        }
    }
}

/// Counts the replicas that are running or about to run.
fn running_count(builder: &PlanBuilder<'_>) -> usize {
    builder.replicas().filter(|replica| occupies(builder, replica)).count()
}

/// Stops the replicas that are outdated or may not stay on their nodes.
pub(crate) fn stop_misplaced(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots) {
    // If no other node could run it, let an unreachable replica finish.
    let elsewhere = builder.view.state.nodes().any(Node::is_schedulable) && !builder.is_exclusive();
    for replica in builder.replicas() {
        if builder.is_exclusive() && wanted.slots.contains(&replica.slot) {
            fence::is_clear(builder, &[replica]);
        }
        if !replica.is_active() || !wanted.slots.contains(&replica.slot) {
            continue;
        }
        if !builder.service.is_current(replica.revision) {
            if !builder.service.spec.image_pull.pending {
                builder.force_stop(replica, "replaced by a new revision of the job", Disposition::Stop);
            }
            continue;
        }
        match placement_status(builder, replica) {
            PlacementStatus::Valid => {}
            PlacementStatus::MustMigrate(reason) => {
                builder.stop_within_budget(replica, Disruption::Eviction, &reason);
            }
            PlacementStatus::Unreachable(reason) if elsewhere && !builder.is_pinned(replica.slot, replica.revision) => {
                builder.terminate(replica, &reason, Disposition::Stop)
            }
            PlacementStatus::Unreachable(_) => {}
        }
    }
}

/// Starts a slot if it is due and has no unfinished replica.
fn start(builder: &mut PlanBuilder<'_>, slot: Slot, goal: Goal) -> bool {
    let replicas = builder.slot(slot);
    if replicas.iter().any(|replica| occupies(builder, replica)) {
        return false;
    }
    match job_verdict(builder, replicas, goal) {
        Verdict::Create => {
            if builder.try_create(slot, goal.revision)
                && let Some(warning) = replicas.last().and_then(|last| rerun_warning(builder, last))
            {
                builder.record(EventKind::Warning, warning);
            }
            true
        }
        Verdict::Wait(at) => {
            builder.requeue_at(at);
            false
        }
        Verdict::Finished => false,
    }
}

/// Completes a job's rollout once no replica of an earlier revision is running.
pub(crate) fn complete_rollout(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots) {
    let running = builder.service.rollout.as_deref().is_some_and(Rollout::is_running);
    if running && !builder.replicas().any(|replica| is_stale(builder, replica, wanted)) {
        let now = builder.view.now;
        if let Some(rollout) = &mut builder.edit_service().rollout {
            rollout.state = RolloutState::Completed;
            rollout.ended_at = Some(now);
        }
    }
}

/// Whether a replica of an earlier revision has yet to end in a slot that the job wants.
fn is_stale(builder: &PlanBuilder<'_>, replica: &Replica, wanted: &DesiredSlots) -> bool {
    let replaceable = wanted.slots.contains(&replica.slot) && !replica.observed.phase.is_terminal();
    !builder.service.is_current(replica.revision) && replaceable
}
