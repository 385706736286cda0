//! The difference between two zones, in the form that the agent sends to the DNS process.
//!
//! **Invariant:** a delta contains a service once, however many names and addresses refer to it, and they share it again
//! once the delta is applied. Otherwise the size would be quadratic in the number of replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_model::ServiceId;
use gantry_model::dns_rule::DnsRule;
use gantry_model::net::Ipv4Net;
use gantry_model::object::Slot;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

use super::{AddressOwner, AddressOwners, Client, HostEntry, Zone, ZoneEntry, ZoneService};

/// Keys of a map with their new values. `None` removes a key.
type Changes<K, V> = Vec<(K, Option<V>)>;

/// The changes that turn one zone into another.
#[derive(Debug, Serialize, Deserialize)]
pub struct ZoneDelta {
    /// The services that entries and owners refer to by index.
    services: Vec<Arc<ZoneService>>,
    clients: Changes<Ipv4Addr, Client>,
    names: Changes<(String, String), Vec<EncodedEntry>>,
    hostnames: Changes<(String, String, ServiceId), HostEntry>,
    owners: Changes<Ipv4Addr, EncodedOwner>,
    /// The pod gateway and the pools, if either has changed.
    node: Option<(Option<Ipv4Addr>, Vec<Ipv4Net>)>,
    /// The rules, if they have changed.
    rules: Option<Vec<DnsRule>>,
}

impl ZoneDelta {
    /// Returns whether the zones are equal.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.clients.is_empty()
            && self.names.is_empty()
            && self.hostnames.is_empty()
            && self.owners.is_empty()
            && self.node.is_none()
            && self.rules.is_none()
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct EncodedEntry {
    service: usize,
    addresses: Vec<Ipv4Addr>,
}

#[derive(Debug, Serialize, Deserialize)]
struct EncodedOwner {
    services: Vec<usize>,
    slot: Option<Slot>,
}

impl Zone {
    /// Returns the changes from this zone to `next`.
    #[must_use]
    pub fn delta_to(&self, next: &Self) -> ZoneDelta {
        let Self {
            clients,
            names,
            hostnames,
            pod_gateway,
            owners,
            pools,
            rules,
        } = next;
        let mut encoder = Encoder::default();
        let changed = ord_changes(&self.names, names).into_iter();
        let names = changed
            .map(|(key, entries)| (key, entries.map(|entries| encoder.entries(&entries))))
            .collect();
        let owners = encoder.owners(&self.owners, owners);
        ZoneDelta {
            services: encoder.services,
            clients: ord_changes(&self.clients, clients),
            names,
            hostnames: ord_changes(&self.hostnames, hostnames),
            owners,
            node: (self.pod_gateway != *pod_gateway || self.pools != *pools).then(|| (*pod_gateway, pools.clone())),
            rules: (self.rules != *rules).then(|| rules.clone()),
        }
    }

    /// Applies a delta that was computed from an equal zone.
    pub fn apply(&mut self, delta: ZoneDelta) {
        let service = |index: usize| delta.services.get(index).cloned();
        for (address, client) in delta.clients {
            match client {
                Some(client) => self.clients.insert(address, client),
                None => self.clients.remove(&address),
            };
        }
        let decode = |entry: EncodedEntry| {
            Some(ZoneEntry {
                service: service(entry.service)?,
                addresses: entry.addresses.into(),
            })
        };
        for (key, entries) in delta.names {
            match entries {
                Some(entries) => self
                    .names
                    .insert(key, entries.into_iter().filter_map(&decode).collect()),
                None => self.names.remove(&key),
            };
        }
        for (address, owner) in delta.owners {
            self.owners.remove(address);
            if let Some(EncodedOwner { services, slot }) = owner {
                let services = services.into_iter().filter_map(&service).collect();
                self.owners.entry(address).or_insert(AddressOwner { services, slot });
            }
        }
        for (key, entry) in delta.hostnames {
            match entry {
                Some(entry) => self.hostnames.insert(key, entry),
                None => self.hostnames.remove(&key),
            };
        }
        if let Some(rules) = delta.rules {
            self.rules = rules;
        }
        if let Some((pod_gateway, pools)) = delta.node {
            self.pod_gateway = pod_gateway;
            self.pools = pools;
        }
    }
}

/// Numbers the services of a delta.
#[derive(Default)]
struct Encoder {
    services: Vec<Arc<ZoneService>>,
    indexes: BTreeMap<*const ZoneService, usize>,
    /// The results of comparisons, which would otherwise be repeated for each replica of a service.
    comparisons: BTreeMap<[*const ZoneService; 2], bool>,
}

impl Encoder {
    fn entries(&mut self, entries: &[ZoneEntry]) -> Vec<EncodedEntry> {
        let encode = |entry: &ZoneEntry| EncodedEntry {
            service: self.index_of(&entry.service),
            addresses: entry.addresses.to_vec(),
        };
        entries.iter().map(encode).collect()
    }

    fn owners(&mut self, before: &AddressOwners, after: &AddressOwners) -> Changes<Ipv4Addr, EncodedOwner> {
        let empty = Arc::default();
        let keys: BTreeSet<&u32> = before.nets.keys().chain(after.nets.keys()).collect();
        let mut encoded = Vec::new();
        for key in keys {
            let old_net = before.nets.get(key).unwrap_or(&empty);
            let new_net = after.nets.get(key).unwrap_or(&empty);
            if Arc::ptr_eq(old_net, new_net) {
                continue;
            }
            let changed = changes(&**old_net, &**new_net, |old, new| self.is_same_owner(old, new));
            for (address, owner) in changed {
                let owner = owner.map(|owner| EncodedOwner {
                    services: owner.services.iter().map(|service| self.index_of(service)).collect(),
                    slot: owner.slot,
                });
                encoded.push((address, owner));
            }
        }
        encoded
    }

    fn is_same_owner(&mut self, before: &AddressOwner, after: &AddressOwner) -> bool {
        let mut pairs = before.services.iter().zip(&after.services);
        before.slot == after.slot
            && before.services.len() == after.services.len()
            && pairs.all(|(old, new)| {
                let comparison = self.comparisons.entry([Arc::as_ptr(old), Arc::as_ptr(new)]);
                *comparison.or_insert_with(|| old == new)
            })
    }

    fn index_of(&mut self, service: &Arc<ZoneService>) -> usize {
        *self.indexes.entry(Arc::as_ptr(service)).or_insert_with(|| {
            self.services.push(Arc::clone(service));
            self.services.len() - 1
        })
    }
}

fn changes<'a, K: Ord + Clone, V>(
    before: &BTreeMap<K, V>,
    after: &'a BTreeMap<K, V>,
    mut is_same: impl FnMut(&V, &V) -> bool,
) -> Changes<K, &'a V> {
    let removed = before.keys().filter(|key| !after.contains_key(*key));
    let mut found: Changes<K, &V> = removed.map(|key| (key.clone(), None)).collect();
    for (key, value) in after {
        if !before.get(key).is_some_and(|old| is_same(old, value)) {
            found.push((key.clone(), Some(value)));
        }
    }
    found
}

fn ord_changes<K: Ord + Clone, V: Clone + PartialEq>(before: &OrdMap<K, V>, after: &OrdMap<K, V>) -> Changes<K, V> {
    let items = before.diff(after).map(|item| match item {
        DiffItem::Add(key, value) | DiffItem::Update { new: (key, value), .. } => (key.clone(), Some(value.clone())),
        DiffItem::Remove(key, _) => (key.clone(), None),
    });
    items.collect()
}
