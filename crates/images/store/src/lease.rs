//! GC roots outside the catalog: leases for operations in progress, and root sets for components with their own records
//! (build cache, registry).
//!
//! **Invariant:** a writer leases an object before checking whether it exists, and the collector holds the same lock
//! while deleting. Nothing can therefore be deleted between the check and the use.
//!
//! A lease is stored on disk (`leases/ID.json`) until it is dropped or expires, so that the output of a killed
//! operation is still there for the retry. Losing that file costs a transfer, never an image, so it is not synced; root
//! sets (`roots/NAME.json`) are. A lease that ends with the process ([`crate::Store::lease_in_memory`]) exists only in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_env::{Env, WriteOptions, read_checksummed, write_checksummed};
use gantry_model::{Digest, DurationMs, Timestamp};
use serde::{Deserialize, Serialize};

use crate::blobs::create_dir;
use crate::document::{invalid, to_json, trusted_json};
use crate::error::{ImageError, Result};

const LEASES: &str = "leases";
const ROOTS: &str = "roots";

/// A node of the GC graph: an object that can be retained together with its dependencies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GcNode {
    /// A manifest or an index, by digest.
    Manifest(Digest),
    /// Any content, by digest.
    Blob(Digest),
    /// An unpacked layer and its ancestors, by chain ID.
    Layer(Digest),
}

/// Identifies a lease across restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LeaseId(u64);

impl fmt::Display for LeaseId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

/// The on-disk form of a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRecord {
    /// The expiry time.
    pub expires_at: Timestamp,
    /// The retained objects.
    pub nodes: BTreeSet<GcNode>,
}

/// Retains the inputs and outputs of an operation until it is dropped or expires.
#[derive(Debug)]
pub struct Lease {
    id: LeaseId,
    persistence: Persistence,
    is_detached: bool,
    leases: Arc<Leases>,
}

/// Where a lease is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Persistence {
    Disk,
    Memory,
}

impl Lease {
    /// Adds an object to the lease. The object need not exist yet.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn retain(&self, node: GcNode) -> Result<()> {
        self.leases.change(self, |record| record.nodes.insert(node))
    }

    /// Keeps the lease until it expires, for an operation that is continued later.
    pub fn detach(mut self) {
        self.is_detached = true;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if !self.is_detached {
            self.leases.release(self.id);
        }
    }
}

/// All leases and root sets of a store.
pub(crate) struct Leases {
    dir: PathBuf,
    env: Arc<dyn Env>,
    held: Mutex<LeaseState>,
}

impl fmt::Debug for Leases {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Leases")
            .field("held", &self.held)
            .finish_non_exhaustive()
    }
}

/// The leases and root sets. While this is locked, no lease can retain anything new.
#[derive(Debug, Default)]
pub(crate) struct LeaseState {
    pub(crate) leases: BTreeMap<LeaseId, LeaseRecord>,
    pub(crate) roots: BTreeMap<String, BTreeSet<GcNode>>,
}

impl Leases {
    /// Loads the state left by an earlier process, dropping expired leases.
    pub(crate) fn load(dir: &Path, env: Arc<dyn Env>) -> Result<Self> {
        create_dir(&dir.join(LEASES))?;
        create_dir(&dir.join(ROOTS))?;
        let leases = Self {
            dir: dir.to_path_buf(),
            env,
            held: Mutex::default(),
        };
        let mut held = LeaseState::default();
        for (name, path) in documents(&dir.join(LEASES))? {
            let record = read_checksummed(&path)
                .ok()
                .and_then(|bytes| serde_json::from_slice(&bytes).ok());
            match (u64::from_str_radix(&name, 16), record) {
                (Ok(id), Some(record)) => drop(held.leases.insert(LeaseId(id), record)),
                // Truncated by a crash: treat the lease as never taken.
                _ => fs::remove_file(&path).map_err(ImageError::io("remove", &path))?,
            }
        }
        for (name, path) in documents(&dir.join(ROOTS))? {
            match read_checksummed(&path) {
                Ok(bytes) => drop(held.roots.insert(name, parse_roots(&path, &bytes)?)),
                // Its owner sets it again.
                Err(error) => tracing::warn!(%error, path = %path.display(), "ignoring a root set"),
            }
        }
        *leases.lock() = held;
        leases.expire();
        Ok(leases)
    }

