//! Job completion, failure (deadline, backoff limit or a permanently failed slot) and cleanup.
//!
//! **Invariant:** the outcome is stored with the service, so all leaders agree on it, and applies to one revision only.

use gantry_model::event::EventKind;
use gantry_model::object::{JobOutcome, JobStatus, Replica, Service, Slot};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{Mode, ServiceSpec, UpdateOrder};
use gantry_model::{DurationMs, plural};
use gantry_state::State;

use crate::builder::{Disposition, PlanBuilder};
use crate::job_slot::{job_verdict, occupies};
use crate::names::{display_name, last_exit};
use crate::plan::{DesiredSlots, Goal};
use crate::slot::Verdict;
use crate::{depends, fence};

/// Interval between checks of whether a job past its TTL is still needed.
const RETENTION_POLL: DurationMs = DurationMs::secs(60);

/// How long a one-off command may wait for a node. Its client may be gone, and only an agent can notice that.
const ATTACHED_PENDING_MAX: DurationMs = DurationMs::secs(1_800);

/// Updates the job's status. Returns whether the job is still running.
pub(crate) fn update_status(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots) -> bool {
    let mut status = current_status(builder);
    let may_reopen = !wanted.slots.is_empty() && !builder.service.spec.is_one_off();
    if is_complete(builder, wanted) {
        end(builder, &mut status, None);
    } else if may_reopen && status.ended.as_ref().is_some_and(|end| end.failure.is_none()) {
        // The job gained a node or more completions. Reopen it with a new deadline.
        status.ended = None;
        status.started_at = Some(builder.view.now);
    }
    if status.ended.is_none()
        && let Some(failure) = failure(builder, wanted, &status)
    {
        end(builder, &mut status, Some(failure));
    }
    let ended = status.ended.clone();
    if status != *builder.service.job {
        builder.edit_service().job = status.into();
    }
    let Some(ended) = ended else { return true };
    if let Some(failure) = &ended.failure {
        stop_all(builder, failure);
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

fn end(builder: &mut PlanBuilder<'_>, status: &mut JobStatus, failure: Option<String>) {
    if status.ended.is_some() {
        return;
    }
    match &failure {
        None => builder.record(EventKind::JobCompleted, "all replicas completed"),
        Some(failure) => builder.record(EventKind::JobFailed, failure.clone()),
    }
    let at = builder.view.now;
    status.ended = Some(Box::new(JobOutcome { at, failure }));
}

/// Whether every slot has completed. A global job without nodes is not complete.
fn is_complete(builder: &PlanBuilder<'_>, wanted: &DesiredSlots) -> bool {
    let empty_is_enough = matches!(builder.service.spec.mode, Mode::ReplicatedJob { .. });
    let slots = &wanted.slots;
    (empty_is_enough || !slots.is_empty()) && slots.iter().all(|slot| has_completed(builder, *slot))
}

/// Whether the replica records that a global job completed on a node, which may be drained now and reactivated later.
pub(crate) fn records_node_completion(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    let is_there = matches!(replica.slot, Slot::Node(node) if builder.view.state.node(node).is_some());
    let is_done = replica.revision == builder.service.revision && replica.observed.phase == Phase::Completed;
    builder.service.spec.mode.is_job() && is_there && is_done
}

fn has_completed(builder: &PlanBuilder<'_>, slot: Slot) -> bool {
    let replicas = builder.slot(slot);
    let revision = builder.service.revision;
    replicas
        .iter()
        .any(|replica| replica.revision == revision && replica.observed.phase == Phase::Completed)
}

fn failure(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots, status: &JobStatus) -> Option<String> {
    let limits = builder.service.spec.job.clone();
    if let (Some(deadline), Some(started)) = (limits.deadline, status.started_at) {
        let due = started.after(deadline);
        if due <= builder.view.now {
            return Some(format!("it did not complete within {deadline}"));
        }
        builder.requeue_at(due);
    }
    let has_client = limits.one_off.as_ref().is_some_and(|one_off| one_off.attached);
    if has_client && builder.replicas().all(|replica| replica.node.is_none()) {
        let due = builder.service.created_at.after(ATTACHED_PENDING_MAX);
        if due <= builder.view.now {
            return Some(format!("it was not placed within {ATTACHED_PENDING_MAX}"));
        }
        builder.requeue_at(due);
    }
    if let Some(limit) = limits.backoff_limit {
        let failures = failures(builder);
        if failures > limit {
            return Some(format!(
                "it failed {}, {limit} allowed{}",
                plural(failures, "time"),
                last_exit_suffix(builder)
            ));
        }
    }
    permanent_failure(builder, wanted)
}

/// Returns whether the end of a replica counts against the backoff limit of its job. An interruption may count too, because the
/// replica may have done part of the work.
#[must_use]
pub fn has_failed(spec: &ServiceSpec, replica: &Replica) -> bool {
    match replica.observed.phase {
        Phase::Failed => true,
        Phase::Completed => false,
        _ if !spec.behavior.interruptions_count_as_failures => false,
        Phase::Lost => true,
        phase if replica.desired == Desired::Run => phase == Phase::Stopped,
        _ => replica.desired_reason.to_string() == fence::REASON_LEASE_LOST,
    }
}

/// Counts the container failures of the current revision, including those followed by a restart.
fn failures(builder: &PlanBuilder<'_>) -> u32 {
    let revision = builder.service.revision;
    let replicas = builder.replicas().filter(|replica| replica.revision == revision);
    replicas
        .map(|replica| replica.observed.restarts + u32::from(has_failed(&builder.service.spec, replica)))
        .fold(0, u32::saturating_add)
}

/// Describes how the newest exited replica terminated. Prefers the exit status to the message, which may announce a
/// restart.
fn last_exit_suffix(builder: &PlanBuilder<'_>) -> String {
    let replicas = builder.replicas();
    let describe_exit = |replica: &Replica| {
        last_exit(replica).or_else(|| Some(replica.observed.message.to_string()).filter(|text| !text.is_empty()))
    };
    let ended = replicas.filter_map(|replica| Some((replica, describe_exit(replica)?)));
    ended
        .max_by_key(|(replica, _)| replica.created_at)
        .map(|(replica, how)| format!("; {}: {how}", display_name(builder.view.state, replica)))
        .unwrap_or_default()
}

/// Returns a failure if the job is incomplete and no replica is running or can start.
fn permanent_failure(builder: &PlanBuilder<'_>, wanted: &DesiredSlots) -> Option<String> {
    let goal = Goal {
        revision: builder.service.revision,
        replacing: Some(UpdateOrder::StopFirst),
    };
    let mut dead = None;
    for &slot in &wanted.slots {
        if has_completed(builder, slot) {
            continue;
        }
        let replicas = builder.slot(slot);
        let rests = job_verdict(builder, replicas, goal) == Verdict::Finished;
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

fn stop_all(builder: &mut PlanBuilder<'_>, failure: &str) {
    let reason = format!("the job failed: {failure}");
    for replica in builder.replicas() {
        if replica.is_active() {
            builder.retire(replica, reason.as_str(), Disposition::Stop);
        }
    }
}

/// Returns a dependant that retains a completed job beyond its TTL, since it would wait forever without the job.
pub(crate) fn retained_for<'a>(state: &'a State, job: &Service) -> Option<&'a Service> {
    let has_completed = job.job.ended.as_ref().is_some_and(|end| end.failure.is_none());
    (has_completed && job.spec.job.ttl.is_some()).then(|| depends::unstarted_dependant(state, job))?
}

/// Deletes a finished job after its TTL.
fn expire(builder: &mut PlanBuilder<'_>, ended: &JobOutcome) {
    let Some(ttl) = builder.service.spec.job.ttl else {
        return;
    };
    let due = ended.at.after(ttl);
    if due > builder.view.now {
        builder.requeue_at(due);
    } else if retained_for(builder.view.state, builder.service).is_some() {
        builder.requeue_at(builder.view.now.after(RETENTION_POLL));
    } else {
        builder.record(EventKind::Deleting, format!("{ttl} after it finished"));
        builder.edit_service().deleting = true;
    }
}
