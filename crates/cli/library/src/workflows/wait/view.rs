//! The services and replicas of a project as last received, and how far each service is from a command's goal.
//!
//! As in Compose, a service has started when its containers have, whether or not they stay up for the monitor period.
//! Out of scope: deciding that a service has failed to converge, which the leader does.

use std::collections::{BTreeMap, BTreeSet};

use gantry_env::{Env, System};
use gantry_model::object::{
    ConditionKind, ConditionReason, Replica, Rollout, Service, ServiceStatus, Slot, Suspension,
};
use gantry_model::phase::{Desired, Health, Phase};
use gantry_model::spec::{DependencyCondition, Mode, RestartCondition};
use gantry_model::{DurationMs, Name, NodeId, ReplicaId};

use super::display::Progress;
use super::seen::{Goal, Seen};
use crate::workflows::report::meets;

/// The outcome of a service that sleeps.
pub(super) const ASLEEP: &str = "Asleep";

/// How long a container without a check or a port must run to count as ready. Compose polls at this interval.
const UNCHECKED_SETTLE_TIME: DurationMs = DurationMs(500);

/// How long a replica must be seen paused to end a wait. The report of an `unpause` may still be on its way.
const PAUSED_SETTLE_TIME: DurationMs = DurationMs(2000);

/// For how long after a crash a restarted container is not called started.
const CRASH_PERIOD: DurationMs = DurationMs(10_000);

/// How long a port conflict on some nodes is watched. The other nodes may be about to report it too.
const CONFLICT_SETTLE_TIME: DurationMs = DurationMs(1000);

/// The state of a project.
#[derive(Debug, Default)]
pub struct View {
    pub services: BTreeMap<Name, Seen>,
    /// By service name.
    pub replicas: BTreeMap<Name, BTreeMap<ReplicaId, Replica>>,
    /// The nodes that were down when the wait began. The last reports of their replicas are stale.
    pub down_nodes: BTreeSet<NodeId>,
}

impl View {
    /// Records the state of a service.
    pub fn set_service(&mut self, service: Service, status: Option<ServiceStatus>, is_deleted: bool) {
        let earlier = self.services.get(&service.name);
        let earlier = earlier.filter(|seen| seen.service.id == service.id);
        let seen = Seen {
            expected: earlier.map_or(0, |seen| seen.expected).max(service.revision),
            earlier_pulls: earlier
                .map_or(u32::MAX, |seen| seen.earlier_pulls)
                .min(service.pull.attempts),
            status: status.filter(|status| status.observed_generation == service.generation()),
            service,
            is_deleted,
        };
        self.services.insert(seen.service.name.clone(), seen);
    }

    /// Records the state of a replica, and returns the previous one.
    pub fn set_replica(&mut self, replica: Replica) -> Option<Replica> {
        let of_service = self.replicas.entry(replica.service_name.clone()).or_default();
        of_service.insert(replica.id, replica)
    }

