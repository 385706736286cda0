//! The statuses of workloads, from the stored status of their services.
//!
//! **Invariant:** `observedGeneration` lags while that status does, so that no client takes old counts for the result of its write.

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{Json, KubeKind};
use gantry_model::object::{ConditionKind, ConditionReason, Replica, ReplicaCounts, Service, ServiceStatus};
use gantry_model::spec::Replacement;
use gantry_model::{DurationMs, Timestamp};
use gantry_reconcile::available_at;
use gantry_state::State;
use serde_json::{Value, json};

use super::{job_status, template};
use crate::messages;

/// A service with its stored status.
struct Progress<'a> {
    state: &'a State,
    object: &'a Value,
    service: &'a Service,
    status: Option<&'a ServiceStatus>,
    counts: ReplicaCounts,
}

/// Returns the status of a workload. It has no service if it was created paused or is being deleted.
pub(super) fn of(state: &State, object: &Value, service: Option<&Service>) -> Value {
    let kind = object.kind();
    let generation = object.integer("metadata.generation").unwrap_or(1);
    let Some(service) = service else {
        return match kind {
            KubeKind::Job | KubeKind::CronJob => json!({}),
            KubeKind::DaemonSet => daemon_set(ReplicaCounts::default(), 0),
            _ => json!({"observedGeneration": generation, "replicas": 0}),
        };
    };
    let status = state.status_of(service.id);
    let progress = Progress {
        state,
        object,
        service,
        status,
        counts: status.map(|status| status.replicas).unwrap_or_default(),
    };
    let mut value = match kind {
        KubeKind::Job => return job_status::job(state, object, service),
        KubeKind::CronJob => return job_status::cron_job(state, service),
        KubeKind::Deployment => progress.deployment(),
        KubeKind::StatefulSet => progress.stateful_set(),
        KubeKind::DaemonSet => daemon_set(progress.counts, progress.available()),
        _ => replica_set(progress.counts.active, progress.counts.ready, progress.available()),
    };
    if progress.is_asleep() {
        let message = "The next request or connection starts its pods.";
        let asleep = json!({"type": "Asleep", "status": "True", "reason": "NoDemand", "message": message});
        let conditions = [value.items("conditions"), &[asleep]].concat();
        value.set("conditions", conditions);
    }
    if !matches!(kind, KubeKind::StatefulSet | KubeKind::DaemonSet) {
        add_replica_failure(&mut value, state, service);
    }
    value.set_or_omit(
        "observedGeneration",
        generation.saturating_sub(i64::from(!progress.is_current())),
    );
    value
}

/// Adds the condition `ReplicaFailure` to a status while a ResourceQuota or a LimitRange refuses the next pod.
pub(super) fn add_replica_failure(status: &mut Value, state: &State, service: &Service) {
    let stored = state.status_of(service.id);
    if let Some(refused) = stored.and_then(|stored| stored.condition(ConditionKind::CreationRefused)) {
        let failure = json!({
            "type": "ReplicaFailure",
            "status": "True",
            "lastTransitionTime": format_time(refused.since.0),
            "reason": "FailedCreate",
            "message": format!("pods are forbidden: {}", refused.message),
        });
        let conditions = [status.items("conditions"), &[failure]].concat();
        status.set("conditions", conditions);
    }
}