    /// Fails if a root set of the store at `dir` is unreadable.
    pub(crate) fn check_roots(dir: &Path) -> Result<()> {
        let roots = dir.join(ROOTS);
        if !roots.exists() {
            return Ok(());
        }
        for (_, path) in documents(&roots)? {
            let bytes = match read_checksummed(&path) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                read => read.map_err(ImageError::io("read", &path))?,
            };
            parse_roots(&path, &bytes)?;
        }
        Ok(())
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, LeaseState> {
        // Poisoning is harmless: every change is a single insertion or removal.
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin(self: &Arc<Self>, ttl: DurationMs) -> Result<Lease> {
        let mut held = self.lock();
        let (id, record) = self.new_record(&held, ttl);
        self.write(id, &record)?;
        held.leases.insert(id, record);
        Ok(self.handle(id, Persistence::Disk))
    }

    /// Creates a lease that does not survive a crash.
    pub(crate) fn begin_in_memory(self: &Arc<Self>, ttl: DurationMs) -> Lease {
        let mut held = self.lock();
        let (id, record) = self.new_record(&held, ttl);
        held.leases.insert(id, record);
        self.handle(id, Persistence::Memory)
    }

    fn new_record(&self, held: &LeaseState, ttl: DurationMs) -> (LeaseId, LeaseRecord) {
        let mut id = LeaseId(self.env.random_u64());
        while held.leases.contains_key(&id) {
            id = LeaseId(self.env.random_u64());
        }
        let record = LeaseRecord {
            expires_at: self.env.now().after(ttl),
            nodes: BTreeSet::new(),
        };
        (id, record)
    }

    fn handle(self: &Arc<Self>, id: LeaseId, persistence: Persistence) -> Lease {
        Lease {
            id,
            persistence,
            is_detached: false,
            leases: Arc::clone(self),
        }
    }

    /// Drops expired leases.
    pub(crate) fn expire(&self) {
        let now = self.env.now();
        let mut held = self.lock();
        let expired: Vec<_> = held
            .leases
            .iter()
            .filter(|(_, record)| record.expires_at <= now)
            .collect();
        let expired: Vec<_> = expired.into_iter().map(|(id, _)| *id).collect();
        for id in expired {
            held.leases.remove(&id);

            self.remove_file(id);
        }
    }

    /// Replaces the root set of `owner`.
    pub(crate) fn set_roots(&self, owner: &str, roots: BTreeSet<GcNode>) -> Result<()> {
        if owner.is_empty() || !owner.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-') {
            return Err(invalid(
                format!("root set '{owner}'"),
                "name may contain only a-z and '-'",
            ));
        }
        let mut held = self.lock();
        if held.roots.get(owner) == Some(&roots) {
            return Ok(());
        }
        let path = self.dir.join(ROOTS).join(format!("{owner}.json"));
        write_checksummed(&path, &to_json(&roots), WriteOptions::PUBLIC.reserved())
            .map_err(ImageError::io("write", &path))?;
        held.roots.insert(owner.to_string(), roots);
        Ok(())
    }

    fn change(&self, lease: &Lease, change: impl FnOnce(&mut LeaseRecord) -> bool) -> Result<()> {
        let mut held = self.lock();
        let Some(record) = held.leases.get_mut(&lease.id) else {
            return Err(ImageError::not_found("lease (expired)", lease.id));
        };
        if change(record) && lease.persistence == Persistence::Disk {
            self.write(lease.id, record)?;
        }
        Ok(())
    }

    fn release(&self, id: LeaseId) {
        let mut held = self.lock();
        if held.leases.remove(&id).is_some() {
            self.remove_file(id);
        }
    }

    fn remove_file(&self, id: LeaseId) {
        // A leftover file is loaded at the next start and expires later.
        let _ = fs::remove_file(self.path(id));
    }

    fn write(&self, id: LeaseId, record: &LeaseRecord) -> Result<()> {
        replace(&self.path(id), &to_json(record))
    }

    fn path(&self, id: LeaseId) -> PathBuf {
        self.dir.join(LEASES).join(format!("{id}.json"))
    }
}

/// Replaces a disposable file by an atomic rename, with a checksum and without syncing.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> Result<()> {
    write_checksummed(path, bytes, WriteOptions::PUBLIC.unsynced()).map_err(ImageError::io("write", path))
}

/// Lists the JSON files in a directory as pairs of name (without `.json`) and path.
fn documents(dir: &Path) -> Result<Vec<(String, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).map_err(ImageError::io("list", dir))? {
        let path = entry.map_err(ImageError::io("list", dir))?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if let Some(name) = name.strip_suffix(".json") {
            found.push((name.to_string(), path));
        }
    }
    Ok(found)
}

fn parse_roots(path: &Path, bytes: &[u8]) -> Result<BTreeSet<GcNode>> {
    trusted_json(&path.display().to_string(), bytes)
}
