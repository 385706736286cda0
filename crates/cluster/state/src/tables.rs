//! The primary tables, which store all objects by key.
//!
//! Numerous object types have dedicated tables, whose keys take an eighth of the memory. A write copies the path to its
//! entry, since readers keep the old table, so objects that are written together are stored together
//! ([`ReplicaId::locality_key`]). Each kind of resource has its own table, so that the users and roles that every request reads are
//! found in a few steps, however many configs there are.

use std::ops::RangeBounds;
use std::sync::Arc;

use gantry_model::object::Replica;
use gantry_model::resource::{Kind, ResourceKey};
use gantry_model::{ReplicaId, ServiceId, SmallMap};
use imbl::OrdMap;

use crate::{Key, Object, Table, Trie};

/// An object with the revision that last changed it.
#[derive(Debug, Clone)]
pub struct Stored {
    /// The revision of its last change.
    pub modified: u64,
    /// The object.
    pub object: Arc<Object>,
}

/// All stored objects. Clones are cheap and independent.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tables {
    nodes: Trie<Stored>,
    services: Trie<Stored>,
    statuses: Trie<Stored>,
    revisions: Trie<Arc<SmallMap<u32, Stored>>>,
    replicas: Trie<Stored>,
    data: Trie<Stored>,
    /// By kind.
    resources: Arc<[OrdMap<ResourceKey, Stored>; Kind::ALL.len()]>,
    others: OrdMap<Key, Stored>,
}

/// Matches the keys of objects without a dedicated table.
macro_rules! other {
    () => {
        Key::Cluster
            | Key::Volume(_)
            | Key::VolumeMove(_)
            | Key::BackupSeries(_)
            | Key::CsiAttachment(_)
            | Key::RecoverableVolume(_)
            | Key::Release(..)
            | Key::UsageEstimate(_)
            | Key::Machine(_)
            | Key::Image(_)
            | Key::Tag(_)
            | Key::Token(_)
            | Key::Channel(_)
            | Key::SignIn(_)
            | Key::Registry(_)
            | Key::Identity(_)
    };
}

impl Tables {
    #[inline]
    pub(crate) fn get(&self, key: &Key) -> Option<&Stored> {
        match key {
            Key::Node(id) => self.nodes.get(id.0),
            Key::Service(id) => self.services.get(id.0),
            Key::Status(id) => self.statuses.get(id.0),
            Key::Revision(service, number) => self.revisions.get(service.0)?.get(number),
            Key::Replica(id) => self.replicas.get(id.locality_key()),
            Key::Data(id) => self.data.get(id.0),
            Key::Resource(key) => self.resources(key.kind).get(key),
            other!() => self.others.get(key),
        }
    }

    /// The resources of one kind.
    pub(crate) fn resources(&self, kind: Kind) -> &OrdMap<ResourceKey, Stored> {
        &self.resources[kind as usize]
    }

    fn resources_mut(&mut self, kind: Kind) -> &mut OrdMap<ResourceKey, Stored> {
        &mut Arc::make_mut(&mut self.resources)[kind as usize]
    }

    pub(crate) fn insert(&mut self, key: &Key, stored: Stored) -> Option<Stored> {
        match key {
            Key::Node(id) => self.nodes.insert(id.0, stored),
            Key::Service(id) => self.services.insert(id.0, stored),
            Key::Status(id) => self.statuses.insert(id.0, stored),
            Key::Revision(service, number) => {
                self.edit_revisions(*service, |revisions| revisions.insert(*number, stored))
            }
            Key::Replica(id) => self.replicas.insert(id.locality_key(), stored),
            Key::Data(id) => self.data.insert(id.0, stored),
            Key::Resource(key) => self.resources_mut(key.kind).insert(key.clone(), stored),
            other!() => self.others.insert(key.clone(), stored),
        }
    }

    pub(crate) fn remove(&mut self, key: &Key) -> Option<Stored> {
        match key {
            Key::Node(id) => self.nodes.remove(id.0),
            Key::Service(id) => self.services.remove(id.0),
            Key::Status(id) => self.statuses.remove(id.0),
            Key::Revision(service, number) => self.edit_revisions(*service, |revisions| revisions.remove(number)),
            Key::Replica(id) => self.replicas.remove(id.locality_key()),
            Key::Data(id) => self.data.remove(id.0),
            Key::Resource(key) => self.resources_mut(key.kind).remove(key),
            other!() => self.others.remove(key),
        }
    }

    fn edit_revisions<T>(&mut self, service: ServiceId, edit: impl FnOnce(&mut SmallMap<u32, Stored>) -> T) -> T {
        let mut revisions = self.revisions.remove(service.0).unwrap_or_default();
        let result = edit(Arc::make_mut(&mut revisions));
        if !revisions.is_empty() {
            self.revisions.insert(service.0, revisions);
        }
        result
    }

