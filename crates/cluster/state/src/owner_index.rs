//! Finds the dependents of an owner, and the owners that no longer exist.
//!
//! **Invariant:** the index depends only on the stored objects, not on the order in which they were inserted.

use gantry_model::Uid;
use gantry_model::resource::OwnerReference;
use imbl::OrdSet;

use crate::{Key, Object, State, Trie};

#[derive(Debug, Clone, Default)]
pub(crate) struct OwnerIndex {
    /// The uids of all objects that can be owners.
    existing: Trie<()>,
    /// Objects by the uids of their owners.
    dependents: OrdSet<(Uid, Key)>,
    /// The uids that have dependents and are not in `existing`.
    missing: OrdSet<Uid>,
}

impl OwnerIndex {
    /// Replaces one version of an object with another; `None` if it does not exist.
    pub(crate) fn replace(&mut self, before: Option<&Object>, after: Option<&Object>) {
        let old = before.and_then(ownership);
        let new = after.and_then(ownership);
        if old == new {
            return;
        }
        if let (Some(object), Some((uid, owners))) = (before, old) {
            self.existing.remove(uid.0);
            self.update_missing(uid);
            for owner in owners {
                self.dependents.remove(&(owner.uid, object.key()));
                self.update_missing(owner.uid);
            }
        }
        if let (Some(object), Some((uid, owners))) = (after, new) {
            self.existing.insert(uid.0, ());
            self.update_missing(uid);
            for owner in owners {
                self.dependents.insert((owner.uid, object.key()));
                self.update_missing(owner.uid);
            }
        }
    }

    fn update_missing(&mut self, uid: Uid) {
        if self.existing.get(uid.0).is_none() && self.dependents_of(uid).next().is_some() {
            self.missing.insert(uid);
        } else if self.missing.contains(&uid) {
            self.missing.remove(&uid);
        }
    }

    fn dependents_of(&self, owner: Uid) -> impl Iterator<Item = &Key> {
        // `Key::Cluster` is the least key.
        let from = self.dependents.range((owner, Key::Cluster)..);
        from.take_while(move |(uid, _)| *uid == owner).map(|(_, key)| key)
    }
}

/// Returns the uid and the owners of an object that can own others.
fn ownership(object: &Object) -> Option<(Uid, &[OwnerReference])> {
    match object {
        Object::Service(service) => Some((Uid(service.id.0), service.metadata.owners.as_slice())),
        Object::Node(node) => Some((Uid(node.id.0), node.metadata.owners.as_slice())),
        Object::Resource(resource) => Some((resource.metadata.uid, resource.metadata.owners.as_slice())),
        Object::Replica(replica) => {
            let own = replica.metadata();
            // The dependents of an adopted pod stay with it.
            let origin = own.origin.as_ref().map(|origin| origin.uid);
            let uid = origin.or((!own.owners.is_empty()).then_some(Uid(replica.id.0)))?;
            Some((uid, own.owners.as_slice()))
        }
        _ => None,
    }
}

impl State {
    /// Returns whether a service, node, resource or adopted replica has this uid.
    #[must_use]
    pub fn has_uid(&self, uid: Uid) -> bool {
        self.indexes.owners.existing.get(uid.0).is_some()
    }

    /// The services, resources and replicas that list this owner. A replica does not list its service.
    pub fn owned_by(&self, owner: Uid) -> impl Iterator<Item = &Key> {
        self.indexes.owners.dependents_of(owner)
    }

    /// The uids that are listed as owners and that no object has.
    pub fn missing_owners(&self) -> impl Iterator<Item = Uid> {
        self.indexes.owners.missing.iter().copied()
    }

    /// The pairs of a missing owner and an object that lists it, in order and starting at `first`.
    pub fn dependents_of_missing(&self, first: (Uid, Key)) -> impl Iterator<Item = &(Uid, Key)> {
        let index = &self.indexes.owners;
        index.missing.range(first.0..).flat_map(move |owner| {
            let start = first.clone().max((*owner, Key::Cluster));
            index.dependents.range(start..).take_while(move |(uid, _)| uid == owner)
        })
    }
}
