//! `depends_on`: the order in which services start, update and are deleted.
//!
//! **Invariant:** the first replica of a service, and the first replica of each later revision, is placed only when the conditions hold
//! for the current revisions of its dependencies. `compose restart` does not wait for a dependency that only has to start.
//! **Invariant:** a revision that has started is never blocked again, so a failing dependency delays no replacement.
//! **Invariant:** a rollback waits only for jobs. What is not restarted also waits for the dependencies that are restored with it.

use std::collections::BTreeSet;

use gantry_model::explain::{Blocker, Explanation, WaitReason};
use gantry_model::object::{Replica, Rollout, RolloutKind, RolloutState, Service, Slot, Suspension};
use gantry_model::phase::{Desired, Health, Phase};
use gantry_model::spec::{Dependency, DependencyCondition, Mode, RestartCondition};
use gantry_model::{Hint, Name, ServiceId, hint};
use gantry_state::State;

use crate::remedies;
use crate::requirements::blocker::blocked;
use crate::requirements::{desired, predecessor, retry, strategy, undone};
use crate::scaling::waking;
use crate::storage::pod_claims;

/// Restarts without ever becoming healthy after which a dependency counts as failed; Docker's default for health check retries.
const RESTARTS_UNHEALTHY_MAX: u32 = 3;

/// The services that may wait for `service`, and the cron job it is a run of: to be reconciled when it or its replicas change.
#[must_use]
pub fn dependants(state: &State, service: ServiceId) -> Vec<ServiceId> {
    let Some(service) = state.service(service) else {
        return Vec::new();
    };
    let waiting = state.dependents_of(&service.namespace, &service.name);
    let stop_later =
        (is_stopped(service) || service.is_undone() || service.deleting).then(|| dependencies(state, service));
    let waiting = waiting.chain(stop_later.into_iter().flatten());
    let waiting = waiting.chain(predecessor::successors(state, service));
    waiting.map(|other| other.id).chain(owner(state, service)).collect()
}

/// Whether `service` is not a job, but runs to completion for a service that waits for it. A rollback runs it again.
#[must_use]
pub fn is_migration(state: &State, service: &Service) -> bool {
    let spec = &service.spec;
    let may_complete = spec.restart.condition != RestartCondition::Any && !spec.mode.is_job();
    may_complete
        && state.dependents_of(&service.namespace, &service.name).any(|other| {
            let dependency = other.spec.depends_on.get(&service.name);
            dependency.is_some_and(|on| on.condition == DependencyCondition::CompletedSuccessfully)
        })
}

/// The existing services that `service` depends on. Reconcile them once it is deleted, because their deletion waits for
/// it.
pub fn dependencies<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Service> {
    let names = service.spec.depends_on.keys();
    names.filter_map(|name| state.service_named(&service.namespace, name))
}

/// A service that is being deleted and must be gone before `service` is. Members of a dependency cycle do not wait for each other.
pub(crate) fn deleted_first<'a>(state: &'a State, service: &'a Service) -> Option<&'a Service> {
    goes_first(state, service, |service| service.deleting)
}

/// Like [`deleted_first`], for one that must exit before `service` stops: it still runs, or waits for a dependant of its own.
pub(crate) fn exits_first<'a>(state: &'a State, service: &'a Service) -> Option<&'a Service> {
    goes_first(state, service, |service| {
        let mut dependants = state.dependents_of(&service.namespace, &service.name);
        service.deleting
            && (state.replicas_of(service.id).any(Replica::holds_resources) || dependants.any(|other| other.deleting))
    })
}

/// A dependant that is stopped and must exit before `service` stops, or through which such a one depends on it.
pub(crate) fn stopped_first<'a>(state: &'a State, service: &'a Service) -> Option<&'a Service> {
    goes_first(state, service, |dependant| {
        let mut seen = BTreeSet::from([service.id, dependant.id]);
        let mut queue = Vec::from_iter(state.service(dependant.id));
        while let Some(next) = queue.pop() {
            if is_stopped(next) && runs_on_ready_node(state, next) {
                return true;
            }
            let further = state.dependents_of(&next.namespace, &next.name);
            queue.extend(further.filter(|other| seen.insert(other.id)));
        }
        false
    })
}

fn runs_on_ready_node(state: &State, service: &Service) -> bool {
    let mut running = state
        .replicas_of(service.id)
        .filter(|replica| replica.holds_resources());
    running.any(|replica| replica.node.is_some_and(|node| state.is_ready(node)))
}

fn is_stopped(service: &Service) -> bool {
    service.suspension == Some(Suspension::Stopped)
}

