//! The rules for [stable addresses](gantry_model::stable_address).
//!
//! Between replicas, packets carry only routed addresses, so networks and policies need not know the stable ones:
//! - The client's node translates a stable address like any virtual IP.
//! - The server's node replaces the client's routed address with the stable one that it has on their first common network, which is also
//!   what its name resolves to there.
//! - Each replica's namespace translates between its own two addresses (`gantry-datapath`).
//!
//! **Invariant:** a stable address leads to a replica that is not ready only while no replica that has it is ready. The members of a
//! quorum become ready only after they have reached each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use gantry_model::assignment::{FrontendAssignment, ReplicaHost};
use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::object::ServiceNetwork;
use gantry_model::stable_address::StableReplica;

use crate::isolation::ISOLATION_CHAIN;
use crate::network::workloads;
use crate::policy::fingerprint;
use crate::table::{Family, Table};
use crate::{Key, NodeNetwork, SetKind, demand};

/// The start of the names of the maps from the routed addresses of a network's members to their stable addresses.
pub(crate) const SOURCES_MAP: &str = "source_";
/// Map from a local replica's address to the chain that chooses the source of its connections.
pub(crate) const SOURCE_CHAINS: &str = "sources";
/// Pairs of a replica and a local one with the same stable address. The latter would drop a packet from its own address.
pub(crate) const TWINS: &str = "twins";

/// Returns a replica's stable address on a network.
pub(crate) fn address_on(replica: StableReplica, network: &ServiceNetwork) -> Option<Ipv4Addr> {
    replica.slot_address.or(network.vip)
}

/// Returns the address that the name of a stateful service with one slot resolves to. Only the virtual IP can wake a service, or wait
/// for its primary.
pub(crate) fn only_slot(service: &FrontendAssignment) -> Option<Ipv4Addr> {
    service.only_slot_address.filter(|_| !demand::may_hold(service))
}

/// Returns the replicas that a stable address leads to. `slot_address` is `None` for the service's virtual IPs.
pub(crate) fn targets(service: &FrontendAssignment, slot_address: Option<Ipv4Addr>) -> Vec<Ipv4Addr> {
    let replicas = service.stable_replicas.iter();
    let holders = replicas.filter(|replica| replica.slot_address == slot_address && !replica.is_held);
    let holders: BTreeSet<Ipv4Addr> = holders.map(|replica| replica.address).collect();
    let ready = service.endpoints.iter().map(|endpoint| endpoint.address);
    let ready = ready.chain(service.standby_addresses());
    let mut targets: BTreeSet<Ipv4Addr> = ready.filter(|address| holders.contains(address)).collect();
    if targets.is_empty() {
        // These are neither stopping nor on a lost node.
        let unready = service.hosts.iter().map(|host| host.address);
        targets.extend(unready.filter(|address| holders.contains(address)));
    }
    targets.into_iter().collect()
}

/// Returns the lost replicas whose names go on resolving, because their slots have an address and no other replica.
///
/// A connection to that address is refused at once. After an empty answer, a resolver would wait for the upstream servers to try its
/// search domains, and some databases do nothing else meanwhile.
pub(crate) fn lost_slots(service: &FrontendAssignment) -> impl Iterator<Item = &ReplicaHost> {
    let is_named = |host: &&ReplicaHost| {
        let mut stable = service.stable_replicas.iter();
        stable.any(|replica| replica.address == host.address && replica.slot_address.is_some())
            && service.endpoints.iter().all(|endpoint| endpoint.slot != host.slot)
            && service.hosts.iter().all(|other| other.slot != host.slot)
    };
    service.lost.iter().map(|lost| &lost.host).filter(is_named)
}

/// Adds the maps and chains that give the connections to local replicas their stable source.
pub(crate) fn add_sources(network: &NodeNetwork, table: &mut impl Table, family: Family) {
    let has_stable_members = |name: &&String| *name != POD_NETWORK && !network.local.contains_key(*name);
    let mut chains: BTreeMap<&BTreeSet<String>, String> = BTreeMap::new();
    let mut maps: BTreeMap<&str, BTreeMap<Ipv4Addr, IpAddr>> = BTreeMap::new();
    for replica in network.replicas.values() {
        let names = || replica.networks.iter().filter(has_stable_members);
        if names().next().is_none() {
            continue;
        }
        let chain = chains.entry(&replica.networks).or_insert_with(|| {
            maps.extend(names().map(|name| (name.as_str(), BTreeMap::new())));
            let identity: Vec<String> = replica.networks.iter().cloned().collect();
            let chain = format!("{ISOLATION_CHAIN}source_{}", fingerprint(&identity));
            let rules = names().map(|name| format!("snat to ip saddr map @{SOURCES_MAP}{name}"));
            table.chain(chain.clone(), rules.collect());
            chain
        });
        table.element(SOURCE_CHAINS, Key::Address(replica.address), Some(chain.clone()));
    }
    for service in workloads(network).filter(|service| !service.stable_replicas.is_empty()) {
        add_twins(network, table, &service.stable_replicas);
        for (name, attached) in &service.networks {
            if let Some(map) = maps.get_mut(name.as_str()) {
                let replicas = service.stable_replicas.iter();
                map.extend(replicas.filter_map(|replica| Some((replica.address, source(*replica, attached, family)?))));
            }
        }
    }
    for (name, sources) in maps {
        let map = format!("{SOURCES_MAP}{name}");
        table.set(&map, SetKind::Addresses);
        for (routed, stable) in sources {
            table.element(&map, Key::Mapping(routed, stable), None);
        }
    }
}

fn add_twins(network: &NodeNetwork, table: &mut impl Table, replicas: &[StableReplica]) {
    for local in replicas
        .iter()
        .filter(|replica| network.subnet.contains(replica.address))
    {
        let is_twin =
            |other: &&StableReplica| other.slot_address == local.slot_address && other.address != local.address;
        for twin in replicas.iter().filter(is_twin) {
            table.element(TWINS, Key::Pair(twin.address, local.address), None);
        }
    }
}

fn source(replica: StableReplica, network: &ServiceNetwork, family: Family) -> Option<IpAddr> {
    match network.vip_ipv6 {
        Some(address) if family == Family::Ipv6 && replica.slot_address.is_none() => Some(address.into()),
        _ => address_on(replica, network).map(IpAddr::V4),
    }
}
