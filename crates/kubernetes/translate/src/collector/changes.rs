//! Classifies keys and changes without parsing a document, for the controllers' filters.

use std::collections::BTreeSet;

use gantry_model::Name;
use gantry_model::object::{Replica, Service};
use gantry_model::resource::{Kind, Resource, ResourceKey};
use gantry_state::{Change, Key, Object, State};

/// The type of a document.
#[derive(Debug, Clone, Copy)]
pub(super) struct Documents {
    group: &'static str,
    plural: &'static str,
}

pub(super) const ACCOUNTS: Documents = Documents::new("", "serviceaccounts");
pub(super) const CAPACITIES: Documents = Documents::new("storage.k8s.io", "csistoragecapacities");
pub(super) const CLAIMS: Documents = Documents::new("", "persistentvolumeclaims");
pub(super) const CLASSES: Documents = Documents::new("storage.k8s.io", "storageclasses");
pub(super) const CONTROLLER_REVISIONS: Documents = Documents::new("apps", "controllerrevisions");
pub(super) const DRIVERS: Documents = Documents::new("storage.k8s.io", "csidrivers");
pub(super) const JOBS: Documents = Documents::new("batch", "jobs");
pub(super) const QUOTAS: Documents = Documents::new("", "resourcequotas");
pub(super) const REPLICA_SETS: Documents = Documents::new("apps", "replicasets");
pub(super) const REQUESTS: Documents = Documents::new("certificates.k8s.io", "certificatesigningrequests");
pub(super) const STATEFUL_SETS: Documents = Documents::new("apps", "statefulsets");
pub(super) const VOLUMES: Documents = Documents::new("", "persistentvolumes");

impl Documents {
    const fn new(group: &'static str, plural: &'static str) -> Self {
        Self { group, plural }
    }

    /// Returns the key of the resource, if it is that of such a document.
    pub fn key(self, key: &Key) -> Option<&ResourceKey> {
        let Key::Resource(key) = key else { return None };
        let generic = key.generic_type.as_ref()?;
        (generic.kind.as_str() == self.plural && generic.group.as_str() == self.group).then_some(key)
    }

    pub fn contains(self, key: &Key) -> bool {
        self.key(key).is_some()
    }

    /// Returns the stored document with a key.
    pub fn get<'a>(self, state: &'a State, key: &Key) -> Option<&'a Resource> {
        state.resource(self.key(key)?)
    }

    /// Returns the keys of all of them. It visits every document.
    pub fn list(self, state: &State) -> Vec<Key> {
        let all = state.resources(Kind::Generic).map(key_of);
        all.filter(|key| self.contains(key)).collect()
    }
}

pub(super) fn key_of(resource: &Resource) -> Key {
    Key::Resource(resource.key())
}

pub(super) fn is_of_kind(key: &Key, kind: Kind) -> bool {
    matches!(key, Key::Resource(key) if key.kind == kind)
}

pub(super) fn resource<'a>(state: &'a State, key: &Key) -> Option<&'a Resource> {
    state.get(key)?.object.as_resource()
}

pub(super) fn service<'a>(state: &'a State, key: &Key) -> Option<&'a Service> {
    state.get(key)?.object.as_service()
}

/// Returns the keys of the services that pass a filter.
pub(super) fn services_where(state: &State, filter: fn(&Service) -> bool) -> Vec<Key> {
    let selected = state.services().filter(|service| filter(service));
    selected.map(|service| Key::Service(service.id)).collect()
}

/// Iterates over the versions of an object before and after a change.
pub(super) fn versions(change: &Change) -> impl Iterator<Item = &Object> {
    change.before.as_deref().into_iter().chain(change.after.as_deref())
}

/// Returns whether a change is that of a service that passes a filter before or after it.
pub(super) fn is_of_service(change: &Change, filter: fn(&Service) -> bool) -> bool {
    versions(change).filter_map(Object::as_service).any(filter)
}

pub(super) fn is_unplaced(replica: &Replica) -> bool {
    replica.is_active() && replica.node.is_none()
}

/// Returns the replica that waits for a node after a change.
pub(super) fn unplaced_replica(change: &Change) -> Option<&Replica> {
    change
        .after
        .as_deref()?
        .as_replica()
        .filter(|replica| is_unplaced(replica))
}

/// Returns the key of the service of a replica that waits for a node, and otherwise that of the change.
pub(super) fn service_key(change: &Change) -> Key {
    unplaced_replica(change).map_or_else(|| change.key.clone(), |replica| Key::Service(replica.service))
}

/// Returns the services that have changed, and those that pass `filter` in the namespaces in which one of `documents` has.
pub(super) fn services_near(
    state: &State,
    changes: &[Change],
    documents: Documents,
    filter: fn(&Service) -> bool,
) -> Vec<Key> {
    let mut keys = Vec::new();
    let mut namespaces: BTreeSet<&str> = BTreeSet::new();
    for change in changes {
        if let Key::Service(id) | Key::Revision(id, _) = change.key {
            keys.push(Key::Service(id));
        }
        namespaces.extend(documents.key(&change.key).map(|key| key.namespace.as_str()));
    }
    for namespace in namespaces.into_iter().filter_map(|name| Name::new(name).ok()) {
        let selected = state.services_in(&namespace).filter(|service| filter(service));
        keys.extend(selected.map(|service| Key::Service(service.id)));
    }
    keys
}