    /// Iterates over the replicas of a service.
    pub fn replicas_of(&self, name: &Name) -> impl Iterator<Item = &Replica> + Clone + use<'_> {
        self.replicas.get(name).into_iter().flat_map(BTreeMap::values)
    }

    /// Returns whether no container of the service runs or is about to.
    pub fn has_ended(&self, name: &Name) -> bool {
        let Some(Seen { service, .. }) = self.services.get(name).filter(|seen| !seen.is_deleted) else {
            return true;
        };
        let mut replicas = self.replicas_of(name);
        if !replicas.clone().all(|replica| replica.observed.phase.is_terminal()) {
            return false;
        }
        if service.suspension == Some(Suspension::Stopped) || service.spec.mode.slots() == Some(0) {
            return true;
        }
        if service.spec.mode.is_job() {
            return service.job.ended.is_some() && service.job.revision == service.revision;
        }
        let has_exited = |replica: &Replica| matches!(replica.observed.phase, Phase::Completed | Phase::Failed);
        replicas.any(|replica| {
            replica.revision == service.revision && replica.desired == Desired::Run && has_exited(replica)
        })
    }

    /// Returns how far a service is from the goal.
    pub fn progress(&self, name: &Name, goal: Goal) -> Progress {
        let seen = self.services.get(name);
        let Some(seen) = seen.filter(|seen| !seen.is_deleted) else {
            return match (goal, seen) {
                (Goal::Stopped | Goal::Removed | Goal::Absent, _) => Progress::Done("Removed"),
                (Goal::Started | Goal::Ready | Goal::Converged, Some(seen)) => seen.outcome_after_deletion(),
                (Goal::Started | Goal::Ready | Goal::Converged, None) => {
                    Progress::Failed("was deleted before its outcome was seen".to_string())
                }
            };
        };
        match goal {
            Goal::Converged => seen.convergence(),
            Goal::Started | Goal::Ready => self.start_progress(seen, goal),
            Goal::Stopped if seen.service.suspension != Some(Suspension::Stopped) => {
                Progress::Failed("was started again".to_string())
            }
            Goal::Stopped if seen.converged_by().is_some() => Progress::Done("Stopped"),
            Goal::Stopped => seen.working("Stopping"),
            Goal::Removed if !seen.service.deleting => Progress::Done("Removed"),
            Goal::Removed | Goal::Absent => seen.working("Removing"),
        }
    }

    /// Returns the leader's summary of each of these services that exists; `None` while one lacks a current status.
    pub fn summaries<'a>(&self, names: impl Iterator<Item = &'a Name>) -> Option<Vec<String>> {
        let mut lines = Vec::new();
        for seen in names
            .filter_map(|name| self.services.get(name))
            .filter(|seen| !seen.is_deleted)
        {
            let summary = &seen.status.as_ref()?.summary;
            lines.push(format!("{}/{}: {summary}", seen.service.namespace, seen.service.name));
        }
        Some(lines)
    }

    fn start_progress(&self, seen: &Seen, goal: Goal) -> Progress {
        let service = &seen.service;
        if service.suspension == Some(Suspension::Stopped) {
            return Progress::Failed("was stopped".to_string());
        }
        if service.is_asleep() && seen.converged_by() == Some(ConditionReason::Asleep) {
            return Progress::Done(ASLEEP);
        }
        if self.is_paused(&service.name) {
            return Progress::Failed("is paused".to_string());
        }
        let failure = seen.failure();
        if let Some(defect) = seen.defect(goal) {
            return Progress::Failed(defect.to_string());
        }
        // The status is the only source for nodes that are skipped, for schedules and for stages.
        let is_converged = seen.converged_by().is_some_and(|reason| {
            reason == ConditionReason::AwaitingPromotion || !matches!(service.spec.mode, Mode::Replicated { .. })
        });
        let is_converged = is_converged && failure.is_none();
        let has_started = is_converged || self.fills(seen, has_started);
        if goal == Goal::Started && has_started {
            return self.started(seen);
        }
        let available = seen
            .status
            .as_ref()
            .and_then(|status| status.condition(ConditionKind::Available));
        let is_available = available.is_some_and(|condition| condition.holds) && !service.spec.mode.is_job();
        // Between two crashes, a container without a check is ready for a moment.
        let is_steady = |replica: &Replica| !has_crashed(replica) || seen.converged_by().is_some();
        let serves = |replica: &Replica| {
            (replica.is_ready() && is_steady(replica)) || replica.observed.phase == Phase::Completed
        };
        // Replicas that have replaced all others may still be on trial.
        let is_on_trial = service.rollout.as_deref().is_some_and(Rollout::is_held_by_trial);
        // Ready members may still have no primary.
        let needs_verdict = is_on_trial || (service.spec.has_roles() && seen.converged_by().is_none());
        if (is_converged || (is_available && !needs_verdict && self.fills(seen, serves)))
            && let Some(ready) = self.ready(seen)
        {
            return ready;
        }
        if let Some(reason) = failure.map(str::to_string).or_else(|| seen.pull_failure()) {
            return Progress::Failed(reason);
        }
        let mut replicas = self.replicas_of(&service.name);
        let is_unhealthy = |replica: &&Replica| {
            replica.revision == seen.expected && replica.is_active() && replica.observed.is_unhealthy()
        };
        match replicas.find(is_unhealthy) {
            Some(replica) if goal == Goal::Ready => Progress::Failed(format!("{} is unhealthy", replica.name())),
            Some(_) | None => seen.starting(if has_started { "Waiting" } else { "Starting" }),
        }
    }

    /// Returns the progress of a service whose containers have started.
    fn started(&self, seen: &Seen) -> Progress {
        if self.is_unreachable(seen) {
            return Progress::Warned("Unknown", "all its replicas are on nodes that are down".to_string());
        }
        let mut current = self.current(seen);
        // Between two crashes, a container without a check is ready for a moment.
        let is_looping = |replica: &Replica| {
            let observed = &replica.observed;
            observed.restarts > 0
                && observed
                    .last_exit
                    .is_some_and(|exit| System.now().since(exit.at) < CRASH_PERIOD)
        };
        if let Some(replica) =
            current.find(|replica| has_crashed(replica) && (!replica.is_ready() || is_looping(replica)))
        {
            // A replica stays active until its node has released it.
            let restarts = replica.is_active() && seen.service.spec.restart.condition != RestartCondition::None;
            let word = if restarts { "Restarting" } else { "Exited" };
            let code = replica.observed.last_exit.map_or(0, |exit| exit.code);
            return Progress::Warned(word, format!("{} exited with code {code}", replica.name()));
        }
        match seen.degraded() {
            Some(degraded) => Progress::Warned("Running", degraded.message.to_string()),
            None => Progress::Done("Started"),
        }
    }

    /// Returns whether the service has started replicas, and all are on nodes that are down. Their successors may be pending.
    fn is_unreachable(&self, seen: &Seen) -> bool {
        let mut started = self
            .current(seen)
            .filter(|replica| replica.is_active() && has_started(replica))
            .peekable();
        started.peek().is_some()
            && started.all(|replica| replica.node.is_some_and(|node| self.down_nodes.contains(&node)))
    }

    /// Returns the progress of a service whose replicas are ready, unless it is still open whether they work.
    fn ready(&self, seen: &Seen) -> Option<Progress> {
        if self.has_ended(&seen.service.name) {
            return Some(Progress::Done("Exited"));
        }
        if seen.service.spec.cron.is_some() {
            return Some(Progress::Done("Scheduled"));
        }
        let Some(degraded) = seen.degraded() else {
            let is_closed = |replica: &Replica| replica.observed.has_closed_ports();
            let is_status_behind = seen.converged_by().is_none() && self.current(seen).any(is_closed);
            return (!is_status_behind).then_some(Progress::Done("Healthy"));
        };
        let is_final = matches!(
            degraded.reason,
            ConditionReason::NotListening | ConditionReason::PortPartlyPublished
        );
        is_final.then(|| Progress::Warned("Running", degraded.message.to_string()))
    }

    fn current<'a>(&'a self, seen: &'a Seen) -> impl Iterator<Item = &'a Replica> {
        let replicas = self.replicas_of(&seen.service.name);
        replicas.filter(|replica| replica.revision == seen.service.revision && replica.desired == Desired::Run)
    }

    /// Returns whether a replica that is to stay is frozen. Only a user can change that.
    pub fn is_paused(&self, name: &Name) -> bool {
        let is_frozen = |replica: &Replica| replica.is_active() && replica.observed.is_paused();
        self.services
            .get(name)
            .is_some_and(|seen| self.current(seen).any(is_frozen))
    }

    /// Returns the message of the service's `Degraded` condition, if that has this reason.
    pub fn degraded_by(&self, name: &Name, reason: ConditionReason) -> Option<String> {
        let degraded = self.services.get(name)?.degraded()?;
        (degraded.reason == reason).then(|| degraded.message.to_string())
    }

    /// Returns whether a container that has just started is likely to crash: its process has exited and the status is still to come,
    /// or its predecessor has crashed.
    fn is_start_doubtful(&self, seen: &Seen) -> bool {
        self.current(seen).filter(|replica| replica.is_active()).any(|replica| {
            let observed = &replica.observed;
            let is_exiting = observed.ready_since.is_some() && !observed.ready && observed.health == Health::None;
            let of_slot = self
                .replicas_of(&replica.service_name)
                .filter(|other| other.slot == replica.slot);
            let earlier = of_slot.filter(|other| other.created_at < replica.created_at);
            let has_failed = |other: &Replica| {
                other.observed.phase == Phase::Failed || (other.observed.restarts > 0 && has_crashed(other))
            };
            let follows_crash = earlier.max_by_key(|other| other.created_at).is_some_and(has_failed);
            observed.last_exit.is_none() && (is_exiting || (follows_crash && observed.health != Health::Healthy))
        })
    }

    /// Returns whether `progress` replaces the word that a service has started: it has crashed, or its port is not published.
    pub fn revokes_start(&self, name: &Name, progress: &Progress) -> bool {
        let has_defect = || {
            self.services
                .get(name)
                .is_some_and(|seen| seen.defect(Goal::Started).is_some())
        };
        matches!(progress, Progress::Warned(..)) || has_defect()
    }

    /// Returns for how long a service must stay at the goal before that is believed.
    pub fn settle_time(&self, name: &Name, goal: Goal) -> DurationMs {
        let Some(seen) = self.services.get(name) else {
            return DurationMs::ZERO;
        };
        let spec = &seen.service.spec;
        let is_unchecked = |replica: &Replica| replica.is_ready() && replica.observed.health == Health::None;
        // A service in the network of another can crash while their replica stays ready.
        let mut containers = spec.template.all();
        let has_guests = containers.any(|container| container.start_after.is_some());
        let is_doubtful = match goal {
            Goal::Started => self.is_start_doubtful(seen),
            Goal::Ready => spec.ports.is_empty() && self.current(seen).any(is_unchecked),
            Goal::Converged | Goal::Stopped | Goal::Removed | Goal::Absent => false,
        };
        if matches!(goal, Goal::Started | Goal::Ready) && self.is_paused(name) {
            PAUSED_SETTLE_TIME
        } else if seen.is_degraded_by(ConditionReason::PortPartlyPublished) {
            CONFLICT_SETTLE_TIME
        } else if (is_doubtful && seen.converged_by().is_none()) || (goal == Goal::Ready && has_guests) {
            UNCHECKED_SETTLE_TIME
        } else {
            DurationMs::ZERO
        }
    }

    /// Returns whether `dependant` needs more of a service than its start, and has yet to get it.
    pub fn is_awaited_by(&self, name: &Name, dependant: &Name) -> bool {
        let dependency = self
            .services
            .get(dependant)
            .and_then(|seen| seen.service.spec.depends_on.get(name));
        let (Some(dependency), Some(seen)) = (dependency, self.services.get(name)) else {
            return false;
        };
        dependency.condition != DependencyCondition::Started
            && !self.current(seen).any(|replica| meets(replica, dependency.condition))
    }

    /// Returns the progress of a service that is not at the goal yet.
    pub fn waiting(&self, name: &Name) -> Progress {
        let seen = self.services.get(name);
        seen.map_or_else(
            || Progress::Working("Waiting", String::new()),
            |seen| seen.starting("Waiting"),
        )
    }

    /// Returns whether every slot, or one of a job, has an accepted replica of the current revision, and the others are stopping.
    fn fills(&self, seen: &Seen, accepts: impl Fn(&Replica) -> bool) -> bool {
        let service = &seen.service;
        let desired = seen.status.as_ref().map(|status| status.replicas.desired);
        let Some(count) = service.spec.mode.slots().or(desired.filter(|count| *count > 0)) else {
            return false;
        };
        let is_current = |replica: &Replica| {
            let is_desired = replica.slot.index().is_none() || service.spec.position_of(replica.slot).is_some();
            replica.revision == service.revision && is_desired
        };
        let is_outgoing =
            |replica: &Replica| !is_current(replica) && replica.desired < Desired::Stop && replica.holds_resources();
        let mut replicas = self.replicas_of(&service.name);
        let filled = replicas.clone().filter(|replica| {
            is_current(replica) && replica.desired == Desired::Run && !replica.held && accepts(replica)
        });
        let filled: BTreeSet<Slot> = filled.map(|replica| replica.slot).collect();
        let needed = if service.spec.mode.is_job() {
            count.min(1)
        } else {
            // The status leaves out the slots that a user has stopped.
            count.min(desired.unwrap_or(count))
        };
        service.suspension.is_none()
            && service.next_pull().is_none()
            && service.revision == seen.expected
            && filled.len() >= needed as usize
            && !replicas.any(is_outgoing)
    }
}

