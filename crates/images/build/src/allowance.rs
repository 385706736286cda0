//! What a build may take of the agent for its files. No cgroup covers this work, and the build's author chooses the files.
//!
//! For example, `COPY --from=a /data /` holds a [`Reservation`] for the names of each directory while it is in that directory, and
//! charges its [`Allowance`] for each lookup and each byte.
//!
//! **Invariant:** every charge also checks for cancellation.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use gantry_dockerfile::{Budget, MemoryShare};
use gantry_image_store::LayerMeter;
use gantry_model::{ApiError, Name};

use crate::cancel::Cancel;
use crate::error::{BuildError, Result};

/// The builds of a namespace share the node's memory divided by this, within the next two bounds.
const NAMESPACE_SHARE: usize = 8;
const POOL_BYTES_MIN: usize = 256 << 20;
const POOL_BYTES_MAX: usize = 1 << 30;
/// All builds share half of the node's memory, but at least this, so that one namespace cannot take all of it.
const TOTAL_BYTES_MIN: usize = 2 * POOL_BYTES_MIN;
/// Estimated memory per path in a growing collection, apart from its text.
const PATH_BYTES: usize = 96;
/// Maximum work of a build. A unit is a byte that is read or compared, which takes in the order of a nanosecond.
const WORK_MAX: u64 = 1 << 40;
/// Work of the system calls for one path.
const LOOKUP_WORK: u64 = 4096;
/// Work per byte of a path that is looked up.
const LOOKUP_BYTE_WORK: u64 = 64;

/// Memory that several builds share. Clones share the counter.
#[derive(Debug, Clone)]
pub struct MemoryPool {
    bytes_max: usize,
    used: Arc<Mutex<usize>>,
    /// The larger pool that this one is a part of.
    parent: Option<Arc<Self>>,
}

impl MemoryPool {
    /// Creates a pool of which nothing is reserved.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            used: Arc::default(),
            parent: None,
        }
    }

    /// Returns an empty reservation.
    #[must_use]
    pub fn reservation(&self) -> Reservation {
        Reservation {
            pool: self.clone(),
            bytes: 0,
        }
    }

    fn take(&self, bytes: usize) -> std::result::Result<(), ApiError> {
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        if bytes > self.bytes_max - *used {
            let mebibytes = self.bytes_max >> 20;
            let reason = format!("the lists of files exceed the {mebibytes} MiB that concurrent builds share");
            let hint = "exclude files in .dockerignore, use fewer wildcards, or run fewer builds at a time";
            return Err(ApiError::exhausted("build", reason).hint(hint));
        }
        if let Some(parent) = &self.parent {
            parent.take(bytes)?;
        }
        *used += bytes;
        Ok(())
    }

    fn release(&self, bytes: usize) {
        *self.used.lock().unwrap_or_else(PoisonError::into_inner) -= bytes;
        if let Some(parent) = &self.parent {
            parent.release(bytes);
        }
    }
}

/// The pool of each namespace that is building.
#[derive(Debug)]
pub(crate) struct MemoryPools {
    node_bytes: usize,
    total: Arc<MemoryPool>,
    pools: Mutex<BTreeMap<Option<Name>, MemoryPool>>,
}

impl MemoryPools {
    pub(crate) fn new(node_bytes: usize) -> Self {
        Self {
            node_bytes,
            total: Arc::new(MemoryPool::new((node_bytes / 2).max(TOTAL_BYTES_MIN))),
            pools: Mutex::default(),
        }
    }

    /// Returns the pool of a namespace. The builds of shared images get half of the node's memory.
    pub(crate) fn of(&self, namespace: Option<Name>) -> MemoryPool {
        let bytes_max = match namespace {
            Some(_) => (self.node_bytes / NAMESPACE_SHARE).clamp(POOL_BYTES_MIN, POOL_BYTES_MAX),
            None => (self.node_bytes / 2).max(POOL_BYTES_MIN),
        };
        let mut pools = self.pools.lock().unwrap_or_else(PoisonError::into_inner);
        pools.retain(|_, pool| Arc::strong_count(&pool.used) > 1);
        pools
            .entry(namespace)
            .or_insert_with(|| MemoryPool {
                parent: Some(Arc::clone(&self.total)),
                ..MemoryPool::new(bytes_max)
            })
            .clone()
    }
}

/// Memory that counts against a pool until this is dropped.
#[derive(Debug)]
pub struct Reservation {
    pool: MemoryPool,
    bytes: usize,
}