/// A dependant that is ending, and that `service` does not itself depend on.
fn goes_first<'a>(state: &'a State, service: &'a Service, is_ending: impl Fn(&Service) -> bool) -> Option<&'a Service> {
    let dependants = state.dependents_of(&service.namespace, &service.name);
    let mut dependants = dependants.filter(|dependant| is_ending(dependant)).peekable();
    dependants.peek()?;
    let mut needed = BTreeSet::from([service.id]);
    let mut queue = vec![service];
    while let Some(next) = queue.pop() {
        queue.extend(dependencies(state, next).filter(|dependency| needed.insert(dependency.id)));
    }
    dependants.find(|dependant| !needed.contains(&dependant.id))
}

/// A service whose running update replaces the last revision that depends on `service`, as after `apply --prune`.
pub(crate) fn updated_first<'a>(state: &'a State, service: &'a Service) -> Option<&'a Service> {
    state
        .services_in(&service.namespace)
        .find(|dependant| is_dropping_dependency(state, dependant, &service.name))
}

/// Whether a rollout is advancing from a revision that depends on the named service to one that does not.
fn is_dropping_dependency(state: &State, dependant: &Service, name: &Name) -> bool {
    let rollout = dependant.rollout.as_deref();
    let advancing = rollout.filter(|rollout| rollout.is_running() && rollout.blocked.is_none());
    let from = advancing.and_then(|rollout| state.revision_of(dependant.id, rollout.from));
    from.is_some_and(|from| from.spec.depends_on.contains_key(name))
        && !dependant.spec.depends_on.contains_key(name)
        && !dependant.deleting
        && strategy::awaiting_promotion(dependant).is_none()
}

/// Returns what blocks new replicas of the current revision, if anything. Until a service [`has_run`], this applies to
/// all revisions.
pub(crate) fn gate(state: &State, service: &Service) -> Option<Explanation> {
    if service.spec.image_pull.pending {
        return pull_gate(service);
    }
    if let Some(gate) = pod_claims::service_gate(state, service) {
        return Some(gate);
    }
    if predecessor::has_identity(service)
        && !has_run(state, service.id)
        && let Some(gate) = predecessor::gate(state, service)
    {
        return Some(gate);
    }
    let rollout = service.rollout.as_deref();
    if let Some(rollback) = rollout.filter(|rollout| rollout.kind == RolloutKind::Rollback)
        && has_run(state, service.id)
    {
        return rollback_gate(state, service, rollback);
    }
    if service.spec.depends_on.is_empty() {
        return None;
    }
    let is_update = has_run(state, service.id);
    if is_update && placed_replicas(state, service).next().is_some() {
        return None;
    }
    let check = Check {
        state,
        service,
        is_update,
        is_resumed: false,
    };
    // Compose restarts all containers at once. In turns, Sentinel would see its master without a replica, and reconfigure both.
    let is_restart = is_update && is_compose_restart(state, service);
    explain_unmet(&check, |_, dependency| {
        !is_restart || dependency.restart || dependency.condition != DependencyCondition::Started
    })
}

/// Whether `compose restart` has created the current revision.
fn is_compose_restart(state: &State, service: &Service) -> bool {
    let revision = state.revision_of(service.id, service.revision);
    service.metadata.continuing_revision == Some(service.revision)
        && revision.is_some_and(|revision| revision.cause == "restart")
}

/// Iterates over the replicas of the current revision that have had a node.
fn placed_replicas<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Replica> {
    state
        .replicas_of(service.id)
        .filter(|replica| replica.revision == service.revision && replica.node.is_some())
}

/// Returns what a requested rollback waits for before its first replica, if anything.
fn rollback_gate(state: &State, service: &Service, rollback: &Rollout) -> Option<Explanation> {
    // The rollout of a job ends before its replicas start.
    let is_open = rollback.message.is_empty() && (rollback.is_running() || service.spec.mode.is_job());
    let mut placed = placed_replicas(state, service);
    if !is_open || placed.any(|replica| replica.is_active() || replica.created_at >= rollback.started_at) {
        return None;
    }
    // Such a replica gets no second attempt if it starts too early.
    let spec = &service.spec;
    let starts_once =
        spec.mode.is_job() || spec.restart.condition == RestartCondition::None || is_migration(state, service);
    let check = Check {
        state,
        service,
        is_update: true,
        is_resumed: false,
    };
    undone::gate(state, service).or_else(|| {
        explain_unmet(&check, |name, dependency| {
            let other = state.service_named(&service.namespace, name);
            (starts_once || dependency.condition == DependencyCondition::CompletedSuccessfully)
                && other.is_some_and(|other| is_restored_with(other, rollback))
        })
    })
}

