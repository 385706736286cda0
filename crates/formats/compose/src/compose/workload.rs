//! Workload settings in a service's `x-gantry`: staged rollouts, job limits, cron jobs, stateful services and
//! autoscaling.

use crate::diagnostic::Site;
use gantry_model::DurationMs;
use gantry_model::Name;
use gantry_model::spec::{
    CanaryStep, Concurrency, CronSpec, FollowSpec, JobSpec, Mode, Mount, MountKind, RolloutStrategy, ServiceSpec,
    StartOrder, Stateful, TrialConfig, UpdateOrder, VOLUME_SLOT,
};

use super::scalar::{boolean, choice, count, integer, parsed, scalar, text, time_zone};
use super::{autoscale, keys, probes};
use crate::yaml::cursor::Cursor;

/// The variable that holds each replica's zero-based index in an indexed job, as in Kubernetes.
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";

const CONCURRENCIES: &[(&str, Concurrency)] = &[
    ("allow", Concurrency::Allow),
    ("forbid", Concurrency::Forbid),
    ("replace", Concurrency::Replace),
];
const STARTS: &[(&str, StartOrder)] = &[("ordered", StartOrder::Ordered), ("parallel", StartOrder::Parallel)];

/// Applies the workload settings to the spec.
pub(crate) fn extend(extension: &Cursor<'_>, spec: &mut ServiceSpec) {
    if let Some(at) = extension.get("job") {
        job(&at, spec);
    }
    if let Some(at) = extension.get("cron") {
        spec.cron = cron(&at, spec).map(Box::new);
    }
    if let Some(at) = extension.get("stateful") {
        spec.stateful = stateful(&at, spec);
        spec.template.replication = probes::replication(&at);
    }
    if let Some(at) = extension.get("rollout") {
        rollout(&at, spec);
    }
    if let Some(at) = extension.get("autoscale") {
        spec.autoscale = autoscale::autoscale(&at, spec).map(Box::new);
    }
    autoscale::demand(extension, spec);
    if let Some(settings) = extension.read("follow", follow) {
        spec.image_pull.follow = Some(Box::new(settings));
    }
}

fn follow(at: &Cursor<'_>) -> Option<FollowSpec> {
    if !at.is_map() {
        return boolean(at)?.then(FollowSpec::default);
    }
    at.check_keys(keys::FOLLOW);
    Some(FollowSpec {
        versions: at.read("versions", text),
        interval: at.read("interval", parsed),
        window: at.read("window", parsed),
        time_zone: at.read("time_zone", time_zone),
        keeps_failed: at.read("rollback", boolean) == Some(false),
        host_access: at.read("host_access", boolean).unwrap_or(false),
        applied_image: None,
    })
}

fn rollout(at: &Cursor<'_>, spec: &mut ServiceSpec) {
    at.check_keys(keys::ROLLOUT);
    if spec.mode.is_job() {
        at.error_key("a job has no rollout: a new revision reruns it", None);
    }
    if let Some(batch) = at.get("batch") {
        match percent_or_count(&batch) {
            Some(Batch::Percent(percent)) => spec.update.batches_mut().batch_percent = Some(percent),
            Some(Batch::Count(count)) => spec.update.batches_mut().set_parallelism(count),
            None => {}
        }
    }
    if let Some(deadline) = at.read("progress_deadline", parsed) {
        spec.update.batches_mut().progress_deadline = deadline;
        spec.rollback.batches_mut().progress_deadline = deadline;
    }
    match at.get("trial") {
        Some(settings) if settings.is_map() => spec.update.batches_mut().trial = trial(&settings),
        Some(setting) => spec.update.batches_mut().skips_trial = boolean(&setting) == Some(false),
        None => {}
    }
    spec.revisions_kept = at.read("history", |at| {
        u8::try_from(integer(at, 1, u8::MAX.into())?).ok()?.try_into().ok()
    });
    let steps = at.read_list("canary", canary_step);
    if !steps.is_empty() {
        spec.update.batches_mut().strategy = RolloutStrategy::Canary { steps };
    }
    if let Some(blue_green) = at.get("blue_green") {
        blue_green.check_keys(keys::BLUE_GREEN);
        if !spec.update.strategy().is_rolling() {
            blue_green.error_key("'canary' and 'blue_green' are mutually exclusive", None);
        }
        if spec.stateful.is_some_and(|stateful| stateful.exclusive) {
            blue_green.error_key("an exclusive replica cannot run alongside its replacement", None);
        }
        let hold = blue_green.read("hold", parsed);
        spec.update.batches_mut().strategy = RolloutStrategy::BlueGreen { hold };
    }
}

