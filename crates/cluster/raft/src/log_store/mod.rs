//! Stores entries, the vote, and the committed and purged positions in RocksDB. One flusher thread makes them durable.
//!
//! **Invariant:** a write is acknowledged only after an fsync that started after it. One fsync covers everything
//! written during the previous one (group commit), and heartbeats never wait for it.
//! **Invariant:** all writes go through one write-ahead log in call order, so a crash loses only a suffix of the
//! unacknowledged writes and never leaves a gap.
//! **Invariant:** the watermark is raised between that fsync and the acknowledgement.
//! Out of scope: snapshots, which are separate files.

mod reader;
mod tables;

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread;

use gantry_env::{Env, System};
use gantry_model::DurationMs;
use openraft::OptionalSend;
use openraft::entry::RaftEntry as _;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::type_config::TypeConfigExt as _;
use rocksdb::{BottommostLevelCompaction, CompactOptions, Direction, IteratorMode, WriteBatch};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use self::tables::{COMMITTED, ENTRIES, PURGED, SERVER, Tables, VOTE, index_of};
pub use self::tables::{Extent, inspect, key_of};
use crate::cipher::key_id;
use crate::clock;
use crate::codec::encode_checksummed;
use crate::dir::Dir;
use crate::keyring::Keyring;
use crate::log_cache::LogCache;
use crate::types::{Entry, LogId, NO_CANDIDATE, SnapshotMeta, TypeConfig, Vote};
use crate::watermark::{SYNC_DELAY, Watermark};

/// Maximum number of appends that wait for one fsync. Beyond it Raft blocks, which bounds memory when the disk hangs.
const FLUSH_QUEUE_MAX: usize = 16_384;

/// Bytes of entries that a key rotation reads at once, while appends wait.
const REENCRYPT_BATCH_BYTES: usize = 256 * 1024;

/// Disk activity counters, for metrics and tests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskStats {
    /// Entries written since the start.
    pub entries: u64,
    /// Fsyncs since the start; fewer than entries under load.
    pub fsyncs: u64,
}

#[derive(Debug, Default)]
pub struct Counters {
    entries: AtomicU64,
    fsyncs: AtomicU64,
}

impl Counters {
    pub fn stats(&self) -> DiskStats {
        DiskStats {
            entries: self.entries.load(Ordering::Relaxed),
            fsyncs: self.fsyncs.load(Ordering::Relaxed),
        }
    }
}

/// The RocksDB instance. Its [`CloseHandle`] signals when the lock is released.
pub struct Database {
    pub tables: Tables,
    pub watermark: Watermark,
    /// Held while entries change, so that a key rotation neither misses an entry nor restores a deleted one.
    entries_lock: Mutex<()>,
    /// Declared after `tables`, so that the directory is unlocked after they are closed.
    pub dir: Dir,
    /// Declared last, so that it is dropped last.
    _closed: oneshot::Sender<()>,
}

impl Database {
    /// Durably records a snapshot that is on the disk. Blocking.
    pub fn record_snapshot(&self, meta: &SnapshotMeta) -> io::Result<()> {
        self.watermark.raise(0, meta.last_log_id)?;
        self.watermark.sync()?;
        self.watermark.record_members(&meta.last_membership)
    }

    /// Durably encrypts all entries with the current key, and deletes the files that hold their earlier forms. Blocking.
    pub fn reencrypt(&self) -> io::Result<()> {
        let mut next = Some(0);
        while let Some(first) = next {
            next = self.reencrypt_batch(first)?;
        }
        // A write-ahead log is deleted once all column families are flushed, and a table file once it is compacted.
        for family in [self.tables.metadata(), self.tables.entries()] {
            self.tables.db.flush_cf(family).map_err(io::Error::other)?;
        }
        let tables = || -> io::Result<Vec<String>> {
            let files = self.tables.db.live_files().map_err(io::Error::other)?.into_iter();
            let files = files.filter(|file| file.column_family_name == ENTRIES);
            Ok(files.map(|file| file.name).collect())
        };
        let before = tables()?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        self.tables
            .db
            .compact_range_cf_opt(self.tables.entries(), None::<&[u8]>, None::<&[u8]>, &options);
        // The library does not return the status of a compaction.
        match tables()?.into_iter().find(|name| before.contains(name)) {
            Some(name) => Err(io::Error::other(format!("failed to compact {name} of the log"))),
            None => Ok(()),
        }
    }

    /// Returns the index at which to continue.
    fn reencrypt_batch(&self, first: u64) -> io::Result<Option<u64>> {
        let _guard = self.lock_entries();
        let current = self.tables.keys.current().map(|cipher| cipher.id);
        let mut batch = WriteBatch::default();
        let mut bytes = 0;
        let mut next = None;
        let start = key_of(first);
        let mode = IteratorMode::From(&start, Direction::Forward);
        for item in self.tables.db.iterator_cf(self.tables.entries(), mode) {
            let (key, stored) = item.map_err(io::Error::other)?;
            if bytes >= REENCRYPT_BATCH_BYTES {
                next = Some(index_of(&key)?);
                break;
            }
            bytes += stored.len();
            if key_id(&stored) != current {
                let plain = self.tables.keys.decrypt(&key, &stored)?.into_owned();
                batch.put_cf(self.tables.entries(), &key, self.tables.keys.encrypt(&key, plain)?);
            }
        }
        self.tables.db.write(batch).map_err(io::Error::other)?;
        Ok(next)
    }