/// Returns whether the replica's container has exited with an error, and no check has passed since.
fn has_crashed(replica: &Replica) -> bool {
    let observed = &replica.observed;
    observed.last_exit.is_some_and(|exit| exit.code != 0) && observed.health != Health::Healthy
}

/// Returns whether the replica's container has started, even if it has exited since.
pub fn has_started(replica: &Replica) -> bool {
    replica.observed.started_at.is_some() || matches!(replica.observed.phase, Phase::Running | Phase::Completed)
}

#[cfg(test)]
mod tests {
    use gantry_model::ServiceId;
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Returns the progress of revision 2 of a service with two slots. A replica is its slot, revision, desired state and phase.
    fn progress(replicas: &[(u32, u32, &str, &str)]) -> Progress {
        view(replicas).progress(&web(), Goal::Started)
    }

    fn web() -> Name {
        Name::new("web").expect("a name")
    }

    fn view(replicas: &[(u32, u32, &str, &str)]) -> View {
        let containers = json!([{ "name": "main", "spec": { "image": "i" } }]);
        let service: Service = from_value(json!({
            "id": ServiceId(1), "namespace": "shop", "name": "web", "revision": 2, "created_at": 0, "updated_at": 0,
            "spec": { "mode": { "replicated": { "replicas": 2 } }, "template": { "containers": containers } },
        }))
        .expect("a service");
        let mut view = View::default();
        view.set_service(service, None, false);
        for (id, (slot, revision, desired, phase)) in (1..).zip(replicas) {
            let replica = json!({
                "id": ReplicaId(id), "service": ServiceId(1), "namespace": "shop", "service_name": "web",
                "slot": { "index": slot }, "revision": revision, "node": NodeId(1), "desired": desired,
                "observed": { "phase": phase }, "created_at": id,
            });
            view.set_replica(from_value(replica).expect("a replica"));
        }
        view
    }

