//! The parts of a service's status that depend on the time: crash loops, the progress deadline and the monitor period.

use gantry_model::object::{Replica, Rollout, RolloutKind, Service};
use gantry_model::phase::{Exit, Health, Phase};
use gantry_model::spec::{Container, FailureAction, ServiceSpec};
use gantry_model::{DurationMs, Timestamp};
use gantry_state::State;

use crate::names::display_name;
use crate::reports::tally::Tally;
use crate::reports::verdict::NO_ELIGIBLE_NODE;
use crate::requirements::depends::{dependencies, has_run, is_migration};
use crate::requirements::strategy::{available_at, engine_of};

/// Minimum number of restarts for a crash loop. Matches Docker's default for health check retries.
const CRASH_LOOP_RESTARTS: u32 = 3;

/// Minimum duration of a crash loop. The first restarts take under a second, which is too short to rule out a
/// transient failure.
const CRASH_LOOP_DURATION: DurationMs = DurationMs::secs(20);

/// Minimum duration of a crash loop if the program may be exiting until another service accepts connections. A
/// database without a health check counts as ready while it still initializes its data directory.
const CRASH_LOOP_DURATION_DEPENDENT: DurationMs = DurationMs::secs(120);

/// A run shorter than this is part of a crash loop. The agent resets its restart backoff after the same time.
const CRASH_LOOP_RUN_MAX: DurationMs = DurationMs::secs(10);

/// Services whose specs were written at most this far apart count as applied together.
const APPLY_DURATION: DurationMs = DurationMs::secs(1);

/// Number of services of a namespace that are examined for one crash loop, which bounds the cost in a large namespace.
const NEIGHBORS_MAX: usize = 64;

/// Describes a replica that is still crashing after a grace period. Does not apply if there is no progress deadline.
pub(crate) fn crash_loop(state: &State, service: &Service, tally: &Tally<'_>, now: Timestamp) -> Option<String> {
    let spec = &service.spec;
    if spec.update.progress_deadline() == DurationMs::ZERO {
        return None;
    }
    let crashes = tally
        .replicas
        .iter()
        .filter_map(|replica| Some((last_crash(spec, replica)?, *replica)));
    let (crash, replica) = crashes.max_by_key(|(crash, _)| crash.at)?;
    if crash.at < crash_loop_due(state, service, now) {
        return None;
    }
    Some(describe_crash(state, replica, crash.restarts))
}

/// Describes a replica that keeps exiting soon after it starts, whatever the service's deadline and grace periods.
#[must_use]
pub fn crashing_replica(state: &State, service: &Service) -> Option<String> {
    state.replicas_of(service.id).find_map(|replica| {
        let crash = last_crash(&service.spec, replica)?;
        Some(describe_crash(state, replica, crash.restarts))
    })
}

fn describe_crash(state: &State, replica: &Replica, restarts: u32) -> String {
    let name = display_name(state, replica);
    let message = &replica.observed.message;
    let text = format!("{name} is in a crash loop, restarted {restarts} times: {message}");
    text.trim_end_matches(": ").to_string()
}

/// The last exit of a container that keeps crashing. The latest sorts last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Crash {
    at: Timestamp,
    restarts: u32,
}

impl Crash {
    /// Returns the crash of a container of `replica` that is down after several restarts and a brief run.
    fn of(replica: &Replica, started_at: Option<Timestamp>, exit: Option<Exit>, restarts: u32) -> Option<Self> {
        let started_at = started_at?;
        let at = exit?.at;
        let was_brief = replica.observed.ready_since.is_none() || at.since(started_at) < CRASH_LOOP_RUN_MAX;
        (started_at <= at && was_brief && restarts >= CRASH_LOOP_RESTARTS).then_some(Self { at, restarts })
    }
}