    fn lock_entries(&self) -> MutexGuard<'_, ()> {
        self.entries_lock.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Handle to the stored log; clones share it.
#[derive(Clone)]
pub struct LogStore {
    database: Arc<Database>,
    flusher: mpsc::SyncSender<Flush>,
    counters: Arc<Counters>,
    cache: Arc<LogCache>,
    /// The votes stored since the last leader was elected.
    elections: u32,
}

/// A request to make everything written so far durable.
struct Flush {
    /// The term of the vote that was written, or 0.
    term: u64,
    /// The last entry that was written, if any.
    last: Option<LogId>,
    done: IOFlushed<TypeConfig>,
}

/// A newly opened log store.
pub struct OpenedLog {
    pub store: LogStore,
    pub counters: Arc<Counters>,
    pub close_handle: CloseHandle,
}

/// Waits for a log to close. If the process exits earlier, RocksDB aborts it, because its threads then use objects that
/// the C++ exit handlers have destroyed.
pub struct CloseHandle {
    /// Resolves with an error when the database is closed; nothing is ever sent.
    closed: oneshot::Receiver<()>,
    flusher: Option<thread::JoinHandle<()>>,
}

impl CloseHandle {
    /// Waits until the log's last user has dropped it, the database is closed and the flusher has exited. May be
    /// cancelled and called again.
    pub async fn wait(&mut self) {
        if !self.closed.is_terminated() {
            (&mut self.closed).await.unwrap_or_default();
        }
        if let Some(flusher) = self.flusher.take() {
            spawn_blocking(|| join(flusher)).await.unwrap_or_default();
        }
    }

    /// Blocking variant of [`CloseHandle::wait`].
    #[cfg(test)]
    pub fn wait_blocking(self) {
        self.closed.blocking_recv().unwrap_or_default();
        self.flusher.into_iter().for_each(join);
    }
}

/// Joins the flusher. It released the database before that was closed, so this takes microseconds.
fn join(flusher: thread::JoinHandle<()>) {
    if flusher.join().is_err() {
        tracing::error!("the log flusher thread panicked");
    }
}

impl LogStore {
    /// Opens or creates the log, after [`inspect`]. A vote that it has lost is replaced by one that only uses up the term. Blocking.
    pub fn open(dir: Dir, watermark: Watermark, keys: Keyring) -> io::Result<OpenedLog> {
        let tables = Tables::open(&dir.log, keys)?;
        let recorded = watermark.record();
        let term = tables.read_vote()?.map_or(0, |vote| vote.leader_id.term);
        if term < recorded.term {
            tables.put_metadata(VOTE, &Vote::new(recorded.term, NO_CANDIDATE))?;
        }
        tables.put_metadata(SERVER, &recorded.server)?;
        tables.flush()?;
        dir.sync()?;
        // The log may be ahead of the watermark, and what it has now counts as acknowledged.
        watermark.raise(term, tables.last_id()?)?;
        let (closed_sender, closed) = oneshot::channel();
        let database = Arc::new(Database {
            tables,
            watermark,
            entries_lock: Mutex::default(),
            dir,
            _closed: closed_sender,
        });
        let counters = Arc::new(Counters::default());
        let (requests, flusher) = start_flusher(database.clone(), counters.clone())?;
        let store = Self {
            database,
            flusher: requests,
            counters: counters.clone(),
            cache: Arc::default(),
            elections: 0,
        };
        let close_handle = CloseHandle {
            closed,
            flusher: Some(flusher),
        };
        Ok(OpenedLog {
            store,
            counters,
            close_handle,
        })
    }

    pub fn cache(&self) -> Arc<LogCache> {
        self.cache.clone()
    }

    /// Returns a handle that keeps the directory locked, for code that writes the server's other files.
    pub fn dir_lock(&self) -> Arc<Database> {
        self.database.clone()
    }

    /// Waits until everything written so far is on the disk. `term` is that of a vote among it, or 0.
    async fn flushed(&self, term: u64) -> io::Result<()> {
        let (sender, receiver) = TypeConfig::oneshot::<io::Result<()>>();
        let done = IOFlushed::signal(sender);
        self.request_flush(Flush { term, last: None, done })?;
        receiver.await.map_err(|_| flusher_gone())?
    }

