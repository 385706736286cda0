//! Finds the nodes whose pods refer to a config or secret by name, without visiting other services.

use std::collections::BTreeSet;

use gantry_model::object::{DataRecord, Replica, RevisionRecord};
use gantry_model::spec::DataKind;
use gantry_model::{Name, NodeId, ReplicaId, ServiceId};
use gantry_state::{Change, Object, State};

/// A kind and name, and a service and revision that refers to it. A revision does not have its namespace.
type Reference = (DataKind, Name, ServiceId, u32);

/// An index of the references of all revisions.
#[derive(Debug, Default)]
pub struct Referrers {
    references: BTreeSet<Reference>,
    /// The replicas with ephemeral containers, which may refer to anything in their namespace.
    extended: BTreeSet<ReplicaId>,
}

impl Referrers {
    /// Builds the index from a state.
    pub fn of(state: &State) -> Self {
        let revisions = state.services().flat_map(|service| state.revisions_of(service.id));
        let extended = state.replicas().filter(|replica| is_extended(replica));
        Self {
            references: revisions.flat_map(references).collect(),
            extended: extended.map(|replica| replica.id).collect(),
        }
    }

    /// Processes a change.
    pub fn changed(&mut self, change: &Change) {
        match (change.before.as_deref(), change.after.as_deref()) {
            (_, Some(Object::Replica(replica))) if is_extended(replica) => drop(self.extended.insert(replica.id)),
            (Some(Object::Replica(replica)), None) => drop(self.extended.remove(&replica.id)),
            _ => {}
        }
        if let Some(Object::Revision(before)) = change.before.as_deref() {
            for reference in references(before) {
                self.references.remove(&reference);
            }
        }
        if let Some(Object::Revision(after)) = change.after.as_deref() {
            self.references.extend(references(after));
        }
    }

    /// Returns the nodes with a replica that refers to the name of `data`.
    pub fn nodes(&self, state: &State, data: &DataRecord) -> BTreeSet<NodeId> {
        let bound = |service, revision| (data.kind, data.name.clone(), ServiceId(service), revision);
        let referring = self.references.range(bound(0, 0)..=bound(u64::MAX, u32::MAX));
        let services: BTreeSet<ServiceId> = referring.map(|(_, _, service, _)| *service).collect();
        let is_local = |id: &ServiceId| {
            state
                .service(*id)
                .is_some_and(|service| service.namespace == data.namespace)
        };
        let replicas = services
            .into_iter()
            .filter(is_local)
            .flat_map(|id| state.replicas_of(id));
        let extended = self.extended.iter().filter_map(|id| state.replica(*id));
        let extended = extended.filter(|replica| replica.namespace == data.namespace);
        replicas.chain(extended).filter_map(|replica| replica.node).collect()
    }
}

fn is_extended(replica: &Replica) -> bool {
    !replica.metadata().changes.ephemeral_containers.is_empty()
}

fn references(revision: &RevisionRecord) -> impl Iterator<Item = Reference> {
    let names = revision.spec.referenced_data();
    names.map(|(kind, name)| (kind, name, revision.service, revision.number))
}
