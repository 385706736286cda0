//! Assesses whether a service has converged, for `--wait`.

use std::collections::BTreeMap;

use gantry_model::object::{Replica, Rollout, RolloutKind, RolloutState, Service, Slot};
use gantry_model::phase::{Desired, Health, Phase};
use gantry_model::spec::{Mode, ServiceSpec};
use gantry_model::{DurationMs, NodeId, Timestamp, plural};
use gantry_reconcile::{Blocker, blocked, not_serving_reason};

use super::ps::short_name;
use super::rollout::awaits_promotion;

/// Consecutive rejections after which a slot counts as failed. The leader's backoff reaches the third attempt after 15
/// s.
const REJECTIONS_MAX: usize = 3;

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

/// Time allowed for the leader to create the replicas of a changed service, before which their absence is not reported.
const RECONCILE_TIME: DurationMs = DurationMs::secs(2);

const NO_ELIGIBLE_NODE: &str = "no active node satisfies its constraints";

/// Node names by id. The replicas of global services are named after their nodes.
pub type NodeNames = BTreeMap<NodeId, String>;

/// The rollout status of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RolloutStatus {
    /// A human-readable summary, such as `2/3 ready, 1 starting`.
    pub text: String,
    /// Whether the service has converged, is progressing or has failed.
    pub state: State,
    /// The remaining monitor period after convergence. Without a health check or a published port, starting does not
    /// prove that a program works.
    pub monitor_remaining: DurationMs,
}

/// The convergence state of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    /// The service is in its desired state.
    Converged,
    /// The service is still converging.
    Progressing,
    /// The service failed to converge, for the given reason.
    Failed(String),
}

#[derive(Debug, Default)]
struct Counts {
    ready: u32,
    completed: u32,
    failed: u32,
    pending: u32,
    preparing: u32,
    starting: u32,
    unready: u32,
    /// Still desired, but of another revision.
    old: u32,
    /// The old replicas that are serving traffic.
    old_ready: u32,
    /// Still running, but no longer desired.
    stopping: u32,
}

/// Assesses a service from its replicas at `now`. `expected` is the requested revision.
pub fn assess<'a>(
    service: &Service,
    replicas: impl Iterator<Item = &'a Replica>,
    expected: u32,
    now: Timestamp,
    nodes: &NodeNames,
) -> RolloutStatus {
    let replicas: Vec<&Replica> = replicas.collect();
    let counts = count(service, &replicas);
    let wanted = desired_count(service);
    let mut text = text(service, &counts, wanted);
    let state = match (
        blocked(service, replicas.iter().copied()),
        state(service, &counts, wanted, expected),
    ) {
        (Some((blocker, reason)), State::Progressing) => {
            text.push_str(&format!("; {}", reason.summary));
            match blocker {
                Blocker::Pending => State::Progressing,
                Blocker::Promotion => State::Converged,
                Blocker::Failed => State::Failed(reason.summary.clone()),
            }
        }
        (None, State::Progressing) => {
            if let Some(reason) = pending_reason(service, &replicas, now, nodes) {
                text.push_str(&format!("; {reason}"));
            }
            permanent_failure(service, &replicas, nodes).map_or(State::Progressing, State::Failed)
        }
        (_, state) => state,
    };
    let has_message = |replica: &&&Replica| replica.is_ready() && !replica.observed.message.is_empty();
    if let Some(replica) = replicas.iter().find(has_message) {
        text.push_str(&format!(
            "; {} {}",
            short_name(replica, nodes),
            replica.observed.message
        ));
    }
    let periods = replicas
        .iter()
        .map(|replica| remaining_monitor_period(service, replica, now));
    RolloutStatus {
        text,
        state,
        monitor_remaining: periods.max().unwrap_or_default(),
    }
}

/// Returns why the current revision is not ready yet, if known.
fn pending_reason(service: &Service, replicas: &[&Replica], now: Timestamp, nodes: &NodeNames) -> Option<String> {
    if has_no_node(service, replicas) && now >= service.updated_at.after(RECONCILE_TIME) {
        return Some(NO_ELIGIBLE_NODE.to_string());
    }
    let mut current = replicas
        .iter()
        .filter(|replica| replica.revision == service.revision && replica.is_active());
    current.find_map(|replica| {
        Some(format!(
            "{}: {}",
            short_name(replica, nodes),
            not_serving_reason(replica)?
        ))
    })
}

