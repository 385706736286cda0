//! Addresses that outlive a replica. As under Docker, a program can bind the address that its name resolves to, and peers see it as the
//! source of its connections.
//!
//! A stable address is a virtual IP that leads to one replica: that of a service with one replica, or one of a stateful service's slot.
//! The replica's interface has it in place of the routed address, which routes, networks and policies still use. Since cluster version 16.
//!
//! **Invariant:** a replica gets its stable addresses when it is created, and they never change.

use std::net::{Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::cluster_network::POD_NETWORK;
use crate::net::Ipv4Net;
use crate::slot::Slot;
use crate::spec::{EndpointMode, Mode, ServiceSpec};

/// The most slots of one service that get an address. The record of the service lists them all.
pub const SLOT_ADDRESSES_MAX: usize = 256;

/// An address of a replica's interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StableAddress {
    /// The IPv4 address.
    pub address: Ipv4Addr,
    /// The manifest's subnet, for a static address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subnet: Option<Ipv4Net>,
    /// The manifest's IPv6 address. Without one, a dual-stack replica has the mapped address of `address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<Ipv6Addr>,
}

/// The address that a stateful service has allocated for a slot, from the pools of virtual IPs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SlotAddress {
    /// The slot.
    pub slot: Slot,
    /// Its address.
    pub address: Ipv4Addr,
}

/// A replica that has a stable address, as other nodes know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StableReplica {
    /// Its routed address.
    pub address: Ipv4Addr,
    /// The address of its slot. Without one, it has the virtual IPs of its service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot_address: Option<Ipv4Addr>,
    /// Whether a rollout withholds traffic from it, so that its stable address must not lead to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_held: bool,
}

impl ServiceSpec {
    /// Returns whether each slot gets an address of its own. A static address is the service's, so it goes to the only replica instead.
    #[must_use]
    pub fn has_slot_addresses(&self) -> bool {
        let mut attachments = self.networks.values();
        let is_static = attachments.any(|network| network.ipv4_address.is_some() || network.ipv6_address.is_some());
        self.stateful.is_some() && self.can_have_stable_addresses() && !(is_static && self.has_one_replica())
    }

    /// Returns how many slot addresses the service can have without a change of its spec by a user.
    #[must_use]
    pub fn slot_addresses_max(&self) -> usize {
        let scaled = self.autoscale.as_ref().map(|autoscale| autoscale.max);
        let slots = self.mode.slots().max(scaled).filter(|_| self.has_slot_addresses());
        usize::try_from(slots.unwrap_or(0)).map_or(SLOT_ADDRESSES_MAX, |slots| slots.min(SLOT_ADDRESSES_MAX))
    }

    /// Returns whether the service has at most one replica, and does not add more by itself.
    #[must_use]
    pub fn has_one_replica(&self) -> bool {
        matches!(self.mode, Mode::Replicated { replicas: 0 | 1 })
            && self.autoscale.as_ref().is_none_or(|autoscale| autoscale.max <= 1)
    }

    /// A pod keeps its routed address, because Kubernetes promises that it sees the address that the API reports.
    pub(crate) fn can_have_stable_addresses(&self) -> bool {
        matches!(self.mode, Mode::Replicated { .. })
            && self.endpoint_mode != EndpointMode::None
            && !self.networks.is_empty()
            && self.networks.values().all(|network| network.network != POD_NETWORK)
    }
}
