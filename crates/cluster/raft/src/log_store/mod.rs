//! Stores entries, the vote, and the committed and purged positions in RocksDB. One flusher thread makes them durable.
//!
//! **Invariant:** a write is acknowledged only after an fsync that started after it. One fsync covers everything
//! written during the previous one (group commit), and heartbeats never wait for it.
//! **Invariant:** all writes go through one write-ahead log in call order, so a crash loses only a suffix of the
//! unacknowledged writes and never leaves a gap.
//! Out of scope: snapshots, which are separate files.

mod reader;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread;

use gantry_env::{Env, System};
use gantry_model::ServerId;
use openraft::OptionalSend;
use openraft::entry::RaftEntry as _;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::type_config::TypeConfigExt as _;
use rocksdb::{
    BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, DBRecoveryMode, DEFAULT_COLUMN_FAMILY_NAME, Direction,
    IteratorMode, WriteBatch,
};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use crate::OpenError;
use crate::cipher::key_id;
use crate::clock;
use crate::codec::{decode_checksummed, encode_checksummed};
use crate::keyring::Keyring;
use crate::log_cache::LogCache;
use crate::rocksdb_version;
use crate::types::{Entry, LogId, TypeConfig, Vote};

const ENTRIES: &str = "entries";
const METADATA: &str = "metadata";

const VOTE: &[u8] = b"vote";
const COMMITTED: &[u8] = b"committed";
const PURGED: &[u8] = b"purged";
const SERVER: &[u8] = b"server";

/// Maximum number of appends that wait for one fsync. Beyond it Raft blocks, which bounds memory when the disk hangs.
const FLUSH_QUEUE_MAX: usize = 16_384;

/// RocksDB's memory for entries not yet in a table file.
const MEMTABLE_BYTES: usize = 4 * 1024 * 1024;

/// RocksDB's cache of table blocks. Entries are read once, in order, by followers that lag and at start.
const BLOCK_CACHE_BYTES: usize = 2 * 1024 * 1024;

/// Maximum size of the write-ahead logs. The small column family never fills its memtable and would otherwise retain
/// all of them.
const WAL_BYTES_MAX: u64 = 64 * 1024 * 1024;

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
    db: DB,
    path: PathBuf,
    keys: Keyring,
    /// Held while entries change, so that a key rotation neither misses an entry nor restores a deleted one.
    entries_lock: Mutex<()>,
    /// Declared after `db`, so that it is dropped after it.
    _closed: oneshot::Sender<()>,
}

impl Database {
    pub fn entries(&self) -> &ColumnFamily {
        self.db.cf_handle(ENTRIES).expect("opened with this column family")
    }

    fn metadata(&self) -> &ColumnFamily {
        self.db.cf_handle(METADATA).expect("opened with this column family")
    }

    pub fn db(&self) -> &DB {
        &self.db
    }

    pub fn read_vote(&self) -> io::Result<Option<Vote>> {
        self.get_metadata(VOTE)
    }

    fn get_metadata<T: serde::de::DeserializeOwned>(&self, name: &[u8]) -> io::Result<Option<T>> {
        let stored = self.db.get_cf(self.metadata(), name).map_err(io::Error::other)?;
        let what = || format!("'{}' in {}", String::from_utf8_lossy(name), self.path.display());
        stored
            .map(|stored| decode_checksummed(name, &stored))
            .transpose()
            .map_err(|error| annotate(error, &what()))
    }

    fn put_metadata<T: serde::Serialize>(&self, name: &[u8], value: &T) -> io::Result<()> {
        self.db
            .put_cf(self.metadata(), name, encode_checksummed(name, value)?)
            .map_err(io::Error::other)
    }

    /// Encodes an entry to be stored under `key`.
    pub fn encode_entry(&self, key: &[u8], entry: &Entry) -> io::Result<Vec<u8>> {
        self.keys.encrypt(key, encode_checksummed(key, entry)?)
    }

