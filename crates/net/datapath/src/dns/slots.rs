//! Limits concurrent forwarded queries or TCP connections, per client and in total.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Maximum in total; each holds a socket. Further queries get SERVFAIL, and further connections are closed.
const TOTAL_MAX: usize = 256;
/// Maximum per client, so that a client whose queries time out cannot starve the others.
const PER_CLIENT_MAX: usize = 64;
const _: () = assert!(
    PER_CLIENT_MAX <= TOTAL_MAX / 2,
    "one client must not be able to take all slots"
);

/// The number of slots that each client holds.
#[derive(Debug, Default)]
pub(super) struct Slots(Mutex<BTreeMap<IpAddr, usize>>);

/// A permit for one query or connection, released on drop.
#[derive(Debug)]
pub(super) struct Slot {
    slots: Arc<Slots>,
    client: IpAddr,
}

impl Slots {
    /// Returns `None` if the per-client or total limit has been reached.
    pub(super) fn try_acquire(self: &Arc<Self>, client: IpAddr) -> Option<Slot> {
        let mut in_flight = self.lock();
        let own = in_flight.get(&client).copied().unwrap_or_default();
        if own >= PER_CLIENT_MAX || in_flight.values().sum::<usize>() >= TOTAL_MAX {
            return None;
        }
        in_flight.insert(client, own + 1);
        drop(in_flight);
        let slots = Arc::clone(self);
        Some(Slot { slots, client })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<IpAddr, usize>> {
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
    fn enforces_per_client_and_total_limits() {
        let slots = Arc::new(Slots::default());
        let client = |number: u8| IpAddr::from([10, 128, 1, number]);
        let take = |number| std::iter::from_fn(|| slots.try_acquire(client(number))).collect::<Vec<Slot>>();
        let held: Vec<Vec<Slot>> = (2..10).map(take).collect();
        let counts: Vec<usize> = held.iter().map(Vec::len).collect();
        assert_eq!(counts, [64, 64, 64, 64, 0, 0, 0, 0]);
        drop(held);
        assert!(slots.lock().is_empty(), "idle clients leave no state behind");
    }
}
