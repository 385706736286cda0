//! The controllers that delete what is no longer needed.

use gantry_kube_objects::{KubeKind, ResourceType};
use gantry_leader::tasks::garbage;
use gantry_model::Uid;
use gantry_model::resource::Resource;
use gantry_state::{Change, Key, State, Table};

use super::batch::Batch;
use super::changes::{self, CONTROLLER_REVISIONS, REPLICA_SETS, REQUESTS};
use super::checks::GARBAGE_COLLECTOR;
use super::controller::{Definition, Reconciler};
use super::deletion::delete;
use crate::{DeleteOptions, certificates, document, workloads};

pub(super) const REVISIONS: Definition = Definition::new::<Revisions>("revision-histories", |change| {
    is_revision_type(&change.key) || matches!(change.key.table(), Table::Service | Table::Revision)
})
.polled_slowly();

pub(super) const OWNERLESS_SETTINGS: Definition =
    Definition::new::<OwnerlessSettings>("ownerless-settings", may_lose_owner);

pub(super) const SIGNING_REQUESTS: Definition =
    Definition::new::<SigningRequests>("signing-requests", |change| REQUESTS.contains(&change.key)).polled_slowly();

/// Deletes the documents of the ReplicaSets and ControllerRevisions that have left the history of their workloads. A revision has one only
/// if a client has written to it.
#[derive(Default)]
struct Revisions;

fn is_revision_type(key: &Key) -> bool {
    REPLICA_SETS.contains(key) || CONTROLLER_REVISIONS.contains(key)
}

impl Reconciler for Revisions {
    fn list(&mut self, state: &State) -> Vec<Key> {
        [REPLICA_SETS.list(state), CONTROLLER_REVISIONS.list(state)].concat()
    }

    fn sync(&self, batch: &mut Batch<'_>, key: &Key) {
        let Some(stored) = changes::resource(batch.state, key) else {
            return;
        };
        let resource = ResourceType::named(match REPLICA_SETS.contains(key) {
            true => KubeKind::ReplicaSet,
            false => KubeKind::ControllerRevision,
        });
        if workloads::is_revision(resource, stored) {
            batch.wait();
            if workloads::has_left_history(batch.state, resource, stored) {
                batch.add(|write| delete(write, key));
            }
        }
    }
}

/// Deletes the autoscalers, budgets and endpoints whose owners are all gone. The state has an index of those, so the cluster stands for all.
#[derive(Default)]
struct OwnerlessSettings;

/// Any object can be an owner, and a resource can be replaced by one with another uid.
fn may_lose_owner(change: &Change) -> bool {
    change.after.is_none() || change.key.table() == Table::Resource
}

impl Reconciler for OwnerlessSettings {
    fn list(&mut self, _state: &State) -> Vec<Key> {
        vec![Key::Cluster]
    }

    fn affected(&mut self, state: &State, _changes: &[Change]) -> Vec<Key> {
        self.list(state)
    }

    fn sync(&self, batch: &mut Batch<'_>, _key: &Key) {
        let state = batch.state;
        let is_ownerless = |found: &Resource| !found.metadata.owners.iter().any(|owner| state.has_uid(owner.uid));
        for (_, key) in state.dependents_of_missing((Uid(0), Key::Cluster)) {
            if matches!(key, Key::Resource(key) if garbage::has_settings(key) && state.resource(key).is_some_and(is_ownerless))
            {
                batch.add_deletion(key, GARBAGE_COLLECTOR, |write| delete(write, key));
            }
        }
    }
}

/// Deletes the CertificateSigningRequests that have been kept for long enough.
#[derive(Default)]
struct SigningRequests;

impl Reconciler for SigningRequests {
    fn list(&mut self, state: &State) -> Vec<Key> {
        REQUESTS.list(state)
    }

    fn sync(&self, batch: &mut Batch<'_>, key: &Key) {
        let Some(stored) = REQUESTS.get(batch.state, key) else {
            return;
        };
        batch.wait();
        let resource = ResourceType::named(KubeKind::CertificateSigningRequest);
        let request = document::value_of(resource, stored);
        if certificates::is_expired(&request, batch.write.env.now()) {
            batch.add(|write| document::delete(write, resource, &request, &DeleteOptions::default()));
        }
    }
}
