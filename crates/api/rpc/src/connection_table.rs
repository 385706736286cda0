//! Bounds the connections of a listener whose callers are not authenticated.
//!
//! **Invariant:** a new connection never waits for an older one. When the table is full, the oldest connection of the
//! address that holds the most is closed, so a flood evicts its own connections first. Authenticated connections are
//! not in the table.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::limits::HANDSHAKES_PER_ADDRESS_MAX;

/// A bounded table of connections. Clones share it.
#[derive(Clone)]
pub(crate) struct ConnectionTable {
    capacity: usize,
    entries: Arc<Mutex<Entries>>,
}

#[derive(Default)]
struct Entries {
    next: u64,
    count: usize,
    sources: HashMap<IpAddr, Source>,
    /// The last element is the next to lose a connection.
    ranking: BTreeSet<Rank>,
}

/// Connection count, sequence number of the oldest connection, and address.
type Rank = (usize, Reverse<u64>, IpAddr);

struct Source {
    connections: BTreeMap<u64, CancellationToken>,
    handshakes: Arc<Semaphore>,
}

/// One connection's entry, removed on drop.
pub(crate) struct Slot {
    table: ConnectionTable,
    source: IpAddr,
    number: u64,
    /// Cancelled when the connection must be closed to make room.
    pub(crate) evicted: CancellationToken,
    /// Limits the concurrent agent handshakes of this address.
    pub(crate) handshakes: Arc<Semaphore>,
}

impl ConnectionTable {
    /// Creates a table for `capacity` connections. One address may hold three quarters of them: many agents can share a NAT gateway.
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            entries: Arc::default(),
        }
    }

    /// Adds a connection, evicting another one if a limit is reached.
    pub(crate) fn insert(&self, address: IpAddr) -> Slot {
        let source = source_of(address);
        let mut entries = self.entries();
        let own = entries.sources.get(&source).and_then(|own| own.rank(source));
        let victim = match own {
            Some((count, ..)) if count >= self.capacity / 4 * 3 => own,
            _ if entries.count >= self.capacity => entries.ranking.last().copied(),
            _ => None,
        };
        if let Some((_, Reverse(oldest), address)) = victim
            && let Some(evicted) = entries.edit(address, |source| source.connections.remove(&oldest))
        {
            evicted.cancel();
        }
        entries.next += 1;
        let (number, evicted) = (entries.next, CancellationToken::new());
        let handshakes = entries.edit(source, |source| {
            source.connections.insert(number, evicted.clone());
            source.handshakes.clone()
        });
        Slot {
            table: self.clone(),
            source,
            number,
            evicted,
            handshakes,
        }
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entries {
    /// Edits the connections of one address and keeps the count and the ranking up to date.
    fn edit<T>(&mut self, address: IpAddr, edit: impl FnOnce(&mut Source) -> T) -> T {
        let source = self.sources.entry(address).or_insert_with(|| Source {
            connections: BTreeMap::new(),
            handshakes: Arc::new(Semaphore::new(HANDSHAKES_PER_ADDRESS_MAX)),
        });
        if let Some(rank) = source.rank(address) {
            self.count -= rank.0;
            self.ranking.remove(&rank);
        }
        let result = edit(source);
        if let Some(rank) = source.rank(address) {
            self.count += rank.0;
            self.ranking.insert(rank);
        } else {
            self.sources.remove(&address);
        }
        result
    }
}

impl Source {
    fn rank(&self, address: IpAddr) -> Option<Rank> {
        let (oldest, _) = self.connections.first_key_value()?;
        Some((self.connections.len(), Reverse(*oldest), address))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut entries = self.table.entries();
        entries.edit(self.source, |source| source.connections.remove(&self.number));
    }
}

/// An IPv6 host usually controls a whole /64 (RFC 7421), which therefore counts as one address.
fn source_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(number: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, number])
    }

    fn evicted(slots: &[Slot]) -> Vec<usize> {
        (0..slots.len())
            .filter(|at| slots[*at].evicted.is_cancelled())
            .collect()
    }

    #[test]
    fn an_address_at_its_limit_loses_its_own_oldest_connections() {
        let table = ConnectionTable::new(8);
        let slots = [1, 2, 2, 2, 2, 2, 2, 2, 2].map(|number| table.insert(host(number)));
        assert_eq!(evicted(&slots), [1, 2]);
    }

    #[test]
    fn a_full_table_evicts_from_the_address_with_the_most_connections() {
        let table = ConnectionTable::new(4);
        let slots = [1, 2, 2, 3, 4, 5].map(|number| table.insert(host(number)));
        assert_eq!(evicted(&slots), [0, 1]);
        drop(slots);
        let entries = table.entries();
        assert_eq!((entries.count, entries.sources.len(), entries.ranking.len()), (0, 0, 0));
    }

    #[test]
    fn an_ipv6_subnet_counts_as_one_address() {
        let source = |text: &str| source_of(text.parse().expect("an address"));
        assert_eq!(source("2001:db8::1"), source("2001:db8::2:3"));
        assert_ne!(source("2001:db8::1"), source("2001:db8:0:1::1"));
        assert_eq!(source("::ffff:192.0.2.1"), host(1));
    }
}