/// Returns whether the service is global and has no eligible node.
fn has_no_node(service: &Service, replicas: &[&Replica]) -> bool {
    let is_rolling = service.rollout.as_deref().is_some_and(Rollout::is_running);
    desired_count(service).is_none()
        && !service.deleting
        && !is_rolling
        && replicas.iter().all(|replica| replica.desired > Desired::Run)
}

/// Returns how long a service may keep crashing: the longest of the minimum crash loop duration, its monitor period and
/// its health checks' start periods.
fn crash_loop_grace(spec: &ServiceSpec, followed_count: usize) -> DurationMs {
    let minimum = if followed_count > 1 || !spec.depends_on.is_empty() {
        CRASH_LOOP_DURATION_DEPENDENT
    } else {
        CRASH_LOOP_DURATION
    };
    let checks = spec.containers().filter_map(|one| one.healthcheck.as_deref());
    let start_period = checks.map(|check| check.start_period).max().unwrap_or_default();
    minimum.max(spec.update.monitor).max(start_period)
}

/// Describes a replica that is still crashing after a grace period from `since`. `followed_count` is the number of
/// services being waited for, including this one. Does not apply if a running rollout or an attempt limit handles
/// crashes, or if there is no progress deadline.
pub fn crash_loop(
    service: &Service,
    replicas: &[&Replica],
    since: Timestamp,
    followed_count: usize,
    nodes: &NodeNames,
) -> Option<String> {
    let spec = &service.spec;
    let is_rolling = service.rollout.as_deref().is_some_and(Rollout::is_running);
    let gives_up = spec.restart.max_attempts.is_some() && spec.restart.window == DurationMs::ZERO;
    if is_rolling || gives_up || spec.job.backoff_limit.is_some() || spec.update.progress_deadline == DurationMs::ZERO {
        return None;
    }
    let due = since.after(crash_loop_grace(spec, followed_count));
    let is_looping = |replica: &&&Replica| {
        let observed = &replica.observed;
        let (Some(exit), Some(started_at)) = (*observed.last_exit, observed.started_at.get()) else {
            return false;
        };
        let is_down = replica.is_active() && !observed.ready && started_at <= exit.at;
        let was_brief = observed.ready_since.is_none() || exit.at.since(started_at) < CRASH_LOOP_RUN_MAX;
        is_down && was_brief && observed.restarts >= CRASH_LOOP_RESTARTS && exit.at >= due
    };
    let replica = replicas.iter().find(is_looping)?;
    let (name, restarts, message) = (
        short_name(replica, nodes),
        replica.observed.restarts,
        &replica.observed.message,
    );
    let text = format!("{name} is in a crash loop, restarted {restarts} times: {message}");
    Some(text.trim_end_matches(": ").to_string())
}

/// Describes the slots that will not recover: their restart policy is exhausted, or nodes keep rejecting their
/// replicas.
fn permanent_failure(service: &Service, replicas: &[&Replica], nodes: &NodeNames) -> Option<String> {
    // A running rollout handles failures itself.
    if service.rollout.as_deref().is_some_and(Rollout::is_running) {
        return None;
    }
    let mut slots: BTreeMap<Slot, Vec<&Replica>> = BTreeMap::new();
    for replica in replicas.iter().filter(|replica| replica.revision == service.revision) {
        slots.entry(replica.slot).or_default().push(replica);
    }
    let failed = slots.into_values().filter_map(|mut history| {
        history.sort_by_key(|replica| std::cmp::Reverse((replica.created_at, replica.id)));
        let last = history.first().copied().filter(|last| last.desired == Desired::Run)?;
        let rejections = history
            .iter()
            .take_while(|replica| replica.observed.phase == Phase::Rejected);
        let gave_up = last.observed.phase == Phase::Failed && !service.spec.mode.is_job();
        (gave_up || rejections.count() >= REJECTIONS_MAX).then_some(last)
    });
    let failed: Vec<&Replica> = failed.collect();
    let first = failed.first()?;
    let (count, name, message) = (failed.len(), short_name(first, nodes), &first.observed.message);
    Some(format!("{} failed; {name}: {message}", plural(count, "replica")))
}

