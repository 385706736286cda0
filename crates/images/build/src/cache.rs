//! The build cache, which maps a step's key to the layer that it produced.
//!
//! Each record is a small file (`records/KEY.json`) whose modification time is its last use. The layers live in the
//! image store; the records form a garbage collection root set ([`ROOTS`]).
//! **Invariant:** a record is valid only while its layer is in the store, so losing either causes a rebuild, never a
//! wrong image.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use gantry_dockerfile::Key;
use gantry_env::{Env, WriteOptions, read_checksummed, write_checksummed};
use gantry_image_store::{GcNode, Store};
use gantry_model::{Digest, DurationMs, Timestamp};
use serde::{Deserialize, Serialize};

use crate::contents::digest_of;
use crate::error::{BuildError, Result};

/// Name of the executor's root set in the store.
pub const ROOTS: &str = "build";

/// Minimum interval between updates of a record's last-use time.
const TOUCH_INTERVAL: DurationMs = DurationMs::secs(60);

/// Maximum characters of a description. Records stay in memory after their build, and an instruction can have megabytes.
const DESCRIPTION_CHARS_MAX: usize = 512;
/// Maximum memoized digests. Each source of a `COPY --from` adds one, and a lost one is computed again.
const DIGESTS_MAX: usize = 100_000;

/// Returns the part of an instruction that a record keeps.
pub(crate) fn description_of(instruction: &str) -> String {
    instruction.chars().take(DESCRIPTION_CHARS_MAX).collect()
}

/// The cached result of a step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheRecord {
    /// Chain ID of the resulting tree.
    pub chain: Digest,
    /// Bytes of the layer's tar.
    pub size: u64,
    /// Human-readable instruction.
    pub description: String,
    /// When the layer was created.
    pub created_at: Timestamp,
    /// Last use, taken from the file's modification time.
    #[serde(skip)]
    pub used_at: Timestamp,
}

/// HTTP cache validators and digest of a previously downloaded file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CachedDownload {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) etag: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) last_modified: Option<String>,
    pub(crate) digest: Digest,
    pub(crate) size: u64,
}

/// Cached digest of a selection of files, which avoids rereading large trees on every build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct DigestRecord {
    digest: Digest,
}

/// The result of pruning.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pruned {
    /// Descriptions of the removed records.
    pub removed: Vec<String>,
    /// Estimated bytes freed, before the store's garbage collection.
    pub freed: u64,
}

/// The persistent build cache and its in-memory index.
#[derive(Debug)]
pub struct Cache {
    dir: PathBuf,
    records: Mutex<BTreeMap<Key, CacheRecord>>,
    digests: Mutex<BTreeMap<Key, Digest>>,
}

impl Cache {
    pub(crate) fn open(dir: &Path) -> Result<Self> {
        let cache = Self {
            dir: dir.to_path_buf(),
            records: Mutex::default(),
            digests: Mutex::default(),
        };
        for (key, path) in documents(&cache.dir("records"))? {
            // Ignore partially written records.
            if let Ok(mut record) = read::<CacheRecord>(&path) {
                record.used_at = modified_at(&path);
                cache.records().insert(key, record);
            }
        }
        for (key, path) in documents(&cache.dir("digests"))? {
            if let Ok(record) = read::<DigestRecord>(&path) {
                cache.digests().insert(key, record.digest);
            }
        }
        // Partially written download records are detected when read.
        documents(&cache.dir("downloads"))?;
        Ok(cache)
    }

