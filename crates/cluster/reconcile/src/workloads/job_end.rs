//! Job completion, failure (deadline, backoff limit or a permanently failed slot) and cleanup.
//!
//! **Invariant:** the outcome is stored with the service, so all leaders agree on it, and applies to one revision only.

use gantry_model::event::EventKind;
use gantry_model::object::{JobEndReason, JobOutcome, JobStatus, Replica, Service, Slot, StopCause, StopReason};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{Mode, RestartCondition, UpdateOrder};
use gantry_model::{DurationMs, plural};
use gantry_state::State;

use crate::builder::{Disposition, PlanBuilder};
use crate::names::{display_name, last_exit};
use crate::plan::{DesiredSlots, Goal};
use crate::requirements::depends;
use crate::requirements::job_results::JobResults;
use crate::slots::slot::Verdict;
use crate::workloads::delete;
use crate::workloads::job_slot::{job_verdict, occupies};

/// Interval between checks of whether a job past its TTL is still needed.
const RETENTION_POLL: DurationMs = DurationMs::secs(60);

/// Shortest delay before the age of a job is checked again, if it lags behind the clock.
const AGE_POLL_MIN: DurationMs = DurationMs(250);

/// How long a one-off command may wait for a node. Its client may be gone, and only an agent can notice that.
const ATTACHED_PENDING_MAX: DurationMs = DurationMs::secs(1_800);

/// Updates the job's status. Returns whether the job is still running.
pub(crate) fn update_status(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots, results: &JobResults<'_>) -> bool {
    let spec = &builder.service.spec;
    let is_final = spec.behavior.job_outcome_is_final();
    let may_reopen = !wanted.slots.is_empty() && !spec.is_one_off() && !is_final;
    let by_rule = results.meets_success_rule(spec).then_some(JobEndReason::SuccessRule);
    let mut status = current_status(builder);
    if is_complete(builder, wanted, results) {
        end(builder, &mut status, by_rule.unwrap_or(JobEndReason::Completions), None);
    } else if may_reopen && status.ended.as_ref().is_some_and(|end| end.failure.is_none()) {
        // The job gained a node or more completions. Reopen it with a new deadline.
        status.ended = None;
        status.started_at = Some(builder.view.now);
    }
    if status.ended.is_none() {
        if let Some((reason, failure)) = failure(builder, wanted, &status, results) {
            end(builder, &mut status, reason, Some(failure));
        } else if let Some(reason) = by_rule {
            end(builder, &mut status, reason, None);
        }
    }
    if let Some(ended) = status.ended.as_mut().filter(|ended| ended.stopped_at.is_none())
        && !builder.replicas().any(|replica| occupies(builder, replica))
    {
        ended.stopped_at = Some(builder.view.now);
    }
    let ended = status.ended.clone();
    if status != *builder.service.job {
        builder.edit_service().job = status.into();
    }
    let Some(ended) = ended else { return true };
    if ended.failure.is_some() || is_final {
        stop_all(builder, &ended);
    }
    expire(builder, &ended);
    false
}

/// Returns the job's status, reset if the revision has changed.
fn current_status(builder: &PlanBuilder<'_>) -> JobStatus {
    let known = &*builder.service.job;
    if known.revision == builder.service.revision {
        return known.clone();
    }
    JobStatus {
        revision: builder.service.revision,
        started_at: Some(builder.view.now),
        ended: None,
        ..known.clone()
    }
}

fn end(builder: &mut PlanBuilder<'_>, status: &mut JobStatus, reason: JobEndReason, failure: Option<String>) {
    if status.ended.is_some() {
        return;
    }
    match &failure {
        None if reason == JobEndReason::SuccessRule => builder.record(EventKind::JobCompleted, "a success rule holds"),
        None => builder.record(EventKind::JobCompleted, "all replicas completed"),
        Some(failure) => builder.record(EventKind::JobFailed, failure.clone()),
    }
    let at = builder.view.now;
    status.ended = Some(Box::new(JobOutcome {
        at,
        reason,
        failure,
        stopped_at: None,
    }));
}

