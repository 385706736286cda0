//! Runs the job that tests a new revision during its trial.
//!
//! For example, `web` names the job `smoke`. Once a replica of the new revision is ready, a one-off copy of `smoke` runs, as with
//! `compose run`. Its hosts file maps the name `web` to that replica, so the job needs no settings of its own for the trial.
//!
//! **Invariant:** a run is created in the transaction that stores its name in the trial, so a trial starts it at most once.

use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_model::event::EventKind;
use gantry_model::object::{Rollout, Service, ServiceNetwork};
use gantry_model::spec::{EndpointMode, JobSpec, Mode, OneOff, RestartCondition, ServiceSpec, UpdateConfig};
use gantry_model::trial::{Trial, TrialVerdict};
use gantry_model::{DurationMs, NAME_LENGTH_MAX, Name, QualifiedName, ServiceId};
use gantry_state::{Key, Object, Op, Precondition};

use crate::builder::PlanBuilder;

/// Interval at which the job and its run are checked. Their changes do not queue the service on trial.
const POLL_INTERVAL: DurationMs = DurationMs(250);

/// Interval at which a run checks that its trial continues. The end of a trial does not queue the run.
const ABANDONED_CHECK_INTERVAL: DurationMs = DurationMs::secs(1);

/// How long a run that has failed stays, for its logs.
const RUN_TTL: DurationMs = DurationMs::secs(3600);

/// The state of a test.
enum TestProgress {
    Waiting,
    Started(Name),
    Passed,
    /// With the reason, as part of a sentence about the revision.
    Failed(String),
}

/// Starts the test of a running trial or reads its result, and returns whether that has changed the trial.
pub(crate) fn advance(builder: &mut PlanBuilder<'_>, rollout: &mut Rollout, config: &UpdateConfig) -> bool {
    let to = rollout.to;
    let Some(trial) = rollout.trial.as_mut().filter(|trial| trial.awaits_test) else {
        return false;
    };
    let progress = match (&config.trial.test, &trial.test_run) {
        (None, _) => TestProgress::Passed,
        (Some(_), Some(run)) => result_of(builder, run),
        (Some(job), None) => start(builder, job, config.progress_deadline),
    };
    store(builder, trial, to, progress)
}

fn store(builder: &mut PlanBuilder<'_>, trial: &mut Trial, revision: u32, progress: TestProgress) -> bool {
    match progress {
        TestProgress::Waiting => return false,
        TestProgress::Started(run) => {
            trial.test_run = Some(run);
            builder.record(EventKind::RolloutStage, trial.describe(revision));
        }
        TestProgress::Passed => {
            trial.awaits_test = false;
            if let Some(run) = &trial.test_run {
                builder.record(
                    EventKind::RolloutStage,
                    format!("revision {revision} passed the test {run}"),
                );
            }
        }
        TestProgress::Failed(reason) => trial.conclude(TrialVerdict::Failed, reason),
    }
    true
}

fn result_of(builder: &mut PlanBuilder<'_>, name: &Name) -> TestProgress {
    let run = builder.view.state.service_named(&builder.service.namespace, name);
    match run.and_then(|run| run.job.ended.as_ref()) {
        Some(end) if let Some(failure) = &end.failure => {
            TestProgress::Failed(format!("the test {name} failed: {failure}"))
        }
        Some(_) => {
            run.inspect(|run| delete(builder, run));
            TestProgress::Passed
        }
        None if run.is_none_or(|run| run.deleting) => TestProgress::Failed(format!("the test {name} was deleted")),
        None => poll(builder),
    }
}

/// Deletes the planned service if it is an unfinished run whose trial has ended or been replaced, so that it frees its quota for the next
/// one. Returns whether it does.
pub(crate) fn delete_if_abandoned(builder: &mut PlanBuilder<'_>) -> bool {
    let run = builder.service;
    let is_test = run
        .spec
        .one_off_of()
        .is_some_and(|job| run_name(job, run.id) == run.name);
    if !is_test || run.job.ended.is_some() {
        return false;
    }
    let mut services = builder.view.state.services_in(&run.namespace);
    if services.any(|service| is_tested_by(service, run)) {
        builder.requeue_at(builder.view.now.after(ABANDONED_CHECK_INTERVAL));
        return false;
    }
    delete(builder, run);
    true
}

fn is_tested_by(service: &Service, run: &Service) -> bool {
    let trial = service.rollout.as_deref().and_then(|rollout| rollout.trial.as_ref());
    let open = trial.filter(|trial| trial.verdict.is_none() && !service.deleting);
    open.is_some_and(|trial| trial.test_run.as_ref() == Some(&run.name))
}