/// Describes a replica that has not become ready within the service's progress deadline, counted from `since` at the earliest.
/// A job only has to be scheduled by then. A running rollout enforces the deadline itself.
pub fn overdue(
    service: &Service,
    replicas: &[&Replica],
    since: Timestamp,
    now: Timestamp,
    nodes: &NodeNames,
) -> Option<String> {
    let deadline = service.spec.update.progress_deadline;
    let is_rolling = service.rollout.as_deref().is_some_and(Rollout::is_running);
    if deadline == DurationMs::ZERO || is_rolling || blocked(service, replicas.iter().copied()).is_some() {
        return None;
    }
    if has_no_node(service, replicas) && now >= since.after(deadline) {
        return Some(format!(
            "has no replica after the progress deadline of {deadline}: {NO_ELIGIBLE_NODE}"
        ));
    }
    let is_late = |replica: &&&Replica| {
        let is_waiting = replica.node.is_none() || !(replica.is_ready() || service.spec.mode.is_job());
        let began = replica.assigned_at.get().unwrap_or(replica.created_at).max(since);
        replica.is_active() && is_waiting && now >= began.after(deadline)
    };
    let late = replicas.iter().find(is_late)?;
    let unscheduled = late.explanation.as_ref().filter(|_| late.node.is_none());
    let reason = unscheduled.map_or(late.observed.message.as_str(), |reason| &reason.summary);
    let text = format!(
        "{} is not ready after the progress deadline of {deadline}: {reason}",
        short_name(late, nodes)
    );
    Some(text.trim_end_matches(": ").to_string())
}

/// Returns the remaining monitor period, during which a failure after start counts, as in Docker Swarm.
fn remaining_monitor_period(service: &Service, replica: &Replica, now: Timestamp) -> DurationMs {
    let spec = &service.spec;
    let is_verified = !spec.ports.is_empty() || !spec.ingress.is_empty() || replica.observed.health != Health::None;
    let Some(since) = replica.observed.started_at.get().filter(|_| replica.is_ready()) else {
        return DurationMs::ZERO;
    };
    if is_verified || spec.mode.is_job() {
        return DurationMs::ZERO;
    }
    spec.update.monitor.saturating_sub(now.since(since))
}

/// Returns the desired replica count, or `None` if it depends on the number of eligible nodes.
fn desired_count(service: &Service) -> Option<u32> {
    match service.spec.mode {
        // The runs of a cron job are separate services.
        Mode::ReplicatedJob { .. } | Mode::GlobalJob if service.spec.cron.is_some() => Some(0),
        Mode::Replicated { replicas } => Some(replicas),
        Mode::ReplicatedJob { completions, .. } => Some(completions),
        Mode::Global | Mode::GlobalJob => None,
    }
}

fn count(service: &Service, replicas: &[&Replica]) -> Counts {
    let mut counts = Counts::default();
    let is_latest = |replica: &Replica| {
        let is_later = |one: &&Replica| one.slot == replica.slot && one.created_at > replica.created_at;
        !replicas.iter().any(is_later)
    };
    for replica in replicas {
        let ended = replica.observed.phase.is_terminal();
        if !ended && !replica.is_active() {
            counts.stopping += 1;
            continue;
        }
        if replica.revision != service.revision {
            counts.old += u32::from(!ended);
            counts.old_ready += u32::from(replica.is_endpoint());
            continue;
        }
        match replica.observed.phase {
            Phase::Pending => counts.pending += 1,
            Phase::Assigned | Phase::Preparing => counts.preparing += 1,
            Phase::Starting => counts.starting += 1,
            Phase::Running if replica.observed.ready => counts.ready += 1,
            Phase::Running => counts.unready += 1,
            // After a rollback, a slot has also kept the earlier run of this revision.
            Phase::Completed => counts.completed += u32::from(service.spec.mode.is_job() || is_latest(replica)),
            Phase::Failed | Phase::Rejected => {
                counts.failed += u32::from(replica.desired == Desired::Run && is_latest(replica));
            }
            Phase::Stopped | Phase::Lost => {}
        }
    }
    counts
}