    /// The objects of one table in its order.
    pub(crate) fn table(&self, table: Table) -> Box<dyn Iterator<Item = &Stored> + Send + '_> {
        match table {
            Table::Node => Box::new(self.nodes.values()),
            Table::Service => Box::new(self.services.values()),
            Table::Status => Box::new(self.statuses.values()),
            Table::Revision => Box::new(self.revisions.values().flat_map(|revisions| revisions.values())),
            Table::Replica => Box::new(self.replicas.values()),
            Table::Data => Box::new(self.data.values()),
            Table::Resource => Box::new(self.resources.iter().flat_map(OrdMap::values)),
            Table::Cluster
            | Table::Volume
            | Table::VolumeMove
            | Table::BackupSeries
            | Table::CsiAttachment
            | Table::RecoverableVolume
            | Table::Release
            | Table::UsageEstimate
            | Table::Machine
            | Table::Image
            | Table::Tag
            | Table::Token
            | Table::Channel
            | Table::SignIn
            | Table::Registry
            | Table::Identity => Box::new(self.range(table.keys()).map(|(_, stored)| stored)),
        }
    }

    /// The revisions of a service in order of number.
    pub(crate) fn revisions_of(&self, service: ServiceId) -> impl Iterator<Item = &Stored> {
        self.revisions
            .get(service.0)
            .into_iter()
            .flat_map(|revisions| revisions.values())
    }

    /// Objects without a dedicated table, in key order.
    pub(crate) fn range(&self, keys: impl RangeBounds<Key>) -> impl Iterator<Item = (&Key, &Stored)> {
        self.others.range(keys)
    }

    /// Prefetches all replicas in this replica's trie leaf into the CPU cache. Copying or iterating the leaf would
    /// otherwise stall on memory once per replica.
    pub(crate) fn prefetch(&self, id: ReplicaId) {
        let leaf = self.replicas.leaf_of(id.locality_key()).iter();
        touch(leaf.map(|(_, stored)| stored));
    }

    /// The replicas with these ids that exist, in the same order.
    pub(crate) fn replicas_with(&self, ids: impl Iterator<Item = ReplicaId>) -> impl Iterator<Item = &Replica> {
        let mut keys = ids.map(ReplicaId::locality_key).fuse().peekable();
        let batches = std::iter::from_fn(move || {
            keys.peek()?;
            let batch = self.replicas.get_many(std::array::from_fn(|_| keys.next()));
            touch(batch.into_iter().flatten());
            Some(batch)
        });
        batches.flatten().filter_map(|stored| replica(stored?))
    }

    /// All replicas.
    pub(crate) fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.values().filter_map(replica)
    }

    /// The replicas of a service whose ids have its service bits, in order of id.
    pub(crate) fn clustered_replicas_of(&self, service: ServiceId) -> impl Iterator<Item = &Replica> {
        self.clustered_replicas_in(service, ReplicaId(0)..=ReplicaId(u64::MAX))
    }

    /// Like [`Self::clustered_replicas_of`], within a range of ids whose service bits are ignored.
    pub(crate) fn clustered_replicas_in(
        &self,
        service: ServiceId,
        ids: std::ops::RangeInclusive<ReplicaId>,
    ) -> impl Iterator<Item = &Replica> {
        let [first, last] = [ids.start(), ids.end()].map(|id| id.with_service_bits(service).locality_key());
        self.prefetch(ReplicaId::from_locality_key(first));
        let clustered = self
            .replicas
            .range(first, last)
            .filter_map(|(_, stored)| replica(stored));
        clustered.filter(move |replica| replica.service == service)
    }

    /// Iterates over all objects; those that replicas refer to come before the replicas.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Stored> {
        let services = self.services.values().chain(self.table(Table::Revision));
        // Resources and releases share the content of the versions that were loaded before them.
        self.data
            .values()
            .chain(self.others.values())
            .chain(self.table(Table::Resource))
            .chain(self.nodes.values())
            .chain(services)
            .chain(self.statuses.values())
            .chain(self.replicas.values())
    }
}

fn replica(stored: &Stored) -> Option<&Replica> {
    stored.object.as_replica()
}

/// Reads replicas into the CPU cache.
fn touch<'a>(replicas: impl Iterator<Item = &'a Stored>) {
    let read = |stored: &Stored| {
        Arc::strong_count(&stored.object) as u64
            ^ replica(stored).map_or(0, |replica| replica.service.0 ^ replica.created_at.0)
    };
    std::hint::black_box(replicas.fold(0, |all, stored| all ^ read(stored)));
}
