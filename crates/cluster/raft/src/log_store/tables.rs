//! The column families of the log, and the check of their content that precedes every start.

use std::io;
use std::path::{Path, PathBuf};

use gantry_model::ServerId;
use rocksdb::{ColumnFamily, DB, DBRecoveryMode, DEFAULT_COLUMN_FAMILY_NAME, ErrorKind, IteratorMode};

use crate::OpenError;
use crate::codec::{decode_checksummed, encode_checksummed};
use crate::keyring::Keyring;
use crate::rocksdb_version;
use crate::types::{Entry, LogId, Vote};

pub const ENTRIES: &str = "entries";
const METADATA: &str = "metadata";

pub const VOTE: &[u8] = b"vote";
pub const COMMITTED: &[u8] = b"committed";
pub const PURGED: &[u8] = b"purged";
pub const SERVER: &[u8] = b"server";

/// RocksDB's memory for entries not yet in a table file.
const MEMTABLE_BYTES: usize = 4 * 1024 * 1024;

/// RocksDB's cache of table blocks. Entries are read once, in order, by followers that lag and at start.
const BLOCK_CACHE_BYTES: usize = 2 * 1024 * 1024;

/// Maximum size of the write-ahead logs. The small column family never fills its memtable and would otherwise retain
/// all of them.
const WAL_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// An open RocksDB database, with the keys of its entries.
pub struct Tables {
    pub db: DB,
    pub keys: Keyring,
    path: PathBuf,
}

/// How far a readable log reaches.
#[derive(Debug, Clone, Copy, Default)]
pub struct Extent {
    /// The term of the vote; 0 if there is none.
    pub term: u64,
    pub purged: Option<LogId>,
    pub committed: Option<LogId>,
    /// The last entry, or else the last that was purged.
    pub last: Option<LogId>,
}

/// Reads the whole log without changing a file, so that corruption is found at the start instead of when a follower needs an entry.
/// Returns `None` if there is no log. Blocking.
///
/// # Errors
/// [`OpenError::Corrupt`] only if the content of the files is wrong, and never because the disk is full or cannot be read.
pub fn inspect(path: &Path, server: ServerId, keys: &Keyring) -> Result<Option<Extent>, OpenError> {
    let failed = |error| OpenError::reading(path, error);
    if !path.try_exists().map_err(failed)? {
        return Ok(None);
    }
    rocksdb_version::check(path)?;
    let options = database_options();
    let opened = DB::open_cf_with_opts_for_read_only(&options, path, families(&options), false);
    let tables = Tables {
        db: opened.map_err(classify).map_err(failed)?,
        keys: keys.clone(),
        path: path.to_path_buf(),
    };
    match tables.get_metadata::<ServerId>(SERVER).map_err(failed)? {
        Some(found) if found != server => Err(OpenError::OtherServer {
            path: path.to_path_buf(),
            found,
            expected: server,
        }),
        Some(_) | None => tables.verify().map(Some).map_err(failed),
    }
}

impl Tables {
    /// Opens or creates the database. This discards whatever follows the first unreadable record of the write-ahead log. Blocking.
    pub fn open(path: &Path, keys: Keyring) -> io::Result<Self> {
        let mut options = database_options();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        Ok(Self {
            db: DB::open_cf_with_opts(&options, path, families(&options)).map_err(classify)?,
            keys,
            path: path.to_path_buf(),
        })
    }

    pub fn entries(&self) -> &ColumnFamily {
        self.db.cf_handle(ENTRIES).expect("opened with this column family")
    }

    pub fn metadata(&self) -> &ColumnFamily {
        self.db.cf_handle(METADATA).expect("opened with this column family")
    }

    pub fn read_vote(&self) -> io::Result<Option<Vote>> {
        self.get_metadata(VOTE)
    }

    pub fn get_metadata<T: serde::de::DeserializeOwned>(&self, name: &[u8]) -> io::Result<Option<T>> {
        let stored = self.db.get_cf(self.metadata(), name).map_err(classify)?;
        let what = || format!("'{}' in {}", String::from_utf8_lossy(name), self.path.display());
        stored
            .map(|stored| decode_checksummed(name, &stored))
            .transpose()
            .map_err(|error| annotate(error, &what()))
    }

    pub fn put_metadata<T: serde::Serialize>(&self, name: &[u8], value: &T) -> io::Result<()> {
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

    /// Returns the ID of the entry with this index, unless it was purged or never stored.
    pub fn id_at(&self, index: u64) -> io::Result<Option<LogId>> {
        let key = key_of(index);
        match self.db.get_cf(self.entries(), key).map_err(classify)? {
            Some(stored) => Ok(Some(self.decode_entry(&key, &stored)?.log_id)),
            None => Ok(None),
        }
    }

    /// Returns the ID of the last entry, or else of the last that was purged.
    pub fn last_id(&self) -> io::Result<Option<LogId>> {
        let Some(item) = self.db.iterator_cf(self.entries(), IteratorMode::End).next() else {
            return self.get_metadata(PURGED);
        };
        let (key, stored) = item.map_err(classify)?;
        Ok(Some(self.decode_entry(&key, &stored)?.log_id))
    }

    /// Waits until everything written so far is on the disk.
    pub fn flush(&self) -> io::Result<()> {
        self.db.flush_wal(true).map_err(io::Error::other)
    }

    fn verify(&self) -> io::Result<Extent> {
        let purged: Option<LogId> = self.get_metadata(PURGED)?;
        let mut last = purged;
        for item in self.db.iterator_cf(self.entries(), IteratorMode::Start) {
            let (key, stored) = item.map_err(classify)?;
            let found = self.decode_entry(&key, &stored)?.log_id;
            let expected = last.map_or(0, |last| last.index + 1);
            if found.index != expected {
                let message = format!("entries {expected}..{} are missing", found.index);
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            last = Some(found);
        }
        Ok(Extent {
            term: self.read_vote()?.map_or(0, |vote| vote.leader_id.term),
            purged,
            committed: self.get_metadata(COMMITTED)?,
            last,
        })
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

/// Converts an error of RocksDB. Its kind is [`io::ErrorKind::InvalidData`] if a file is corrupt or missing.
fn classify(error: rocksdb::Error) -> io::Error {
    let is_damage = match error.kind() {
        // A truncated manifest can lack a column family, and a changed bit can name an unknown table format.
        ErrorKind::Corruption | ErrorKind::NotFound | ErrorKind::InvalidArgument | ErrorKind::NotSupported => true,
        // The C API has only the text of the status.
        ErrorKind::IOError => error.as_ref().contains("No such file or directory"),
        _ => false,
    };
    if is_damage {
        io::Error::new(io::ErrorKind::InvalidData, error)
    } else {
        io::Error::other(error)
    }
}

/// Column families opened only by name would get RocksDB's defaults instead of these options.
fn families(options: &rocksdb::Options) -> [(&'static str, rocksdb::Options); 3] {
    [DEFAULT_COLUMN_FAMILY_NAME, ENTRIES, METADATA].map(|name| (name, options.clone()))
}

fn database_options() -> rocksdb::Options {
    let mut options = rocksdb::Options::default();
    options.set_write_buffer_size(MEMTABLE_BYTES);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    // RocksDB cannot distinguish a torn write from damage: either can look like a short record, or like a bad one among good ones. So it
    // stops at the first, and the watermark decides which it was.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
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
