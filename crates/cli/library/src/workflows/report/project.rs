//! The services of a namespace at the time of a report, and which of them wait for which.

use std::collections::{BTreeMap, BTreeSet};

use gantry_client::{Client, Query};
use gantry_model::Name;
use gantry_model::object::{ConditionKind, ConditionReason, Replica, Rollout, RolloutState, Service, ServiceStatus};
use gantry_model::phase::{ObservedContainer, Phase};
use gantry_model::spec::DependencyCondition;

use super::Incident;
use super::excerpt::Culprit;

/// A service with its replicas.
pub struct Member {
    pub service: Service,
    pub status: Option<ServiceStatus>,
    pub replicas: Vec<Replica>,
    /// Whether its latest rollout is open, or is not older than what other services wait for.
    has_recent_rollout: bool,
}

/// The services of a namespace.
#[derive(Default)]
pub struct Project {
    pub members: BTreeMap<Name, Member>,
}

impl Member {
    /// Returns why the service has or has not converged.
    pub fn reason(&self) -> Option<ConditionReason> {
        Some(self.status.as_ref()?.condition(ConditionKind::Converged)?.reason)
    }

    /// Returns the cause of its failed update, if that is the service's latest rollout.
    pub fn failed_update(&self) -> Option<String> {
        let rollout = self.service.rollout.as_deref().filter(|_| self.has_recent_rollout)?;
        let cause = Some(&rollout.message).filter(|cause| !cause.is_empty() && !rollout.paused_by_user)?;
        Some(match rollout.state {
            RolloutState::Paused => format!("the rollout is paused: {cause}"),
            RolloutState::Running => format!("rolling back to revision {}: {cause}", rollout.to),
            RolloutState::Completed | RolloutState::Superseded => {
                format!("rolled back to revision {}: {cause}", rollout.to)
            }
        })
    }

    fn is_waiting(&self) -> bool {
        // The status may be older than the replicas.
        let is_placed = |replica: &Replica| {
            replica.revision == self.service.revision && replica.is_active() && replica.node.is_some()
        };
        !self.replicas.iter().any(is_placed)
            && matches!(
                self.reason(),
                Some(ConditionReason::WaitingForDependency | ConditionReason::DependencyFailed)
            )
    }

    fn meets(&self, condition: DependencyCondition) -> bool {
        let mut current = self
            .replicas
            .iter()
            .filter(|replica| replica.revision == self.service.revision);
        self.failed_update().is_none() && current.any(|replica| meets(replica, condition))
    }

    /// Returns whether it is more than late.
    fn is_failing(&self) -> bool {
        let failed = self
            .status
            .as_ref()
            .and_then(|status| status.condition(ConditionKind::Failed));
        let culprit = Culprit::among(&self.replicas, Some(&self.service), self.service.revision);
        failed.is_some() || self.failed_update().is_some() || culprit.is_some_and(|culprit| culprit.is_failing())
    }

    /// Describes the replicas that receive traffic, except `culprit`. `expected` is the revision that should, and `is_updated`
    /// is whether the failed release has brought that revision.
    pub fn describe_serving(&self, expected: u32, culprit: Option<&Culprit>, is_updated: bool) -> Option<String> {
        let status = self
            .status
            .as_ref()
            .filter(|_| !self.service.spec.mode.is_job() && !self.service.is_undone())?;
        // A revision that has failed a trial in place keeps its traffic.
        let has_failed_trial = self
            .service
            .rollout
            .as_deref()
            .and_then(Rollout::failed_trial)
            .is_some();
        let culprit = culprit.filter(|_| !has_failed_trial);
        let serving = self.replicas.iter().filter(|replica| {
            let is_culprit = culprit.is_some_and(|culprit| culprit.replica.id == replica.id);
            // It keeps its traffic beside a container that only shares its network.
            let lacks_guest = replica.observed.containers.iter().any(ObservedContainer::has_crashed);
            replica.is_endpoint() && (lacks_guest || (!is_culprit && status.impairment_of(replica).is_none()))
        });
        // The status does not count replicas on nodes that are down.
        let count = serving.clone().count().min(status.replicas.ready as usize);
        let revisions: BTreeSet<u32> = serving.map(|replica| replica.revision).collect();
        let mut notes = Vec::new();
        if has_failed_trial || revisions.iter().any(|revision| *revision != expected) {
            let numbers: Vec<String> = revisions.iter().map(u32::to_string).collect();
            notes.push(format!("revision {}", numbers.join(" and ")));
        } else if is_updated && expected > 1 {
            notes.push("updated".to_string());
        }
        if count < status.replicas.desired as usize {
            notes.push(format!("{count} of {} replicas", status.replicas.desired));
        }
        let name = &self.service.name;
        (count > 0).then(|| match notes.is_empty() {
            true => name.to_string(),
            false => format!("{name} ({})", notes.join(", ")),
        })
    }
}

