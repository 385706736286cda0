//! The top level's `jobs`: containers that run to completion, on request or on a schedule.
//!
//! A job is read like a service with `mode: replicated-job`. With `triggers.schedule` it is a cron job. Without, applying it would run it,
//! so it is part of the application only if something asks for it:
//!
//! ```yaml
//! jobs:
//!   backup: {image: tools, triggers: {schedule: ["0 3 * * *"]}}           # always
//!   seed: {image: tools, triggers: {manual: true}, depends_on: [migrate]} # for `run seed`
//!   migrate: {image: tools, triggers: {manual: true}}                     # for `run seed` and `run migrate`
//! ```

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::spec::{Concurrency, CronSpec, Mode, RestartCondition};
use gantry_model::{DurationMs, Name};

use super::scalar::{boolean, choice, key_name, parsed, time_zone};
use super::{Context, ParsedService, keys, service};
use crate::diagnostic::{Sink, Site};
use crate::limits::SERVICES_MAX;
use crate::options::JobSelection;
use crate::yaml::cursor::Cursor;

const MODE: Mode = Mode::ReplicatedJob {
    completions: 1,
    parallelism: 1,
};

/// With `missed_fires: skip`, a run that is later than this counts as missed. It outlasts the election of a leader.
const MISSED_AFTER: DurationMs = DurationMs::secs(60);

/// What decides whether a job is selected.
struct Job<'a> {
    at: Cursor<'a>,
    is_active: bool,
    /// False with `manual: false`.
    allows_run: bool,
    cron: Option<CronSpec>,
    depends_on: BTreeMap<Name, Site>,
}

type Jobs<'a> = BTreeMap<Name, Job<'a>>;

/// Adds the selected jobs to `services`, and those that the cluster may have nevertheless to `unselected`.
pub(crate) fn add(
    root: &Cursor<'_>,
    services: &mut Vec<ParsedService>,
    unselected: &mut BTreeSet<Name>,
    context: &Context<'_>,
) {
    let Some(section) = root.get("jobs") else { return };
    if context.service_names.len() > SERVICES_MAX {
        let message = format!("too many services and jobs: the limit is {SERVICES_MAX}");
        return section.error_key(message, None);
    }
    let profiles = service::active_profiles(root, context);
    let entries = section.all_entries();
    let jobs: Jobs<'_> = entries.iter().filter_map(|at| declared(at, &profiles)).collect();
    check_command(&jobs, context);
    for service in services.iter_mut() {
        reject_dependencies_of_service(service, &jobs, root.sink());
    }
    let selected = select(&jobs, services, &context.options.jobs);
    let dependencies: BTreeSet<&Name> = jobs.values().flat_map(|job| job.depends_on.keys()).collect();
    for (name, job) in &jobs {
        if selected.contains(name) {
            check_dependencies(job, &jobs);
            services.push(read(name, job, context));
        } else if !job.is_active || dependencies.contains(name) {
            // Any other is an orphan if the cluster has it, such as a cron job whose schedule was removed.
            unselected.insert(name.clone());
        }
    }
}

fn declared<'a>(at: &Cursor<'a>, profiles: &[String]) -> Option<(Name, Job<'a>)> {
    let name = key_name(at)?;
    let root = at.top();
    if root.node.get("services").is_some_and(|all| all.get(at.key()).is_some()) {
        let help = "rename one of them: services and jobs share their names".to_string();
        at.error_key(format!("'{name}' is both a service and a job"), Some(help));
        return None;
    }
    if !keys::check_subset(at, "a job", keys::TOP_JOB, &[keys::OF_SERVICES]) {
        return None;
    }
    let is_trigger = |triggers: &Cursor<'_>| triggers.get("manual").is_some() || triggers.get("schedule").is_some();
    let triggers = at.get("triggers");
    if !triggers.is_some_and(|triggers| triggers.check_keys(keys::TRIGGERS) && is_trigger(&triggers)) {
        let help = "add `triggers: {manual: true}` or `triggers: {schedule: [\"0 3 * * *\"]}`".to_string();
        at.error_key("the job has no trigger", Some(help));
    }
    let job = Job {
        at: *at,
        is_active: service::is_active(at, profiles),
        allows_run: triggers.and_then(|triggers| triggers.read("manual", boolean)) != Some(false),
        cron: triggers.and_then(|triggers| triggers.read("schedule", schedule)),
        depends_on: service::dependencies(at).1,
    };
    Some((name, job))
}

