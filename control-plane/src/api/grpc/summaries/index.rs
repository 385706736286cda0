//! The condition of every service and the totals of every namespace, shared by all streams of a server.
//!
//! **Invariant:** an update reads only the namespaces in which a service, its status or a replica has changed, as long as the server's
//! history reaches back to the previous update.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::{Replica, Service};
use gantry_model::{Name, ServiceId, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::{ComputeAmount, ReplicaCounts, SummaryCondition};
use gantry_raft::{ResourceHistory, Topic};
use gantry_state::{Key, Object, State, Table};

use super::status::{Status, add_amount, add_replicas, reservation, severity};

const TOPICS: [Topic; 3] = [
    Topic::Table(Table::Service),
    Topic::Table(Table::Status),
    Topic::Table(Table::Replica),
];

/// With more changes in one topic, the index is rebuilt. The history is locked while they are copied.
const CHANGES_MAX: usize = 4_096;

/// The namespaces that have services.
#[derive(Debug, Default)]
pub struct Index {
    /// The revision of the state that it describes; `None` before the first update.
    revision: Option<u64>,
    pub applications: BTreeMap<Name, Application>,
}

/// The services of one namespace.
#[derive(Debug, Clone, PartialEq)]
pub struct Application {
    /// In order of name.
    pub services: Vec<(ServiceId, SummaryCondition)>,
    /// The first service with the worst condition.
    pub worst: (ServiceId, SummaryCondition),
    pub kubernetes_services: u32,
    /// Of the services that are not inactive.
    pub replicas: ReplicaCounts,
    pub reserved: ComputeAmount,
    pub updated_at: Timestamp,
}

impl Index {
    /// Advances the index to a state, which must not be older than that of the previous update.
    pub fn update(&mut self, state: &State, history: &ResourceHistory) {
        let changed = self.changed_namespaces(state, history).unwrap_or_else(|| {
            self.applications.clear();
            state.services().map(|service| service.namespace.clone()).collect()
        });
        for namespace in changed {
            match Application::of(state, &namespace) {
                Some(application) => self.applications.insert(namespace, application),
                None => self.applications.remove(&namespace),
            };
        }
        self.revision = Some(state.revision());
    }

    /// Returns `None` if the changes are not known.
    fn changed_namespaces(&self, state: &State, history: &ResourceHistory) -> Option<BTreeSet<Name>> {
        let (changes, reached) = history.after(&TOPICS, self.revision?, CHANGES_MAX)?;
        let namespaces = changes.iter().filter_map(|change| {
            let service = match (change.before.as_deref().or(change.after.as_deref()), &change.key) {
                (Some(Object::Service(service)), _) => service,
                (Some(Object::Replica(replica)), _) => return Some(replica.namespace.clone()),
                (_, Key::Status(id)) => state.service(*id)?,
                _ => return None,
            };
            Some(service.namespace.clone())
        });
        (reached >= state.revision()).then(|| namespaces.collect())
    }
}

impl Application {
    /// Returns `None` for a namespace without services.
    fn of(state: &State, namespace: &Name) -> Option<Self> {
        let services: Vec<&Service> = state.services_in(namespace).collect();
        let assess = |service: &&Service| (service.id, Status::of_service(state, service).condition);
        let conditions: Vec<(ServiceId, SummaryCondition)> = services.iter().map(assess).collect();
        let mut application = Self {
            worst: *conditions.iter().min_by_key(|(_, condition)| severity(*condition))?,
            services: conditions.clone(),
            kubernetes_services: 0,
            replicas: ReplicaCounts::default(),
            reserved: ComputeAmount::default(),
            updated_at: services.iter().map(|service| service.updated_at).max()?,
        };
        for (service, (_, condition)) in services.into_iter().zip(conditions) {
            application.kubernetes_services += u32::from(service.managing_owner().is_some());
            if condition != SummaryCondition::Inactive {
                let counts = replica_counts(state, service);
                add_replicas(&mut application.replicas, counts);
                add_amount(&mut application.reserved, reserved_by(state, service), 1);
            }
        }
        Some(application)
    }
}

/// Adds up what the active replicas of a service reserve. They differ from its spec during a rollout and after a resize.
fn reserved_by(state: &State, service: &Service) -> ComputeAmount {
    let counted = state
        .replicas_of(service.id)
        .filter(|replica| is_counted(state, replica));
    let mut sum = ComputeAmount::default();
    for spec in counted.filter_map(|replica| state.effective_spec(replica)) {
        add_amount(&mut sum, reservation(&spec), 1);
    }
    sum
}

/// As in the status of a service, a replica on a node that is not ready does not count.
fn is_counted(state: &State, replica: &Replica) -> bool {
    replica.is_active() && replica.node.is_none_or(|node| state.is_ready(node))
}

/// Returns the counts of the service's stored status.
pub fn replica_counts(state: &State, service: &Service) -> ReplicaCounts {
    let status = state.status_of(service.id);
    status.map(|status| status.replicas.to_proto()).unwrap_or_default()
}
