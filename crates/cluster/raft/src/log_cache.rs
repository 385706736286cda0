//! A cache of the log's tail, which replication and the state machine read next.
//!
//! Without it, every entry is read from the database and decoded once per follower and once more to be applied. At full
//! load, that is Raft's largest cost.
//!
//! **Invariant:** the cache holds a contiguous suffix of the stored log. It may be empty at any time, in which case
//! readers use the database.
//! Out of scope: durability. As in the database, an entry is visible as soon as it is written.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use openraft::entry::RaftEntry as _;

use crate::types::Entry;

/// Maximum encoded size of the cached entries. Decoded, they take three to ten times as much memory until further
/// writes evict them. Followers that keep up are one or two appends behind; larger entries are read from the database.
const CACHE_BYTES_MAX: usize = crate::wire::APPEND_BYTES_MAX;

/// Maximum number of cached entries, regardless of size.
const CACHE_ENTRIES_MAX: usize = 4096;

/// An in-memory cache of the newest log entries.
#[derive(Debug, Default)]
pub struct LogCache {
    tail: Mutex<Tail>,
}

#[derive(Debug, Default)]
struct Tail {
    /// The entries, each with its size on disk.
    entries: VecDeque<(Entry, usize)>,
    bytes: usize,
}

impl LogCache {
    /// Adds newly written entries, each with its encoded size.
    pub fn append(&self, entries: Vec<(Entry, usize)>) {
        let mut tail = self.tail.lock().unwrap_or_else(PoisonError::into_inner);
        for (entry, bytes) in entries {
            let is_contiguous = tail.last().is_none_or(|last| last + 1 == entry.index());
            if !is_contiguous {
                tail.clear();
            }
            tail.bytes += bytes;
            tail.entries.push_back((entry, bytes));
        }
        while tail.bytes > CACHE_BYTES_MAX || tail.entries.len() > CACHE_ENTRIES_MAX {
            tail.pop_front();
        }
    }

    /// Removes the entries up to and including `last`.
    pub fn purge(&self, last: u64) {
        let mut tail = self.tail.lock().unwrap_or_else(PoisonError::into_inner);
        while tail.entries.front().is_some_and(|(entry, _)| entry.index() <= last) {
            tail.pop_front();
        }
    }

    /// Removes the entries from `first` on.
    pub fn truncate(&self, first: u64) {
        let mut tail = self.tail.lock().unwrap_or_else(PoisonError::into_inner);
        while tail.last().is_some_and(|last| last >= first) {
            if let Some((_, bytes)) = tail.entries.pop_back() {
                tail.bytes -= bytes;
            }
        }
    }

    /// Reads entries from `first` while `predicate` holds for the entry's index and the total bytes read. Returns `None`
    /// on a cache miss.
    pub fn read(&self, first: u64, predicate: impl Fn(u64, usize) -> bool) -> Option<Vec<Entry>> {
        let tail = self.tail.lock().unwrap_or_else(PoisonError::into_inner);
        let start = tail.entries.front()?.0.index();
        let skipped = usize::try_from(first.checked_sub(start)?).ok()?;
        let mut read = Vec::new();
        let mut total = 0;
        for (entry, bytes) in tail.entries.iter().skip(skipped) {
            total += bytes;
            if !predicate(entry.index(), total) {
                break;
            }
            read.push(entry.clone());
        }
        (!read.is_empty()).then_some(read)
    }
}

impl Tail {
    fn last(&self) -> Option<u64> {
        self.entries.back().map(|(entry, _)| entry.index())
    }

    fn pop_front(&mut self) {
        if let Some((_, bytes)) = self.entries.pop_front() {
            self.bytes -= bytes;
        }
    }

    fn clear(&mut self) {
        self.entries.clear();
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LogId, TypeConfig};
    use openraft::vote::RaftLeaderId as _;

    fn entry(index: u64) -> Entry {
        let leader = openraft::alias::LeaderIdOf::<TypeConfig>::new(1, 1);
        Entry::new_blank(LogId::new(leader.to_committed(), index))
    }

    fn indices(cache: &LogCache, first: u64, end: u64) -> Option<Vec<u64>> {
        let read = cache.read(first, |index, _| index < end)?;
        Some(read.iter().map(|entry| entry.index()).collect())
    }

    #[test]
    fn only_a_contiguous_suffix_is_cached() {
        let cache = LogCache::default();
        assert_eq!(indices(&cache, 1, 9), None);
        cache.append((5..8).map(|index| (entry(index), 10)).collect());
        assert_eq!(indices(&cache, 5, 7), Some(vec![5, 6]));
        assert_eq!(indices(&cache, 6, 99), Some(vec![6, 7]));
        assert_eq!(indices(&cache, 4, 99), None, "the first entry is not cached");
        assert_eq!(indices(&cache, 8, 99), None, "the entry is not written yet");
        cache.truncate(7);
        assert_eq!(indices(&cache, 5, 99), Some(vec![5, 6]));
        cache.append(vec![(entry(7), 10)]);
        assert_eq!(indices(&cache, 6, 99), Some(vec![6, 7]));
        cache.append(vec![(entry(20), 10)]);
        assert_eq!(indices(&cache, 7, 99), None, "a gap clears the earlier entries");
        assert_eq!(indices(&cache, 20, 99), Some(vec![20]));
        cache.append(vec![(entry(21), 10)]);
        cache.purge(20);
        assert_eq!(indices(&cache, 20, 99), None);
        assert_eq!(indices(&cache, 21, 99), Some(vec![21]));
        cache.truncate(3);
        assert_eq!(indices(&cache, 21, 99), None);
    }

    #[test]
    fn cache_is_bounded_by_bytes_and_count() {
        let cache = LogCache::default();
        cache.append((0..10).map(|index| (entry(index), CACHE_BYTES_MAX / 4)).collect());
        assert_eq!(indices(&cache, 5, 99), None);
        assert_eq!(indices(&cache, 6, 99), Some(vec![6, 7, 8, 9]));
        cache.append(vec![(entry(10), 2 * CACHE_BYTES_MAX)]);
        assert_eq!(indices(&cache, 10, 99), None, "an oversized entry is not cached");
        let many = CACHE_ENTRIES_MAX as u64 + 5;
        cache.append((0..many).map(|index| (entry(index), 1)).collect());
        assert_eq!(indices(&cache, 4, many), None);
        assert_eq!(indices(&cache, 5, 7), Some(vec![5, 6]));
    }
}
