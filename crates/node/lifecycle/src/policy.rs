//! The parts of a spec that govern the lifecycle of containers and replicas.

use std::borrow::Cow;
use std::collections::BTreeSet;

use gantry_model::spec::{
    Container, ContainerSpec, ExitCodes, HealthCheck, HealthTest, Hooks, JoinKind, Probes, RestartCondition,
    RestartPolicy, ServiceSpec,
};
use gantry_model::{BoxedOrDefault, DurationMs, Name};
use serde::{Deserialize, Serialize};

/// The kubelet's `minimumGracePeriodInSeconds`.
const STOP_GRACE_MIN: DurationMs = DurationMs::secs(2);

/// The purpose of a container, which decides what follows its exit or a failed start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Must exit with status 0 before later containers start. Any other exit counts as a failed start.
    Init,
    /// Must have started before later containers start. Stops after the main containers.
    Sidecar,
    /// A main container of a service.
    Service,
    /// A main container of a job: exit status 0 means completion.
    Job,
    /// Starts once the container with this index is ready. Stops after the main containers, unless a user stops it alone.
    Dependent(usize),
    /// Added to a running replica. Runs once, and affects neither the replica's readiness nor its outcome.
    Ephemeral,
    /// Follows Docker's rules: a failed start is not retried, and an unhealthy container keeps running.
    Standalone,
}

impl Role {
    /// Returns whether the replica exists to run this container, and so ends with it.
    #[must_use]
    pub fn is_main(self) -> bool {
        matches!(self, Self::Service | Self::Job)
    }

    /// Returns whether the container supports the main containers for as long as they run.
    #[must_use]
    pub fn is_auxiliary(self) -> bool {
        matches!(self, Self::Sidecar | Self::Dependent(_))
    }
}

/// The lifecycle settings of one container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerPolicy {
    /// The container's purpose.
    pub role: Role,
    /// Whether a failed initial start (e.g. a failed init container) counts towards the job's backoff limit, as in
    /// Kubernetes. Otherwise the replica is rejected and rescheduled indefinitely.
    pub counts_starts: bool,
    /// Whether an init container runs once for its service, and so not again after a reboot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_once: bool,
    /// Whether a sidecar stops only after the sidecars that follow it. Its grace period begins with the replica's stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stops_in_turn: bool,
    /// Whether the other main containers run to their end after this one has failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fails_alone: bool,
    /// Whether the status lists the container even if it is the only one, when the replica's own fields cannot describe it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reports_details: bool,
    /// Whether the container keeps running when its health check fails.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_unhealthy: bool,
    /// Whether a dependent container needs only the start of the other one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starts_before_ready: bool,
    /// Whether the first health check runs only after an interval, without early ones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skips_early_checks: bool,
    /// Applied when the container exits on its own.
    pub restart: RestartPolicy,
    /// The exit codes after which it restarts. The condition of `restart` then applies only to failures without a code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarts_on: Option<Box<ExitCodes>>,
    /// Time from the beginning of a stop until SIGKILL.
    pub stop_grace: DurationMs,
    /// The least time between the stop signal and SIGKILL, unless `stop_grace` is zero. The shim ends a fenced container regardless.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_grace_min: Option<DurationMs>,
    /// The spec's health check, unmodified.
    pub health: Option<HealthCheck>,
    /// The probes. If any is set, no health check runs.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub probes: BoxedOrDefault<Probes>,
    /// The lifecycle hooks.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub hooks: BoxedOrDefault<Hooks>,
}

impl ContainerPolicy {
    /// Returns the policy of a container without probes and hooks.
    #[must_use]
    pub fn new(role: Role, spec: &ContainerSpec, restart: RestartPolicy) -> Self {
        Self {
            role,
            counts_starts: false,
            runs_once: false,
            stops_in_turn: false,
            fails_alone: false,
            reports_details: false,
            keeps_unhealthy: false,
            starts_before_ready: false,
            skips_early_checks: false,
            restart,
            restarts_on: None,
            stop_grace: spec.stop_grace(),
            stop_grace_min: None,
            health: spec.healthcheck.as_deref().cloned(),
            probes: BoxedOrDefault::default(),
            hooks: BoxedOrDefault::default(),
        }
    }

    /// Returns the policy for a failure that is not the container's own exit.
    pub(crate) fn after_interruption(&self) -> Self {
        let mut policy = self.clone();
        if self.restart.restarts_interrupted && self.restart.condition == RestartCondition::None {
            policy.restart.condition = RestartCondition::OnFailure;
        }
        policy
    }

