//! Reads the log for replication and for applying.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use openraft::{OptionalSend, RaftLogReader};
use rocksdb::{Direction, IteratorMode};

use crate::log_cache::LogCache;
use crate::log_store::Database;
use crate::log_store::tables::{index_of, key_of};
use crate::types::{Entry, TypeConfig, Vote};
use crate::wire::APPEND_BYTES_MAX;

/// A log reader; each task that needs one has its own.
#[derive(Clone)]
pub struct LogReader {
    database: Arc<Database>,
    cache: Arc<LogCache>,
}

impl LogReader {
    pub fn new(database: Arc<Database>, cache: Arc<LogCache>) -> Self {
        Self { database, cache }
    }

    /// Reads entries from `first` while `predicate` holds for the entry's index and the total bytes read.
    fn read(&self, first: u64, predicate: impl Fn(u64, usize) -> bool) -> io::Result<Vec<Entry>> {
        if let Some(entries) = self.cache.read(first, &predicate) {
            return Ok(entries);
        }
        let key = key_of(first);
        let mode = IteratorMode::From(&key, Direction::Forward);
        let mut entries = Vec::new();
        let mut bytes = 0;
        for item in self
            .database
            .tables
            .db
            .iterator_cf(self.database.tables.entries(), mode)
        {
            let (key, stored) = item.map_err(io::Error::other)?;
            bytes += stored.len();
            if !predicate(index_of(&key)?, bytes) {
                break;
            }
            entries.push(self.database.tables.decode_entry(&key, &stored)?);
        }
        Ok(entries)
    }
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let first = match range.start_bound() {
            Bound::Included(first) => *first,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        self.read(first, |index, _| range.contains(&index))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, |index, bytes| {
            index < end && (bytes <= APPEND_BYTES_MAX || index == start)
        })
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.database.tables.read_vote()
    }
}
