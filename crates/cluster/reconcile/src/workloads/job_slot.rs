//! Job slot status: whether a slot is occupied, and whether it may start again.

use gantry_model::object::Replica;
use gantry_model::phase::Phase;

use crate::builder::PlanBuilder;
use crate::names::display_name;
use crate::plan::Goal;
use crate::slots::placement_status::{may_still_run, node_is_live};
use crate::slots::slot::{Verdict, is_terminating, verdict};
use crate::slots::{backoff, fence};

/// Whether the replica is or may still be running, so that a second one would duplicate its work.
pub(crate) fn occupies(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    let stays = !builder.is_retired(replica) || node_is_live(builder.view, replica);
    let may_run = builder.is_exclusive() && may_still_run(builder.view, replica) && !fence::is_fenced(builder, replica);
    (replica.is_active() && stays) || is_terminating(builder, replica) || may_run
}

/// With a backoff limit, a failed slot is retried after a delay. `job_results` applies the limits.
pub(crate) fn job_verdict(builder: &PlanBuilder<'_>, replicas: &[&Replica], goal: Goal) -> Verdict {
    // A replica that was stopped or lost may have done part of the work.
    if builder.service.spec.is_one_off() && !replicas.is_empty() {
        return Verdict::Finished;
    }
    let now = builder.view.now;
    let verdict = verdict(replicas, goal, now);
    let limits = &builder.service.spec.job;
    let limited = limits.backoff_limit.is_some() || limits.backoff_limit_per_slot.is_some();
    let failed = replicas.last().is_some_and(|last| last.observed.phase == Phase::Failed);
    if verdict != Verdict::Finished || !limited || !failed {
        return verdict;
    }
    match backoff::job_retry_at(replicas) {
        Some(at) if at > now => Verdict::Wait(at),
        Some(_) | None => Verdict::Create,
    }
}

/// Returns the warning for a slot that runs again although the outcome of its `previous` replica is unknown.
pub(crate) fn rerun_warning(builder: &PlanBuilder<'_>, previous: &Replica) -> Option<String> {
    let state = builder.view.state;
    let node = previous.node?;
    let is_unknown = previous.observed.phase == Phase::Lost || may_still_run(builder.view, previous);
    // A new revision is meant to run again.
    (is_unknown && builder.service.is_current(previous.revision)).then(|| {
        format!(
            "{} is started again, because node {} cannot report the outcome of replica {}: its work may be done twice",
            display_name(state, previous),
            state.node_name(node),
            previous.id
        )
    })
}