    /// Returns the policy for an exit with this code.
    pub(crate) fn after_exit(&self, code: i32) -> Cow<'_, Self> {
        let condition = match &self.restarts_on {
            Some(codes) if codes.contains(code) => RestartCondition::Any,
            // A container that a probe has stopped has failed, even with the code 0.
            Some(_) if code != 0 => RestartCondition::None,
            Some(_) | None => return Cow::Borrowed(self),
        };
        let mut policy = self.clone();
        policy.restart.condition = condition;
        Cow::Owned(policy)
    }

    /// Returns whether a successful exit is final, regardless of the restart condition.
    pub(crate) fn completes_on_success(&self) -> bool {
        let has_rule = self.restarts_on.as_ref().is_some_and(|codes| codes.contains(0));
        self.role == Role::Init || (self.role == Role::Job && !has_rule)
    }

    /// Returns the health check to run, given that of the image.
    pub(crate) fn health_check(&self, image: Option<HealthCheck>) -> Option<HealthCheck> {
        let is_checked = self.role != Role::Init && self.probes.is_default();
        effective_health(self.health.clone(), image).filter(|_| is_checked)
    }
}

/// One container of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// Its name in the template.
    pub name: Name,
    /// Its settings.
    pub policy: ContainerPolicy,
}

impl Member {
    /// Returns the member for an ephemeral container.
    #[must_use]
    pub fn ephemeral(container: &Container) -> Self {
        let restart = RestartPolicy {
            condition: RestartCondition::None,
            ..RestartPolicy::default()
        };
        Self {
            name: container.name.clone(),
            policy: ContainerPolicy::new(Role::Ephemeral, &container.spec, restart),
        }
    }
}

/// The lifecycle settings of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// The template's init containers followed by its containers, and then the ephemeral ones. Events and actions refer to them by index.
    pub members: Vec<Member>,
    /// How long a stop is delayed for active connections.
    pub drain_timeout: DurationMs,
    /// The TCP ports on which the replica must listen to be ready, unless its first container has a check for that.
    pub ports: BTreeSet<u16>,
    /// Set for a member of a replicated database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Box<gantry_model::spec::Replication>>,
}

impl Policy {
    /// Derives the policy from a spec.
    #[must_use]
    pub fn of(spec: &ServiceSpec, ports: BTreeSet<u16>) -> Self {
        let template = &spec.template;
        let init = template.init_containers.iter().map(|container| {
            let role = if container.sidecar { Role::Sidecar } else { Role::Init };
            member(spec, container, role)
        });
        let main = if spec.mode.is_job() { Role::Job } else { Role::Service };
        let others = template.containers.iter().map(|container| {
            let is_dependency = |other: &Container| Some(&other.name) == container.start_after.as_ref();
            let dependency = template.containers.iter().position(is_dependency);
            let role = dependency.map_or(main, |index| Role::Dependent(template.init_containers.len() + index));
            member(spec, container, role)
        });
        Self {
            members: init.chain(others).collect(),
            drain_timeout: template.drain_timeout(),
            ports,
            replication: template.replication.clone(),
        }
    }
}