/// Counts the selected replicas that have been ready for `minReadySeconds`. There is no clock here, so that is certain only once the
/// service has converged or something later has been recorded.
pub(super) fn count_available(state: &State, service: &Service, is_selected: impl Fn(&Replica) -> bool) -> u32 {
    let status = state.status_of(service.id);
    let has_converged = status.is_some_and(ServiceStatus::is_converged);
    let recorded = state
        .replicas_of(service.id)
        .flat_map(|replica| [Some(replica.observed.at), replica.desired_since.get()]);
    let recorded = recorded.flatten().chain(
        status
            .iter()
            .flat_map(|status| &status.conditions)
            .map(|condition| condition.since),
    );
    let latest = recorded
        .chain(service.rollout.as_ref().and_then(|rollout| rollout.ended_at))
        .max();
    // An old ReplicaSet keeps its own `minReadySeconds`.
    let is_available = |replica: &&Replica| {
        let spec = state.effective_spec(replica);
        has_converged || spec.and_then(|spec| available_at(&spec, replica)) <= latest
    };
    let ready = state
        .replicas_of(service.id)
        .filter(|replica| replica.is_endpoint() && is_selected(replica));
    count(ready.filter(is_available))
}

pub(super) fn count<T>(items: impl Iterator<Item = T>) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}

pub(super) fn replica_set(active: u32, ready: u32, available: u32) -> Value {
    let mut status = json!({"replicas": active});
    status.set_or_omit("fullyLabeledReplicas", active);
    status.set_or_omit("readyReplicas", ready);
    status.set_or_omit("availableReplicas", available);
    status
}

fn daemon_set(counts: ReplicaCounts, available: u32) -> Value {
    let ReplicaCounts {
        active, ready, updated, ..
    } = counts;
    // A cordoned node keeps its pod, but is not among the desired slots. A surge has a second pod on some nodes.
    let desired = counts.desired.max(updated).max(active - updated.min(active));
    let mut status = json!({
        "currentNumberScheduled": active.min(desired),
        "numberMisscheduled": 0,
        "desiredNumberScheduled": desired,
        "numberReady": ready.min(desired),
    });
    status.set_or_omit("updatedNumberScheduled", updated);
    // While an old pod still serves, the availability of its successor is unknown.
    let available = available.saturating_sub(active.saturating_sub(desired)).min(desired);
    status.set_or_omit("numberAvailable", available);
    status.set_or_omit("numberUnavailable", desired - available);
    status
}

/// Returns a condition with the name of the field that records its last update.
fn condition((kind, status): (&str, &str), reason: &str, message: &str, at: Timestamp, updated: &str) -> Value {
    let at = format_time(at.0);
    json!({"type": kind, "status": status, updated: at, "lastTransitionTime": at, "reason": reason, "message": message})
}

