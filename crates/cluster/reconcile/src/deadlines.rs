//! The parts of a service's status that depend on the time: crash loops, the progress deadline and the monitor period.

use gantry_model::object::{Replica, Rollout, RolloutKind, Service};
use gantry_model::phase::{Exit, Health, Phase};
use gantry_model::spec::{Container, FailureAction, ServiceSpec};
use gantry_model::{DurationMs, Timestamp};
use gantry_state::State;

use crate::depends::{dependencies, has_run, is_migration};
use crate::names::display_name;
use crate::strategy::{available_at, engine_of};
use crate::tally::Tally;
use crate::verdict::NO_ELIGIBLE_NODE;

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
    let ((at, restarts), replica) = crashes.max_by_key(|((at, _), _)| *at)?;
    if at < crash_loop_due(state, service, now) {
        return None;
    }
    Some(describe_crash(state, replica, restarts))
}

/// Describes a replica that keeps exiting soon after it starts, whatever the service's deadline and grace periods.
#[must_use]
pub fn crashing_replica(state: &State, service: &Service) -> Option<String> {
    state.replicas_of(service.id).find_map(|replica| {
        let (_, restarts) = last_crash(&service.spec, replica)?;
        Some(describe_crash(state, replica, restarts))
    })
}

fn describe_crash(state: &State, replica: &Replica, restarts: u32) -> String {
    let name = display_name(state, replica);
    let message = &replica.observed.message;
    let text = format!("{name} is in a crash loop, restarted {restarts} times: {message}");
    text.trim_end_matches(": ").to_string()
}

/// Returns the exit time and restart count of a container that is down after several restarts and a brief run. Ignores
/// main containers if an attempt limit handles their crashes, and the auxiliary containers of a job.
fn last_crash(spec: &ServiceSpec, replica: &Replica) -> Option<(Timestamp, u32)> {
    let observed = &replica.observed;
    if !replica.is_active() || observed.ready {
        return None;
    }
    let gives_up = spec.restart.max_attempts.is_some() && spec.restart.window == DurationMs::ZERO;
    let is_limited = gives_up || spec.job.backoff_limit.is_some();
    let crash = |started_at: Option<Timestamp>, exit: Option<Exit>, restarts: u32| {
        let started_at = started_at?;
        let at = exit?.at;
        let was_brief = observed.ready_since.is_none() || at.since(started_at) < CRASH_LOOP_RUN_MAX;
        (started_at <= at && was_brief && restarts >= CRASH_LOOP_RESTARTS).then_some((at, restarts))
    };
    if observed.containers.is_empty() {
        return crash(observed.started_at.get(), *observed.last_exit, observed.restarts).filter(|_| !is_limited);
    }
    let is_watched = |container: &&Container| {
        if container.is_auxiliary() {
            !spec.mode.is_job()
        } else {
            !is_limited
        }
    };
    let watched = spec.template.long_running().filter(is_watched);
    let statuses =
        watched.filter_map(|container| observed.containers.iter().find(|status| status.name == container.name));
    let down = statuses.filter(|status| status.is_awaited());
    down.filter_map(|status| crash(status.started_at, status.last_exit, status.restarts))
        .max()
}

/// Returns the time until which the service may keep crashing. It may be waiting for the services that were applied with
/// or after it, so the grace period begins once those have started.
fn crash_loop_due(state: &State, service: &Service, now: Timestamp) -> Timestamp {
    let spec = &service.spec;
    let is_recent =
        |other: &&Service| other.owner.is_none() && other.updated_at.after(APPLY_DURATION) >= service.updated_at;
    let neighbors = state.services_in(&service.namespace).take(NEIGHBORS_MAX);
    let others: Vec<&Service> = neighbors
        .filter(is_recent)
        .filter(|other| other.id != service.id)
        .collect();
    let started = others
        .iter()
        .chain([&service])
        .map(|service| last_starting(state, service, now));
    // A check shows when a service has initialized, and one that waits for a dependency does not run yet.
    let may_initialize = |other: &Service| {
        let is_waiting = other.spec.depends_on.contains_key(&service.name) && !has_run(state, other.id);
        let mut containers = other.spec.template.long_running();
        !is_waiting && !is_migration(state, other) && !containers.all(Container::has_readiness_check)
    };
    let minimum = match others
        .iter()
        .copied()
        .chain(dependencies(state, service))
        .any(may_initialize)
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

/// Returns when the service was last starting: it had a placed replica that had neither finished starting nor exited.
fn last_starting(state: &State, service: &Service, now: Timestamp) -> Timestamp {
    let must_complete = service.spec.mode.is_job() || is_migration(state, service);
    let until = |replica: &Replica| {
        let observed = &replica.observed;
        let assigned_at = replica.assigned_at.get()?;
        let is_fresh = replica.is_active() && observed.last_exit.is_none() && observed.last_restarted().is_none();
        Some(match (observed.phase, is_fresh) {
            (Phase::Completed, _) => observed.at,
            (_, true) if !must_complete => observed.ready_since.get().unwrap_or(now),
            (_, true) => now,
            (_, false) => assigned_at,
        })
    };
    let current = state
        .replicas_of(service.id)
        .filter(|replica| replica.revision == service.revision);
    current.filter_map(until).fold(service.updated_at, Timestamp::max)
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
        let is_waiting = |replica: &&Replica| {
            replica.is_active() && (replica.node.is_none() || !(replica.is_ready() || service.spec.mode.is_job()))
        };
        let due = |replica: &'a Replica| {
            // A replica that was ready before, and now restarts, has the whole deadline again.
            let restarted = replica
                .observed
                .started_at
                .get()
                .filter(|_| !replica.observed.ready_since.is_none());
            let began = restarted.or(replica.assigned_at.get()).unwrap_or(replica.created_at);
            Self {
                at: began.max(service.updated_at).after(deadline),
                late: Some(replica),
            }
        };
        let waiting = tally.replicas.iter().copied().filter(is_waiting);
        waiting.map(due).min_by_key(|deadline| deadline.at)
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
    let is_unproven = |replica: &&&Replica| replica.is_ready() && !is_probed(service, replica);
    let unproven = tally.replicas.iter().filter(is_unproven);
    let started_at = unproven
        .filter_map(|replica| replica.observed.last_started_at())
        .max()?;
    Some(started_at.after(spec.update.monitor()))
}

/// Returns when a running rollout completes, if it has replaced all replicas and only monitors the last batch.
pub(crate) fn rollout_monitored_until(service: &Service, tally: &Tally<'_>) -> Option<Timestamp> {
    let rollout = service.rollout.as_deref()?;
    let config = engine_of(&service.spec, rollout.kind).batches()?;
    let is_last = rollout.stage >= config.strategy.stages() && tally.is_settled(service);
    Some(rollout.batch_done_at.filter(|_| is_last)?.after(config.monitor))
}

/// Whether probes prove an update that is in its last monitor period. They do not if a failure would still roll it back,
/// or if its completion still closes ports.
pub(crate) fn is_proven(service: &Service, tally: &Tally<'_>) -> bool {
    let is_plain = |rollout: &Rollout| {
        rollout.kind == RolloutKind::Update && rollout.retained.is_empty() && rollout.failed.is_empty()
    };
    let mut active = tally.replicas.iter().filter(|replica| replica.is_active()).peekable();
    let failure_action = service.spec.update.batches().map(|config| config.failure_action);
    service.rollout.as_deref().is_some_and(is_plain)
        && failure_action != Some(FailureAction::Rollback)
        && active.peek().is_some()
        && active.all(|replica| is_probed(service, replica))
}
