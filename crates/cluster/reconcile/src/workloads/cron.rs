//! Cron jobs. Each run is a separate job, named after its scheduled time.
//!
//! **Invariant:** a scheduled time runs at most once: the run's name is claimed and the cron job's record advances in
//! one transaction.
//! **Invariant:** of the runs that were missed, as while there was no leader, only the latest is started.

use std::sync::Arc;

use gantry_model::event::EventKind;
use gantry_model::limits::CLUSTER_REPLICAS_MAX;
use gantry_model::object::{JobStatus, Service, ServiceNetwork, Suspension};
use gantry_model::spec::{Concurrency, CronSpec, EndpointMode, PodNaming, ServiceSpec, object_uid};
use gantry_model::{NAME_LENGTH_MAX, Name, QualifiedName, ServiceId, Timestamp};
use gantry_state::{Key, Object, Op, Precondition, State};

use crate::builder::PlanBuilder;
use crate::calendar::{latest_run, next_run, stamp};
use crate::quotas::resource_quotas::{check_further_demand, replica_quotas};

/// Length of the timestamp suffix of a run's name, including the dash.
const STAMP_LENGTH: usize = 13;

/// The labels with the name of a pod's Job.
const LABELS_JOB_NAME: [&str; 2] = ["batch.kubernetes.io/job-name", "job-name"];

/// The labels with the uid of a pod's Job.
const LABELS_JOB_UID: [&str; 2] = ["batch.kubernetes.io/controller-uid", "controller-uid"];

/// Returns the retained runs of a cron job, oldest first.
pub(crate) fn runs(state: &State, service: &Service) -> Vec<Service> {
    let mut runs: Vec<Service> = state
        .services_in(&service.namespace)
        .filter(|run| run.owner == Some(service.id) && !run.deleting)
        .cloned()
        .collect();
    runs.sort_by_key(|run| (run.created_at, run.id));
    runs
}

/// Starts the run that is due and deletes old runs.
pub(crate) fn run(builder: &mut PlanBuilder<'_>, cron: &CronSpec) {
    let runs = runs(builder.view.state, builder.service);
    record_last_success(builder, &runs);
    // A deleted run that waits for its finalizers is no longer part of the history, but may still be active.
    let history = runs.iter().filter(|run| run.metadata.deleted_at.is_none());
    reap(builder, cron, &history.cloned().collect::<Vec<_>>());
    if cron.suspend {
        return;
    }
    let now = builder.view.now;
    let service = builder.service;
    let since = match cron.catches_up {
        true => service.job.last_started.unwrap_or(service.created_at),
        // A spec change resets the schedule: runs missed under another schedule or during a suspension are not caught up.
        false => service.job.last_due.unwrap_or_default().max(service.updated_at),
    };
    if let Some(due) = latest_run(cron, since, now) {
        handle_due_run(builder, cron, due, &runs);
    }
    if let Some(next) = next_run(cron, now) {
        builder.requeue_at(next);
    }
}

/// Starts the due run, or records why it is skipped.
fn handle_due_run(builder: &mut PlanBuilder<'_>, cron: &CronSpec, due: Timestamp, runs: &[Service]) {
    builder.edit_service().job.last_due = Some(due);
    let late = builder.view.now.since(due);
    if cron.starting_deadline.is_some_and(|deadline| late > deadline) {
        report_skipped(
            builder,
            due,
            EventKind::RunMissed,
            format!("it was due {late} ago, past its starting deadline"),
        );
        return;
    }
    let cluster_counts = builder.view.state.counts();
    let wanted = cluster_counts.replicas_for(builder.service.spec.mode);
    if let Err(refusal) = check_further_demand(builder.view.state, &builder.service.namespace, wanted) {
        report_skipped(builder, due, EventKind::RunSkipped, refusal.to_string());
        return;
    }
    if wanted > cluster_counts.replicas_available() {
        let reason = format!("the cluster would exceed its limit of {CLUSTER_REPLICAS_MAX} replicas");
        report_skipped(builder, due, EventKind::RunSkipped, reason);
        return;
    }
    let active: Vec<&Service> = runs.iter().filter(|run| run.job.ended.is_none()).collect();
    if let Some(run) = quota_blocker(builder.view.state, builder.service, cron) {
        let reason = format!("{run} has not finished, and the namespace's quota counts only one scheduled run");
        report_skipped(builder, due, EventKind::RunSkipped, reason);
        return;
    }
    match cron.concurrency {
        Concurrency::Forbid if !active.is_empty() => {
            let names: Vec<&str> = active.iter().map(|run| run.name.as_str()).collect();
            report_skipped(
                builder,
                due,
                EventKind::RunSkipped,
                format!("{} has not finished", names.join(", ")),
            );
            return;
        }
        Concurrency::Replace => active.iter().for_each(|run| delete(builder, run)),
        Concurrency::Allow | Concurrency::Forbid => {}
    }
    start(builder, due);
}