/// Whether a service was restored by the same rollback of a project, which writes its services with one time.
fn is_restored_with(other: &Service, rollback: &Rollout) -> bool {
    match other.rollout.as_deref() {
        Some(rollout) => rollout.kind == RolloutKind::Rollback && rollout.started_at == rollback.started_at,
        None => other.created_at == rollback.started_at,
    }
}

/// Returns what keeps a service that was stopped or asleep from starting again, if anything.
pub(crate) fn start_gate(state: &State, service: &Service) -> Option<Explanation> {
    let check = Check {
        state,
        service,
        is_update: true,
        is_resumed: true,
    };
    if !waking::is_waking(state, service) {
        return gate(state, service).or_else(|| explain_unmet(&check, |_, _| true));
    }
    // Had it stayed awake, neither a new revision nor a failed dependency would have stopped it. It waits only for those that are starting.
    explain_unmet(&check, |name, dependency| check.is_starting(name, dependency))
}

fn explain_unmet(check: &Check<'_>, is_awaited: impl Fn(&Name, &Dependency) -> bool) -> Option<Explanation> {
    let dependencies = check.service.spec.depends_on.iter();
    let dependencies = dependencies.filter(|&(name, on)| is_awaited(name, on));
    let unmet: Vec<Unmet> = dependencies.filter_map(|(name, on)| check.unmet(name, on)).collect();
    let worst = unmet
        .iter()
        .min_by_key(|dependency| std::cmp::Reverse(dependency.blocker))?;
    let reasons: Vec<&str> = unmet.iter().map(|dependency| dependency.reason.as_str()).collect();
    let summary = match worst.blocker {
        Blocker::Failed => worst.reason.clone(),
        Blocker::Pending | Blocker::Promotion => format!("waiting for {}", reasons.join(", ")),
    };
    Some(Explanation::new(
        WaitReason::Service(worst.blocker),
        summary,
        worst.hint.clone(),
    ))
}

/// Explains that a revision waits for its images.
fn pull_gate(service: &Service) -> Option<Explanation> {
    let (blocker, hint) = match service.pull.failed {
        true => (
            Blocker::Failed,
            "check the image name, or build or load the image, then apply again; \
             if it is private, run `gantry login` and apply with --with-registry-auth",
        ),
        false => (Blocker::Pending, ""),
    };
    // Transient errors are left out, or every attempt would rewrite every pending replica.
    let summary = match blocker {
        Blocker::Failed => service.describe_pull()?,
        Blocker::Pending | Blocker::Promotion => format!("waiting for image {}", service.next_pull()?),
    };
    Some(Explanation::new(WaitReason::Image(blocker), summary, hint))
}

/// Returns a dependant that needs `service` for a first start still to come. Every run of a cron job is a first start.
pub(crate) fn unstarted_dependant<'a>(state: &'a State, service: &Service) -> Option<&'a Service> {
    let mut dependants = state.dependents_of(&service.namespace, &service.name);
    dependants.find(|dependant| requires(dependant, &service.name) && has_yet_to_start(state, dependant))
}

fn requires(dependant: &Service, name: &Name) -> bool {
    let dependency = dependant.spec.depends_on.get(name);
    dependency.is_some_and(|dependency| dependency.required)
}

fn has_yet_to_start(state: &State, service: &Service) -> bool {
    !service.deleting && service.job.ended.is_none() && !has_run(state, service.id)
}

/// Whether a replica of any revision has started.
pub(crate) fn has_run(state: &State, service: ServiceId) -> bool {
    let mut reports = state.replicas_of(service).map(|replica| &replica.observed);
    reports.any(|observed| observed.started_at.is_some() || matches!(observed.phase, Phase::Running | Phase::Completed))
}

struct Unmet {
    blocker: Blocker,
    reason: String,
    hint: Hint,
}

/// Evaluates the dependencies of one service.
struct Check<'a> {
    state: &'a State,
    service: &'a Service,
    /// An earlier revision of the service has run.
    is_update: bool,
    /// The service starts again after a stop.
    is_resumed: bool,
}