impl Reservation {
    /// Reserves further bytes.
    ///
    /// # Errors
    /// Fails if the pool lacks them. Waiting instead could deadlock builds that each hold a part.
    pub fn grow(&mut self, bytes: usize) -> std::result::Result<(), ApiError> {
        self.pool.take(bytes)?;
        self.bytes += bytes;
        Ok(())
    }

    /// Reserves what is missing to a total of `bytes`.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> Result<()> {
        Ok(self.grow(bytes.saturating_sub(self.bytes))?)
    }

    /// Reserves the memory for a copy of a path. Joining may have doubled its capacity.
    pub(crate) fn add_path(&mut self, path: &Path) -> Result<()> {
        Ok(self.grow(2 * path.as_os_str().len() + PATH_BYTES)?)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.pool.release(self.bytes);
    }
}

/// The memory of a [`Budget`].
#[derive(Debug)]
struct BudgetMemory(Mutex<Reservation>);

impl MemoryShare for BudgetMemory {
    fn reserve(&self, bytes: usize) -> bool {
        let mut reservation = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        reservation.grow(bytes).is_ok()
    }
}

/// The memory and work that are left to one build. Clones share the counters, and after one charge has failed, all do.
#[derive(Debug, Clone)]
pub(crate) struct Allowance {
    memory: MemoryPool,
    work: Arc<AtomicU64>,
    cancel: Cancel,
}

impl Allowance {
    pub(crate) fn new(memory: MemoryPool, cancel: Cancel) -> Self {
        Self {
            memory,
            work: Arc::default(),
            cancel,
        }
    }

    pub(crate) const fn cancel(&self) -> &Cancel {
        &self.cancel
    }

    /// Returns an empty reservation.
    pub(crate) fn reservation(&self) -> Reservation {
        self.memory.reservation()
    }

    /// Returns a new budget for a plan or for imported cache entries, whose bytes count against the pool.
    pub(crate) fn budget(&self) -> Budget {
        Budget::within(Arc::new(BudgetMemory(Mutex::new(self.reservation()))))
    }

    /// Charges for reading or comparing this many bytes.
    pub(crate) fn charge(&self, work: u64) -> Result<()> {
        self.cancel.check()?;
        // A size that a client has made up must not wrap the counter.
        let work = work.min(WORK_MAX + 1);
        if self.work.fetch_add(work, Ordering::Relaxed) + work > WORK_MAX {
            return Err(BuildError::rejected(
                format!(
                    "the build's files and output take more work than reading {} GiB",
                    WORK_MAX >> 30
                ),
                "copy fewer or smaller files, use simpler patterns, or print less",
            ));
        }
        Ok(())
    }

    /// Charges for an operation on a path.
    pub(crate) fn charge_lookup(&self, path: &Path) -> Result<()> {
        self.charge(LOOKUP_WORK + LOOKUP_BYTE_WORK * path.as_os_str().len() as u64)
    }

    /// Returns a reader that charges for its bytes.
    pub(crate) const fn reader<R: Read>(&self, source: R) -> MeteredReader<'_, R> {
        MeteredReader {
            source,
            allowance: self,
        }
    }

    /// Returns the meter for archiving the build's layers.
    pub(crate) fn layer_meter(&self) -> Box<dyn LayerMeter> {
        Box::new(LayerCost {
            allowance: self.clone(),
            memory: self.reservation(),
        })
    }

    /// Recovers a failed charge that a reader or the store could report only as an I/O error.
    pub(crate) fn root_cause(&self, error: BuildError) -> BuildError {
        let is_io = matches!(
            error,
            BuildError::Io { .. } | BuildError::Archive { .. } | BuildError::Image(_)
        );
        self.charge(0).err().filter(|_| is_io).unwrap_or(error)
    }
}

/// A reader that fails once its build is cancelled or has no work left.
pub(crate) struct MeteredReader<'a, R> {
    source: R,
    allowance: &'a Allowance,
}

impl<R: Read> Read for MeteredReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        self.allowance.charge(count as u64).map_err(to_io_error)?;
        Ok(count)
    }
}

/// Charges a build for archiving one layer.
#[derive(Debug)]
struct LayerCost {
    allowance: Allowance,
    memory: Reservation,
}

impl LayerMeter for LayerCost {
    fn for_next_layer(&self) -> Box<dyn LayerMeter> {
        self.allowance.layer_meter()
    }

    fn charge(&self, bytes: u64) -> io::Result<()> {
        self.allowance.charge(LOOKUP_WORK + bytes).map_err(to_io_error)
    }

