//! The share of each cluster-wide pool that the users of one namespace may take, so that other namespaces still get ports and addresses.
//!
//! The nodes have 4,536 ports for gateways, so the gateways of `shop` may have 1,134 ports. A cluster admin and a privileged namespace
//! may take more.
//!
//! **Invariant:** a write that takes no more of a pool is always admitted, so a namespace above its share can be operated and repaired.
//! Out of scope: replicas, and with them the addresses and capacity of nodes, which a quota limits.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use gantry_model::resource::{Kind, Resource};
use gantry_model::spec::{PORT_AUTO_MAX, PORT_AUTO_MIN};
use gantry_model::{ApiError, Name};
use gantry_state::{Claim, Claimant, Key, Source, State};

use super::level::{is_privileged, namespace_key};
use crate::admission::networking::addresses::TARGET_PORTS;

/// A namespace may take one of this many parts of a pool.
const PARTS: u64 = 4;

/// The same for floating addresses, of which a cluster often has only two or three.
const FLOATING_PARTS: u64 = 2;

const POOLS: [Pool; 5] = [
    Pool::Ports("ports for gateways", TARGET_PORTS),
    Pool::Ports("ports that are assigned automatically", PORT_AUTO_MIN..=PORT_AUTO_MAX),
    Pool::Ports("ports of the nodes", 0..=u16::MAX),
    Pool::FloatingAddresses,
    Pool::VirtualIps,
];

enum Pool {
    /// A port counts however it was obtained, and once for all protocols and addresses.
    Ports(&'static str, RangeInclusive<u16>),
    /// A frontend that still waits for one counts too.
    FloatingAddresses,
    VirtualIps,
}

/// Counts the virtual IPs of a claimant, and the addresses that the controller will allocate for its slots.
fn virtual_ips(claimant: Claimant<'_>) -> usize {
    let frontend = claimant.frontend().into_iter();
    let networks = frontend.flat_map(|frontend| frontend.networks.values());
    let slots = match claimant.source {
        Source::Service(service) => service.spec.slot_addresses_max(),
        Source::Frontend(_) | Source::Route(_) | Source::Gateway(_) => 0,
    };
    networks.filter(|network| network.vip.is_some()).count() + slots
}

impl Pool {
    const fn name(&self) -> &'static str {
        match self {
            Self::Ports(name, _) => name,
            Self::FloatingAddresses => "floating addresses",
            Self::VirtualIps => "virtual IPs",
        }
    }

    /// Returns how much a namespace may take; `None` if the cluster lacks the pool.
    fn share(&self, state: &State) -> Option<u64> {
        let config = &state.cluster()?.config;
        let share = match self {
            Self::Ports(_, range) => range.len() as u64 / PARTS,
            Self::FloatingAddresses => (config.floating_pool.len() as u64).div_ceil(FLOATING_PARTS),
            Self::VirtualIps => config.service_pools.iter().map(|pool| pool.size()).sum::<u64>() / PARTS,
        };
        (share > 0).then_some(share)
    }

    fn taken<'a>(&self, claimants: impl Iterator<Item = Claimant<'a>>) -> u64 {
        let count = match self {
            Self::Ports(_, range) => {
                let ports = claimants.flat_map(Claim::of).filter_map(|claim| match claim {
                    Claim::Port(_, port) => range.contains(&port).then_some(port),
                    Claim::Address(_) | Claim::Route(..) | Claim::Name(..) => None,
                });
                BTreeSet::from_iter(ports).len()
            }
            Self::FloatingAddresses => claimants
                .filter_map(Claimant::frontend)
                .filter(|frontend| frontend.traffic.wants_floating_address)
                .count(),
            Self::VirtualIps => claimants.map(virtual_ips).sum(),
        };
        count as u64
    }

    /// Returns whether the written claimants take more of the pool than before.
    fn check(&self, state: &State, namespace: &Name, written: &[Claimant<'_>]) -> Result<bool, ApiError> {
        let stored = written.iter().filter_map(|claimant| state.claimant(claimant.id));
        if self.taken(written.iter().copied()) <= self.taken(stored) {
            return Ok(false);
        }
        let replaced = BTreeSet::from_iter(written.iter().map(|claimant| claimant.id));
        let mut all = claimants_in(state, namespace);
        all.retain(|claimant| !replaced.contains(&claimant.id));
        all.extend_from_slice(written);
        self.check_total(state, namespace, self.taken(all.into_iter()))?;
        Ok(true)
    }

    fn check_total(&self, state: &State, namespace: &Name, total: u64) -> Result<(), ApiError> {
        let Some(share) = self.share(state).filter(|share| total > *share) else {
            return Ok(());
        };
        let reason = format!("may have {share} of the {}, and this would make {total}", self.name());
        let error = ApiError::exhausted(format!("namespace {namespace}"), reason);
        Err(error.hint("free some, or ask a cluster admin, who may take more"))
    }
}

fn claimants_in<'a>(state: &'a State, namespace: &'a Name) -> Vec<Claimant<'a>> {
    let mut all = Vec::from_iter(state.services_in(namespace).map(Claimant::from));
    all.extend(state.stored_claimants(Kind::Frontend, namespace));
    all.extend(state.stored_claimants(Kind::Gateway, namespace));
    all
}

/// Checks the services, frontends and gateways that a transaction writes in a namespace. Returns whether concurrent writes must be
/// checked again.
pub(super) fn check(state: &State, namespace: &Name, written: &[Claimant<'_>]) -> Result<bool, ApiError> {
    let mut conflicts = false;
    for pool in &POOLS {
        // Nearly every new service takes a virtual IP, and concurrent requests are small in comparison with that pool.
        conflicts |= pool.check(state, namespace, written)? && !matches!(pool, Pool::VirtualIps);
    }
    Ok(conflicts)
}

/// Checks the ports of a gateway that the controller derives from a Gateway and its ListenerSets, whose authors it does not know.
///
/// # Errors
/// `ErrorCode::Exhausted` beyond the share of a namespace that is not privileged.
pub fn check_derived_ports(state: &State, gateway: Claimant<'_>) -> Result<(), ApiError> {
    let namespace = state.resource(&namespace_key(gateway.namespace));
    if !namespace.is_some_and(is_privileged) {
        for pool in POOLS.iter().filter(|pool| matches!(pool, Pool::Ports(..))) {
            pool.check(state, gateway.namespace, &[gateway])?;
        }
    }
    Ok(())
}

/// Checks that a namespace may have this many Gateways of the Kubernetes API, each of which can ask for a floating address.
///
/// # Errors
/// `ErrorCode::Exhausted` if they exceed its share together with its frontends and native gateways.
pub fn check_gateway_count(state: &State, namespace: &Name, gateways: usize) -> Result<(), ApiError> {
    let is_derived = |claimant: &Claimant<'_>| match claimant.key() {
        Key::Resource(key) => state.resource(&key).is_some_and(Resource::is_derived),
        _ => false,
    };
    let others = claimants_in(state, namespace).into_iter();
    let taken = Pool::FloatingAddresses.taken(others.filter(|claimant| !is_derived(claimant)));
    Pool::FloatingAddresses.check_total(state, namespace, taken + gateways as u64)
}