fn trial(at: &Cursor<'_>) -> TrialConfig {
    at.check_keys(keys::TRIAL);
    TrialConfig {
        max_error_permille: at.read("max_error_rate", error_rate),
        max_latency: at.read("max_latency", max_latency),
        test: at.read("test", parsed),
    }
}

/// Reads a percentage, and returns it in thousandths.
fn error_rate(at: &Cursor<'_>) -> Option<u32> {
    let text = scalar(at)?.text.trim();
    let percent = text
        .strip_suffix('%')
        .and_then(|number| number.trim().parse::<f64>().ok());
    let percent = percent.filter(|percent| (0.1..=50.0).contains(percent));
    if percent.is_none() {
        at.error(format!("invalid error rate '{text}': expected 0.1% to 50%"));
    }
    Some((percent? * 10.0).round() as u32)
}

fn max_latency(at: &Cursor<'_>) -> Option<DurationMs> {
    let latency: DurationMs = parsed(at)?;
    let is_valid = (DurationMs(5)..=DurationMs::secs(60)).contains(&latency);
    if !is_valid {
        at.error(format!("invalid latency '{latency}': expected 5ms to 1m"));
    }
    is_valid.then_some(latency)
}

/// Returns the location of the name of the service's test job.
pub(crate) fn test_site(service: &Cursor<'_>) -> Option<Site> {
    let extension = service.get("x-gantry")?;
    let rollout = extension.get("rollout")?;
    let trial = rollout.get("trial").filter(Cursor::is_map)?;
    Some(trial.get("test")?.site())
}

enum Batch {
    Percent(u32),
    Count(u32),
}

fn percent_or_count(at: &Cursor<'_>) -> Option<Batch> {
    let text = scalar(at)?.text.trim();
    let Some(share) = text.strip_suffix('%') else {
        return count(at).map(Batch::Count);
    };
    match share.trim().parse::<u32>() {
        Ok(percent) if (1..=100).contains(&percent) => Some(Batch::Percent(percent)),
        Ok(_) | Err(_) => {
            at.error(format!("invalid percentage '{text}': expected 1% to 100%"));
            None
        }
    }
}

fn canary_step(at: &Cursor<'_>) -> Option<CanaryStep> {
    at.check_keys(keys::CANARY_STEP);
    let percent = at.require("percent")?;
    Some(CanaryStep {
        percent: u32::try_from(integer(&percent, 1, 100)?).ok()?,
        hold: at.read("hold", parsed),
    })
}

fn job(at: &Cursor<'_>, spec: &mut ServiceSpec) {
    at.check_keys(keys::JOB);
    if !spec.mode.is_job() {
        at.error_key(
            "the service is not a job",
            Some("set deploy.mode: replicated-job".to_string()),
        );
        return;
    }
    for (key, is_completions) in [("completions", true), ("parallelism", false)] {
        let Some(number) = at.get(key) else { continue };
        let Some(requested) = count(&number) else { continue };
        match &mut spec.mode {
            Mode::ReplicatedJob { completions, .. } if is_completions => *completions = requested,
            Mode::ReplicatedJob { parallelism, .. } => *parallelism = requested,
            Mode::Replicated { .. } | Mode::Global | Mode::GlobalJob => {
                number.error_with(
                    "a global job runs once per node",
                    "remove it, or use mode: replicated-job",
                );
            }
        }
    }
    if at.read("indexed", boolean).unwrap_or(false) {
        let variable = INDEX_VARIABLE.to_string();
        let environment = &mut spec.template.first_mut().spec.environment;
        environment.or_insert(variable, Some("{{.Task.Index}}".to_string()));
    }
    spec.job = JobSpec {
        backoff_limit: at.read("backoff_limit", count),
        deadline: at.read("deadline", parsed),
        replica_deadline: None,
        ttl: at.read("ttl", parsed),
        ..JobSpec::default()
    }
    .into();
}

