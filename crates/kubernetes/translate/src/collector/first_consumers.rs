//! Selects the node for the pods whose claims wait for their first consumer, and binds those claims there.
//!
//! The selection is a pass of the scheduler, whose cost grows with the cluster. It runs only while a namespace has both such a claim and
//! a replica without a node.

use std::collections::BTreeSet;

use gantry_kube_objects::KubeKind;
use gantry_model::Name;
use gantry_model::claim_volumes::{resource_of, volume_of_resource};
use gantry_model::resource::ResourceKey;
use gantry_state::{Change, Key, State, Table};

use super::batch::Batch;
use super::binding::record_event;
use super::changes::{self, CAPACITIES, CLAIMS, CLASSES, DRIVERS, VOLUMES};
use super::controller::{Definition, Reconciler};
use crate::{document, storage};

pub(super) const FIRST_CONSUMERS: Definition = Definition::new::<FirstConsumers>("first-consumers", reads);

/// A status changes when a replica exits, which may make room.
fn reads(change: &Change) -> bool {
    matches!(
        change.key.table(),
        Table::Service | Table::Status | Table::Node | Table::Volume
    ) || changes::unplaced_replica(change).is_some()
        || [CLAIMS, VOLUMES, CLASSES, DRIVERS, CAPACITIES]
            .iter()
            .any(|documents| documents.contains(&change.key))
}

/// The pods compete for nodes and volumes, so the cluster stands for all of them.
#[derive(Default)]
struct FirstConsumers {
    /// The claims that wait.
    claims: BTreeSet<ResourceKey>,
}

fn awaits_consumer(state: &State, volume: &str) -> bool {
    state.static_claim(volume).is_some_and(|claim| claim.awaits_consumer)
}

fn has_unplaced_replica(state: &State, namespace: &Name) -> bool {
    let mut replicas = state
        .services_in(namespace)
        .flat_map(|service| state.replicas_of(service.id));
    replicas.any(changes::is_unplaced)
}

impl Reconciler for FirstConsumers {
    fn list(&mut self, state: &State) -> Vec<Key> {
        let waiting = state
            .claims_with_settings()
            .filter(|volume| awaits_consumer(state, volume));
        self.claims.extend(waiting.filter_map(resource_of));
        vec![Key::Cluster]
    }

    fn affected(&mut self, state: &State, changes: &[Change]) -> Vec<Key> {
        for claim in changes.iter().filter_map(|change| CLAIMS.key(&change.key)) {
            if volume_of_resource(claim).is_some_and(|volume| awaits_consumer(state, &volume)) {
                self.claims.insert(claim.clone());
            } else {
                self.claims.remove(claim);
            }
        }
        vec![Key::Cluster]
    }

    fn sync(&self, batch: &mut Batch<'_>, _key: &Key) {
        let state = batch.state;
        let namespaces: BTreeSet<&str> = self.claims.iter().map(|claim| claim.namespace.as_str()).collect();
        let mut namespaces = namespaces.into_iter().filter_map(|name| Name::new(name).ok());
        if !namespaces.any(|namespace| has_unplaced_replica(state, &namespace)) {
            return;
        }
        batch.wait();
        let volumes = storage::offered_volumes(state);
        batch.examined += volumes.len();
        let offers = |keys: &[ResourceKey]| storage::offers(state, &volumes, keys);
        for (keys, node) in gantry_reconcile::select_nodes(state, batch.write.env.now(), &offers) {
            if !batch.add_or_wait(|write| storage::bind_on_node(write, &keys, node)) {
                continue;
            }
            for key in &keys {
                if let Some(old) = document::read(state, KubeKind::PersistentVolumeClaim, &key.namespace, &key.name) {
                    record_event(batch, &old);
                }
            }
        }
    }
}