/// Returns whether a replica satisfies a condition of `depends_on`.
pub fn meets(replica: &Replica, condition: DependencyCondition) -> bool {
    let phase = replica.observed.phase;
    match condition {
        DependencyCondition::Started => matches!(phase, Phase::Running | Phase::Completed),
        DependencyCondition::Healthy => replica.is_ready(),
        DependencyCondition::CompletedSuccessfully => phase == Phase::Completed,
    }
}

impl Project {
    /// Reads a namespace. It is empty if that fails.
    pub async fn read(client: &Client, namespace: &str) -> Self {
        let query = Query::namespace(namespace);
        let (services, replicas) = tokio::join!(
            client.list::<(Service, Option<ServiceStatus>)>(&query),
            client.list::<Replica>(&query)
        );
        let mut project = Self::default();
        for (service, status) in services.unwrap_or_default() {
            let member = Member {
                service,
                status,
                replicas: Vec::new(),
                has_recent_rollout: false,
            };
            project.members.insert(member.service.name.clone(), member);
        }
        for replica in replicas.unwrap_or_default() {
            if let Some(member) = project.members.get_mut(&replica.service_name) {
                member.replicas.push(replica);
            }
        }
        let waiting = project.members.values().filter(|member| member.is_waiting());
        let applied_at = waiting.map(|member| member.service.updated_at).min();
        for member in project.members.values_mut() {
            let rollout = member.service.rollout.as_deref();
            member.has_recent_rollout = rollout
                .is_some_and(|rollout| rollout.is_open() || applied_at.is_some_and(|at| rollout.started_at >= at));
        }
        project
    }

    /// Returns the services that `name` waits for, directly or not, and that wait for no other.
    fn obstacles(&self, name: &Name) -> BTreeSet<&Name> {
        let mut found = BTreeSet::new();
        let mut visited = BTreeSet::new();
        let mut queue = Vec::from_iter(self.members.get(name).filter(|member| member.is_waiting()));
        while let Some(member) = queue.pop() {
            for (other, dependency) in member.service.spec.depends_on.iter() {
                match self.members.get(other) {
                    Some(next) if next.meets(dependency.condition) => {}
                    Some(next) if next.is_waiting() => queue.extend(visited.insert(other).then_some(next)),
                    Some(next) => found.extend([&next.service.name]),
                    None => {}
                }
            }
        }
        found
    }

    /// Returns the services that have caused the incident.
    pub fn roots<'a>(&'a self, incident: &'a Incident) -> BTreeSet<&'a Name> {
        let mut roots = BTreeSet::new();
        for name in incident.failed.keys() {
            let mut obstacles = self.obstacles(name);
            let is_failing = |other: &&Name| self.members.get(*other).is_some_and(Member::is_failing);
            if obstacles.iter().any(is_failing) {
                obstacles.retain(is_failing);
            }
            if obstacles.is_empty() {
                roots.insert(name);
            }
            roots.extend(obstacles);
        }
        roots
    }

    /// Returns whether another service depends on the completion of this one, which therefore serves nothing.
    pub fn is_migration(&self, name: &Name) -> bool {
        let mut dependencies = self
            .members
            .values()
            .filter_map(|member| member.service.spec.depends_on.get(name));
        dependencies.any(|dependency| dependency.condition == DependencyCondition::CompletedSuccessfully)
    }

    /// Returns whether another service waits for this one to complete.
    pub fn must_complete(&self, name: &Name) -> bool {
        let waiting = self.members.values().filter(|member| member.is_waiting());
        let mut dependencies = waiting.filter_map(|member| member.service.spec.depends_on.get(name));
        dependencies.any(|dependency| dependency.condition == DependencyCondition::CompletedSuccessfully)
    }

    /// Returns the services that wait for one of `roots`.
    pub fn waiting_for(&self, roots: &[Name]) -> Vec<Name> {
        let waits = |name: &&Name| self.obstacles(name).into_iter().any(|other| roots.contains(other));
        self.members.keys().filter(waits).cloned().collect()
    }
}
