//! The names of single replicas. All results are routed addresses.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use gantry_model::object::Slot;
use gantry_model::{Name, ReplicaId, ServiceId};

use super::{Client, Zone, ZoneEntry};

impl Zone {
    /// Resolves a hostname, optionally only within a namespace.
    pub(super) fn hostname(&self, client: &Client, name: &str, namespace: Option<&Name>) -> Option<BTreeSet<Ipv4Addr>> {
        client.networks.iter().find_map(|network| {
            let key = |id| (name.to_string(), network.clone(), ServiceId(id));
            let entries = self.hostnames.range(key(0)..=key(u64::MAX)).map(|(_, entry)| entry);
            let matching = entries.filter(|entry| namespace.is_none_or(|namespace| *namespace == entry.namespace));
            let addresses: BTreeSet<Ipv4Addr> = matching.flat_map(|entry| entry.addresses.iter().copied()).collect();
            (!addresses.is_empty()).then_some(addresses)
        })
    }

    /// Resolves `web.3` or `web.3.shop`. Returns `None` if there is no such service, and an empty set if the slot is empty.
    pub(super) fn slot(&self, client: &Client, name: &str) -> Option<BTreeSet<Ipv4Addr>> {
        let (rest, last) = name.rsplit_once('.')?;
        self.in_slot(client, rest, last).or_else(|| {
            let (service, slot) = rest.rsplit_once('.')?;
            self.in_slot(client, &format!("{service}.{last}"), slot)
        })
    }

    fn in_slot(&self, client: &Client, service: &str, slot: &str) -> Option<BTreeSet<Ipv4Addr>> {
        // A name such as `www.example.org` is external, even if a service is called `www.example`.
        let slot = parse_slot(slot)?;
        let entries = self.zone_entries(client, service)?;
        Some(entries.iter().flat_map(|entry| entry.service.in_slot(slot)).collect())
    }

    /// Resolves `all.tasks.web`.
    pub(super) fn all_tasks(&self, client: &Client, name: &str) -> Option<BTreeSet<Ipv4Addr>> {
        let tasks = name.strip_prefix("all.").filter(|rest| rest.starts_with("tasks."))?;
        let entries = self.zone_entries(client, tasks)?;
        let replicas = entries.iter().flat_map(|entry| entry.service.all_replicas());
        Some(replicas.map(|replica| replica.address).collect())
    }

    /// Resolves `shop-web-3`, which is what Compose calls a container. Both names may contain hyphens.
    pub(super) fn compose_name(&self, client: &Client, name: &str) -> Option<BTreeSet<Ipv4Addr>> {
        let (rest, slot) = name.rsplit_once('-').filter(|(_, slot)| parse_slot(slot).is_some())?;
        let mut splits: Vec<(&str, &str)> = rest
            .match_indices('-')
            .map(|(at, _)| (&rest[..at], &rest[at + 1..]))
            .collect();
        splits.sort_by_key(|(namespace, _)| *namespace != client.namespace.as_str());
        splits
            .into_iter()
            .find_map(|(namespace, service)| self.in_slot(client, &format!("{service}.{namespace}"), slot))
    }

    /// Resolves the id of a replica. Ids are rarely queried and change often, so they are searched for instead of indexed.
    pub(super) fn replica_id(&self, client: &Client, name: &str) -> Option<BTreeSet<Ipv4Addr>> {
        let id: ReplicaId = name.parse().ok()?;
        let entries = client
            .networks
            .iter()
            .flat_map(|network| self.entries_from(network, "tasks."));
        let mut replicas = entries.flat_map(|entry| entry.service.all_replicas());
        replicas
            .find(|replica| replica.id == id)
            .map(|replica| BTreeSet::from([replica.address]))
    }

    /// Resolves `shop_web_3`, which is what `compose --compatibility` calls a container. Such a service has the alias `shop_web_1`.
    pub(super) fn compatibility_name(&self, client: &Client, name: &str) -> Option<BTreeSet<Ipv4Addr>> {
        let (stem, slot) = name.rsplit_once('_')?;
        let slot = Slot::Index(slot.parse().ok()?);
        let is_named = |entry: &&ZoneEntry| {
            let service = &entry.service;
            !service.is_standalone && format!("{}_{}", service.namespace, service.name).eq_ignore_ascii_case(stem)
        };
        let entries = self.zone_entries(client, &format!("{stem}_1"))?;
        let addresses = entries.into_iter().find(is_named)?.service.in_slot(slot);
        // Without a replica, the alias leads to the virtual IP, which wakes a sleeping service.
        (!addresses.is_empty()).then(|| addresses.into_iter().collect())
    }
}

/// A slot is a number or a node ID.
fn parse_slot(label: &str) -> Option<Slot> {
    let index = label.parse().ok().map(Slot::Index);
    label.parse().ok().map(Slot::Node).or(index)
}
