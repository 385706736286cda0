//! Compact storage of allocations. Sharing the fields common to a service cuts memory use to a third.

use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_model::{ReplicaId, ServiceId, Timestamp};
use gantry_state::Trie;

use crate::allocation::Allocation;
use crate::reservation::Reservation;

/// The allocations of all placed replicas.
#[derive(Debug, Clone, Default)]
pub(crate) struct Allocations {
    /// By [`ReplicaId::locality_key`].
    replicas: Trie<Packed>,
    /// The shared part of the last inserted allocation. A service's replicas arrive consecutively.
    latest: Option<Arc<Common>>,
}

#[derive(Debug, Clone)]
struct Packed {
    common: Arc<Common>,
    address: Ipv4Addr,
    /// The node index, followed by one bit each for: has an address, `holds`, `wanted`.
    bits: u32,
}

const _: () = assert!(size_of::<Packed>() <= 16);

#[derive(Debug, PartialEq, Eq)]
struct Common {
    service: ServiceId,
    revision: u32,
    reservation: Arc<Reservation>,
    failed_at: Option<Timestamp>,
}

impl Allocations {
    pub(crate) fn get(&self, id: ReplicaId) -> Option<Allocation> {
        self.replicas.get(id.locality_key()).map(Packed::unpack)
    }

    /// Inserts an allocation and returns the previous one.
    pub(crate) fn insert(&mut self, id: ReplicaId, held: Allocation) -> Option<Allocation> {
        let packed = match self.replicas.get(id.locality_key()) {
            Some(before) => Packed::of(held, &mut Some(before.common.clone())),
            None => Packed::of(held, &mut self.latest),
        };
        self.replicas
            .insert(id.locality_key(), packed)
            .as_ref()
            .map(Packed::unpack)
    }

    pub(crate) fn remove(&mut self, id: ReplicaId) -> Option<Allocation> {
        self.replicas.remove(id.locality_key()).as_ref().map(Packed::unpack)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (ReplicaId, Allocation)> {
        self.replicas
            .iter()
            .map(|(key, packed)| (ReplicaId::from_locality_key(*key), packed.unpack()))
    }
}

impl Packed {
    /// Packs an allocation, sharing `like` if it is equal and replacing it otherwise.
    fn of(held: Allocation, like: &mut Option<Arc<Common>>) -> Self {
        let Allocation {
            node,
            service,
            revision,
            address,
            reservation,
            holds,
            wanted,
            failed_at,
        } = held;
        // Services arrive sorted by size, and many have equal reservations.
        let known = like.as_ref().filter(|like| like.reservation == reservation);
        let reservation = known.map_or(reservation, |like| like.reservation.clone());
        let common = Common {
            service,
            revision,
            reservation,
            failed_at,
        };
        like.take_if(|like| **like != common);
        let flags = [address.is_some(), holds, wanted];
        Self {
            common: like.get_or_insert_with(|| Arc::new(common)).clone(),
            address: address.unwrap_or(Ipv4Addr::UNSPECIFIED),
            bits: flags.into_iter().fold(node, |bits, flag| bits * 2 + u32::from(flag)),
        }
    }

    fn unpack(&self) -> Allocation {
        let [has_address, holds, wanted] = [4, 2, 1].map(|bit| self.bits & bit != 0);
        Allocation {
            node: self.bits >> 3,
            service: self.common.service,
            revision: self.common.revision,
            address: has_address.then_some(self.address),
            reservation: self.common.reservation.clone(),
            holds,
            wanted,
            failed_at: self.common.failed_at,
        }
    }
}
