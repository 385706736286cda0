//! Binds claims to submitted PersistentVolumes, and maintains the phases of both. `storage::binding` has the rules.
//!
//! **Invariant:** the work for a claim does not depend on the claims and volumes that are bound.

use std::collections::BTreeSet;

use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::claim_volumes::resource_of;
use gantry_model::object::VolumeRecord;
use gantry_model::resource::Resource;
use gantry_state::{Change, Key, Object, State, Table};
use serde_json::Value;

use super::batch::Batch;
use super::changes::{self, CLAIMS, CLASSES, DRIVERS, VOLUMES};
use super::controller::{Definition, Reconciler};
use crate::storage::{self, Offer, VolumeIndex};
use crate::{ObjectKey, document, verbs};

pub(super) const CLAIM_BINDING: Definition = Definition::new::<ClaimBinding>("claim-binding", |change| {
    CLAIMS.contains(&change.key)
        || VOLUMES.contains(&change.key)
        || matches!(change.key.table(), Table::Volume | Table::CsiAttachment)
        || affects_unbound(change)
});

/// Returns whether a change can alter what any claim without a volume waits for, or how that is explained.
fn affects_unbound(change: &Change) -> bool {
    if let Key::Node(_) = change.key {
        let [before, after] = [&change.before, &change.after].map(|node| Some(&node.as_deref()?.as_node()?.facts));
        return before.zip(after).is_none_or(|(before, after)| {
            !before.csi.drivers.keys().eq(after.csi.drivers.keys())
                || before.unverified_copies != after.unverified_copies
        });
    }
    CLASSES.contains(&change.key) || DRIVERS.contains(&change.key)
}

/// Examines claims, submitted volumes, and the records of provisioned ones.
#[derive(Default)]
struct ClaimBinding {
    volumes: VolumeIndex,
    /// The claims that have no volume.
    unbound: BTreeSet<Key>,
}

impl Reconciler for ClaimBinding {
    fn list(&mut self, state: &State) -> Vec<Key> {
        self.volumes = VolumeIndex::of(state);
        let mut keys = CLAIMS.list(state);
        for key in &keys {
            self.index_claim(state, key);
        }
        keys.extend(VOLUMES.list(state));
        keys.extend(state.volumes("").map(|record| Key::Volume(record.key.clone())));
        keys
    }

    fn affected(&mut self, state: &State, changes: &[Change]) -> Vec<Key> {
        let mut keys = BTreeSet::new();
        let mut has_new_offers = changes.iter().any(affects_unbound);
        for change in changes {
            keys.insert(change.key.clone());
            for offer in self.volumes.update(change) {
                match offer {
                    Offer::ToAll => has_new_offers = true,
                    Offer::To(claim) => _ = keys.insert(Key::Resource(claim)),
                }
            }
            keys.extend(changes::versions(change).filter_map(related_object));
            if let Some(claim) = CLAIMS.key(&change.key) {
                keys.extend(self.volumes.reserved_for(claim).map(volume_key));
            }
        }
        for key in keys.iter().filter(|key| CLAIMS.contains(key)) {
            self.index_claim(state, key);
        }
        if has_new_offers {
            keys.extend(self.unbound.iter().cloned());
        }
        keys.into_iter().collect()
    }

    fn sync(&self, batch: &mut Batch<'_>, key: &Key) {
        let state = batch.state;
        if let Some(claim) = CLAIMS.get(state, key) {
            self.sync_claim(batch, claim);
        } else if let Some(volume) = VOLUMES.key(key) {
            batch.add(|write| storage::sync_volume(write, &volume.name));
        } else if let Some(record) = reassigned_record(state, key) {
            batch.add_or_wait(|write| storage::take_from_claim(write, record));
        }
    }
}

impl ClaimBinding {
    fn index_claim(&mut self, state: &State, key: &Key) {
        let resource = ResourceType::named(KubeKind::PersistentVolumeClaim);
        let claim = CLAIMS
            .get(state, key)
            .map(|stored| document::value_of(resource, stored));
        if claim.is_some_and(|claim| !storage::has_volume(state, &claim)) {
            self.unbound.insert(key.clone());
        } else {
            self.unbound.remove(key);
        }
    }

    /// Binds a claim if it can be, or records an event with what it waits for.
    fn sync_claim(&self, batch: &mut Batch<'_>, stored: &Resource) {
        let claim = document::value_of(ResourceType::named(KubeKind::PersistentVolumeClaim), stored);
        let volumes = self.volumes.candidates(batch.state, &claim);
        batch.examined += volumes.len();
        if storage::static_of(&claim).is_none() && !storage::is_static(batch.state, &volumes, &claim) {
            return;
        }
        let has_changed = batch.add(|write| storage::sync_claim(write, &volumes, &ObjectKey::of(&claim)));
        if has_changed && claim.text("status.phase") != "Bound" {
            record_event(batch, &claim);
        }
    }
}

/// Records an event if the steps so far make a claim wait for something else than its version `old` did. This is a step of its own, because
/// a namespace that has no room for the event must not hold up the claim.
pub(super) fn record_event(batch: &mut Batch<'_>, old: &Value) {
    batch.add(|write| match storage::event_of(write, old) {
        Some(event) => verbs::put(write, ResourceType::named(KubeKind::Event), "", None, &event).map(drop),
        None => Ok(()),
    });
}

/// Returns the claim of a provisioned volume, or the volume of an attachment.
fn related_object(object: &Object) -> Option<Key> {
    match object {
        Object::Volume(record) => resource_of(&record.name).map(Key::Resource),
        Object::CsiAttachment(attachment) => Some(volume_key(&attachment.volume.name)),
        _ => None,
    }
}

fn volume_key(name: &str) -> Key {
    let resource = ResourceType::named(KubeKind::PersistentVolume);
    Key::Resource(document::key_of(resource, &ObjectKey::new("", name)))
}

fn reassigned_record<'a>(state: &'a State, key: &Key) -> Option<&'a VolumeRecord> {
    let record = state.get(key)?.object.as_volume()?;
    storage::is_reassigned(state, record).then_some(record)
}