    /// Returns revision 1 of a service with the given job status.
    fn service(job: &Value) -> Service {
        let containers = json!([{ "name": "main", "spec": { "image": "i" } }]);
        from_value(json!({
            "id": ServiceId(1), "namespace": "shop", "name": "web", "revision": 1, "job": job,
            "spec": { "mode": { "replicated": { "replicas": 1 } }, "template": { "containers": containers } },
            "created_at": 0, "updated_at": 0,
        }))
        .expect("a service")
    }

    #[test]
    fn deleted_service_fails_unless_it_is_a_completed_job() {
        for (ended, expected) in [
            (json!({ "at": 1 }), Progress::Done("Exited")),
            (
                json!({ "at": 1, "failure": "exit 1" }),
                Progress::Failed("exit 1".to_string()),
            ),
            (Value::Null, Progress::Failed("was deleted".to_string())),
        ] {
            let mut view = View::default();
            view.set_service(service(&json!({ "revision": 1, "ended": ended })), None, true);
            for goal in [Goal::Started, Goal::Ready, Goal::Converged] {
                assert_eq!(view.progress(&web(), goal), expected);
            }
            assert!(view.progress(&web(), Goal::Absent).is_done());
        }
    }

    #[test]
    fn service_that_is_gone_before_the_first_state_is_a_failure() {
        assert!(View::default().progress(&web(), Goal::Converged).is_failed());
        assert!(View::default().progress(&web(), Goal::Absent).is_done());
    }

