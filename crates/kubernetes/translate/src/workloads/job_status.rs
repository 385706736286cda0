//! The statuses of Jobs and CronJobs.

use std::collections::BTreeSet;

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{Json, KubeKind};
use gantry_model::object::{JobEndReason, JobOutcome, Replica, Service, Slot, StopCause};
use gantry_model::phase::Desired;
use gantry_model::{Timestamp, Uid};
use gantry_reconcile::{JobResults, has_failed};
use gantry_state::State;
use serde_json::{Value, json};

use crate::uid;

/// Iterates over the runs of a cron job; over nothing for another service.
pub(super) fn runs<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Service> {
    let others = service
        .spec
        .cron
        .as_ref()
        .map(|_| state.services_in(&service.namespace));
    others
        .into_iter()
        .flatten()
        .filter(move |other| other.owner == Some(service.id))
}

/// Returns the status of a Job.
pub(super) fn job(state: &State, object: &Value, service: &Service) -> Value {
    let ended = service
        .job
        .ended
        .as_deref()
        .filter(|_| service.job.revision == service.revision);
    let results = JobResults::of(state, service);
    let count = |is_counted: &dyn Fn(&Replica) -> bool| {
        state
            .replicas_of(service.id)
            .filter(|replica| is_counted(replica))
            .count()
    };
    let has_stopped = ended.is_some_and(|end| end.stopped_at.is_some());
    let mut status = json!({
        "ready": count(&|replica| replica.is_ready() && replica.node.is_some_and(|node| state.is_ready(node))),
        "terminating": count(&|replica| replica.desired > Desired::Run && replica.holds_resources() && !has_stopped),
        "uncountedTerminatedPods": {},
    });
    let mut failed = results.failed_replicas as usize;
    if ended.is_some_and(|end| end.failure.is_some()) {
        // The pods that are deleted because the Job has failed count too. One that had no node has left no record.
        let deleted =
            count(&|replica| replica.desired_reason.is(StopCause::JobEnded) && !has_failed(&service.spec, replica));
        failed = (failed + deleted).max(1);
    }
    status.set_or_omit("active", count(&Replica::is_active));
    status.set_or_omit("succeeded", results.succeeded.len());
    status.set_or_omit("failed", failed);
    status.set_or_omit("startTime", service.job.started_at.map(|at| format_time(at.0)));
    let completed_at = ended.filter(|end| end.failure.is_none()).and_then(|end| end.stopped_at);
    status.set_or_omit("completionTime", completed_at.map(|at| format_time(at.0)));
    if object.text("spec.completionMode") == "Indexed" {
        status.set_or_omit("completedIndexes", ranges(&results.succeeded));
    }
    if service.spec.job.backoff_limit_per_slot.is_some() {
        status.set("failedIndexes", ranges(&results.failed_slots));
    }
    let suspension = match service.job.resumed_at {
        _ if object.is_true("spec.suspend") && ended.is_none() => Some(condition(
            ("Suspended", "True"),
            "JobSuspended",
            "Job suspended",
            service.updated_at,
        )),
        resumed_at => resumed_at.map(|at| condition(("Suspended", "False"), "JobResumed", "Job resumed", at)),
    };
    let conditions = suspension.into_iter().chain(ended.into_iter().flat_map(outcome));
    status.set_or_omit("conditions", conditions.collect::<Value>());
    status
}

/// Returns the condition that announces the outcome, and once no pod runs any more the one that concludes the Job.
fn outcome(end: &JobOutcome) -> Vec<Value> {
    let reason = match end.reason {
        JobEndReason::Completions => "CompletionsReached",
        JobEndReason::SuccessRule => "SuccessPolicy",
        JobEndReason::Deadline => "DeadlineExceeded",
        JobEndReason::BackoffLimit => "BackoffLimitExceeded",
        JobEndReason::FailureRule => "PodFailurePolicy",
        JobEndReason::FailedSlots => "FailedIndexes",
        JobEndReason::FailedSlotsMax => "MaxFailedIndexesExceeded",
    };
    let (announced, concluded, message) = match &end.failure {
        None => ("SuccessCriteriaMet", "Complete", "enough pods have succeeded"),
        Some(why) => ("FailureTarget", "Failed", why.as_str()),
    };
    let stages = [(announced, Some(end.at)), (concluded, end.stopped_at)].into_iter();
    stages
        .filter_map(|(kind, at)| Some(condition((kind, "True"), reason, message, at?)))
        .collect()
}

fn condition((kind, status): (&str, &str), reason: &str, message: &str, at: Timestamp) -> Value {
    let at = format_time(at.0);
    json!({"type": kind, "status": status, "lastProbeTime": at, "lastTransitionTime": at, "reason": reason, "message": message})
}

/// Returns the status of a CronJob.
pub(super) fn cron_job(state: &State, service: &Service) -> Value {
    let active = runs(state, service).filter(|run| !run.deleting && run.job.ended.is_none());
    let reference = |run: &Service| {
        let namespace = run.namespace.as_str();
        let name = run.name.as_str();
        let uid = uid::format(Uid(run.id.0));
        json!({"kind": KubeKind::Job, "namespace": namespace, "name": name, "uid": uid, "apiVersion": "batch/v1"})
    };
    let mut status = json!({});
    let job = &service.job;
    status.set_or_omit("active", active.map(reference).collect::<Value>());
    status.set_or_omit("lastScheduleTime", job.last_started.map(|at| format_time(at.0)));
    status.set_or_omit("lastSuccessfulTime", job.last_success.map(|at| format_time(at.0)));
    status
}

/// Formats the indexes of slots as `0-2,4,5`.
fn ranges(slots: &BTreeSet<Slot>) -> String {
    let numbers: Vec<u32> = slots.iter().filter_map(|slot| slot.index()).collect();
    let runs = numbers.chunk_by(|left, right| left + 1 == *right).map(|run| match run {
        [first, _, .., last] => format!("{first}-{last}"),
        short => short.iter().map(u32::to_string).collect::<Vec<_>>().join(","),
    });
    runs.collect::<Vec<_>>().join(",")
}
