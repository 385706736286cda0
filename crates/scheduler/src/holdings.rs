//! What all placed replicas take, in half of the memory that each would for itself: most of it is the same for a whole service.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_model::{ReplicaId, ServiceId, Timestamp};

use crate::held::Held;
use crate::nodes::NodeIx;
use crate::reservation::Reservation;

/// See the module.
#[derive(Debug, Clone, Default)]
pub(crate) struct Holdings {
    /// By [`ReplicaId::by_kin`].
    replicas: BTreeMap<u64, Packed>,
    /// Of the replica that came last: those of a service come in a row.
    latest: Option<Arc<Common>>,
}

#[derive(Debug, Clone)]
struct Packed {
    common: Arc<Common>,
    node: NodeIx,
    revision: u32,
    address: Option<Ipv4Addr>,
    holds: bool,
    wanted: bool,
    serves: bool,
}

const _: () = assert!(size_of::<Packed>() <= 24);

#[derive(Debug, PartialEq, Eq)]
struct Common {
    service: ServiceId,
    reservation: Arc<Reservation>,
    failed_at: Option<Timestamp>,
}

impl Holdings {
    pub(crate) fn get(&self, id: ReplicaId) -> Option<Held> {
        self.replicas.get(&id.by_kin()).map(Packed::held)
    }

    /// Returns what it took before.
    pub(crate) fn insert(&mut self, id: ReplicaId, held: Held) -> Option<Held> {
        match self.replicas.entry(id.by_kin()) {
            Entry::Vacant(entry) => {
                entry.insert(Packed::of(held, &mut self.latest));
                None
            }
            Entry::Occupied(mut entry) => {
                let packed = Packed::of(held, &mut Some(entry.get().common.clone()));
                Some(entry.insert(packed).held())
            }
        }
    }

    pub(crate) fn remove(&mut self, id: ReplicaId) -> Option<Held> {
        self.replicas.remove(&id.by_kin()).as_ref().map(Packed::held)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (ReplicaId, Held)> {
        self.replicas
            .iter()
            .map(|(key, packed)| (ReplicaId::from_kin(*key), packed.held()))
    }
}

impl Packed {
    /// Shares `like` if that says the same, and takes its place otherwise.
    fn of(held: Held, like: &mut Option<Arc<Common>>) -> Self {
        let Held {
            node,
            service,
            revision,
            address,
            reservation,
            holds,
            wanted,
            serves,
            failed_at,
        } = held;
        let common = Common {
            service,
            reservation,
            failed_at,
        };
        like.take_if(|like| **like != common);
        let common = like.get_or_insert_with(|| Arc::new(common)).clone();
        Self {
            common,
            node,
            revision,
            address,
            holds,
            wanted,
            serves,
        }
    }

    fn held(&self) -> Held {
        Held {
            node: self.node,
            service: self.common.service,
            revision: self.revision,
            address: self.address,
            reservation: self.common.reservation.clone(),
            holds: self.holds,
            wanted: self.wanted,
            serves: self.serves,
            failed_at: self.common.failed_at,
        }
    }
}
