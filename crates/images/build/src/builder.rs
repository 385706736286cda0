//! The node's build executor, opened once and shared by concurrent builds.
//!
//! ```text
//! DIR/records/KEY.json    build cache: step key → layer in the store
//! DIR/digests/KEY.json    cached digests of subtrees
//! DIR/downloads/KEY.json  HTTP cache validators for ADD
//! DIR/contents/HEX        build context files
//! DIR/cache-mounts/ID-N/  RUN --mount=type=cache directories
//! DIR/mounts/             active mount points, cleared on open
//! ```

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gantry_cgroup::Layout;
use gantry_dialer::Dialer;
use gantry_env::Env;
use gantry_image_store::Store;
use gantry_model::build::BuildRequest;
use gantry_model::{Digest, DurationMs};

use crate::allowance::MemoryPools;
use crate::cache::{Cache, CacheRecord};
use crate::cache_mounts::CacheMounts;
use crate::client::{BaseImages, Networks, UserRanges};
use crate::contents::Contents;
use crate::error::{BuildError, Result};
use crate::overlay;
use crate::permits::Permits;

/// Context files may use at most 1/20 of the disk. Evicted files are simply transferred again.
const CONTENTS_SHARE: u64 = 20;

/// Configuration and dependencies of a builder.
#[derive(Clone)]
pub struct BuilderConfig {
    /// State directory, on the same disk as the store.
    pub dir: PathBuf,
    /// Directory on an in-memory file system, for secrets and sockets that must never reach a disk.
    pub run_dir: PathBuf,
    /// Store for layers and images. Builds also get their helpers from it.
    pub store: Arc<Store>,
    /// Provider of base images.
    pub images: Arc<dyn BaseImages>,
    /// Provider of networks for `RUN`.
    pub networks: Arc<dyn Networks>,
    /// Provider of the user IDs of Git and of isolated namespaces.
    pub user_ranges: Arc<dyn UserRanges>,
    /// Opens the connections of `ADD`, unless the build may use the node's network.
    pub dialer: Dialer,
    /// Time and randomness.
    pub env: Arc<dyn Env>,
    /// The node's cgroup layout.
    pub layout: Layout,
    /// Parent cgroup of build containers.
    pub cgroup_parent: String,
    /// Path of the shim binary.
    pub shim: PathBuf,
    /// Maximum number of concurrent steps; defaults to the number of CPUs.
    pub parallelism: Option<usize>,
    /// The limit on processes and threads of a `RUN` step.
    pub pids_limit: u32,
}

impl fmt::Debug for BuilderConfig {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("BuilderConfig")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

/// Executes builds on a node and owns the build cache.
#[derive(Debug)]
pub struct Builder {
    pub(crate) config: BuilderConfig,
    pub(crate) cache: Cache,
    contents: Contents,
    pub(crate) memory: MemoryPools,
    pub(crate) cache_mounts: CacheMounts,
    pub(crate) permits: Permits,
}

/// Disk usage of the builder.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// Cached steps.
    pub records: Vec<CacheRecord>,
    /// Size of context files in bytes.
    pub contents: u64,
    /// Size of cache mounts in bytes.
    pub cache_mounts: u64,
}

/// The result of pruning the build cache.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PrunedCache {
    /// Human-readable descriptions of the removed entries.
    pub removed: Vec<String>,
    /// Bytes freed.
    pub freed: u64,
}

impl Builder {
    /// Opens the builder and cleans up after any crash.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails.
    pub fn open(config: BuilderConfig) -> Result<Self> {
        overlay::clear(&config.dir.join("mounts"))?;
        let memory = config.run_dir.join("build");
        clear_memory(&memory)?;
        let node = nix::sys::sysinfo::sysinfo().map_err(BuildError::errno("read", "the size of the memory"))?;
        let builder = Self {
            memory: MemoryPools::new(usize::try_from(node.ram_total()).unwrap_or(usize::MAX)),
            cache: Cache::open(&config.dir)?,
            contents: Contents::open(&config.dir.join("contents"))?,
            cache_mounts: CacheMounts::open(config.dir.join("cache-mounts"))?,
            permits: Permits::new(
                config
                    .parallelism
                    .or_else(|| std::thread::available_parallelism().ok().map(Into::into))
                    .unwrap_or(1),
            ),
            config,
        };
        builder.cache.publish_roots(&builder.config.store)?;
        Ok(builder)
    }

    /// Returns the store for the context files of a build.
    #[must_use]
    pub fn contents(&self, request: &BuildRequest) -> Arc<Contents> {
        Arc::new(self.contents.of_namespace(request.namespace()))
    }

    /// Returns the builder's disk usage.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails.
    pub fn usage(&self) -> Result<Usage> {
        Ok(Usage {
            records: self.cache.list(),
            contents: self.contents.size()?,
            cache_mounts: self.cache_mounts.size()?,
        })
    }

    /// Removes cache entries unused for `unused_for`. Zero removes everything, including `RUN --mount=type=cache`
    /// directories. The layers are deleted by the store's next garbage collection.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails.
    pub fn prune(&self, unused_for: DurationMs, dry_run: bool) -> Result<PrunedCache> {
        self.prune_except(&BTreeSet::new(), unused_for, dry_run)
    }

    /// Like [`Self::prune`], but keeps the entries of the layers with these chain IDs.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails.
    pub fn prune_except(&self, kept: &BTreeSet<Digest>, unused_for: DurationMs, dry_run: bool) -> Result<PrunedCache> {
        let env = &*self.config.env;
        let pruned = self.cache.prune(kept, unused_for, env, dry_run)?;
        let mut freed = pruned
            .freed
            .saturating_add(self.contents.prune(unused_for, env, dry_run)?);
        if unused_for.0 == 0 {
            freed = freed.saturating_add(self.cache_mounts.prune(dry_run)?);
        }
        if !dry_run {
            self.cache.publish_roots(&self.config.store)?;
        }
        Ok(PrunedCache {
            removed: pruned.removed,
            freed,
        })
    }

    /// Evicts context files until they use at most 1/20 of the disk. Returns the bytes freed.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails.
    pub fn enforce_size_limit(&self) -> Result<u64> {
        let dir = &self.config.dir;
        let disk = nix::sys::statvfs::statvfs(dir).map_err(BuildError::errno("stat the file system of", dir))?;
        let total = disk.blocks().saturating_mul(disk.fragment_size());
        self.contents.shrink(total / CONTENTS_SHARE, &*self.config.env)
    }

    pub(crate) fn memory_dir(&self) -> PathBuf {
        self.config.run_dir.join("build")
    }
}

fn clear_memory(dir: &Path) -> Result<()> {
    gantry_sys::tree::remove_if_exists(dir).map_err(BuildError::io("clear", dir))?;
    fs::create_dir_all(dir).map_err(BuildError::io("create directory", dir))?;
    // This directory holds secrets.
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o700)).map_err(BuildError::io("set permissions on", dir))
}
