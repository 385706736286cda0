//! Finds the nodes whose pods refer to a config or secret by name, without visiting other services.

use std::collections::BTreeSet;

use gantry_model::object::{DataRecord, RevisionRecord};
use gantry_model::spec::DataKind;
use gantry_model::{Name, NodeId, ServiceId};
use gantry_state::{Change, Object, State};

/// A kind and name, and a service and revision that refers to it. A revision does not have its namespace.
type Reference = (DataKind, Name, ServiceId, u32);

/// An index of the references of all revisions.
#[derive(Debug, Default)]
pub struct Referrers(BTreeSet<Reference>);

impl Referrers {
    /// Builds the index from a state.
    pub fn of(state: &State) -> Self {
        let revisions = state.services().flat_map(|service| state.revisions_of(service.id));
        Self(revisions.flat_map(references).collect())
    }

    /// Processes a change.
    pub fn changed(&mut self, change: &Change) {
        if let Some(Object::Revision(before)) = change.before.as_deref() {
            for reference in references(before) {
                self.0.remove(&reference);
            }
        }
        if let Some(Object::Revision(after)) = change.after.as_deref() {
            self.0.extend(references(after));
        }
    }

    /// Returns the nodes with a replica that refers to the name of `data`.
    pub fn nodes(&self, state: &State, data: &DataRecord) -> BTreeSet<NodeId> {
        let bound = |service, revision| (data.kind, data.name.clone(), ServiceId(service), revision);
        let referring = self.0.range(bound(0, 0)..=bound(u64::MAX, u32::MAX));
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
        replicas.filter_map(|replica| replica.node).collect()
    }
}

fn references(revision: &RevisionRecord) -> impl Iterator<Item = Reference> {
    let names = revision.spec.referenced_data();
    names.map(|(kind, name)| (kind, name, revision.service, revision.number))
}