    #[test]
    fn rollback_before_the_watch_is_a_failure() {
        let current = service(&json!({}));
        let holds = |kind: &str| json!({ "kind": kind, "holds": true, "reason": "update_failed", "since": 0 });
        let status: ServiceStatus = from_value(json!({
            "service": current.id, "observed_generation": current.generation(), "observed_revision": 1, "summary": "",
            "replicas": gantry_model::object::ReplicaCounts::default(),
            "conditions": [holds("converged"), holds("rolled_back")],
        }))
        .expect("a status");
        for (revision, succeeds) in [(1, true), (2, false)] {
            let mut written = current.clone();
            written.revision = revision;
            let mut view = View::default();
            view.set_service(written, None, false);
            view.set_service(current.clone(), Some(status.clone()), false);
            let progress = view.progress(&web(), Goal::Converged);
            assert_eq!((progress.is_done(), progress.is_failed()), (succeeds, !succeeds));
        }
    }

    #[test]
    fn only_a_doubtful_start_is_watched_for_a_moment() {
        let running = [(1, 2, "run", "running"), (2, 2, "run", "running")];
        for (before, period) in [("stopped", DurationMs::ZERO), ("failed", UNCHECKED_SETTLE_TIME)] {
            let view = view(&[(1, 1, "stop", before), running[0], running[1]]);
            assert_eq!(view.settle_time(&web(), Goal::Started), period);
        }
    }

