//! Cron jobs. Each run is a separate job, named after its scheduled time.
//!
//! **Invariant:** a scheduled time runs at most once: the run's name is claimed and the cron job's record advances in
//! one transaction.
//! **Invariant:** of the runs missed while there was no leader, only the latest is started.

use std::sync::Arc;

use gantry_model::event::EventKind;
use gantry_model::limits::CLUSTER_REPLICAS_MAX;
use gantry_model::object::{Service, ServiceNetwork};
use gantry_model::spec::{Concurrency, CronSpec, EndpointMode, PodNaming, ServiceSpec};
use gantry_model::{NAME_LENGTH_MAX, Name, QualifiedName, ServiceId, Timestamp};
use gantry_state::{Key, Object, Op, Precondition, State};

use crate::builder::PlanBuilder;
use crate::calendar::{latest_run, next_run, stamp};
use crate::resource_quotas::resource_quotas;

/// Length of the timestamp suffix of a run's name, including the dash.
const STAMP_LENGTH: usize = 13;

/// The labels with the name of a pod's Job.
const LABELS_JOB_NAME: [&str; 2] = ["batch.kubernetes.io/job-name", "job-name"];

/// Returns the retained runs of a cron job, oldest first.
pub(crate) fn runs(state: &State, service: &Service) -> Vec<Service> {
    let own = |run: &&Service| run.owner == Some(service.id) && !run.deleting;
    let mut runs: Vec<Service> = state.services_in(&service.namespace).filter(own).cloned().collect();
    runs.sort_by_key(|run| (run.created_at, run.id));
    runs
}

/// Starts the run that is due and deletes old runs.
pub(crate) fn run(builder: &mut PlanBuilder<'_>, cron: &CronSpec) {
    let runs = runs(builder.view.state, builder.service);
    record_last_success(builder, &runs);
    reap(builder, cron, &runs);
    if cron.suspend {
        return;
    }
    let now = builder.view.now;
    // A spec change resets the schedule: runs missed under another schedule or during a suspension are not caught up.
    let since = builder
        .service
        .job
        .last_due
        .unwrap_or_default()
        .max(builder.service.updated_at);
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
        builder.record(
            EventKind::RunMissed,
            format!("it was due {late} ago, past its starting deadline"),
        );
        return;
    }
    let cluster_counts = builder.view.state.counts();
    if cluster_counts.replicas_for(builder.service.spec.mode) > cluster_counts.replicas_available() {
        let reason = format!("the cluster would exceed its limit of {CLUSTER_REPLICAS_MAX} replicas");
        builder.record(EventKind::RunSkipped, reason);
        return;
    }
    let active: Vec<&Service> = runs.iter().filter(|run| run.job.ended.is_none()).collect();
    if let Some(run) = quota_blocker(builder.view.state, builder.service, cron) {
        let reason = format!("{run} has not finished, and the namespace's quota counts only one scheduled run");
        builder.record(EventKind::RunSkipped, reason);
        return;
    }
    match cron.concurrency {
        Concurrency::Forbid if !active.is_empty() => {
            let names: Vec<&str> = active.iter().map(|run| run.name.as_str()).collect();
            builder.record(EventKind::RunSkipped, format!("{} has not finished", names.join(", ")));
            return;
        }
        Concurrency::Replace => active.iter().for_each(|run| delete(builder, run)),
        Concurrency::Allow | Concurrency::Forbid => {}
    }
    start(builder, due);
}

/// Returns an earlier run that the next one must not overlap, because scheduled runs are not checked against the quota.
fn quota_blocker(state: &State, service: &Service, cron: &CronSpec) -> Option<Name> {
    let quota = state
        .namespace(&service.namespace)
        .map(|namespace| namespace.quota)
        .unwrap_or_default();
    let has_limit = quota.replicas.is_some() || quota.cpu.is_some() || quota.memory.is_some();
    let is_unchecked = !service.spec.behavior.limits_bind_replicas;
    if !(has_limit || (is_unchecked && resource_quotas(state, &service.namespace).next().is_some())) {
        return None;
    }
    let blocks = |run: &&Service| {
        if run.deleting {
            state.replicas_of(run.id).any(|replica| replica.holds_resources())
        } else {
            cron.concurrency == Concurrency::Allow && run.job.ended.is_none()
        }
    };
    let mut runs = state
        .services_in(&service.namespace)
        .filter(|run| run.owner == Some(service.id));
    runs.find(blocks).map(|run| run.name.clone())
}

fn start(builder: &mut PlanBuilder<'_>, due: Timestamp) {
    let Some(name) = run_name(&builder.service.name, due) else {
        return;
    };
    let namespace = builder.service.namespace.clone();
    if builder.view.state.service_named(&namespace, &name).is_some() {
        builder.record(EventKind::RunSkipped, format!("a service named {name} already exists"));
        return;
    }
    let run = cron_run(
        builder.service,
        builder.fresh_service_id(),
        name.clone(),
        builder.view.now,
    );
    builder.record(EventKind::RunStarted, name.to_string());
    run.require.into_iter().for_each(|condition| builder.require(condition));
    run.ops.into_iter().for_each(|op| builder.push(op));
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
pub fn cron_run(service: &Service, id: ServiceId, name: Name, now: Timestamp) -> CronRun {
    let spec = Arc::new(run_spec(&service.spec, &name));
    let networks = service.networks.keys();
    let networks = networks
        .map(|network| (network.clone(), ServiceNetwork::default()))
        .collect();
    let qualified = QualifiedName {
        namespace: service.namespace.clone(),
        name: name.clone(),
    };
    let run = Service {
        networks,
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
fn run_spec(spec: &ServiceSpec, name: &Name) -> ServiceSpec {
    let mut spec = spec.clone();
    // Replicas with names of their own are named and labeled after their run.
    if spec.template.identity.naming.is_some() {
        spec.template.identity.naming = Some(PodNaming::Generated {
            prefix: name.to_string(),
        });
        let labels = LABELS_JOB_NAME.map(|key| (key.to_string(), name.to_string()));
        spec.template.labels.extend(labels);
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
        let alike = |run: &&Service| {
            run.job
                .ended
                .as_ref()
                .is_some_and(|end| end.failure.is_some() == failed)
        };
        let ended: Vec<&Service> = runs.iter().filter(alike).collect();
        let surplus = ended.len().saturating_sub(kept as usize);
        ended.into_iter().take(surplus).for_each(|run| delete(builder, run));
    }
}

/// Marks a run for deletion.
pub(crate) fn delete(builder: &mut PlanBuilder<'_>, run: &Service) {
    builder.require_unchanged(Key::Service(run.id));
    let mut run = run.clone();
    run.deleting = true;
    run.metadata.stop_timeout = builder
        .service
        .metadata
        .stop_timeout
        .filter(|_| builder.service.deleting);
    builder.push(Op::put(run));
}