    /// Decodes the entry stored under `key`.
    pub fn decode_entry(&self, key: &[u8], stored: &[u8]) -> io::Result<Entry> {
        let index = index_of(key)?;
        let what = || format!("entry {index} in {}", self.path.display());
        let decoded = self
            .keys
            .decrypt(key, stored)
            .and_then(|plain| decode_checksummed(key, &plain));
        let entry: Entry = decoded.map_err(|error| annotate(error, &what()))?;
        if entry.log_id.index == index {
            Ok(entry)
        } else {
            Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{} has index {}", what(), entry.log_id.index),
            ))
        }
    }

    /// Durably encrypts all entries with the current key, and deletes the files that hold their earlier forms. Blocking.
    pub fn reencrypt(&self) -> io::Result<()> {
        let mut next = Some(0);
        while let Some(first) = next {
            next = self.reencrypt_batch(first)?;
        }
        // A write-ahead log is deleted once all column families are flushed, and a table file once it is compacted.
        for family in [self.metadata(), self.entries()] {
            self.db.flush_cf(family).map_err(io::Error::other)?;
        }
        let tables = || -> io::Result<Vec<String>> {
            let files = self.db.live_files().map_err(io::Error::other)?.into_iter();
            let files = files.filter(|file| file.column_family_name == ENTRIES);
            Ok(files.map(|file| file.name).collect())
        };
        let before = tables()?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        self.db
            .compact_range_cf_opt(self.entries(), None::<&[u8]>, None::<&[u8]>, &options);
        // The library does not return the status of a compaction.
        match tables()?.into_iter().find(|name| before.contains(name)) {
            Some(name) => Err(io::Error::other(format!("failed to compact {name} of the log"))),
            None => Ok(()),
        }
    }

    /// Returns the index at which to continue.
    fn reencrypt_batch(&self, first: u64) -> io::Result<Option<u64>> {
        let _guard = self.lock_entries();
        let current = self.keys.current().map(|cipher| cipher.id);
        let mut batch = WriteBatch::default();
        let mut bytes = 0;
        let mut next = None;
        let start = key_of(first);
        let mode = IteratorMode::From(&start, Direction::Forward);
        for item in self.db.iterator_cf(self.entries(), mode) {
            let (key, stored) = item.map_err(io::Error::other)?;
            if bytes >= REENCRYPT_BATCH_BYTES {
                next = Some(index_of(&key)?);
                break;
            }
            bytes += stored.len();
            if key_id(&stored) != current {
                let plain = self.keys.decrypt(&key, &stored)?.into_owned();
                batch.put_cf(self.entries(), &key, self.keys.encrypt(&key, plain)?);
            }
        }
        self.db.write(batch).map_err(io::Error::other)?;
        Ok(next)
    }

    fn lock_entries(&self) -> MutexGuard<'_, ()> {
        self.entries_lock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn flush(&self) -> io::Result<()> {
        self.db.flush_wal(true).map_err(io::Error::other)
    }
}

/// Handle to the stored log; clones share it.
#[derive(Clone)]
pub struct LogStore {
    database: Arc<Database>,
    flusher: mpsc::SyncSender<IOFlushed<TypeConfig>>,
    counters: Arc<Counters>,
    cache: Arc<LogCache>,
    /// The votes stored since the last leader was elected.
    elections: u32,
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
    /// Opens and checks the whole log. Blocking.
    pub fn open(path: &Path, server: ServerId, keys: Keyring) -> Result<OpenedLog, OpenError> {
        rocksdb_version::check(path)?;
        let options = database_options();
        // Column families opened only by name would get RocksDB's defaults instead of these options.
        let families = [DEFAULT_COLUMN_FAMILY_NAME, ENTRIES, METADATA].map(|name| (name, options.clone()));
        let db = DB::open_cf_with_opts(&options, path, families).map_err(|error| open_error(path, &error))?;
        let (closed_sender, closed) = oneshot::channel();
        let database = Arc::new(Database {
            db,
            path: path.to_path_buf(),
            keys,
            entries_lock: Mutex::default(),
            _closed: closed_sender,
        });
        check_owner(&database, server)?;
        verify(&database).map_err(|error| OpenError::corrupt(path, error.to_string()))?;
        let counters = Arc::new(Counters::default());
        let (requests, flusher) =
            start_flusher(database.clone(), counters.clone()).map_err(|source| OpenError::Io {
                path: path.to_path_buf(),
                source,
            })?;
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

    /// Waits until everything written so far is on the disk.
    async fn flushed(&self) -> io::Result<()> {
        let (sender, receiver) = TypeConfig::oneshot::<io::Result<()>>();
        self.request_flush(IOFlushed::signal(sender))?;
        receiver.await.map_err(|_| flusher_gone())?
    }

    fn request_flush(&self, done: IOFlushed<TypeConfig>) -> io::Result<()> {
        self.flusher.send(done).map_err(|_| flusher_gone())
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = reader::LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let purged: Option<LogId> = self.database.get_metadata(PURGED)?;
        let mut newest = self.database.db.iterator_cf(self.database.entries(), IteratorMode::End);
        let last = match newest.next() {
            None => purged,
            Some(item) => {
                let (key, stored) = item.map_err(io::Error::other)?;
                Some(self.database.decode_entry(&key, &stored)?.log_id)
            }
        };
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: last,
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        reader::LogReader::new(self.database.clone(), self.cache.clone())
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let started = System.monotonic();
        self.database.put_metadata(VOTE, vote)?;
        self.flushed().await?;
        self.elections = if vote.committed { 0 } else { self.elections + 1 };
        clock::record_vote((System.monotonic() - started).to_std(), self.elections);
        Ok(())
    }

    /// Not flushed: losing it only means that less is replayed at startup, until the leader reports the commit index.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        match committed {
            None => Ok(()),
            Some(committed) => self.database.put_metadata(COMMITTED, &committed),
        }
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.database.get_metadata(COMMITTED)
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
            let stored = self.database.encode_entry(&key, &entry)?;
            appended.push((entry, stored.len()));
            batch.put_cf(self.database.entries(), key, stored);
        }
        self.database.db.write(batch).map_err(io::Error::other)?;
        drop(guard);
        self.counters
            .entries
            .fetch_add(appended.len() as u64, Ordering::Relaxed);
        self.cache.append(appended);
        self.request_flush(callback)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let first = last.map_or(0, |last| last.index + 1);
        self.cache.truncate(first);
        let _guard = self.database.lock_entries();
        self.database
            .db
            .delete_range_cf(self.database.entries(), key_of(first), key_of(u64::MAX))
            .map_err(io::Error::other)
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.cache.purge(upto.index);
        let _guard = self.database.lock_entries();
        let mut batch = WriteBatch::default();
        batch.put_cf(self.database.metadata(), PURGED, encode_checksummed(PURGED, &upto)?);
        batch.delete_range_cf(self.database.entries(), key_of(0), key_of(upto.index + 1));
        self.database.db.write(batch).map_err(io::Error::other)
    }
}