/// Returns the latest crash of a replica. Ignores main containers if an attempt limit handles their crashes, and the auxiliary
/// containers of a job.
fn last_crash(spec: &ServiceSpec, replica: &Replica) -> Option<Crash> {
    let observed = &replica.observed;
    if !replica.is_active() || observed.ready {
        return None;
    }
    let gives_up = spec.restart.max_attempts.is_some() && spec.restart.window == DurationMs::ZERO;
    let is_limited = gives_up || spec.job.backoff_limit.is_some();
    if observed.containers.is_empty() {
        return Crash::of(
            replica,
            observed.started_at.get(),
            *observed.last_exit,
            observed.restarts,
        )
        .filter(|_| !is_limited);
    }
    spec.template
        .long_running()
        .filter(|container| {
            if container.is_auxiliary() {
                !spec.mode.is_job()
            } else {
                !is_limited
            }
        })
        .filter_map(|container| observed.containers.iter().find(|status| status.name == container.name))
        .filter(|status| status.is_awaited())
        .filter_map(|status| Crash::of(replica, status.started_at, status.last_exit, status.restarts))
        .max()
}

/// Returns the time until which the service may keep crashing. It may be waiting for the services that were applied with
/// or after it, so the grace period begins once those have started.
fn crash_loop_due(state: &State, service: &Service, now: Timestamp) -> Timestamp {
    let spec = &service.spec;
    let neighbors = state.services_in(&service.namespace).take(NEIGHBORS_MAX);
    let others: Vec<&Service> = neighbors
        .filter(|other| is_applied_with_or_after(other, service))
        .collect();
    let started = others
        .iter()
        .chain([&service])
        .map(|service| last_starting(state, service, now));
    let minimum = match others
        .iter()
        .copied()
        .chain(dependencies(state, service))
        .any(|other| may_be_initializing(state, other, service))
    {
        true => CRASH_LOOP_DURATION_DEPENDENT,
        false => CRASH_LOOP_DURATION,
    };
    let checks = spec
        .containers()
        .filter_map(|container| container.healthcheck.as_deref());
    let start_period = checks.map(|check| check.start_period).max().unwrap_or_default();
    let grace = minimum.max(spec.update.monitor()).max(start_period);
    started.max().unwrap_or(service.updated_at).after(grace)
}

/// Whether `other` is another service that was applied together with `service`, or later. The runs of cron jobs are not applied.
fn is_applied_with_or_after(other: &Service, service: &Service) -> bool {
    other.id != service.id && other.owner.is_none() && other.updated_at.after(APPLY_DURATION) >= service.updated_at
}

/// Whether `other` may count as ready while `service` cannot use it yet. A check shows when it has initialized, and if it waits for
/// `service`, it does not run yet.
fn may_be_initializing(state: &State, other: &Service, service: &Service) -> bool {
    let is_waiting = other.spec.depends_on.contains_key(&service.name) && !has_run(state, other.id);
    let mut containers = other.spec.template.long_running();
    !is_waiting && !is_migration(state, other) && !containers.all(Container::has_readiness_check)
}

/// Returns when the service was last starting: it had a placed replica that had neither finished starting nor exited.
fn last_starting(state: &State, service: &Service, now: Timestamp) -> Timestamp {
    let must_complete = service.spec.mode.is_job() || is_migration(state, service);
    let mut latest = service.updated_at;
    for replica in state
        .replicas_of(service.id)
        .filter(|replica| replica.revision == service.revision)
    {
        let Some(assigned_at) = replica.assigned_at.get() else {
            continue;
        };
        let observed = &replica.observed;
        let is_first_run = replica.is_active() && observed.last_exit.is_none() && observed.last_restarted().is_none();
        let until = if observed.phase == Phase::Completed {
            observed.at
        } else if !is_first_run {
            assigned_at
        } else if must_complete {
            now
        } else {
            observed.ready_since.get().unwrap_or(now)
        };
        latest = latest.max(until);
    }
    latest
}

/// When a service misses its progress deadline, unless it makes progress first.
pub(crate) struct Deadline<'a> {
    pub(crate) at: Timestamp,
    /// The replica that is late first; `None` if the service has none.
    late: Option<&'a Replica>,
}

impl<'a> Deadline<'a> {
    /// A job only has to be scheduled by its deadline.
    pub(crate) fn of(service: &Service, tally: &Tally<'a>) -> Option<Self> {
        let deadline =
            Some(service.spec.update.progress_deadline()).filter(|deadline| *deadline != DurationMs::ZERO)?;
        if tally.has_no_node(service) {
            let at = service.updated_at.after(deadline);
            return Some(Self { at, late: None });
        }
        let waiting = tally.replicas.iter().filter(|replica| is_awaited(service, replica));
        let deadlines = waiting.map(|replica| Self {
            at: waiting_since(replica).max(service.updated_at).after(deadline),
            late: Some(*replica),
        });
        deadlines.min_by_key(|deadline| deadline.at)
    }