fn member(spec: &ServiceSpec, container: &Container, role: Role) -> Member {
    let mut policy = ContainerPolicy {
        keeps_unhealthy: container.keeps_unhealthy,
        starts_before_ready: container.starts_before_ready,
        probes: container.probes.clone(),
        hooks: container.hooks.clone(),
        ..ContainerPolicy::new(role, &container.spec, RestartPolicy::default())
    };
    if !role.is_auxiliary() {
        let limit = spec.job.backoff_limit.filter(|_| spec.mode.is_job());
        policy.counts_starts = limit.is_some();
        policy.restart = spec.restart.clone().into_inner();
        policy.restart.restarts_interrupted &= !spec.mode.is_job() && !container.runs_once;
        if let Some(codes) = &container.restarts_on {
            policy.restarts_on = Some(codes.clone());
            policy.restart.condition = match codes.is_inverted {
                true => RestartCondition::OnFailure,
                false => RestartCondition::None,
            };
        }
        // The kernel kills a container with the PID namespace that it has joined, which looks like an exit of its own.
        if container.joins.iter().any(|join| join.kind == JoinKind::Pid) {
            policy = policy.after_interruption();
        }
        if let Some(limit) = limit
            && !spec.has_free_restarts()
            && policy.restart.max_attempts.is_none_or(|own| own >= limit)
        {
            // Enforce the limit locally: the leader would learn of the final failure too late to prevent another
            // restart.
            policy.restart.max_attempts = Some(limit);
            policy.restart.window = DurationMs::ZERO;
        }
    } else if let Some(condition) = container.restart_condition {
        policy.restart.condition = condition;
        policy.restart.restarts_interrupted = true;
    } else if spec.restart.is_first_immediate {
        policy.restart = RestartPolicy {
            condition: RestartCondition::Any,
            max_attempts: None,
            ..spec.restart.clone().into_inner()
        };
    }
    // It may be a migration, so its failure fails the replica until a user tries again.
    if container.runs_once {
        policy.runs_once = true;
        policy.counts_starts = true;
        policy.restart.condition = RestartCondition::None;
    }
    policy.counts_starts |= spec.behavior.retries_starts_in_place();
    policy.stops_in_turn = role == Role::Sidecar && spec.behavior.sidecars_stop_in_turn();
    let may_stay_failed = match &policy.restarts_on {
        Some(codes) => !codes.is_inverted || codes.codes.iter().any(|code| *code != 0),
        None => policy.restart.condition == RestartCondition::None,
    };
    policy.fails_alone = role.is_main() && spec.behavior.containers_fail_alone() && may_stay_failed;
    policy.reports_details = spec.behavior.reports_each_container();
    policy.stop_grace_min = spec.behavior.extends_grace_period().then_some(STOP_GRACE_MIN);
    if role == Role::Init {
        // The time that fencing allows for a shutdown does not include init containers.
        policy.stop_grace = match spec.behavior.init_containers_stop_gracefully() {
            true => policy.stop_grace.min(spec.shutdown_time()),
            false => DurationMs::ZERO,
        };
    }
    Member {
        name: container.name.clone(),
        policy,
    }
}

/// Returns the health check to run: the spec's if it has one, otherwise the image's with the spec's timings. Returns
/// `None` if the effective check is disabled. Zero values mean Docker's defaults, as in an image config.
fn effective_health(spec: Option<HealthCheck>, image: Option<HealthCheck>) -> Option<HealthCheck> {
    let check = match spec {
        Some(times) if times.test == HealthTest::Image => with_fallback(times, image?),
        spec => spec.or(image)?,
    };
    if check.test == HealthTest::Disabled {
        return None;
    }
    Some(with_fallback(check, HealthCheck::with_defaults(HealthTest::Disabled)))
}

/// Fills the unset fields of `check` from `other`.
fn with_fallback(check: HealthCheck, other: HealthCheck) -> HealthCheck {
    let or = |value: DurationMs, other: DurationMs| if value == DurationMs::ZERO { other } else { value };
    HealthCheck {
        test: if check.test == HealthTest::Image {
            other.test
        } else {
            check.test
        },
        interval: or(check.interval, other.interval),
        timeout: or(check.timeout, other.timeout),
        retries: if check.retries == 0 {
            other.retries
        } else {
            check.retries
        },
        start_period: or(check.start_period, other.start_period),
        start_interval: or(check.start_interval, other.start_interval),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::spec::Mode;

    #[test]
    fn job_restarts_are_capped_by_the_backoff_limit() {
        let policy = |own, limit, mode| {
            let mut spec = ServiceSpec {
                mode,
                ..ServiceSpec::default()
            };
            spec.job.backoff_limit = limit;
            spec.restart.max_attempts = own;
            Policy::of(&spec, BTreeSet::new()).members[0]
                .policy
                .restart
                .max_attempts
        };
        let job = Mode::ReplicatedJob {
            completions: 1,
            parallelism: 1,
        };
        assert_eq!(policy(None, Some(0), job), Some(0));
        assert_eq!(policy(Some(1), Some(3), job), Some(1));
        assert_eq!(policy(Some(5), Some(3), job), Some(3));
        assert_eq!(policy(None, None, job), None);
        assert_eq!(policy(None, Some(3), Mode::Global), None);
    }

    #[test]
    fn timings_without_a_test_override_the_image_check() {
        let image = HealthCheck {
            retries: 7,
            timeout: DurationMs::ZERO,
            ..HealthCheck::with_defaults(HealthTest::Shell("true".into()))
        };
        let times = HealthCheck {
            interval: DurationMs(500),
            ..HealthCheck::inherit_from_image()
        };
        let expected = HealthCheck {
            interval: DurationMs(500),
            retries: 7,
            ..HealthCheck::with_defaults(HealthTest::Shell("true".into()))
        };
        assert_eq!(effective_health(Some(times.clone()), Some(image)), Some(expected));
        assert_eq!(effective_health(Some(times.clone()), None), None);
        let disabled = HealthCheck::with_defaults(HealthTest::Disabled);
        assert_eq!(effective_health(Some(times), Some(disabled)), None);
    }
}
