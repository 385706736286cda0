//! Bounds the connections of a listener whose callers are neither members nor admins.
//!
//! **Invariant:** a new connection never waits for an older one. When the table is full, the oldest connection of the
//! account that holds the most is closed, so a flood evicts its own connections first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::ledger::Account;
use crate::limits::HANDSHAKES_PER_ADDRESS_MAX;

/// A bounded table of connections. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct ConnectionTable {
    entries: Arc<Mutex<Entries>>,
}

#[derive(Default)]
struct Entries {
    next: u64,
    count: usize,
    sources: HashMap<Account, Source>,
    /// The last element is the next to lose a connection.
    ranking: BTreeSet<Rank>,
}

/// Connection count, sequence number of the oldest connection, and account.
type Rank = (usize, Reverse<u64>, Account);

struct Source {
    connections: BTreeMap<u64, CancellationToken>,
    handshakes: Arc<Semaphore>,
}

/// One connection's entry, removed on drop.
pub(crate) struct Slot {
    table: ConnectionTable,
    pub(crate) account: Account,
    number: u64,
    /// Cancelled when the connection must be closed to make room.
    pub(crate) evicted: CancellationToken,
    /// Limits the concurrent agent handshakes of this address.
    pub(crate) handshakes: Arc<Semaphore>,
}

impl ConnectionTable {
    /// Adds a connection, and evicts another one if the table has `capacity` connections. One account may hold three quarters of them:
    /// many agents can share a NAT gateway.
    pub(crate) fn insert(&self, account: Account, capacity: usize, evicted: CancellationToken) -> Slot {
        let mut entries = self.entries();
        let own = entries.sources.get(&account).and_then(|own| own.rank(&account));
        let victim = match own {
            Some((count, ..)) if count >= capacity / 4 * 3 => own,
            _ if entries.count >= capacity => entries.ranking.last().cloned(),
            _ => None,
        };
        if let Some((_, Reverse(oldest), owner)) = victim
            && let Some(connection) = entries.edit(&owner, |source| source.connections.remove(&oldest))
        {
            connection.cancel();
        }
        entries.next += 1;
        let number = entries.next;
        let handshakes = entries.edit(&account, |source| {
            source.connections.insert(number, evicted.clone());
            source.handshakes.clone()
        });
        Slot {
            table: self.clone(),
            account,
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
    /// Edits the connections of one account and keeps the count and the ranking up to date.
    fn edit<T>(&mut self, account: &Account, edit: impl FnOnce(&mut Source) -> T) -> T {
        let source = self.sources.entry(account.clone()).or_insert_with(|| Source {
            connections: BTreeMap::new(),
            handshakes: Arc::new(Semaphore::new(HANDSHAKES_PER_ADDRESS_MAX)),
        });
        if let Some(rank) = source.rank(account) {
            self.count -= rank.0;
            self.ranking.remove(&rank);
        }
        let result = edit(source);
        if let Some(rank) = source.rank(account) {
            self.count += rank.0;
            self.ranking.insert(rank);
        } else {
            self.sources.remove(account);
        }
        result
    }
}

impl Source {
    fn rank(&self, account: &Account) -> Option<Rank> {
        let (oldest, _) = self.connections.first_key_value()?;
        Some((self.connections.len(), Reverse(*oldest), account.clone()))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut entries = self.table.entries();
        entries.edit(&self.account, |source| source.connections.remove(&self.number));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limiter::anonymous_account;

    fn insert(table: &ConnectionTable, capacity: usize, host: u8) -> Slot {
        let account = anonymous_account("client", [192, 0, 2, host].into());
        table.insert(account, capacity, CancellationToken::new())
    }

    fn evicted(slots: &[Slot]) -> Vec<usize> {
        (0..slots.len())
            .filter(|at| slots[*at].evicted.is_cancelled())
            .collect()
    }

    #[test]
    fn an_address_at_its_limit_loses_its_own_oldest_connections() {
        let table = ConnectionTable::default();
        let slots = [1, 2, 2, 2, 2, 2, 2, 2, 2].map(|number| insert(&table, 8, number));
        assert_eq!(evicted(&slots), [1, 2]);
    }

    #[test]
    fn a_full_table_evicts_from_the_address_with_the_most_connections() {
        let table = ConnectionTable::default();
        let slots = [1, 2, 2, 3, 4, 5].map(|number| insert(&table, 4, number));
        assert_eq!(evicted(&slots), [0, 1]);
        drop(slots);
        let entries = table.entries();
        assert_eq!((entries.count, entries.sources.len(), entries.ranking.len()), (0, 0, 0));
    }
}
