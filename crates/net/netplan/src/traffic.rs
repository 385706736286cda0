//! The chain that a load-balancer entry has to itself if its frontend restricts clients, remembers their endpoints, or gives held
//! replicas a share of the connections.
//!
//! For session affinity, each endpoint has a set of its clients, which packets fill. The chain sends a known client to its endpoint,
//! and any other to a random one. It ends in the entry's shared chain, which takes over when a set is full.
//!
//! **Invariant:** a chain is named after its content and names only current endpoints and held replicas. No client is thus sent to a removed endpoint,
//! whatever the sets hold, and the sets of the other endpoints are not touched.

use std::net::Ipv4Addr;

use gantry_model::assignment::FrontendAssignment;
use gantry_model::net::Ipv4Net;
use gantry_model::spec::{PortMode, Protocol};
use gantry_model::trial::SHARE_ALL;

use crate::policy::{anonymous_set, fingerprint};
use crate::table::Table;
use crate::{Key, LbAlgorithm, LbEntry, SetKind};

/// The start of the names of this module's chains and sets.
pub(crate) const TRAFFIC_PREFIX: &str = "traffic_";

/// Maximum product of a frontend's endpoints and ports for which clients are remembered. Each combination takes two rules.
const AFFINITY_COMBINATIONS_MAX: usize = 2048;

/// Adds the chain of an entry with its sets, and returns its name; `None` if the entry needs none.
pub(crate) fn add_chain(
    table: &mut impl Table,
    service: &FrontendAssignment,
    key: Key,
    entry: &LbEntry,
    allowed_clients: Option<&[Ipv4Net]>,
) -> Option<String> {
    let mut rules = Vec::from_iter(allowed_clients.map(drop_others));
    rules.extend(share_of_held(service, key, entry));
    rules.extend(add_affinity(table, service, key, entry));
    if rules.is_empty() {
        return None;
    }
    rules.push(format!("goto {}", entry.shared_chain(key)?.chain()));
    let name = format!("{TRAFFIC_PREFIX}{}_{}", service.id, fingerprint(&rules));
    table.chain(name.clone(), rules);
    Some(name)
}

fn drop_others(clients: &[Ipv4Net]) -> String {
    let clients = Ipv4Net::aggregate(clients.iter().copied());
    let clients: Vec<String> = clients.iter().map(ToString::to_string).collect();
    match anonymous_set(&clients) {
        Some(clients) => format!("ip saddr != {clients} drop"),
        None => "drop".to_string(),
    }
}

/// Returns the rules that give the held replicas of a trial or a canary their share of the new TCP connections. UDP flows are left out,
/// because they would outlast those replicas.
fn share_of_held(service: &FrontendAssignment, key: Key, entry: &LbEntry) -> Vec<String> {
    // Endpoints of the new revision get connections like any other, and so already have a share.
    let split = service.split().filter(|split| split.held.len() == split.replicas.len());
    let Some(split) = split.filter(|_| is_of_current_revision(service, key)) else {
        return Vec::new();
    };
    let each_ppm = u64::from(split.share_ppm()) / split.held.len().max(1) as u64;
    let all = u64::from(SHARE_ALL);
    // Each attempt gets other clients, so that one whose connections always fail does not fail both.
    let seed = LbAlgorithm::SEED ^ split.trial.map_or(0, |step| step.attempt).wrapping_add(1);
    let mut rules = Vec::new();
    for (earlier, held) in (0..).zip(&split.held).filter(|_| each_ppm > 0) {
        // The bounds are inclusive, because nft rejects one that equals the modulus.
        let selection = match entry.sticky {
            true => format!(
                "jhash ip saddr mod {all} seed {seed:#x} <= {}",
                (earlier + 1) * each_ppm - 1
            ),
            // It draws among the connections that the earlier rules have left.
            false => format!("numgen random mod {} <= {}", all - earlier * each_ppm, each_ppm - 1),
        };
        rules.push(format!(
            "meta l4proto tcp {selection} dnat to {}",
            destination(entry, held.address)
        ));
    }
    rules
}

/// Returns whether the key is a virtual IP, or a TCP port that the current revision publishes on every node.
fn is_of_current_revision(service: &FrontendAssignment, key: Key) -> bool {
    match key {
        Key::Address(_) | Key::Ipv6(_) => true,
        Key::Port(protocol, number) | Key::AddressPort(_, protocol, number) | Key::LinkPort(_, protocol, number) => {
            let mut ports = service.ports.iter().filter(|port| port.mode == PortMode::Ingress);
            protocol == Protocol::Tcp && ports.any(|port| port.protocol == protocol && port.published == Some(number))
        }
        Key::Pair(..) | Key::Mapping(..) => false,
    }
}

fn destination(entry: &LbEntry, address: Ipv4Addr) -> String {
    match entry.port {
        Some(port) => format!("{address}:{port}"),
        None => address.to_string(),
    }
}

/// Adds the sets of an entry's endpoints, and returns the rules that use them.
fn add_affinity(table: &mut impl Table, service: &FrontendAssignment, key: Key, entry: &LbEntry) -> Vec<String> {
    let ports = service.vip_ports.len().max(service.ports.len()).max(1);
    let is_small = service.endpoints.len() * ports <= AFFINITY_COMBINATIONS_MAX;
    let Some(timeout) = service.traffic.affinity_timeout.filter(|_| is_small) else {
        return Vec::new();
    };
    let timeout_s = timeout.to_std().as_secs();
    let mut known = Vec::new();
    let mut unknown = Vec::new();
    for (index, address) in entry.targets.iter().enumerate() {
        let set = format!("{TRAFFIC_PREFIX}{}_{:08x}_{timeout_s}", service.id, address.to_bits());
        table.set(&set, SetKind::Clients { timeout_s });
        let dnat = match (key, entry.target(*address).port) {
            (Key::Port(protocol, _) | Key::AddressPort(_, protocol, _) | Key::LinkPort(_, protocol, _), Some(port)) => {
                format!("meta l4proto {protocol} dnat to {address}:{port}")
            }
            _ => format!("dnat to {address}"),
        };
        let action = format!("update @{set} {{ ip saddr }} {dnat}");
        let remaining = entry.targets.len() - index;
        known.push(format!("ip saddr @{set} {action}"));
        unknown.push(format!("numgen random mod {remaining} == 0 {action}"));
    }
    [known, unknown].concat()
}
