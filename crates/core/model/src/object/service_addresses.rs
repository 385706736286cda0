//! The [stable addresses](crate::stable_address) that a service gives its replicas.

use std::net::Ipv4Addr;

use super::Service;
use crate::slot::Slot;
use crate::spec::{EndpointMode, ServiceSpec};
use crate::stable_address::StableAddress;

impl Service {
    /// Returns the address that is allocated for a slot.
    #[must_use]
    pub fn slot_address(&self, slot: Slot) -> Option<Ipv4Addr> {
        let mut allocated = self.metadata.slot_addresses.iter();
        allocated.find(|entry| entry.slot == slot).map(|entry| entry.address)
    }

    /// Returns the stable addresses for a new replica of a slot that will run `revision`. The first is its default source address, and the
    /// one at which it receives connections from outside the subnets of the others.
    #[must_use]
    pub fn stable_addresses(&self, slot: Slot, revision: &ServiceSpec) -> Vec<StableAddress> {
        if !revision.can_have_stable_addresses() {
            return Vec::new();
        }
        if self.spec.has_slot_addresses() {
            return Vec::from_iter(self.slot_address(slot).map(|address| StableAddress {
                address,
                subnet: None,
                ipv6: None,
            }));
        }
        if !self.spec.has_one_replica() || self.spec.endpoint_mode != EndpointMode::Vip {
            return Vec::new();
        }
        let mut addresses = Vec::new();
        for (key, attachment) in &revision.networks {
            let network = self.networks.get(&attachment.name_in(&self.namespace, key));
            if let Some(network) = network
                && let Some(address) = network.vip
            {
                let stable = StableAddress {
                    address,
                    subnet: attachment.subnet.filter(|subnet| subnet.contains(address)),
                    ipv6: network.vip_ipv6,
                };
                if !addresses.contains(&stable) {
                    addresses.push(stable);
                }
            }
        }
        // A program that binds one address most likely binds the one that the manifest names.
        addresses.sort_by_key(|stable| (stable.subnet.is_none(), stable.ipv6.is_none()));
        addresses
    }
}
