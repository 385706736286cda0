//! Counts the services that claim each address. Incremental planning may change only an address that one service claims.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_model::assignment::FrontendAssignment;
use imbl::OrdMap;

/// The number of services that claim each address. A frontend with a selector claims none: its part has nothing keyed by them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AddressRefCounts(OrdMap<Ipv4Addr, u32>);

impl AddressRefCounts {
    pub(crate) fn of<'a>(services: impl IntoIterator<Item = &'a Arc<FrontendAssignment>>) -> Self {
        let mut counts = Self::default();
        let owners = services.into_iter().filter(|service| !service.has_selector);
        for address in owners.flat_map(|service| claimed_addresses(service)) {
            *counts.0.entry(address).or_default() += 1;
        }
        counts
    }

    /// Updates the addresses that a service claims. Returns `None` if another service also claims a changed address.
    pub(crate) fn update(&mut self, old: &FrontendAssignment, new: &FrontendAssignment) -> Option<()> {
        if new.has_selector {
            return Some(());
        }
        let before = claimed_addresses(old);
        let after = claimed_addresses(new);
        for address in changed_addresses(old, new) {
            let was_claimed = before.contains(&address);
            let is_claimed = after.contains(&address);
            if self.get(address) != u32::from(was_claimed) {
                return None;
            }
            if is_claimed {
                self.0.insert(address, 1);
            } else {
                self.0.remove(&address);
            }
        }
        Some(())
    }

    /// Returns the number of services that claim an address.
    pub(crate) fn get(&self, address: Ipv4Addr) -> u32 {
        self.0.get(&address).copied().unwrap_or_default()
    }
}

/// Returns the addresses that a service claims.
pub(crate) fn claimed_addresses(service: &FrontendAssignment) -> BTreeSet<Ipv4Addr> {
    let endpoints = service.endpoints.iter().map(|endpoint| endpoint.address);
    endpoints.chain(service.members.values().flatten().copied()).collect()
}

fn changed_addresses(old: &FrontendAssignment, new: &FrontendAssignment) -> BTreeSet<Ipv4Addr> {
    let endpoints = |service: &FrontendAssignment| service.endpoints.iter().cloned().collect::<BTreeSet<_>>();
    let members = |service: &FrontendAssignment| service.members.values().flatten().copied().collect::<BTreeSet<_>>();
    let before = endpoints(old);
    let after = endpoints(new);
    let endpoints = before.symmetric_difference(&after).map(|endpoint| endpoint.address);
    let before = members(old);
    let after = members(new);
    endpoints.chain(before.symmetric_difference(&after).copied()).collect()
}
