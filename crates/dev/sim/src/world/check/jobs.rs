//! Kubernetes' rules for Jobs: an outcome is final, a completion is not repeated, and the limits on failures and parallelism hold.
//!
//! The checks keep their own counts, so they also notice if deleting a pod makes its Job forget it.

use std::collections::{BTreeMap, BTreeSet};

use gantry_kube_objects::Json;
use gantry_model::object::{JobEndReason, Replica, Service, Slot, StopCause};
use gantry_model::phase::{Desired, Phase};
use gantry_model::{ReplicaId, ServiceId};
use serde_json::Value;

use super::{Checker, RACE_MS};
use crate::kubernetes::{Workload, api};

/// The exit code of a simulated container that fails by itself.
const FAILURE_CODE: i32 = 1;

/// What has happened to one Job. Indexes are log indexes.
#[derive(Default)]
pub(super) struct History {
    /// When each slot first completed.
    completed: BTreeMap<Slot, usize>,
    /// When each pod that has failed by itself did so.
    failed: BTreeMap<ReplicaId, usize>,
    /// The time of the last change of the spec.
    changed_at: Option<u64>,
}

pub(super) type Histories = BTreeMap<ServiceId, History>;

/// Returns how many pods may fail by themselves before the Job must stop creating pods.
fn failures_allowed(job: &Value) -> usize {
    let rules = job.items("spec.podFailurePolicy.rules");
    match rules.iter().any(|rule| rule.text("action") == "FailJob") {
        true => 0,
        false => job["spec"]["backoffLimit"].as_u64().unwrap_or_default() as usize,
    }
}

impl Checker {
    pub(super) fn job_changed(&mut self, now: u64, before: &Service, after: &Service) {
        if Workload::of(&after.spec) != Some(Workload::Job) {
            return;
        }
        if before.spec != after.spec {
            self.jobs.entry(after.id).or_default().changed_at = Some(now);
        }
        let [old, new] = [before, after].map(|job| job.job.ended.as_ref().map(|outcome| outcome.reason));
        if old.is_some() && old != new {
            let message = format!("the outcome of {} changed from {old:?} to {new:?}", after.object());
            self.violation(now, "job-outcome", message);
        }
        if old.is_none() && new == Some(JobEndReason::BackoffLimit) {
            self.check_backoff_limit_is_exceeded(now, after);
        }
    }

    /// Counts every pod that has ended without success, unless the Job's policy ignores it as evicted.
    fn check_backoff_limit_is_exceeded(&mut self, now: u64, service: &Service) {
        let Some(job) = api::get(&self.before, &Workload::Job.object()).filter(|_| !service.deleting) else {
            return;
        };
        let rules = job.items("spec.podFailurePolicy.rules");
        let ignores_evictions = rules.iter().any(|rule| rule.text("action") == "Ignore");
        let mut failures = 0;
        for pod in self.state.replicas_of(service.id) {
            let is_spared = self.was_seen_to_complete(pod) || pod.desired_reason.is(StopCause::JobEnded);
            let is_ignored =
                ignores_evictions && pod.desired_reason.is(StopCause::Evicted) && pod.observed.phase == Phase::Stopped;
            failures += u64::from(!pod.is_active() && !is_spared && !is_ignored);
        }
        if Some(failures) <= job["spec"]["backoffLimit"].as_u64() {
            let message = format!(
                "{} exceeded its backoff limit with {failures} failures",
                service.object()
            );
            self.violation(now, "job-failures", message);
        }
    }

    /// A terminating pod counts as failed. If it completes in the entry that ends its Job, that report came after the decision.
    fn was_seen_to_complete(&self, pod: &Replica) -> bool {
        let before = self.before.replica(pod.id);
        let was_terminating = before.is_some_and(|pod| !pod.is_active() && !pod.observed.phase.is_terminal());
        pod.observed.phase == Phase::Completed && !was_terminating
    }

    pub(super) fn job_pod_changed(&mut self, replica: &Replica) {
        // What a pod does after it was asked to stop is an interruption, for which the Job may have another rule.
        if replica.desired != Desired::Run {
            return;
        }
        let index = self.committed();
        let history = self.jobs.entry(replica.service).or_default();
        let has_failed = replica.observed.last_exit.is_some_and(|exit| exit.code == FAILURE_CODE);
        if replica.observed.phase == Phase::Completed {
            history.completed.entry(replica.slot).or_insert(index);
        } else if replica.observed.phase == Phase::Failed && has_failed {
            history.failed.entry(replica.id).or_insert(index);
        }
    }

    /// Checks a new pod of a Job.
    pub(super) fn check_job_pod(&mut self, now: u64, replica: &Replica) {
        if let Some((invariant, reason)) = self.objection_to(now, replica) {
            self.violation(
                now,
                invariant,
                format!("{} was created although {reason}", replica.object()),
            );
        }
    }

    fn objection_to(&self, now: u64, new: &Replica) -> Option<(&'static str, String)> {
        let service = self.before.service(new.service).filter(|service| !service.deleting)?;
        if service.job.ended.is_some() {
            return Some(("job-outcome", "its Job has ended".to_string()));
        }
        let history = self.jobs.get(&new.service)?;
        let job = api::get(&self.before, &Workload::Job.object())?;
        // The reports in the same entry as the new pod came after the decision.
        let is_known = |index: &usize| *index < self.committed();
        if history.completed.get(&new.slot).is_some_and(is_known) {
            return Some(("job-completion", "its index has completed".to_string()));
        }
        let failures = history.failed.values().filter(|index| is_known(index)).count();
        if failures > failures_allowed(&job) {
            return Some(("job-failures", format!("{failures} pods have failed")));
        }
        // With a failure policy, a pod counts until it has exited.
        let awaits_exit = job.has("spec.podFailurePolicy");
        let counts = |pod: &&Replica| pod.is_active() || (awaits_exit && self.is_terminating(now, pod));
        let counted = self.state.replicas_of(new.service).filter(counts);
        let active = BTreeSet::from_iter(counted.map(|replica| replica.slot)).len();
        let parallelism = job["spec"]["parallelism"].as_u64().unwrap_or_default() as usize;
        if active > parallelism && history.changed_at.is_none_or(|at| now > at + RACE_MS) {
            return Some((
                "job-parallelism",
                format!("that makes {active} active pods, {parallelism} allowed"),
            ));
        }
        None
    }
}