impl Check<'_> {
    fn unmet(&self, name: &Name, dependency: &Dependency) -> Option<Unmet> {
        let other = self.state.service_named(&self.service.namespace, name);
        let Some(other) = other.filter(|other| !other.deleting) else {
            return self.missing(name).filter(|_| dependency.required);
        };
        match other.suspension {
            // Like one that is scaled to zero.
            Some(Suspension::Stopped) => return None,
            Some(Suspension::Starting | Suspension::Idle | Suspension::Asleep) => {
                return Some(Unmet {
                    blocker: Blocker::Pending,
                    reason: format!("{name} to start"),
                    hint: hint!("see {}", remedies::explain_service(other)),
                });
            }
            None => {}
        }
        let replicas: Vec<&Replica> = self.state.replicas_of(other.id).collect();
        let condition = dependency.condition;
        let rollout_failure = self.rollout_failure(other, condition);
        // A refreshed image may still give the dependency a new revision.
        let is_pulling = other.next_pull().is_some() && !self.accepts_any_revision();
        if rollout_failure.is_none() && !is_pulling && self.is_satisfied(other, &replicas, condition) {
            return None;
        }
        let blocked_by = blocked(other, replicas.iter().copied());
        let blocker = blocked_by.map(|(blocker, _)| blocker);
        let failure = rollout_failure
            .or_else(|| retry::failure(self.state, other))
            .or_else(|| never_ready(other, &replicas, condition));
        if let Some(failure) = failure {
            return dependency.required.then(|| Unmet {
                blocker: Blocker::Failed,
                reason: format!("dependency {name} failed: {failure}"),
                // A dependency that is blocked itself has no logs.
                hint: blocked_by.map_or_else(
                    || hint!("see {}, then apply again", remedies::service_logs(other)),
                    |(_, why)| why.to_hint(),
                ),
            });
        }
        let is_staged = strategy::awaiting_promotion(other).is_some() || blocker == Some(Blocker::Promotion);
        let (blocker, what) = match condition {
            _ if is_staged => (Blocker::Promotion, "to be promoted"),
            DependencyCondition::Started => (Blocker::Pending, "to start"),
            DependencyCondition::Healthy => (Blocker::Pending, "to be healthy"),
            DependencyCondition::CompletedSuccessfully => (Blocker::Pending, "to complete"),
        };
        // Failures of earlier revisions are irrelevant to a revision that is about to start.
        let is_about_to_start = other.rollout.as_deref().is_some_and(Rollout::is_running)
            && !self.accepts_any_revision()
            && replicas.iter().all(|replica| replica.revision != other.revision);
        let has_only_failed = !replicas.is_empty() && replicas.iter().all(|replica| has_failed(replica));
        let is_given_up = !dependency.required && has_only_failed && !is_about_to_start;
        (!is_given_up).then(|| Unmet {
            blocker,
            reason: format!("{name} {what}"),
            hint: hint(other, name, condition),
        })
    }

    /// Whether the dependency is on its way to meeting a condition other than completion.
    fn is_starting(&self, name: &Name, dependency: &Dependency) -> bool {
        dependency.condition != DependencyCondition::CompletedSuccessfully
            && self
                .unmet(name, dependency)
                .is_some_and(|unmet| unmet.blocker == Blocker::Pending)
    }

    /// A dependency that was deleted, such as a job after its TTL, blocks no update unless it had failed.
    fn missing(&self, name: &Name) -> Option<Unmet> {
        let recorded = blocked(self.service, self.state.replicas_of(self.service.id));
        let missing = format!("service {}/{name}, which does not exist", self.service.namespace);
        let (blocker, reason) = match recorded {
            Some((Blocker::Failed, why)) => (Blocker::Failed, why.summary.clone()),
            Some(_) | None if self.is_update => return None,
            Some(_) | None => (Blocker::Pending, missing),
        };
        Some(Unmet {
            blocker,
            reason,
            hint: hint!("apply a manifest that defines {name}"),
        })
    }

    /// Runs of a cron job and starts after a stop are not part of a deployment: any revision of a dependency satisfies them.
    const fn accepts_any_revision(&self) -> bool {
        self.is_resumed || self.service.owner.is_some()
    }

    /// Why the dependency did not reach the revision that the service was applied with.
    fn rollout_failure(&self, other: &Service, condition: DependencyCondition) -> Option<String> {
        let rollout = other.rollout.as_deref().filter(|_| !self.accepts_any_revision())?;
        let own = self.service.rollout.as_deref().filter(|_| self.is_update);
        let applied_at = own.map_or(self.service.updated_at, |own| own.started_at);
        // The rollback of a project writes its services with one time.
        let is_restored_together =
            rollout.message.is_empty() && [applied_at, self.service.updated_at].contains(&rollout.started_at);
        if rollout.kind == RolloutKind::Rollback && rollout.started_at >= applied_at && !is_restored_together {
            return Some(format!("it was rolled back to revision {}", rollout.to));
        }
        // A migration that is restarted after a failure pauses its rollout, and may still complete.
        let counts = rollout.state == RolloutState::Paused && condition != DependencyCondition::CompletedSuccessfully;
        counts.then(|| format!("its rollout is paused: {}", rollout.message))
    }

    fn is_satisfied(&self, other: &Service, replicas: &[&Replica], condition: DependencyCondition) -> bool {
        // As in Compose, a dependency that is scaled to zero is skipped.
        if other.spec.mode == (Mode::Replicated { replicas: 0 }) {
            return true;
        }
        if condition == DependencyCondition::CompletedSuccessfully {
            return has_completed(self.state, other, replicas);
        }
        let met: BTreeSet<Slot> = replicas
            .iter()
            .filter(|replica| replica.revision == other.revision || self.accepts_any_revision())
            .filter(|replica| self.meets(replica, condition))
            .map(|replica| replica.slot)
            .collect();
        // One replica is enough, except during a rollout, which may still fail in a later slot.
        let is_rolling = other.rollout.as_deref().is_some_and(Rollout::is_running) && !self.accepts_any_revision();
        !met.is_empty() && (!is_rolling || desired::wanted(self.state, other).slots.is_subset(&met))
    }

    /// Whether one replica of a dependency has started, or is healthy, as the condition asks.
    fn meets(&self, replica: &Replica, condition: DependencyCondition) -> bool {
        let needs_health = condition == DependencyCondition::Healthy;
        let is_wanted = replica.desired == Desired::Run;
        match replica.observed.phase {
            Phase::Running if needs_health => is_healthy(replica),
            Phase::Running => is_wanted && !replica.held,
            // A replica that exited before a stopped service starts again is about to be replaced.
            Phase::Completed => (is_wanted || !self.is_resumed) && (self.is_update || !needs_health),
            // As in Compose, a start counts whatever follows it. An update does not proceed on a dependency that has failed.
            Phase::Failed => {
                let has_started = replica.observed.started_at.is_some();
                has_started && is_wanted && !needs_health && (self.is_resumed || !self.is_update)
            }
            Phase::Pending
            | Phase::Assigned
            | Phase::Preparing
            | Phase::Starting
            | Phase::Rejected
            | Phase::Stopped
            | Phase::Lost => false,
        }
    }
}