/// Reads `cron: "0 3 * * *"`, or the mapping form.
fn cron(at: &Cursor<'_>, spec: &ServiceSpec) -> Option<CronSpec> {
    if !spec.mode.is_job() {
        at.error_key(
            "only a job can have a cron schedule",
            Some("set deploy.mode: replicated-job".to_string()),
        );
        return None;
    }
    if !at.is_map() {
        return parsed(at).map(CronSpec::with_defaults);
    }
    at.check_keys(keys::CRON);
    let Some(schedule) = at.get("schedule") else {
        at.error_key("'schedule' is missing", None);
        return None;
    };
    let default = CronSpec::with_defaults(parsed(&schedule)?);
    let mut kept = (None, None);
    if let Some(history) = at.get("history") {
        history.check_keys(keys::CRON_HISTORY);
        kept = (history.read("succeeded", count), history.read("failed", count));
    }
    Some(CronSpec {
        time_zone: at.read("time_zone", time_zone).unwrap_or(default.time_zone),
        concurrency: at
            .read("concurrency", |at| choice(at, CONCURRENCIES))
            .unwrap_or(default.concurrency),
        starting_deadline: at.read("starting_deadline", parsed),
        history_succeeded: kept.0.unwrap_or(default.history_succeeded),
        history_failed: kept.1.unwrap_or(default.history_failed),
        suspend: at.read("suspend", boolean).unwrap_or(false),
        ..default
    })
}

/// Warns if the slots have no per-slot volume. This is rarely intended, because two databases on one node would write
/// to the same files.
fn warn_about_shared_volume(at: &Cursor<'_>, spec: &ServiceSpec) {
    let is_single =
        spec.placement.max_replicas_per_node == 1 || !matches!(spec.mode, Mode::Replicated { replicas: 2.. });
    let named = |mount: &Mount| match &mount.kind {
        MountKind::Volume {
            name: Some(name),
            node_name: Some(node_name),
            ..
        } if mount.kind.is_node_local_volume() => Some((name.clone(), node_name.contains(VOLUME_SLOT))),
        _ => None,
    };
    let volumes: Vec<(Name, bool)> = spec.template.first().spec.mounts.iter().filter_map(named).collect();
    if let Some((name, _)) = volumes.first()
        && !is_single
        && !volumes.iter().any(|(_, per_slot)| *per_slot)
    {
        at.warn_with(
            format!("all slots run on one node and share the files of volume '{name}'"),
            "give each slot its own volume with 'x-gantry: {per_slot: true}' on the volume",
        );
    }
}

fn stateful(at: &Cursor<'_>, spec: &ServiceSpec) -> Option<Stateful> {
    at.check_keys(keys::STATEFUL);
    if matches!(spec.mode, Mode::Global | Mode::GlobalJob) {
        at.error_key(
            "a global service cannot be stateful, because it has no slots",
            Some("use mode: replicated".to_string()),
        );
        return None;
    }
    let exclusive = at.read("exclusive", boolean).unwrap_or(false);
    if exclusive && spec.update_order() == UpdateOrder::StartFirst {
        at.read("exclusive", |at| {
            at.error_with(
                "an exclusive replica cannot run alongside its replacement during an update",
                "use update_config.order: stop-first",
            );
            Some(())
        });
    }
    warn_about_shared_volume(at, spec);
    let default = if spec.mode.is_job() {
        StartOrder::Parallel
    } else {
        StartOrder::Ordered
    };
    Some(Stateful {
        start: at.read("start", |at| choice(at, STARTS)).unwrap_or(default),
        exclusive,
    })
}