    fn dir(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    fn records(&self) -> MutexGuard<'_, BTreeMap<Key, CacheRecord>> {
        // Every update is a single insertion or removal, so a poisoned map is still consistent.
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn digests(&self) -> MutexGuard<'_, BTreeMap<Key, Digest>> {
        self.digests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Looks up a record. The caller must lease the layer and then check that the store still has it.
    pub(crate) fn find(&self, key: Key, env: &dyn Env) -> Option<CacheRecord> {
        let mut records = self.records();
        let record = records.get_mut(&key)?;
        let now = env.now();
        if now.since(record.used_at) > TOUCH_INTERVAL {
            record.used_at = now;
            touch(&self.path("records", key));
        }
        Some(record.clone())
    }

    /// Removes a record whose layer is no longer in the store.
    pub(crate) fn forget(&self, key: Key) {
        self.records().remove(&key);
        // A leftover file is harmless: it is validated again after a restart.
        let _ = fs::remove_file(self.path("records", key));
    }

    pub(crate) fn insert(&self, key: Key, record: CacheRecord) -> Result<()> {
        write(&self.path("records", key), &record)?;
        self.records().insert(key, record);
        Ok(())
    }

    pub(crate) fn digest(&self, key: Key) -> Option<Digest> {
        self.digests().get(&key).copied()
    }

    pub(crate) fn insert_digest(&self, key: Key, digest: Digest) -> Result<()> {
        write(&self.path("digests", key), &DigestRecord { digest })?;
        let mut digests = self.digests();
        if digests.insert(key, digest).is_none() && digests.len() > DIGESTS_MAX {
            // Keys are hashes, so the next one is a random choice.
            let evicted = digests.range(key..).nth(1).map_or(key, |(next, _)| *next);
            digests.remove(&evicted);
            remove(&self.path("digests", evicted))?;
        }
        Ok(())
    }

    /// Returns the cached validators for a URL.
    pub(crate) fn download(&self, url: &str) -> Option<CachedDownload> {
        read(&self.path("downloads", Key(digest_of(url.as_bytes()).ok()?))).ok()
    }

    pub(crate) fn insert_download(&self, url: &str, download: &CachedDownload) -> Result<()> {
        let key = digest_of(url.as_bytes()).map_err(BuildError::io("write", "the download cache"))?;
        write(&self.path("downloads", Key(key)), download)
    }

    fn path(&self, kind: &str, key: Key) -> PathBuf {
        self.dir(kind).join(format!("{}.json", key.0.hex()))
    }

    /// Returns all records.
    #[must_use]
    pub fn list(&self) -> Vec<CacheRecord> {
        self.records().values().cloned().collect()
    }

    /// Registers the cached layers as garbage collection roots.
    pub(crate) fn publish_roots(&self, store: &Store) -> Result<()> {
        let roots: BTreeSet<GcNode> = self
            .records()
            .values()
            .map(|record| GcNode::Layer(record.chain))
            .collect();
        Ok(store.set_roots(ROOTS, roots)?)
    }

    /// Removes records unused for `unused_for`, or all records if it is zero, apart from those of the `kept` layers.
    pub(crate) fn prune(
        &self,
        kept: &BTreeSet<Digest>,
        unused_for: DurationMs,
        env: &dyn Env,
        dry_run: bool,
    ) -> Result<Pruned> {
        let now = env.now();
        let mut pruned = Pruned::default();
        let mut records = self.records();
        let is_old = |record: &CacheRecord| unused_for.0 == 0 || now.since(record.used_at) >= unused_for;
        let old: Vec<Key> = records
            .iter()
            .filter(|(_, record)| is_old(record) && !kept.contains(&record.chain))
            .map(|(key, _)| *key)
            .collect();
        for key in old {
            let Some(record) = records.get(&key) else { continue };
            pruned.freed = pruned.freed.saturating_add(record.size);
            pruned.removed.push(record.description.clone());
            if !dry_run {
                remove(&self.path("records", key))?;
                records.remove(&key);
            }
        }
        if unused_for.0 == 0 && !dry_run {
            let mut digests = self.digests();
            for key in digests.keys() {
                remove(&self.path("digests", *key))?;
            }
            digests.clear();
            for (_, path) in documents(&self.dir("downloads"))? {
                remove(&path)?;
            }
        }
        Ok(pruned)
    }
}

fn documents(dir: &Path) -> Result<Vec<(Key, PathBuf)>> {
    fs::create_dir_all(dir).map_err(BuildError::io("create directory", dir))?;
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).map_err(BuildError::io("list", dir))? {
        let path = entry.map_err(BuildError::io("list", dir))?.path();
        let stem = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
        match Digest::from_hex(stem) {
            Some(digest) if path.extension().is_some_and(|extension| extension == "json") => {
                found.push((Key(digest), path));
            }
            // Left over from a crash.
            _ => remove(&path)?,
        }
    }
    Ok(found)
}

fn read<T: serde::de::DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&read_checksummed(path)?)?)
}

/// Writes a record atomically by renaming. It is not synced, since losing it only costs a rebuild of one step.
fn write(path: &Path, record: &impl Serialize) -> Result<()> {
    let text = serde_json::to_vec(record).map_err(io::Error::from);
    text.and_then(|text| write_checksummed(path, &text, WriteOptions::PUBLIC.unsynced().concurrent()))
        .map_err(BuildError::io("write", path))
}

fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(BuildError::io("remove", path)(error)),
        _ => Ok(()),
    }
}

fn modified_at(path: &Path) -> Timestamp {
    use std::os::unix::fs::MetadataExt;
    let seconds = fs::metadata(path).map_or(0, |found| found.mtime());
    Timestamp(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000))
}

fn touch(path: &Path) {
    // The last-use time only affects eviction order, so errors are ignored.
    if let Ok(file) = File::options().write(true).open(path) {
        let now = nix::sys::time::TimeSpec::UTIME_NOW;
        let _ = nix::sys::stat::futimens(&file, &now, &now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> Key {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&(number as u64).to_be_bytes());
        Key(Digest::from_bytes(bytes))
    }

    #[test]
    fn a_digest_beyond_the_limit_evicts_another_and_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Cache::open(dir.path()).unwrap();
        let digest = Digest::from_bytes([1; 32]);
        *cache.digests() = (2..=DIGESTS_MAX).map(|number| (key(number), digest)).collect();
        cache.insert_digest(key(1), digest).unwrap();
        cache.insert_digest(key(0), digest).unwrap();
        assert_eq!(cache.digests().len(), DIGESTS_MAX);
        assert_eq!(cache.digest(key(0)), Some(digest));
        assert!(!cache.path("digests", key(1)).exists());
    }

    #[test]
    fn the_freed_bytes_saturate() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Cache::open(dir.path()).unwrap();
        let record = CacheRecord {
            chain: Digest::from_bytes([1; 32]),
            size: 1 << 63,
            description: String::new(),
            created_at: Timestamp(0),
            used_at: Timestamp(0),
        };
        *cache.records() = [(key(0), record.clone()), (key(1), record)].into();
        let pruned = cache.prune(&BTreeSet::new(), DurationMs(0), &gantry_env::System, true);
        assert_eq!(pruned.unwrap().freed, u64::MAX);
    }
}