    fn request_flush(&self, flush: Flush) -> io::Result<()> {
        self.flusher.send(flush).map_err(|_| flusher_gone())
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = reader::LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        Ok(LogState {
            last_purged_log_id: self.database.tables.get_metadata(PURGED)?,
            last_log_id: self.database.tables.last_id()?,
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        reader::LogReader::new(self.database.clone(), self.cache.clone())
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let started = System.monotonic();
        self.database.tables.put_metadata(VOTE, vote)?;
        self.flushed(vote.leader_id.term).await?;
        self.elections = if vote.committed { 0 } else { self.elections + 1 };
        clock::record_vote((System.monotonic() - started).to_std(), self.elections);
        Ok(())
    }

    /// Not flushed: losing it only means that less is replayed at startup, until the leader reports the commit index.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        match committed {
            None => Ok(()),
            Some(committed) => self.database.tables.put_metadata(COMMITTED, &committed),
        }
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.database.tables.get_metadata(COMMITTED)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut batch = WriteBatch::default();
        let mut appended = Vec::new();
        let guard = self.database.lock_entries();
        for entry in entries {
            let key = key_of(entry.index());
            let stored = self.database.tables.encode_entry(&key, &entry)?;
            appended.push((entry, stored.len()));
            batch.put_cf(self.database.tables.entries(), key, stored);
        }
        self.database.tables.db.write(batch).map_err(io::Error::other)?;
        drop(guard);
        self.counters
            .entries
            .fetch_add(appended.len() as u64, Ordering::Relaxed);
        let last = appended.last().map(|(entry, _)| entry.log_id);
        self.cache.append(appended);
        self.request_flush(Flush {
            term: 0,
            last,
            done: callback,
        })
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        // A flush that is still queued would raise the watermark again.
        self.flushed(0).await?;
        let database = self.database.clone();
        spawn_blocking(move || database.watermark.lower(last, database.tables.last_id()?)).await??;
        let first = last.map_or(0, |last| last.index + 1);
        self.cache.truncate(first);
        let _guard = self.database.lock_entries();
        self.database
            .tables
            .db
            .delete_range_cf(self.database.tables.entries(), key_of(first), key_of(u64::MAX))
            .map_err(io::Error::other)
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.cache.purge(upto.index);
        let _guard = self.database.lock_entries();
        let mut batch = WriteBatch::default();
        batch.put_cf(
            self.database.tables.metadata(),
            PURGED,
            encode_checksummed(PURGED, &upto)?,
        );
        batch.delete_range_cf(self.database.tables.entries(), key_of(0), key_of(upto.index + 1));
        self.database.tables.db.write(batch).map_err(io::Error::other)
    }
}

fn flusher_gone() -> io::Error {
    io::Error::other("the flusher thread has exited")
}

type Flusher = (mpsc::SyncSender<Flush>, thread::JoinHandle<()>);

fn start_flusher(database: Arc<Database>, counters: Arc<Counters>) -> io::Result<Flusher> {
    let (sender, receiver) = mpsc::sync_channel(FLUSH_QUEUE_MAX);
    let flusher = thread::Builder::new()
        .name("raft-flusher".to_string())
        .spawn(move || flush_until_closed(&database, &counters, &receiver))?;
    Ok((sender, flusher))
}

fn flush_until_closed(database: &Database, counters: &Counters, waiting: &mpsc::Receiver<Flush>) {
    // When the watermark must be synced, on the monotonic clock.
    let mut sync_at: Option<DurationMs> = Some(System.monotonic() + SYNC_DELAY);
    loop {
        let received = match sync_at {
            Some(at) => waiting.recv_timeout(at.saturating_sub(System.monotonic()).to_std()),
            None => waiting.recv().map_err(RecvTimeoutError::from),
        };
        match received {
            Ok(first) => {
                flush_group(
                    database,
                    counters,
                    [first].into_iter().chain(waiting.try_iter()).collect(),
                );
                sync_at.get_or_insert_with(|| System.monotonic() + SYNC_DELAY);
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return sync_watermark(database),
        }
        if sync_at.take_if(|at| *at <= System.monotonic()).is_some() {
            sync_watermark(database);
        }
    }
}

/// Makes the writes of all requests durable with one fsync, and acknowledges them.
fn flush_group(database: &Database, counters: &Counters, group: Vec<Flush>) {
    let started = System.monotonic();
    let flushed = database.tables.flush();
    clock::record_fsync(System.monotonic() - started);
    counters.fsyncs.fetch_add(1, Ordering::Relaxed);
    let term = group.iter().map(|flush| flush.term).max().unwrap_or_default();
    let last = group.iter().filter_map(|flush| flush.last).max();
    let raised = flushed.and_then(|()| database.watermark.raise(term, last));
    let failure = raised.err().map(|error| error.to_string());
    for flush in group {
        let result = failure.clone().map_or(Ok(()), |failure| Err(io::Error::other(failure)));
        flush.done.io_completed(result);
    }
}

/// Also syncs the commit index, so that a leader which contradicts a committed entry is noticed after a power cut.
/// A failure leaves the watermark too low, which is safe. The disk's error also fails the next write of the log, and that stops Raft.
fn sync_watermark(database: &Database) {
    if let Err(error) = database.watermark.sync().and_then(|()| database.tables.flush()) {
        tracing::warn!(%error, "failed to sync the watermark of the Raft log");
    }
}