/// Returns an earlier run that the next one must not overlap, because scheduled runs are not checked against the quota.
fn quota_blocker(state: &State, service: &Service, cron: &CronSpec) -> Option<Name> {
    let mut quotas = replica_quotas(state, &service.namespace);
    if service.spec.behavior.limits_bind_replicas || quotas.all(|(_, quota)| quota.hard.is_empty()) {
        return None;
    }
    let mut runs = state
        .services_in(&service.namespace)
        .filter(|run| run.owner == Some(service.id));
    runs.find(|run| would_overlap(state, cron, run))
        .map(|run| run.name.clone())
}

/// Whether the run would still use resources after the next one has started.
fn would_overlap(state: &State, cron: &CronSpec, run: &Service) -> bool {
    if run.deleting {
        state.replicas_of(run.id).any(|replica| replica.holds_resources())
    } else {
        cron.concurrency == Concurrency::Allow && run.job.ended.is_none()
    }
}

fn start(builder: &mut PlanBuilder<'_>, due: Timestamp) {
    let Some(name) = pod_run_name(builder.service, due).or_else(|| run_name(&builder.service.name, due)) else {
        return;
    };
    let namespace = builder.service.namespace.clone();
    if builder.view.state.service_named(&namespace, &name).is_some() {
        report_skipped(
            builder,
            due,
            EventKind::RunSkipped,
            format!("a service named {name} already exists"),
        );
        return;
    }
    let run = cron_run(
        builder.service,
        builder.fresh_service_id(),
        name.clone(),
        due,
        builder.view.now,
    );
    builder.edit_service().job.last_started = Some(due);
    builder.record(EventKind::RunStarted, name.to_string());
    run.require.into_iter().for_each(|condition| builder.require(condition));
    run.ops.into_iter().for_each(|op| builder.push(op));
}

/// Records why a run does not start. A cron job that catches up tries again, and reports only the first attempt.
fn report_skipped(builder: &mut PlanBuilder<'_>, due: Timestamp, kind: EventKind, reason: String) {
    if builder.service.job.last_due != Some(due) {
        builder.record(kind, reason);
    }
}

/// A run of a cron job, to be stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CronRun {
    /// Preconditions that the run's ID and name are unused.
    pub require: Vec<Precondition>,
    /// Operations that store the run and its revision.
    pub ops: Vec<Op>,
}

/// Builds a run of `service` with its own ID and name.
#[must_use]
pub fn cron_run(service: &Service, id: ServiceId, name: Name, due: Timestamp, now: Timestamp) -> CronRun {
    let spec = Arc::new(run_spec(&service.spec, id, &name));
    let networks = service.networks.keys();
    let networks = networks
        .map(|network| (network.clone(), ServiceNetwork::default()))
        .collect();
    let qualified = QualifiedName {
        namespace: service.namespace.clone(),
        name: name.clone(),
    };
    let is_suspended = service.spec.cron.as_ref().is_some_and(|cron| cron.suspends_runs);
    let job = JobStatus {
        scheduled_at: Some(due),
        ..JobStatus::default()
    };
    let run = Service {
        networks,
        job: job.into(),
        suspension: is_suspended.then_some(Suspension::Stopped),
        owner: Some(service.id),
        ..Service::new(id, service.namespace.clone(), name, spec, now)
    };
    let revision = run.revision_record(format!("run of {}", service.name));
    CronRun {
        require: vec![
            Precondition::Absent(Key::Service(id)),
            Precondition::ServiceNameFree(qualified),
        ],
        ops: vec![Op::Put(Box::new(Object::Revision(revision))), Op::put(run)],
    }
}