/// Whether every slot has completed, or in a work queue the first and no other is at work. A global job without nodes is not complete.
fn is_complete(builder: &PlanBuilder<'_>, wanted: &DesiredSlots, results: &JobResults<'_>) -> bool {
    if builder.service.spec.job.is_work_queue {
        return !results.succeeded.is_empty() && !builder.replicas().any(Replica::is_active);
    }
    let empty_is_enough = matches!(builder.service.spec.mode, Mode::ReplicatedJob { .. });
    let slots = &wanted.slots;
    (empty_is_enough || !slots.is_empty()) && slots.iter().all(|slot| results.succeeded.contains(slot))
}

/// Whether the replica records that a global job completed on a node, which may be drained now and reactivated later.
pub(crate) fn records_node_completion(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    let is_there = matches!(replica.slot, Slot::Node(node) if builder.view.state.node(node).is_some());
    let is_done = replica.revision == builder.service.revision && replica.observed.phase == Phase::Completed;
    builder.service.spec.mode.is_job() && is_there && is_done
}

fn failure(
    builder: &mut PlanBuilder<'_>,
    wanted: &DesiredSlots,
    status: &JobStatus,
    results: &JobResults<'_>,
) -> Option<(JobEndReason, String)> {
    let service = builder.service;
    let limits = &service.spec.job;
    if let Some((replica, rule)) = results.fatal {
        let name = display_name(builder.view.state, replica);
        let how = last_exit(replica).map(|how| format!(" ({how})")).unwrap_or_default();
        let message = format!("the failure of {name}{how} matches the rule at index {rule}, which fails the job");
        return Some((JobEndReason::FailureRule, message));
    }
    if let (Some(deadline), Some(started)) = (limits.deadline, status.started_at) {
        let due = builder.view.deadline(started, deadline);
        if due <= builder.view.now {
            return Some((JobEndReason::Deadline, format!("it did not complete within {deadline}")));
        }
        builder.requeue_at(due);
    }
    let has_client = limits.one_off.as_ref().is_some_and(|one_off| one_off.attached);
    if has_client && builder.replicas().all(|replica| replica.node.is_none()) {
        let due = builder.view.deadline(service.created_at, ATTACHED_PENDING_MAX);
        if due <= builder.view.now {
            return Some((
                JobEndReason::Deadline,
                format!("it was not placed within {ATTACHED_PENDING_MAX}"),
            ));
        }
        builder.requeue_at(due);
    }
    if let Some(limit) = limits.backoff_limit.filter(|limit| results.failures > *limit) {
        let times = plural(results.failures, "time");
        let message = format!("it failed {times}, {limit} allowed{}", last_exit_suffix(builder));
        return Some((JobEndReason::BackoffLimit, message));
    }
    let failed = results.failed_slots.len();
    if let Some(limit) = limits.failed_slots_max.filter(|limit| failed > *limit as usize) {
        let message = format!(
            "{} failed, {limit} allowed{}",
            plural(failed, "slot"),
            last_exit_suffix(builder)
        );
        return Some((JobEndReason::FailedSlotsMax, message));
    }
    permanent_failure(builder, wanted, results).map(|message| (JobEndReason::FailedSlots, message))
}

/// Describes how the newest exited replica terminated. Prefers the exit status to the message, which may announce a
/// restart.
fn last_exit_suffix(builder: &PlanBuilder<'_>) -> String {
    let replicas = builder.replicas();
    let ended = replicas.filter_map(|replica| Some((replica, describe_exit(replica)?)));
    ended
        .max_by_key(|(replica, _)| replica.created_at)
        .map(|(replica, how)| format!("; {}: {how}", display_name(builder.view.state, replica)))
        .unwrap_or_default()
}

/// Returns the replica's exit status, or else its message if it has one.
fn describe_exit(replica: &Replica) -> Option<String> {
    last_exit(replica).or_else(|| Some(replica.observed.message.to_string()).filter(|text| !text.is_empty()))
}