/// Big endian, so that the order of keys is the order of entries.
pub fn key_of(index: u64) -> [u8; 8] {
    index.to_be_bytes()
}

pub fn index_of(key: &[u8]) -> io::Result<u64> {
    let bytes = key
        .try_into()
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "invalid log key: not an index"))?;
    Ok(u64::from_be_bytes(bytes))
}

fn annotate(error: io::Error, what: &str) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
}

fn flusher_gone() -> io::Error {
    io::Error::other("the flusher thread has exited")
}

fn database_options() -> rocksdb::Options {
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_write_buffer_size(MEMTABLE_BYTES);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    // A record torn by a crash at the tail was never acknowledged. Corruption before the tail must not be mistaken for
    // one.
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    options.set_paranoid_checks(true);
    // The default depends on the libraries that RocksDB was built with, and a build without them could not read the files.
    options.set_compression_type(rocksdb::DBCompressionType::None);
    options.set_keep_log_file_num(4);
    // Use a small LRU cache; the default is a private 32 MB cache per column family.
    let mut tables = rocksdb::BlockBasedOptions::default();
    tables.set_block_cache(&rocksdb::Cache::new_lru_cache(BLOCK_CACHE_BYTES));
    options.set_block_based_table_factory(&tables);
    options
}

fn open_error(path: &Path, error: &rocksdb::Error) -> OpenError {
    let text = error.to_string();
    if text.contains("While lock file") || text.contains("lock hold by current process") {
        return OpenError::Locked {
            path: path.to_path_buf(),
        };
    }
    OpenError::corrupt(path, text)
}

/// Writes this server's id into a new log, or checks that an existing log belongs to it.
fn check_owner(database: &Database, server: ServerId) -> Result<(), OpenError> {
    let failed = |error: io::Error| OpenError::corrupt(&database.path, error.to_string());
    match database.get_metadata::<ServerId>(SERVER).map_err(failed)? {
        Some(found) if found != server => Err(OpenError::OtherServer {
            path: database.path.clone(),
            found,
            expected: server,
        }),
        Some(_) => Ok(()),
        None => database
            .put_metadata(SERVER, &server)
            .and_then(|()| database.flush())
            .map_err(failed),
    }
}

/// Reads every entry, so that corruption is reported at startup instead of when a follower needs the entry.
fn verify(database: &Database) -> io::Result<()> {
    let purged: Option<LogId> = database.get_metadata(PURGED)?;
    let mut expected = purged.map(|purged| purged.index + 1);
    for item in database.db.iterator_cf(database.entries(), IteratorMode::Start) {
        let (key, stored) = item.map_err(io::Error::other)?;
        let index = database.decode_entry(&key, &stored)?.log_id.index;
        if expected.is_some_and(|expected| expected != index) {
            let message = format!("entries {}..{index} are missing", expected.unwrap_or_default());
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        expected = Some(index + 1);
    }
    Ok(())
}

type Flusher = (mpsc::SyncSender<IOFlushed<TypeConfig>>, thread::JoinHandle<()>);

fn start_flusher(database: Arc<Database>, counters: Arc<Counters>) -> io::Result<Flusher> {
    let (sender, receiver) = mpsc::sync_channel(FLUSH_QUEUE_MAX);
    let flusher = thread::Builder::new()
        .name("raft-flusher".to_string())
        .spawn(move || flush_until_closed(&database, &counters, &receiver))?;
    Ok((sender, flusher))
}

fn flush_until_closed(database: &Database, counters: &Counters, waiting: &mpsc::Receiver<IOFlushed<TypeConfig>>) {
    while let Ok(first) = waiting.recv() {
        let mut covered = vec![first];
        covered.extend(waiting.try_iter());
        let started = System.monotonic();
        let failure = database.flush().err().map(|error| error.to_string());
        clock::record_fsync(System.monotonic() - started);
        counters.fsyncs.fetch_add(1, Ordering::Relaxed);
        for done in covered {
            done.io_completed(failure.clone().map_or(Ok(()), |failure| Err(io::Error::other(failure))));
        }
    }
}
