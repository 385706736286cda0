//! Finds the volumes that a claim can get without reading those of other claims.

use std::collections::{BTreeMap, BTreeSet};

use gantry_kube_objects::{Json, ResourceType};
use gantry_model::claim_volumes::claim_key;
use gantry_model::resource::ResourceKey;
use gantry_state::{Change, Object, State};
use serde_json::Value;

use super::binding::{capacity, suits};
use super::{VOLUME, provisioned};
use crate::{ObjectKey, document};

/// Maximum number of free volumes among the candidates of a claim. The other claims of a transaction take fewer than that.
const FREE_CANDIDATES_MAX: usize = 128;

/// The claims that can get a volume.
pub(crate) enum Offer {
    /// Any claim without a volume.
    ToAll,
    /// The one that its `claimRef` names.
    To(ResourceKey),
}

/// The [`super::offered_volumes`], by who can get them.
#[derive(Default)]
pub(crate) struct VolumeIndex {
    /// The names of the submitted volumes by the claim that their `claimRef` names.
    reserved: BTreeSet<(ResourceKey, String)>,
    /// The other submitted volumes, by capacity and name.
    free: BTreeMap<(Option<u64>, String), Value>,
    /// The keys of the provisioned volumes that a client may have made available.
    released: BTreeSet<String>,
}

impl VolumeIndex {
    /// Reads all volumes.
    pub(crate) fn of(state: &State) -> Self {
        let mut index = Self::default();
        for volume in document::read_all(state, VOLUME, None) {
            index.set_submitted(volume, Presence::Stored);
        }
        let released = state.volumes("").filter(|record| provisioned::may_be_available(record));
        index.released.extend(released.map(|record| record.key.clone()));
        index
    }

    /// Applies a change. Returns to whom its object was offered before it and after it, if that is a volume.
    pub(crate) fn update(&mut self, change: &Change) -> Vec<Offer> {
        let resource = ResourceType::named(VOLUME);
        let is_submitted = document::entry_of(resource, &change.key).is_some();
        let mut offers = Vec::new();
        for (object, presence) in [(&change.before, Presence::Replaced), (&change.after, Presence::Stored)] {
            match object.as_deref() {
                Some(Object::Resource(stored)) if is_submitted => {
                    offers.push(self.set_submitted(document::value_of(resource, stored), presence));
                }
                Some(Object::Volume(record)) if provisioned::may_be_available(record) => {
                    presence.apply(&mut self.released, record.key.clone());
                    offers.push(Offer::ToAll);
                }
                _ => {}
            }
        }
        offers
    }

    fn set_submitted(&mut self, volume: Value, presence: Presence) -> Offer {
        let name = volume.text("metadata.name").to_string();
        if volume.has("spec.claimRef") {
            let claim = claim_key(
                volume.text("spec.claimRef.namespace"),
                volume.text("spec.claimRef.name"),
            );
            presence.apply(&mut self.reserved, (claim.clone(), name));
            return Offer::To(claim);
        }
        let key = (capacity(&volume), name);
        match presence {
            Presence::Stored => self.free.insert(key, volume),
            Presence::Replaced => self.free.remove(&key),
        };
        Offer::ToAll
    }

    /// Iterates over the names of the submitted volumes whose `claimRef` names a claim.
    pub(crate) fn reserved_for<'a>(&'a self, claim: &'a ResourceKey) -> impl Iterator<Item = &'a str> {
        let from = self.reserved.range((claim.clone(), String::new())..);
        from.take_while(move |(other, _)| other == claim)
            .map(|(_, name)| name.as_str())
    }

    /// Returns the offered volumes that may suit a claim, the smallest first.
    pub(crate) fn candidates(&self, state: &State, claim: &Value) -> Vec<Value> {
        let key = ObjectKey::of(claim);
        let key = claim_key(&key.namespace, &key.name);
        let read = |name| document::read(state, VOLUME, "", name);
        let mut volumes: Vec<Value> = match claim.text("spec.volumeName") {
            "" => {
                let free = self.free.values().filter(|volume| suits(volume, claim));
                let reserved = self.reserved_for(&key).filter_map(read);
                reserved.chain(free.take(FREE_CANDIDATES_MAX).cloned()).collect()
            }
            wanted => Vec::from_iter(read(wanted)),
        };
        let released = self.released.iter().filter_map(|key| state.volume(key));
        volumes.extend(released.filter_map(|record| provisioned::available_view(state, record)));
        volumes.sort_by_cached_key(capacity);
        volumes
    }
}

/// Whether a version of an object enters the index or leaves it.
#[derive(Clone, Copy)]
enum Presence {
    Stored,
    Replaced,
}

impl Presence {
    fn apply<T: Ord>(self, set: &mut BTreeSet<T>, entry: T) {
        match self {
            Self::Stored => set.insert(entry),
            Self::Replaced => set.remove(&entry),
        };
    }
}