/// Returns a failure if the job is incomplete and no replica is running or can start.
fn permanent_failure(builder: &PlanBuilder<'_>, wanted: &DesiredSlots, results: &JobResults<'_>) -> Option<String> {
    let goal = Goal {
        revision: builder.service.revision,
        replacing: Some(UpdateOrder::StopFirst),
    };
    let mut dead = None;
    for &slot in &wanted.slots {
        if results.succeeded.contains(&slot) {
            continue;
        }
        let replicas = builder.slot(slot);
        let rests = results.failed_slots.contains(&slot) || job_verdict(builder, replicas, goal) == Verdict::Finished;
        if !rests || replicas.iter().any(|replica| occupies(builder, replica)) {
            return None;
        }
        dead = dead.or(replicas.last().copied());
    }
    let dead_replica: &Replica = dead?;
    if builder.service.spec.is_one_off() && !dead_replica.desired_reason.is_empty() {
        let name = display_name(builder.view.state, dead_replica);
        return Some(format!("{name} was stopped: {}", dead_replica.desired_reason));
    }
    Some(
        format!(
            "{} failed: {}",
            display_name(builder.view.state, dead_replica),
            dead_replica.observed.message
        )
        .trim_end_matches(": ")
        .to_string(),
    )
}

fn stop_all(builder: &mut PlanBuilder<'_>, ended: &JobOutcome) {
    let message = match &ended.failure {
        Some(failure) => format!("the job failed: {failure}"),
        None => "the job is complete".to_string(),
    };
    let reason = StopReason::new(StopCause::JobEnded, message);
    // An agent ends the restarts at the backoff limit by itself. That replica is stopped like one that it would still restart.
    let spec = &builder.service.spec;
    let stops_exhausted = spec.behavior.job_outcome_is_final()
        && ended.reason == JobEndReason::BackoffLimit
        && spec.restart.condition == RestartCondition::OnFailure;
    for replica in builder.replicas() {
        let is_exhausted = replica.desired == Desired::Run && replica.observed.phase == Phase::Failed;
        if replica.is_active() || (stops_exhausted && is_exhausted) {
            builder.force_stop(replica, &reason, Disposition::Stop);
        }
    }
}

/// Returns a dependant that retains a completed job beyond its TTL, since it would wait forever without the job.
pub(crate) fn retained_for<'a>(state: &'a State, job: &Service) -> Option<&'a Service> {
    let has_completed = job.job.ended.as_ref().is_some_and(|end| end.failure.is_none());
    (has_completed && job.spec.job.ttl.is_some()).then(|| depends::unstarted_dependant(state, job))?
}

fn has_owner_with_finalizers(state: &State, job: &Service) -> bool {
    let owner = job.managing_owner_key().and_then(|key| state.resource(&key));
    owner.is_some_and(|owner| !owner.metadata.finalizers.is_empty())
}

/// Deletes a finished job after its TTL.
fn expire(builder: &mut PlanBuilder<'_>, ended: &JobOutcome) {
    let Some(ttl) = builder.service.spec.job.ttl else {
        return;
    };
    let now = builder.view.now;
    let since = ended.stopped_at.unwrap_or(ended.at);
    let left = ttl.saturating_sub(builder.view.acks.age(since, now));
    if since.after(ttl) > now {
        builder.requeue_at(since.after(ttl));
    } else if left > DurationMs::ZERO {
        builder.requeue_at(now.after(left.clamp(AGE_POLL_MIN, RETENTION_POLL)));
    } else if retained_for(builder.view.state, builder.service).is_some() {
        builder.requeue_at(builder.view.now.after(RETENTION_POLL));
    } else if has_owner_with_finalizers(builder.view.state, builder.service) {
        // Their controllers still read the outcome. The garbage collector deletes the service after its owner.
        delete::delete_managing_owner(builder);
    } else {
        builder.record(EventKind::Deleting, format!("{ttl} after it finished"));
        builder.edit_service().deleting = true;
    }
}
