//! The difference between two zones, in the form that the agent sends to the DNS process.
//!
//! **Invariant:** a delta contains a service once, however many names and addresses refer to it, and they share it again
//! once the delta is applied. Otherwise the size would be quadratic in the number of replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_model::ServiceId;
use gantry_model::assignment::FrontendAssignment;
use gantry_model::net::Ipv4Net;
use gantry_model::object::Slot;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

use super::{AddressOwner, AddressOwners, Client, HostEntry, NameTable, Zone, ZoneEntry, ZoneService};

/// Keys of a map with their new values. `None` removes a key.
type Changes<K, V> = Vec<(K, Option<V>)>;

/// The changes that turn one zone into another.
#[derive(Debug, Serialize, Deserialize)]
pub struct ZoneDelta {
    /// The services that entries and owners refer to by index.
    services: Vec<Arc<ZoneService>>,
    clients: Changes<Ipv4Addr, Client>,
    networks: Changes<String, Changes<String, Vec<EncodedEntry>>>,
    hostnames: Changes<(String, String, ServiceId), HostEntry>,
    cluster_frontends: Changes<String, Arc<FrontendAssignment>>,
    owners: Changes<Ipv4Addr, EncodedOwner>,
    /// The pod gateway and the pools, if either has changed.
    node: Option<(Option<Ipv4Addr>, Vec<Ipv4Net>)>,
}

impl ZoneDelta {
    /// Returns whether the zones are equal.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.clients.is_empty()
            && self.networks.is_empty()
            && self.hostnames.is_empty()
            && self.cluster_frontends.is_empty()
            && self.owners.is_empty()
            && self.node.is_none()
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
            networks,
            hostnames,
            cluster_frontends,
            pod_gateway,
            owners,
            pools,
        } = next;
        let mut encoder = Encoder::default();
        let tables = ord_changes(&self.networks, networks)
            .into_iter()
            .map(|(network, table)| {
                let before = self.networks.get(&network).cloned().unwrap_or_default();
                (network, table.map(|table| encoder.names(&before, &table)))
            });
        let networks = tables.collect();
        let owners = encoder.owners(&self.owners, owners);
        let clients = changes(&self.clients, clients, PartialEq::eq).into_iter();
        ZoneDelta {
            services: encoder.services,
            clients: clients.map(|(address, client)| (address, client.cloned())).collect(),
            networks,
            hostnames: ord_changes(&self.hostnames, hostnames),
            cluster_frontends: ord_changes(&self.cluster_frontends, cluster_frontends),
            owners,
            node: (self.pod_gateway != *pod_gateway || self.pools != *pools).then(|| (*pod_gateway, pools.clone())),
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
        for (network, names) in delta.networks {
            let Some(names) = names else {
                self.networks.remove(&network);
                continue;
            };
            let table = Arc::make_mut(self.networks.entry(network).or_default());
            for (name, entries) in names {
                match entries {
                    Some(entries) => table.insert(name, entries.into_iter().filter_map(&decode).collect()),
                    None => table.remove(&name),
                };
            }
        }
        for (address, owner) in delta.owners {
            self.owners.remove(address);
            if let Some(EncodedOwner { services, slot }) = owner {
                let services = services.into_iter().filter_map(&service).collect();
                self.owners.entry(address).or_insert(AddressOwner { services, slot });
            }
        }
        apply_ord_changes(&mut self.hostnames, delta.hostnames);
        apply_ord_changes(&mut self.cluster_frontends, delta.cluster_frontends);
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
    fn names(&mut self, before: &NameTable, after: &NameTable) -> Changes<String, Vec<EncodedEntry>> {
        let mut encode = |entry: &ZoneEntry| EncodedEntry {
            service: self.index_of(&entry.service),
            addresses: entry.addresses.to_vec(),
        };
        let mut encoded = Vec::new();
        for (name, entries) in changes(before, after, PartialEq::eq) {
            encoded.push((name, entries.map(|entries| entries.iter().map(&mut encode).collect())));
        }
        encoded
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

fn apply_ord_changes<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, V>, changes: Changes<K, V>) {
    for (key, value) in changes {
        match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }
}