/// Reads the list of schedules. Like Docker Compose, it supports only one.
fn schedule(list: &Cursor<'_>) -> Option<CronSpec> {
    let items = list.items();
    if let Some(second) = items.get(1) {
        second.deferring().error_with(
            "a job can have only one schedule",
            "move this one to a job that extends this job with `triggers: !override`",
        );
    }
    let at = items.first()?;
    if !at.is_map() {
        return Some(CronSpec {
            concurrency: Concurrency::Forbid,
            ..CronSpec::with_defaults(parsed(at)?)
        });
    }
    at.check_keys(keys::SCHEDULE);
    let default = CronSpec::with_defaults(parsed(&at.require("cron")?)?);
    let queues = at.read("concurrency", |at| choice(at, &[("forbid", false), ("queue", true)])) == Some(true);
    let skips = at.read("missed_fires", |at| {
        let skips = choice(at, &[("one", false), ("skip", true)])?;
        if skips && queues {
            at.warn_ignored("with 'concurrency: queue', a run waits until it can start");
        }
        Some(skips && !queues)
    });
    Some(CronSpec {
        time_zone: at.read("timezone", time_zone).unwrap_or(default.time_zone),
        concurrency: Concurrency::Forbid,
        catches_up: queues,
        starting_deadline: (skips == Some(true)).then_some(MISSED_AFTER),
        ..default
    })
}

/// Checks that the jobs which the command names have a trigger for that command.
fn check_command(jobs: &Jobs<'_>, context: &Context<'_>) {
    for name in &context.options.services {
        let Some(job) = jobs.get(name.as_str()) else { continue };
        match context.options.jobs {
            JobSelection::Scheduled if job.cron.is_none() => job.at.error_with(
                format!("job '{name}' has no schedule, so it is not deployed"),
                format!("run it with `gantry compose run {name}`"),
            ),
            JobSelection::Run(_) if !job.allows_run => job.at.error_with(
                format!("job '{name}' has 'manual: false', so it cannot be run on request"),
                "remove that trigger to allow it",
            ),
            JobSelection::Scheduled | JobSelection::Run(_) | JobSelection::All => {}
        }
    }
}

fn reject_dependencies_of_service(service: &mut ParsedService, jobs: &Jobs<'_>, sink: &Sink) {
    for (name, site) in service.depends_on.iter().filter(|(name, _)| jobs.contains_key(*name)) {
        let help = format!("move '{name}' to 'services', or make it a pre_start step");
        sink.error(site, format!("a service cannot depend on job '{name}'"), Some(help));
        service.spec.depends_on.remove(name);
    }
}

/// A job that another one depends on is deployed, and so runs at once.
fn check_dependencies(job: &Job<'_>, jobs: &Jobs<'_>) {
    for (name, site) in &job.depends_on {
        let reason = match jobs.get(name) {
            Some(other) if other.cron.is_some() => "a schedule",
            Some(other) if !other.allows_run => "'manual: false'",
            Some(_) | None => continue,
        };
        let message = format!("job '{name}' has {reason}, so it cannot run as a dependency");
        let help = "depend on a job that extends it with `triggers: !override {manual: true}`".to_string();
        job.at.sink().defer(site, message, Some(help));
    }
}

/// Returns the active jobs that the command asks for or that test a service, and all that they depend on.
fn select(jobs: &Jobs<'_>, services: &[ParsedService], selection: &JobSelection) -> BTreeSet<Name> {
    let requested = jobs
        .iter()
        .filter(|(name, job)| job.cron.is_some() || *selection == JobSelection::All || selection.runs(name.as_str()));
    let tests = services
        .iter()
        .filter_map(|service| service.spec.update.batches()?.trial.test.as_ref());
    let mut pending: Vec<&Name> = requested.map(|(name, _)| name).chain(tests).collect();
    let mut selected = BTreeSet::new();
    while let Some(name) = pending.pop() {
        if let Some(job) = jobs.get(name).filter(|job| job.is_active)
            && selected.insert(name.clone())
        {
            pending.extend(job.depends_on.keys());
        }
    }
    selected
}

fn read(name: &Name, job: &Job<'_>, context: &Context<'_>) -> ParsedService {
    let mut parsed = service::service(&job.at, name.clone(), MODE, context);
    let spec = &mut parsed.spec;
    if spec.cron.is_some() {
        job.at
            .error_with("a job cannot have 'x-gantry.cron'", "use 'triggers.schedule'");
    }
    // As in Compose, a failed run is not repeated unasked.
    spec.restart.condition = match spec.job.backoff_limit {
        Some(_) => RestartCondition::OnFailure,
        None => RestartCondition::None,
    };
    spec.restart.restarts_interrupted = false;
    // Only `run` publishes ports, and it must not start the schedule.
    if !context.options.jobs.runs(name.as_str()) {
        spec.cron = job.cron.clone().map(Box::new);
        if let (Some(_), Some(ports)) = (&job.cron, job.at.get("ports")) {
            ports.warn_ignored("a scheduled run publishes no ports");
        }
        spec.ports.clear();
        parsed.ports.clear();
    }
    parsed
}