impl Counts {
    const fn in_progress(&self) -> u32 {
        self.pending + self.preparing + self.starting + self.unready
    }
}

fn state(service: &Service, counts: &Counts, desired_count: Option<u32>, expected: u32) -> State {
    if !service.quarantine.is_empty() {
        return State::Failed(format!("quarantined: {}", service.quarantine));
    }
    if let Some(rollout) = &service.rollout {
        let reason = if rollout.message.is_empty() {
            "a replica failed"
        } else {
            rollout.message.as_str()
        };
        let rolled_back = rollout.kind == RolloutKind::Rollback && service.revision != expected;
        match rollout.state {
            RolloutState::Paused => return State::Failed(format!("the rollout is paused: {reason}")),
            RolloutState::Completed if rolled_back => {
                return State::Failed(format!("rolled back to revision {}: {reason}", rollout.to));
            }
            RolloutState::Running if awaits_promotion(service, rollout) => return State::Converged,
            RolloutState::Running => return State::Progressing,
            RolloutState::Completed | RolloutState::Superseded => {}
        }
    }
    let ended = service
        .job
        .ended
        .as_ref()
        .filter(|_| service.job.revision == service.revision);
    if let Some(failure) = ended.and_then(|end| end.failure.as_ref()) {
        return State::Failed(format!("the job failed: {failure}"));
    }
    if service.spec.mode.is_job() {
        return job_state(counts, desired_count);
    }
    // Completed replicas are not restarted.
    let done = counts.ready + counts.completed;
    let enough = match desired_count {
        Some(desired_count) => done >= desired_count,
        None => done > 0 && counts.failed == 0,
    };
    if enough && counts.in_progress() == 0 && counts.old + counts.stopping == 0 {
        State::Converged
    } else {
        State::Progressing
    }
}

fn job_state(counts: &Counts, desired_count: Option<u32>) -> State {
    let running = counts.ready + counts.in_progress();
    let enough = match desired_count {
        Some(desired_count) => counts.completed >= desired_count,
        None => counts.completed > 0,
    };
    // A failed replica may be retried, so only the leader decides that the job has failed.
    if enough && running == 0 {
        State::Converged
    } else {
        State::Progressing
    }
}