impl Progress<'_> {
    fn is_current(&self) -> bool {
        self.status
            .is_some_and(|status| status.observed_generation == self.service.generation())
    }

    fn is_asleep(&self) -> bool {
        self.service.suspension == Some(gantry_model::object::Suspension::Asleep)
    }

    fn is_rolling(&self) -> bool {
        self.service.rollout.as_ref().is_some_and(|rollout| rollout.is_open())
    }

    fn since(&self, kind: ConditionKind) -> Timestamp {
        let condition = self.status.and_then(|status| status.condition(kind));
        condition.map_or(self.service.created_at, |condition| condition.since)
    }

    fn available(&self) -> u32 {
        let limits = self.service.spec.update.limits();
        if limits.is_none_or(|limits| limits.min_ready == DurationMs::ZERO) {
            return self.counts.ready;
        }
        count_available(self.state, self.service, |_| true).min(self.counts.ready)
    }

    fn deployment(&self) -> Value {
        let counts = self.counts;
        let available = self.available();
        let desired = self
            .service
            .spec
            .mode
            .slots()
            .filter(|_| !self.is_asleep())
            .unwrap_or(0);
        let mut status = json!({});
        status.set_or_omit("replicas", counts.active);
        status.set_or_omit("updatedReplicas", if self.is_current() { counts.updated } else { 0 });
        status.set_or_omit("readyReplicas", counts.ready);
        status.set_or_omit("availableReplicas", available);
        status.set_or_omit(
            "unavailableReplicas",
            counts.active.max(desired).saturating_sub(available),
        );
        let limits = self.service.spec.update.limits();
        let rolling = limits.filter(|limits| limits.replacement == Replacement::Rolling);
        let tolerated = rolling.map_or(0, |limits| limits.unavailable(desired as usize));
        let is_available = available as usize + tolerated >= desired as usize;
        let (holds, reason, message) = match is_available {
            true => (
                "True",
                "MinimumReplicasAvailable",
                "Deployment has minimum availability.",
            ),
            false => (
                "False",
                "MinimumReplicasUnavailable",
                "Deployment does not have minimum availability.",
            ),
        };
        let since = self.since(ConditionKind::Available);
        let availability = condition(("Available", holds), reason, message, since, "lastUpdateTime");
        let is_complete = counts.active == desired && counts.updated == desired && available >= desired;
        let has_deadline = self.is_rolling() || !is_available || counts.ready == 0;
        let (holds, reason) = match self.is_current() {
            _ if self.object.is_true("spec.paused") => ("Unknown", "DeploymentPaused"),
            // Clients such as `kubectl rollout status` know no other reason for a failure.
            true if self.has_failed_trial() => ("False", "ProgressDeadlineExceeded"),
            true if is_complete && !self.awaits_verdict() => ("True", "NewReplicaSetAvailable"),
            true if has_deadline && self.is_late() => ("False", "ProgressDeadlineExceeded"),
            _ => ("True", "ReplicaSetUpdated"),
        };
        let since = self.since(ConditionKind::Converged);
        let message = self.message();
        let progress = condition(("Progressing", holds), reason, &message, since, "lastUpdateTime");
        status.set("conditions", vec![availability, progress]);
        status
    }

    fn has_failed_trial(&self) -> bool {
        let rollout = self.service.rollout.as_deref();
        rollout.is_some_and(|rollout| rollout.is_open() && !rollout.is_running() && rollout.failed_trial().is_some())
    }

    fn awaits_verdict(&self) -> bool {
        let obeys_trial = self
            .service
            .spec
            .update
            .limits()
            .is_some_and(|limits| limits.obeys_trial);
        obeys_trial
            && self
                .service
                .rollout
                .as_deref()
                .is_some_and(|rollout| rollout.running_trial().is_some())
    }

    fn is_late(&self) -> bool {
        let failed = self.status.and_then(|status| status.condition(ConditionKind::Failed));
        failed.is_some_and(|condition| {
            matches!(
                condition.reason,
                ConditionReason::ProgressDeadlineExceeded | ConditionReason::ImagePullFailed
            )
        })
    }

    fn message(&self) -> String {
        let Some(status) = self.status else {
            return "created".to_string();
        };
        let replicas = (!status.is_converged()).then(|| self.state.replicas_of(self.service.id));
        let mut unplaced = replicas
            .into_iter()
            .flatten()
            .filter(|replica| replica.is_active() && replica.node.is_none());
        let unschedulable =
            unplaced.find_map(|replica| replica.explanation.as_deref().filter(|why| why.is_unschedulable()));
        let failed = status.condition(ConditionKind::Failed);
        let native = || {
            failed
                .map_or(&status.summary, |condition| &condition.message)
                .to_string()
        };
        unschedulable.map_or_else(native, |why| messages::explanation(why, &self.service.spec))
    }

    fn stateful_set(&self) -> Value {
        let service = self.service;
        let counts = self.counts;
        let updated = if self.is_current() { counts.updated } else { 0 };
        let update = template::revision_name(&service.spec).cloned();
        let current = template::current_revision(self.state, service).cloned();
        let mut status = json!({"replicas": counts.active, "availableReplicas": self.available(), "collisionCount": 0});
        status.set_or_omit("readyReplicas", counts.ready);
        let old = counts.active.saturating_sub(updated);
        status.set_or_omit("currentReplicas", if current == update { updated } else { old });
        status.set_or_omit("updatedReplicas", updated);
        status.set_or_omit("currentRevision", current);
        status.set_or_omit("updateRevision", update);
        status
    }
}