/// A run receives no traffic, so it has no VIP and no ports.
fn run_spec(spec: &ServiceSpec, id: ServiceId, name: &Name) -> ServiceSpec {
    let mut spec = spec.clone();
    // Replicas with names of their own are named and labeled after their run.
    if spec.template.identity.naming.is_some() {
        let prefix = name.to_string();
        spec.template.identity.naming = Some(match spec.template.identity.naming {
            Some(PodNaming::Indexed { .. }) => PodNaming::Indexed { prefix },
            _ => PodNaming::Generated { prefix },
        });
        let labels = &mut spec.template.labels;
        labels.extend(LABELS_JOB_NAME.map(|key| (key.to_string(), name.to_string())));
        labels.extend(LABELS_JOB_UID.map(|key| (key.to_string(), object_uid(id.0, 0))));
    }
    ServiceSpec {
        cron: None,
        ports: Vec::new(),
        endpoint_mode: match spec.endpoint_mode {
            EndpointMode::Vip | EndpointMode::Dnsrr => EndpointMode::Dnsrr,
            EndpointMode::None => EndpointMode::None,
        },
        ..spec
    }
}

/// Returns the name of a run, such as `backup-202611231500`. Names are ASCII, so truncation is safe at any byte.
#[must_use]
pub fn run_name(service: &Name, due: Timestamp) -> Option<Name> {
    let text = service.as_str();
    let base = text.get(..text.len().min(NAME_LENGTH_MAX - STAMP_LENGTH))?;
    Name::new(format!("{base}-{}", stamp(due))).ok()
}

/// Returns the name of a run whose replicas have names of their own. As in Kubernetes, it ends with the minutes since the epoch.
fn pod_run_name(service: &Service, due: Timestamp) -> Option<Name> {
    match service.spec.template.identity.naming.as_ref()? {
        PodNaming::Generated { prefix } | PodNaming::Indexed { prefix } => {
            Name::new(format!("{prefix}-{}", due.0 / 60_000)).ok()
        }
        PodNaming::Ordinal { .. } | PodNaming::Fixed(_) => None,
    }
}

fn record_last_success(builder: &mut PlanBuilder<'_>, runs: &[Service]) {
    let succeeded = runs.iter().filter_map(|run| run.job.ended.as_ref());
    let last = succeeded.filter(|end| end.failure.is_none()).map(|end| end.at).max();
    if last > builder.service.job.last_success {
        builder.edit_service().job.last_success = last;
    }
}

/// Deletes the oldest runs beyond the history limits.
fn reap(builder: &mut PlanBuilder<'_>, cron: &CronSpec, runs: &[Service]) {
    for (failed, kept) in [(false, cron.history_succeeded), (true, cron.history_failed)] {
        let ended: Vec<&Service> = runs
            .iter()
            .filter(|run| ended_in_failure(run) == Some(failed))
            .collect();
        let surplus = ended.len().saturating_sub(kept as usize);
        ended.into_iter().take(surplus).for_each(|run| delete(builder, run));
    }
}

/// Returns whether a run has failed; `None` if it has not ended.
fn ended_in_failure(run: &Service) -> Option<bool> {
    run.job.ended.as_ref().map(|end| end.failure.is_some())
}

/// Marks a run for deletion. One with finalizers continues until they are gone; see [`finish_deletion`].
fn delete(builder: &mut PlanBuilder<'_>, run: &Service) {
    builder.require_unchanged(Key::Service(run.id));
    let mut run = run.clone();
    if run.metadata.finalizers.is_empty() || builder.service.deleting {
        run.deleting = true;
    } else {
        run.metadata.deleted_at.get_or_insert(builder.view.now);
    }
    run.metadata.stop_timeout = builder
        .service
        .metadata
        .stop_timeout
        .filter(|_| builder.service.deleting);
    builder.push(Op::put(run));
}

/// Deletes the runs of a cron job that is being deleted. One that has another owner is left to that.
pub(crate) fn delete_all(builder: &mut PlanBuilder<'_>) {
    let state = builder.view.state;
    let id = builder.service.id;
    for mut run in runs(state, builder.service) {
        if run
            .metadata
            .owners
            .iter()
            .any(|owner| owner.uid.0 != id.0 && state.has_uid(owner.uid))
        {
            run.owner = None;
            builder.require_unchanged(Key::Service(run.id));
            builder.push(Op::put(run));
        } else {
            delete(builder, &run);
        }
    }
}

/// Starts to delete a run whose deletion has waited for its finalizers, if they are gone. Returns whether it does.
pub(crate) fn finish_deletion(builder: &mut PlanBuilder<'_>) -> bool {
    let run = builder.service;
    let is_due = run.is_cron_run() && run.metadata.deleted_at.is_some() && run.metadata.finalizers.is_empty();
    if is_due {
        builder.edit_service().deleting = true;
    }
    is_due
}