fn delete(builder: &mut PlanBuilder<'_>, run: &Service) {
    builder.require_unchanged(Key::Service(run.id));
    builder.push(Op::put(Service {
        deleting: true,
        ..run.clone()
    }));
}

fn poll(builder: &mut PlanBuilder<'_>) -> TestProgress {
    builder.requeue_at(builder.view.now.after(POLL_INTERVAL));
    TestProgress::Waiting
}

/// Creates the run once a new replica is ready. `deadline` limits its time, unless that is zero or the job has a limit of its own.
fn start(builder: &mut PlanBuilder<'_>, name: &Name, deadline: DurationMs) -> TestProgress {
    let state = builder.view.state;
    let service = builder.service;
    let job = state.service_named(&service.namespace, name);
    let Some(job) = job.filter(|job| job.spec.mode.is_job() && !job.deleting) else {
        return TestProgress::Failed(format!(
            "its test {name} is not a deployed job; deploy that too, and resume the rollout"
        ));
    };
    if let Some(failure) = job.describe_pull().filter(|_| job.pull.failed) {
        return TestProgress::Failed(format!("its test {name} cannot start: {failure}"));
    }
    let tested = builder.replicas().find(|replica| {
        replica.revision == service.revision
            && replica.is_ready()
            && replica.node.is_some_and(|node| state.is_ready(node))
    });
    let Some(tested) = tested else {
        return TestProgress::Waiting;
    };
    let Some(address) = tested.address.filter(|_| !service.networks.is_empty()) else {
        return TestProgress::Failed(format!(
            "its test {name} cannot reach it, because it is on no network of the cluster"
        ));
    };
    if job.spec.image_pull.pending {
        return poll(builder);
    }
    let mut spec = run_spec(job, service, address);
    if let Err(refusal) = builder.charge_run(&spec) {
        return TestProgress::Failed(format!("its test {name} cannot start: {refusal}"));
    }
    spec.job.deadline = job
        .spec
        .job
        .deadline
        .or(Some(deadline).filter(|deadline| *deadline != DurationMs::ZERO));
    TestProgress::Started(create(builder, job, spec))
}

/// Returns the spec of a single run of `job`, in which the names of `tested` lead to `address`.
fn run_spec(job: &Service, tested: &Service, address: Ipv4Addr) -> ServiceSpec {
    let one_off = OneOff {
        service: job.name.clone(),
        attached: false,
    };
    let mut spec = ServiceSpec {
        mode: Mode::ReplicatedJob {
            completions: 1,
            parallelism: 1,
        },
        job: JobSpec {
            ttl: Some(RUN_TTL),
            one_off: Some(one_off),
            ..JobSpec::default()
        }
        .into(),
        cron: None,
        ports: Vec::new(),
        ingress: Vec::new(),
        endpoint_mode: EndpointMode::Dnsrr,
        // The job usually depends on the tested service, whose rollout waits for this run.
        depends_on: Default::default(),
        ..ServiceSpec::clone(&job.spec)
    };
    spec.restart.condition = RestartCondition::None;
    let mut names: Vec<&String> = tested.networks.values().flat_map(|network| &network.names).collect();
    names.sort_unstable();
    names.dedup();
    for container in spec.containers_mut() {
        container.extra_hosts.retain(|(name, _)| !names.contains(&name));
        let hosts = names.iter().map(|name| (name.to_string(), address.to_string()));
        container.extra_hosts.extend(hosts);
    }
    spec
}

fn create(builder: &mut PlanBuilder<'_>, job: &Service, spec: ServiceSpec) -> Name {
    let id = builder.fresh_service_id();
    let name = run_name(&job.name, id);
    let networks = job.networks.keys();
    let run = Service {
        networks: networks
            .map(|network| (network.clone(), ServiceNetwork::default()))
            .collect(),
        ..Service::new(
            id,
            job.namespace.clone(),
            name.clone(),
            Arc::new(spec),
            builder.view.now,
        )
    };
    builder.require(Precondition::Absent(Key::Service(id)));
    builder.require(Precondition::ServiceNameFree(QualifiedName {
        namespace: job.namespace.clone(),
        name: name.clone(),
    }));
    let revision = run.revision_record(format!("test of {}", builder.service.name));
    builder.push(Op::Put(Box::new(Object::Revision(revision))));
    builder.push(Op::put(run));
    name
}

/// Returns a name such as `smoke-trial-3fa41c`. Names are ASCII, so truncation is safe at any byte.
fn run_name(job: &Name, id: ServiceId) -> Name {
    let suffix = format!("-trial-{:06x}", id.0 & 0xff_ffff);
    let base = &job.as_str()[..job.as_str().len().min(NAME_LENGTH_MAX - suffix.len())];
    Name::new(format!("{base}{suffix}")).expect("the start of a name and this suffix are a name")
}