    pub(crate) fn describe(&self, state: &State, service: &Service) -> String {
        let deadline = service.spec.update.progress_deadline();
        let Some(late) = self.late else {
            return format!("has no replica after the progress deadline of {deadline}: {NO_ELIGIBLE_NODE}");
        };
        let unscheduled = late.explanation.as_ref().filter(|_| late.node.is_none());
        let reason = unscheduled.map_or(late.observed.message.as_str(), |reason| &reason.summary);
        let name = display_name(state, late);
        let text = format!("{name} is not ready after the progress deadline of {deadline}: {reason}");
        text.trim_end_matches(": ").to_string()
    }
}

/// Whether the replica has yet to get a node, or outside a job to become ready.
fn is_awaited(service: &Service, replica: &Replica) -> bool {
    replica.is_active() && (replica.node.is_none() || !(replica.is_ready() || service.spec.mode.is_job()))
}

/// Returns when the wait for a replica began. One that was ready before, and now restarts, has the whole deadline again.
fn waiting_since(replica: &Replica) -> Timestamp {
    let observed = &replica.observed;
    let restarted = observed.started_at.get().filter(|_| !observed.ready_since.is_none());
    restarted.or(replica.assigned_at.get()).unwrap_or(replica.created_at)
}

/// Whether a check, rather than the start of its process, made each container ready. A liveness probe does not.
fn is_probed(service: &Service, replica: &Replica) -> bool {
    let observed = &replica.observed;
    service.spec.template.long_running().all(|container| {
        let status = observed.containers.iter().find(|status| status.name == container.name);
        let health = status.map_or(observed.health, |status| status.health);
        // Without probes, a reported health is that of the image's health check.
        container.has_readiness_check() || (container.probes.is_default() && health != Health::None)
    })
}

/// Returns when the last replica without a probe or published port has run for the monitor period, as in Docker Swarm.
/// Until then, its start does not prove that it works.
pub(crate) fn unproven_until(service: &Service, tally: &Tally<'_>) -> Option<Timestamp> {
    let spec = &service.spec;
    if spec.update.limits().is_some() {
        let ready = tally.replicas.iter().filter(|replica| replica.is_ready());
        return ready.filter_map(|replica| available_at(spec, replica)).max();
    }
    if !spec.ports.is_empty() || !spec.ingress.is_empty() || spec.mode.is_job() {
        return None;
    }
    let started_at = tally
        .replicas
        .iter()
        .filter(|replica| replica.is_ready() && !is_probed(service, replica))
        .filter_map(|replica| replica.observed.last_started_at())
        .max()?;
    Some(started_at.after(spec.update.monitor()))
}

/// Returns when a running rollout completes, if it has replaced all replicas and only monitors the last batch.
pub(crate) fn rollout_monitored_until(service: &Service, tally: &Tally<'_>) -> Option<Timestamp> {
    let rollout = service.rollout.as_deref()?;
    let config = engine_of(&service.spec, rollout.kind).batches()?;
    let is_last =
        rollout.stage >= config.strategy.stages() && tally.is_settled(service) && rollout.awaited_trial().is_none();
    Some(rollout.batch_done_at.filter(|_| is_last)?.after(config.monitor))
}

/// Whether probes prove an update that is in its last monitor period. They do not if a failure would still roll it back,
/// or if its completion still closes ports.
pub(crate) fn is_proven(service: &Service, tally: &Tally<'_>) -> bool {
    let mut active = tally.replicas.iter().filter(|replica| replica.is_active()).peekable();
    let failure_action = service.spec.update.batches().map(|config| config.failure_action);
    service.rollout.as_deref().is_some_and(is_plain_update)
        && failure_action != Some(FailureAction::Rollback)
        && active.peek().is_some()
        && active.all(|replica| is_probed(service, replica))
}

/// Whether the rollout is an update without failures that closes no ports.
fn is_plain_update(rollout: &Rollout) -> bool {
    rollout.kind == RolloutKind::Update && rollout.retained.is_empty() && rollout.failed.is_empty()
}
