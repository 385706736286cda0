//! Limits concurrent forwarded queries or TCP connections, per client, per namespace and in total.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_model::Name;

/// Maximum in total; each holds a socket. Further queries get SERVFAIL, and further connections are closed.
const TOTAL_MAX: usize = 256;
/// Maximum per client, so that a client whose queries time out cannot starve the others.
const PER_CLIENT_MAX: usize = 64;
const _: () = assert!(
    PER_CLIENT_MAX <= TOTAL_MAX / 2,
    "one client must not be able to take all slots"
);

/// A client's namespace, if it has one, and its address.
pub(super) type Holder = (Option<Name>, IpAddr);

/// The number of slots that each client holds.
#[derive(Debug, Default)]
pub(super) struct Slots(Mutex<BTreeMap<Holder, usize>>);

/// A permit for one query or connection, released on drop.
#[derive(Debug)]
pub(super) struct Slot {
    slots: Arc<Slots>,
    client: Holder,
}

impl Slots {
    /// Returns `None` if the client has reached its limit, or its namespace holds as many slots as are free. However many replicas a
    /// namespace has, it thus leaves half of what it finds to the others.
    pub(super) fn try_acquire(self: &Arc<Self>, client: Holder) -> Option<Slot> {
        let mut in_flight = self.lock();
        let own = in_flight.get(&client).copied().unwrap_or_default();
        let free = TOTAL_MAX - in_flight.values().sum::<usize>();
        let neighbors = in_flight.iter().filter(|((namespace, _), _)| *namespace == client.0);
        if own >= PER_CLIENT_MAX || neighbors.map(|(_, count)| count).sum::<usize>() >= free {
            return None;
        }
        in_flight.insert(client.clone(), own + 1);
        drop(in_flight);
        let slots = Arc::clone(self);
        Some(Slot { slots, client })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Holder, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut in_flight = self.slots.lock();
        if let Some(own) = in_flight.get_mut(&self.client) {
            *own -= 1;
            if *own == 0 {
                in_flight.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_client_nor_a_namespace_takes_all_slots() {
        let slots = Arc::new(Slots::default());
        let client = |number: u8| {
            (
                Name::new(format!("team{}", number / 4)).ok(),
                IpAddr::from([10, 128, 1, number]),
            )
        };
        let take = |number| std::iter::from_fn(|| slots.try_acquire(client(number))).collect::<Vec<Slot>>();
        let held: Vec<Vec<Slot>> = (0..9).map(take).collect();
        let counts: Vec<usize> = held.iter().map(Vec::len).collect();
        assert_eq!(counts, [64, 64, 0, 0, 64, 0, 0, 0, 32]);
        drop(held);
        assert!(slots.lock().is_empty(), "idle clients leave no state behind");
    }
}