fn text(service: &Service, counts: &Counts, desired_count: Option<u32>) -> String {
    let job = service.spec.mode.is_job();
    let old_ready = if job { 0 } else { counts.old_ready };
    // A service that is not restarted, such as a migration, ends like a job.
    let has_finished = counts.ready + old_ready + counts.in_progress() == 0
        && counts.completed > 0
        && desired_count.is_none_or(|desired_count| counts.completed == desired_count);
    let counts_completions = job || has_finished;
    let (done, word) = if counts_completions {
        (counts.completed, "completed".to_string())
    } else if old_ready > 0 {
        (
            counts.ready + old_ready,
            format!("ready ({} new, {old_ready} old)", counts.ready),
        )
    } else {
        (counts.ready, "ready".to_string())
    };
    let mut parts = vec![match desired_count {
        Some(desired_count) => format!("{done}/{desired_count} {word}"),
        None => format!("{done} {word}"),
    }];
    let running = if job { counts.ready + counts.unready } else { 0 };
    let unready = if job { 0 } else { counts.unready };
    for (number, word) in [
        (running, "running"),
        (if counts_completions { 0 } else { counts.completed }, "completed"),
        (unready, "not ready yet"),
        (counts.starting, "starting"),
        (counts.preparing, "preparing"),
        (counts.pending, "pending"),
        (counts.failed, "failed"),
        (counts.old - old_ready, if job { "old" } else { "old and not ready" }),
        (counts.stopping, "stopping"),
    ] {
        if number > 0 {
            parts.push(format!("{number} {word}"));
        }
    }
    let rollout = service.rollout.as_deref().filter(|rollout| rollout.is_running());
    if let Some(rollout) = rollout {
        let word = match rollout.kind {
            RolloutKind::Update => "rolling out",
            RolloutKind::Rollback => "rolling back to",
        };
        parts.push(format!("{word} revision {}", rollout.to));
        if awaits_promotion(service, rollout) {
            let name = &service.name;
            parts.push(format!(
                "waiting for 'gantry service promote {name}' or 'gantry service abort {name}'"
            ));
        }
    }
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::phase::{Exit, Observed};
    use gantry_model::spec::{ContainerSpec, HealthCheck, PortMode, PortSpec, Protocol};
    use gantry_model::{Name, ReplicaId, ServiceId};
    use std::sync::Arc;

    fn name(text: &str) -> Name {
        Name::new(text).expect("a valid name")
    }

    pub fn service(mode: Mode, revision: u32) -> Service {
        let spec = ServiceSpec {
            mode,
            template: ContainerSpec::default().into(),
            placement: Default::default(),
            restart: Default::default(),
            update: Default::default(),
            rollback: Default::default(),
            endpoint_mode: Default::default(),
            balance: Default::default(),
            ports: Vec::new(),
            expose: Default::default(),
            networks: Default::default(),
            depends_on: Default::default(),
            labels: BTreeMap::new(),
            restart_generation: 0,
            ..ServiceSpec::default()
        };
        Service {
            id: ServiceId(1),
            namespace: name("shop"),
            name: name("web"),
            spec: Arc::new(spec),
            revision,
            networks: Default::default(),
            ports: Vec::new(),
            rollout: None,
            deleting: false,
            owner: None,
            job: Default::default(),
            certificates: Default::default(),
            quarantine: Default::default(),
            metadata: Default::default(),
            created_at: Timestamp(0),
            updated_at: Timestamp(0),
        }
    }

    fn replica(revision: u32, phase: Phase, ready: bool, desired: Desired) -> Replica {
        Replica {
            id: ReplicaId(1),
            service: ServiceId(1),
            namespace: name("shop"),
            service_name: name("web"),
            slot: Slot::Index(1),
            revision,
            node: None,
            address: None,
            desired,
            desired_reason: Default::default(),
            observed: Observed {
                phase,
                ready,
                message: if ready {
                    String::new().into()
                } else {
                    "exit code 1".into()
                },
                ..Observed::default()
            },
            explanation: None,
            created_at: Timestamp(0),
            assigned_at: Default::default(),
            desired_since: Default::default(),
            held: false,
            relocation: None,
        }
    }

    fn rollout(kind: RolloutKind, state: RolloutState, to: u32) -> Rollout {
        Rollout {
            state,
            message: "replica web.1 failed".to_string(),
            ..Rollout::new(1, to, kind, Timestamp(0))
        }
    }

    static NO_NODES: NodeNames = NodeNames::new();

    const REPLICATED: Mode = Mode::Replicated { replicas: 2 };

    #[test]
    fn service_converges_when_exactly_the_desired_replicas_are_ready() {
        let service = service(REPLICATED, 2);
        let ready = || replica(2, Phase::Running, true, Desired::Run);
        let all = [ready(), ready()];
        assert_eq!(
            assess(&service, all.iter(), 2, Timestamp(9_000), &NO_NODES).state,
            State::Converged
        );
        let mixed = [
            ready(),
            replica(2, Phase::Starting, false, Desired::Run),
            replica(1, Phase::Running, true, Desired::Run),
        ];
        let status = assess(&service, mixed.iter(), 2, Timestamp(9_000), &NO_NODES);
        assert_eq!(status.state, State::Progressing);
        assert_eq!(status.text, "2/2 ready (1 new, 1 old), 1 starting; web.1: exit code 1");
        let leaving = [ready(), ready(), replica(2, Phase::Running, false, Desired::Stop)];
        assert_eq!(
            assess(&service, leaving.iter(), 2, Timestamp(9_000), &NO_NODES).state,
            State::Progressing
        );
        let history = [ready(), ready(), replica(1, Phase::Failed, false, Desired::Stop)];
        assert_eq!(
            assess(&service, history.iter(), 2, Timestamp(9_000), &NO_NODES).state,
            State::Converged
        );
    }

    #[test]
    fn replica_without_health_check_or_port_has_a_monitor_period() {
        let mut service = service(REPLICATED, 2);
        let mut one = replica(2, Phase::Running, true, Desired::Run);
        one.observed.started_at = Timestamp(7_000).into();
        let status =
            |service: &Service, one: &Replica| assess(service, [one].into_iter(), 2, Timestamp(9_000), &NO_NODES);
        assert_eq!(status(&service, &one).monitor_remaining, DurationMs::secs(3));
        one.observed.health = Health::Healthy;
        assert_eq!(status(&service, &one).monitor_remaining, DurationMs::ZERO);
        one.observed.health = Health::None;
        one.observed.message = "is not listening on published port 80".into();
        Arc::make_mut(&mut service.spec).ports = vec![PortSpec {
            target: 80,
            published: None,
            published_last: None,
            protocol: Protocol::Tcp,
            mode: PortMode::Ingress,
            host_ip: None,
            interface: None,
            name: None,
        }];
        let status = status(&service, &one);
        assert_eq!(status.monitor_remaining, DurationMs::ZERO);
        assert!(status.text.contains("web.1 is not listening"), "{}", status.text);
    }

    #[test]
    fn service_scaled_to_zero_is_converged() {
        let service = service(Mode::Replicated { replicas: 0 }, 1);
        assert_eq!(
            assess(&service, [].iter(), 1, Timestamp(9_000), &NO_NODES).state,
            State::Converged
        );
    }

    #[test]
    fn paused_or_rolled_back_rollout_fails_with_a_reason() {
        let mut service = service(REPLICATED, 3);
        service.rollout = Some(Box::new(rollout(RolloutKind::Update, RolloutState::Paused, 3)));
        let paused = assess(&service, [].iter(), 3, Timestamp(9_000), &NO_NODES).state;
        assert_eq!(
            paused,
            State::Failed("the rollout is paused: replica web.1 failed".to_string())
        );
        service.rollout = Some(Box::new(rollout(RolloutKind::Rollback, RolloutState::Completed, 2)));
        service.revision = 2;
        let undone = assess(&service, [].iter(), 3, Timestamp(9_000), &NO_NODES).state;
        assert_eq!(
            undone,
            State::Failed("rolled back to revision 2: replica web.1 failed".to_string())
        );
        assert_eq!(
            assess(&service, [].iter(), 2, Timestamp(9_000), &NO_NODES).state,
            State::Progressing,
            "a requested rollback is not a failure"
        );
    }

    #[test]
    fn job_waits_for_completions_and_fails_when_the_leader_marks_it_failed() {
        let mut service = service(
            Mode::ReplicatedJob {
                completions: 1,
                parallelism: 1,
            },
            1,
        );
        let one = |phase| [replica(1, phase, phase == Phase::Running, Desired::Run)];
        assert_eq!(
            assess(&service, one(Phase::Running).iter(), 1, Timestamp(9_000), &NO_NODES).state,
            State::Progressing
        );
        let done = assess(&service, one(Phase::Completed).iter(), 1, Timestamp(9_000), &NO_NODES);
        assert_eq!((done.state, done.text.as_str()), (State::Converged, "1/1 completed"));
        let failed = one(Phase::Failed);
        assert_eq!(
            assess(&service, failed.iter(), 1, Timestamp(9_000), &NO_NODES).state,
            State::Progressing
        );
        service.job.revision = 1;
        service.job.ended = Some(Box::new(gantry_model::object::JobOutcome {
            at: Timestamp(5),
            failure: Some("it failed 2 times".to_string()),
        }));
        assert_eq!(
            assess(&service, failed.iter(), 1, Timestamp(9_000), &NO_NODES).state,
            State::Failed("the job failed: it failed 2 times".to_string())
        );
    }

    #[test]
    fn serving_old_replicas_count_as_ready() {
        let old = |ready| replica(1, Phase::Running, ready, Desired::Run);
        let text = |all: &[Replica]| assess(&service(REPLICATED, 2), all.iter(), 2, Timestamp(9_000), &NO_NODES).text;
        assert_eq!(text(&[old(true), old(true)]), "2/2 ready (0 new, 2 old)");
        assert_eq!(
            text(&[old(true), old(false)]),
            "1/2 ready (0 new, 1 old), 1 old and not ready"
        );
    }

    /// Returns a replica whose container ran for `ran` and exited at 60 s.
    fn crashed(restarts: u32, ran: DurationMs) -> Replica {
        let mut one = replica(1, Phase::Running, false, Desired::Run);
        one.observed.restarts = restarts;
        one.observed.ready_since = Timestamp(1).into();
        one.observed.started_at = Timestamp(60_000 - ran.0).into();
        let exit = Exit {
            code: 1,
            oom_killed: false,
            at: Timestamp(60_000),
        };
        one.observed.last_exit = Some(exit).into();
        one
    }

    #[test]
    fn crash_loop_fails_only_after_its_minimum_duration() {
        let service = service(REPLICATED, 1);
        let verdict = |replica: Replica, since| crash_loop(&service, &[&replica], Timestamp(since), 1, &NO_NODES);
        let short = DurationMs::secs(1);
        assert_eq!(
            verdict(crashed(3, short), 40_000).as_deref(),
            Some("web.1 is in a crash loop, restarted 3 times: exit code 1")
        );
        assert_eq!(
            verdict(crashed(3, short), 40_001),
            None,
            "its database may just have started"
        );
        assert_eq!(verdict(crashed(2, short), 0), None, "too few restarts");
        assert_eq!(verdict(crashed(3, DurationMs::secs(30)), 0), None, "it ran for a while");
    }

    #[test]
    fn crash_loop_allows_for_the_initialization_of_another_service() {
        let service = service(REPLICATED, 1);
        let replica = crashed(3, DurationMs::secs(1));
        assert_eq!(crash_loop(&service, &[&replica], Timestamp(0), 2, &NO_NODES), None);
        assert_eq!(crash_loop_grace(&service.spec, 2), DurationMs::secs(120));
    }

    #[test]
    fn crash_loop_allows_for_the_start_period() {
        let mut service = service(REPLICATED, 1);
        Arc::make_mut(&mut service.spec).template.containers[0].spec.healthcheck = Some(Box::new(HealthCheck {
            start_period: DurationMs::secs(50),
            ..HealthCheck::inherit_from_image()
        }));
        let replica = crashed(3, DurationMs::secs(1));
        let verdict = |since| crash_loop(&service, &[&replica], Timestamp(since), 1, &NO_NODES);
        assert!(verdict(10_000).is_some());
        assert_eq!(verdict(10_001), None);
    }

    #[test]
    fn global_service_without_an_eligible_node_misses_its_deadline() {
        let service = service(Mode::Global, 1);
        let due = Timestamp(0).after(service.spec.update.progress_deadline);
        assert_eq!(overdue(&service, &[], Timestamp(0), Timestamp(1), &NO_NODES), None);
        let reason = overdue(&service, &[], Timestamp(0), due, &NO_NODES).expect("it is overdue");
        assert!(reason.ends_with(NO_ELIGIBLE_NODE), "{reason}");
    }

    #[test]
    fn slot_that_completed_twice_counts_once() {
        let service = service(Mode::Replicated { replicas: 1 }, 1);
        let mut replicas = [Desired::Stop, Desired::Run].map(|desired| replica(1, Phase::Completed, false, desired));
        replicas[1].created_at = Timestamp(1);
        let status = assess(&service, replicas.iter(), 1, Timestamp(9_000), &NO_NODES);
        assert_eq!(status.text, "1/1 completed");
    }

    #[test]
    fn service_that_ran_to_completion_is_not_counted_as_unready() {
        let service = service(Mode::Replicated { replicas: 1 }, 1);
        let replicas = [replica(1, Phase::Completed, false, Desired::Run)];
        let status = assess(&service, replicas.iter(), 1, Timestamp(9_000), &NO_NODES);
        assert_eq!(
            (status.state, status.text.as_str()),
            (State::Converged, "1/1 completed")
        );
    }
}
