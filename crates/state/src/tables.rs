//! All objects by key.
//!
//! What a cluster has many of is in tables of its own, whose keys take an eighth of the memory and one comparison each. A write copies
//! the path to its place, since readers keep the former table: so what is written together lies together ([`ReplicaId::by_kin`]).

use std::ops::RangeBounds;
use std::sync::Arc;

use gantry_model::object::Replica;
use gantry_model::{NodeId, ReplicaId, ServiceId};
use imbl::OrdMap;

use crate::{Key, Object, Table};

/// An object with the revision that last changed it.
#[derive(Debug, Clone)]
pub struct Stored {
    /// The revision of its last change.
    pub modified: u64,
    /// The object.
    pub object: Arc<Object>,
}

/// See the module. Clones are cheap and independent.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tables {
    nodes: OrdMap<NodeId, Stored>,
    services: OrdMap<ServiceId, Stored>,
    revisions: OrdMap<(ServiceId, u32), Stored>,
    replicas: OrdMap<u64, Stored>,
    others: OrdMap<Key, Stored>,
}

/// Does the same with whichever table has the key, and with the key as that table has it.
macro_rules! by_key {
    ($tables:expr, $key:expr, |$table:ident, $own:ident| $act:expr) => {{
        let Tables {
            nodes,
            services,
            revisions,
            replicas,
            others,
        } = $tables;
        match $key {
            Key::Node($own) => {
                let $table = nodes;
                $act
            }
            Key::Service($own) => {
                let $table = services;
                $act
            }
            Key::Revision(service, number) => {
                let ($table, $own) = (revisions, &(*service, *number));
                $act
            }
            Key::Replica(id) => {
                let ($table, $own) = (replicas, &ReplicaId::by_kin(*id));
                $act
            }
            $own @ (Key::Cluster | Key::Data(_) | Key::Image(_) | Key::Tag(_) | Key::Token(_) | Key::Registry(_)) => {
                let $table = others;
                $act
            }
        }
    }};
}

impl Tables {
    #[inline]
    pub(crate) fn get(&self, key: &Key) -> Option<&Stored> {
        by_key!(self, key, |table, key| table.get(key))
    }

    pub(crate) fn insert(&mut self, key: &Key, stored: Stored) -> Option<Stored> {
        by_key!(self, key, |table, key| table.insert(Clone::clone(key), stored))
    }

    pub(crate) fn remove(&mut self, key: &Key) -> Option<Stored> {
        by_key!(self, key, |table, key| table.remove(key))
    }

    /// The objects of one table in its order.
    pub(crate) fn table(&self, table: Table) -> Box<dyn Iterator<Item = &Stored> + Send + '_> {
        match table {
            Table::Node => Box::new(self.nodes.values()),
            Table::Service => Box::new(self.services.values()),
            Table::Revision => Box::new(self.revisions.values()),
            Table::Replica => Box::new(self.replicas.values()),
            Table::Cluster | Table::Data | Table::Image | Table::Tag | Table::Token | Table::Registry => {
                Box::new(self.range(table.keys()).map(|(_, stored)| stored))
            }
        }
    }

    /// The revisions of a service in order of number.
    pub(crate) fn revisions_of(&self, service: ServiceId) -> impl Iterator<Item = &Stored> {
        self.revisions
            .range((service, 0)..=(service, u32::MAX))
            .map(|(_, stored)| stored)
    }

    /// Objects without a table of their own in order of key.
    pub(crate) fn range(&self, keys: impl RangeBounds<Key>) -> impl Iterator<Item = (&Key, &Stored)> {
        self.others.range(keys)
    }

    /// All replicas.
    pub(crate) fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.values().filter_map(replica)
    }

    /// The replicas of a service whose ids end as its own does, in order of id.
    pub(crate) fn kin_of(&self, service: ServiceId) -> impl Iterator<Item = &Replica> {
        let [first, last] = [0, u64::MAX].map(|id| ReplicaId(id).of_service(service).by_kin());
        let kin = self
            .replicas
            .range(first..=last)
            .filter_map(|(_, stored)| replica(stored));
        kin.filter(move |replica| replica.service == service)
    }

    /// Everything: what replicas refer to comes before them.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Stored> {
        let services = self.services.values().chain(self.revisions.values());
        self.others
            .values()
            .chain(self.nodes.values())
            .chain(services)
            .chain(self.replicas.values())
    }
}

fn replica(stored: &Stored) -> Option<&Replica> {
    match stored.object.as_ref() {
        Object::Replica(replica) => Some(replica),
        _ => None,
    }
}