    fn reserve(&mut self, total_bytes: usize) -> io::Result<()> {
        self.memory.grow_to(total_bytes).map_err(to_io_error)
    }
}

fn to_io_error(error: BuildError) -> io::Error {
    io::Error::other(error.to_string())
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use gantry_image_store::{Store, UpperLayer};
    use gantry_model::DurationMs;

    use super::*;
    use crate::overlay::View;
    use crate::tree::{ExcludeRules, RootTree, digest_subtree, pick};

    fn allowance(bytes: usize) -> Allowance {
        Allowance::new(MemoryPool::new(bytes), Cancel::new().unwrap())
    }

    fn tree(dir: &Path, allowance: &Allowance) -> RootTree {
        RootTree::new(View::dir(dir).unwrap(), String::new(), allowance)
    }

    fn create_files(dir: &Path) {
        for number in 0..50 {
            fs::write(dir.join(number.to_string()), "").unwrap();
        }
    }

    #[test]
    fn one_namespace_leaves_memory_for_another() {
        let pools = MemoryPools::new(0);
        let [mut first, mut second, mut other] =
            ["a", "a", "b"].map(|name| pools.of(Name::new(name).ok()).reservation());
        first.grow(POOL_BYTES_MIN).unwrap();
        assert!(second.grow(1).is_err() && other.grow(1).is_ok());
        drop(first);
        assert!(second.grow(POOL_BYTES_MIN).is_ok());
    }

    #[test]
    fn listings_and_matches_take_memory() {
        let dir = tempfile::tempdir().unwrap();
        create_files(dir.path());
        assert!(digest_subtree(&tree(dir.path(), &allowance(1000)), Path::new("")).is_err());
        let allowance = allowance(50_000);
        let tree = tree(dir.path(), &allowance);
        assert!((0..10).all(|_| pick(&tree, "*", &mut allowance.reservation()).is_ok()));
        let mut kept = allowance.reservation();
        assert!((0..10).any(|_| pick(&tree, "*", &mut kept).is_err()));
    }

    #[test]
    fn holes_and_exclusions_take_work() {
        let dir = tempfile::tempdir().unwrap();
        File::create(dir.path().join("sparse"))
            .unwrap()
            .set_len(1 << 20)
            .unwrap();
        let [reading, matching] = [1 << 20; 2].map(allowance);
        reading.charge(WORK_MAX - 100_000).unwrap();
        let error = digest_subtree(&tree(dir.path(), &reading), Path::new("")).unwrap_err();
        assert!(matches!(reading.root_cause(error), BuildError::Rejected { .. }));
        matching.charge(WORK_MAX - 100).unwrap();
        let rules = ExcludeRules::new(&["*a".repeat(100)]).unwrap();
        assert!(rules.excludes(Path::new("name"), &matching).is_err());
    }

    #[test]
    fn a_commit_takes_memory_and_can_be_cancelled() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path().join("store")).unwrap();
        let workspace = store.workspace();
        let upper = workspace.create_subdir("layer").unwrap();
        create_files(&upper);
        let layer = UpperLayer {
            upper: &upper,
            parent: None,
            epoch: None,
        };
        let cancelled = allowance(1 << 20);
        cancelled.cancel().set();
        for (allowance, reason) in [(allowance(1000), "lists of files"), (cancelled, "cancelled")] {
            let lease = store
                .lease_in_memory(DurationMs::secs(60))
                .with_meter(allowance.layer_meter());
            let error = store.commit_layer(&lease, &layer).unwrap_err();
            assert!(format!("{error:?}").contains(reason), "{error}");
        }
    }

    #[test]
    fn all_namespaces_share_a_total() {
        let pools = MemoryPools::new(0);
        let [mut first, mut second, mut third] =
            ["a", "b", "c"].map(|name| pools.of(Name::new(name).ok()).reservation());
        first.grow(POOL_BYTES_MIN).unwrap();
        second.grow(POOL_BYTES_MIN).unwrap();
        assert!(third.grow(1).is_err());
        drop(first);
        assert!(third.grow(POOL_BYTES_MIN).is_ok());
    }

    #[test]
    fn budgets_take_memory_until_they_are_dropped() {
        let allowance = allowance(1 << 20);
        let value = "a".repeat(700_000);
        let first = allowance.budget();
        let second = allowance.budget();
        first.charge_copy(&value).unwrap();
        assert!(second.charge_copy(&value).is_err());
        drop(first);
        assert!(second.charge_copy(&"").is_err(), "a failure is final");
        assert!(allowance.budget().charge_copy(&value).is_ok());
    }
}