    #[test]
    fn a_crash_loop_and_a_pause_are_no_start() {
        let progress = |observed: Value| {
            let mut view = view(&[(1, 2, "run", "running"), (2, 2, "run", "running")]);
            let mut replica = view.replicas_of(&web()).next().expect("a replica").clone();
            replica.observed = from_value(observed).expect("a status");
            view.set_replica(replica);
            view.progress(&web(), Goal::Started)
        };
        let crashed =
            |at| json!({ "phase": "running", "ready": true, "restarts": 1, "last_exit": { "code": 1, "at": at } });
        assert!(matches!(
            progress(crashed(u64::MAX / 2)),
            Progress::Warned("Restarting", _)
        ));
        assert_eq!(progress(crashed(1)), Progress::Done("Started"));
        assert!(matches!(
            progress(json!({ "phase": "running", "reason": "paused" })),
            Progress::Failed(_)
        ));
    }

    #[test]
    fn pull_fails_after_three_attempts_of_which_the_command_has_seen_one() {
        for (before, now, has_failed) in [(0, 2, false), (0, 3, true), (8, 8, false), (8, 9, true)] {
            let mut view = View::default();
            for attempts in [before, now] {
                let containers = json!([{ "name": "main", "spec": { "image": "i" } }]);
                let service = json!({
                    "id": ServiceId(1), "namespace": "shop", "name": "web", "revision": 1, "created_at": 0, "updated_at": 0,
                    "spec": { "mode": { "replicated": { "replicas": 1 } }, "template": { "containers": containers } },
                    "pull": { "images": [{ "image": "i" }], "attempts": attempts },
                });
                view.set_service(from_value(service).expect("a service"), None, false);
            }
            let found = view.progress(&Name::new("web").expect("a name"), Goal::Started);
            assert_eq!(matches!(found, Progress::Failed(_)), has_failed, "{found:?}");
        }
    }

    #[test]
    fn service_has_started_when_only_the_new_replicas_get_connections() {
        let first = (1, 2, "run", "running");
        for (others, is_done) in [
            (&[(2, 2, "run", "running")][..], true),
            (&[(2, 2, "run", "completed")], true),
            (&[(2, 2, "run", "running"), (2, 1, "stop", "running")], true),
            (&[(2, 2, "run", "running"), (2, 1, "drain", "running")], false),
            (&[(2, 2, "run", "running"), (3, 2, "run", "running")], false),
            (&[(2, 2, "run", "starting")], false),
            (&[(2, 2, "stop", "completed")], false),
            (&[(2, 1, "run", "running")], false),
            (&[first], false),
        ] {
            let found = progress(&[&[first][..], others].concat());
            assert_eq!(found == Progress::Done("Started"), is_done, "{others:?}: {found:?}");
        }
    }

    #[test]
    fn monitor_period_is_shown_only_by_a_wait_that_includes_it() {
        let current = service(&json!({}));
        let summary = "1/1 ready; watching for failures for the monitor period of 5s".to_string();
        let monitoring = json!({ "kind": "converged", "holds": false, "reason": "monitoring", "since": 1 });
        let status = json!({
            "service": current.id, "observed_generation": current.generation(), "observed_revision": 1, "summary": summary,
            "replicas": gantry_model::object::ReplicaCounts::default(), "conditions": [monitoring],
        });
        let mut view = View::default();
        view.set_service(current, Some(from_value(status).expect("a status")), false);
        assert_eq!(view.waiting(&web()), Progress::Working("Waiting", String::new()));
        assert_eq!(
            view.progress(&web(), Goal::Ready),
            Progress::Working("Waiting", String::new())
        );
        assert_eq!(
            view.progress(&web(), Goal::Converged),
            Progress::Working("Waiting", summary)
        );
    }
}