/// Describes a dependency whose replicas all keep failing their health check or crashing before they pass it.
fn never_ready(other: &Service, replicas: &[&Replica], condition: DependencyCondition) -> Option<String> {
    let current = replicas.iter().filter(|replica| replica.revision == other.revision);
    let mut wanted = current
        .clone()
        .filter(|replica| replica.desired == Desired::Run)
        .peekable();
    let has_ended = wanted.peek().is_some() && wanted.all(|replica| replica.observed.phase == Phase::Completed);
    if condition == DependencyCondition::Healthy && has_ended && other.spec.restart.condition != RestartCondition::Any {
        return Some("it exited with code 0 instead of becoming healthy".to_string());
    }
    let mut active = current.filter(|replica| replica.is_active()).peekable();
    active.peek()?;
    (condition == DependencyCondition::Healthy && active.all(|replica| never_became_ready(replica)))
        .then(|| "it did not become healthy".to_string())
}

fn never_became_ready(replica: &Replica) -> bool {
    let observed = &replica.observed;
    let fails = observed.is_unhealthy() || observed.total_restarts() >= RESTARTS_UNHEALTHY_MAX;
    fails && observed.ready_since.is_none()
}

fn hint(other: &Service, name: &Name, condition: DependencyCondition) -> Hint {
    let restarts_for_ever = other.spec.restart.condition == RestartCondition::Any && !other.spec.mode.is_job();
    if condition == DependencyCondition::CompletedSuccessfully && restarts_for_ever {
        return hint!("{name} is restarted whenever it exits: set restart: \"no\" or on-failure on it");
    }
    hint!("see {}", remedies::explain_service(other))
}

fn is_healthy(replica: &Replica) -> bool {
    replica.is_endpoint() && matches!(replica.observed.health, Health::Healthy | Health::None)
}

fn has_failed(replica: &Replica) -> bool {
    matches!(replica.observed.phase, Phase::Failed | Phase::Rejected)
}

/// Whether every slot has a completed replica of the current revision.
fn has_completed(state: &State, other: &Service, replicas: &[&Replica]) -> bool {
    let slots = desired::wanted(state, other).slots;
    let completed: BTreeSet<Slot> = replicas
        .iter()
        .filter(|replica| replica.revision == other.revision && replica.observed.phase == Phase::Completed)
        .map(|replica| replica.slot)
        .collect();
    !slots.is_empty() && slots.is_subset(&completed)
}

/// The cron job that a run belongs to.
fn owner(state: &State, service: &Service) -> Option<ServiceId> {
    service.owner.filter(|owner| state.service(*owner).is_some())
}
