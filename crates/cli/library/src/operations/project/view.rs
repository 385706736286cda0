//! The services and replicas of a project as last received, and how far each service is from a command's goal.
//!
//! As in Compose, a service has started when its containers have, whether or not they stay up for the monitor period.
//! Out of scope: deciding that a service has failed to converge, which the leader does.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::{ConditionKind, ConditionReason, Replica, Service, ServiceStatus, Slot, Suspension};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::Mode;
use gantry_model::{ApiError, Name, ReplicaId};

use super::display::Progress;
use crate::operations::follow;

/// What a command waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// Every slot has started the current revision, and no other replica gets new connections.
    Started,
    /// Like `Started`, and the replicas are ready or have completed.
    Ready,
    /// No replica runs.
    Stopped,
    /// The service is deleted.
    Removed,
}

/// A service as last received.
#[derive(Debug)]
pub struct Seen {
    pub service: Service,
    /// Absent until the leader has seen the latest write of the service.
    status: Option<ServiceStatus>,
    /// The newest revision seen. A rollback to another one is a failure.
    expected: u32,
    pub is_deleted: bool,
}

/// The state of a project.
#[derive(Debug, Default)]
pub struct View {
    pub services: BTreeMap<Name, Seen>,
    /// By service name.
    pub replicas: BTreeMap<Name, BTreeMap<ReplicaId, Replica>>,
}

impl View {
    /// Records the state of a service.
    pub fn set_service(&mut self, service: Service, status: Option<ServiceStatus>, is_deleted: bool) {
        let earlier = self.services.get(&service.name);
        let earlier = earlier.filter(|seen| seen.service.id == service.id);
        let seen = Seen {
            expected: earlier.map_or(0, |seen| seen.expected).max(service.revision),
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
            // A job is deleted after its TTL.
            let outcome = seen.and_then(|seen| seen.service.job.ended.as_deref());
            return match goal {
                Goal::Stopped | Goal::Removed => Progress::Done("Removed"),
                Goal::Started | Goal::Ready if outcome.is_some_and(|end| end.failure.is_none()) => {
                    Progress::Done("Exited")
                }
                Goal::Started | Goal::Ready => {
                    let error = ApiError::not_found(format!("service {name}"), "was deleted");
                    Progress::Failed(error.hint("see `gantry events`"))
                }
            };
        };
        match goal {
            Goal::Started | Goal::Ready => self.start_progress(seen, goal),
            Goal::Stopped if seen.service.suspension != Some(Suspension::Stopped) => seen.failed("was started again"),
            Goal::Stopped if seen.converged_by().is_some() => Progress::Done("Stopped"),
            Goal::Stopped => seen.working("Stopping"),
            Goal::Removed if !seen.service.deleting => Progress::Done("Removed"),
            Goal::Removed => seen.working("Removing"),
        }
    }

    fn start_progress(&self, seen: &Seen, goal: Goal) -> Progress {
        let service = &seen.service;
        if service.suspension == Some(Suspension::Stopped) {
            return seen.failed("was stopped");
        }
        let failure = seen.status.as_ref().and_then(|status| status.failure(seen.expected));
        // The status is the only source for nodes that are skipped, for schedules and for stages.
        let is_converged = seen.converged_by().is_some_and(|reason| {
            reason == ConditionReason::AwaitingPromotion || !matches!(service.spec.mode, Mode::Replicated { .. })
        });
        let is_converged = is_converged && failure.is_none();
        let has_started = is_converged || self.fills(seen, has_started);
        if goal == Goal::Started && has_started {
            return Progress::Done("Started");
        }
        let available = seen
            .status
            .as_ref()
            .and_then(|status| status.condition(ConditionKind::Available));
        let is_available = available.is_some_and(|condition| condition.holds) && !service.spec.mode.is_job();
        let serves = |replica: &Replica| replica.is_ready() || replica.observed.phase == Phase::Completed;
        if is_converged || (is_available && self.fills(seen, serves)) {
            return Progress::Done(if self.has_ended(&service.name) {
                "Exited"
            } else {
                "Healthy"
            });
        }
        if let Some(failure) = failure {
            return seen.failed(&failure.message);
        }
        if service.deleting && service.job.ended.is_none() {
            return seen.failed("is being deleted");
        }
        let mut replicas = self.replicas_of(&service.name);
        let is_unhealthy = |replica: &&Replica| {
            replica.revision == seen.expected && replica.is_active() && replica.observed.is_unhealthy()
        };
        match replicas.find(is_unhealthy) {
            Some(replica) if goal == Goal::Ready => seen.failed(&format!("{} is unhealthy", replica.name())),
            Some(_) | None => seen.working(if has_started { "Waiting" } else { "Starting" }),
        }
    }

    /// Returns whether every slot, or one of a job, has an accepted replica of the current revision, and the others are stopping.
    fn fills(&self, seen: &Seen, accepts: impl Fn(&Replica) -> bool) -> bool {
        let service = &seen.service;
        let per_node = seen.status.as_ref().map(|status| status.replicas.desired);
        let Some(count) = service.spec.mode.slots().or(per_node.filter(|count| *count > 0)) else {
            return false;
        };
        let is_current = |replica: &Replica| {
            replica.revision == service.revision && replica.slot.index().is_none_or(|index| index < count)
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
            count
        };
        service.suspension.is_none()
            && service.next_pull().is_none()
            && service.revision == seen.expected
            && filled.len() >= needed as usize
            && !replicas.any(is_outgoing)
    }
}

/// Returns whether the replica's container has started, even if it has exited since.
pub fn has_started(replica: &Replica) -> bool {
    replica.observed.started_at.is_some() || matches!(replica.observed.phase, Phase::Running | Phase::Completed)
}

impl Seen {
    fn converged_by(&self) -> Option<ConditionReason> {
        let converged = self.status.as_ref()?.condition(ConditionKind::Converged)?;
        converged.holds.then_some(converged.reason)
    }

    fn working(&self, text: &'static str) -> Progress {
        let summary = self.status.as_ref().map(|status| status.summary.to_string());
        Progress::Working(text, summary.unwrap_or_default())
    }

    fn failed(&self, reason: &str) -> Progress {
        Progress::Failed(follow::failure(&self.service, reason))
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::ServiceId;
    use serde_json::{from_value, json};

    use super::*;

    /// Returns the progress of revision 2 of a service with two slots. A replica is its slot, revision, desired state and phase.
    fn progress(replicas: &[(u32, u32, &str, &str)]) -> Progress {
        let containers = json!([{ "name": "main", "spec": { "image": "i" } }]);
        let service: Service = from_value(json!({
            "id": ServiceId(1), "namespace": "shop", "name": "web", "revision": 2, "created_at": 0, "updated_at": 0,
            "spec": { "mode": { "replicated": { "replicas": 2 } }, "template": { "containers": containers } },
        }))
        .expect("a service");
        let mut view = View::default();
        let name = service.name.clone();
        view.set_service(service, None, false);
        for (id, (slot, revision, desired, phase)) in (1..).zip(replicas) {
            let replica = json!({
                "id": ReplicaId(id), "service": ServiceId(1), "namespace": "shop", "service_name": "web",
                "slot": { "index": slot }, "revision": revision, "node": gantry_model::NodeId(1), "desired": desired,
                "observed": { "phase": phase }, "created_at": 0,
            });
            view.set_replica(from_value(replica).expect("a replica"));
        }
        view.progress(&name, Goal::Started)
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
}
