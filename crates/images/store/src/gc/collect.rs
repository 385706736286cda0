//! Automatic garbage collection: evicts the least recently used images once disk usage exceeds the high watermark,
//! until it is below the low one.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::time::UNIX_EPOCH;

use gantry_model::{ByteSize, Digest, DurationMs, Timestamp};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};

use super::{Removed, family, is_used, remove_unreferenced};
use crate::error::{ImageError, Result};
use crate::lease::GcNode;
use crate::store::Store;

/// How long after its last start an unused image without blobs is kept. The cluster knows only of complete copies, so `image rm` does
/// not reach it. Two days cover a daily job.
const ASSEMBLED_RETENTION: DurationMs = DurationMs::secs(48 * 3600);

/// The thresholds of the garbage collector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GcPolicy {
    /// Disk usage in percent at which eviction starts. The kubelet's default is 85.
    pub high_percent: u8,
    /// Disk usage in percent at which eviction stops. The kubelet's default is 80.
    pub low_percent: u8,
    /// Minimum age of unreferenced content before it is deleted, since it may be about to be used.
    pub min_age: DurationMs,
    /// Also evict tagged images. Only safe if they can be pulled again.
    pub tagged: bool,
}

impl Default for GcPolicy {
    fn default() -> Self {
        Self {
            high_percent: 85,
            low_percent: 80,
            min_age: DurationMs::secs(3600),
            tagged: false,
        }
    }
}

/// The usage of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskUsage {
    /// The total size.
    pub total: ByteSize,
    /// The used size.
    pub used: ByteSize,
}

impl DiskUsage {
    /// Returns whether usage exceeds the given percentage.
    #[must_use]
    pub fn is_over(self, percent: u8) -> bool {
        self.excess(percent) > 0
    }

    /// Returns the bytes to free to bring usage down to the given percentage.
    fn excess(self, percent: u8) -> u64 {
        let allowed = u128::from(self.total.0) * u128::from(percent) / 100;
        self.used.0.saturating_sub(u64::try_from(allowed).unwrap_or(u64::MAX))
    }
}

impl Store {
    /// Returns the usage of the store's file system.
    ///
    /// # Errors
    /// Fails if `statvfs` fails.
    pub fn disk_usage(&self) -> Result<DiskUsage> {
        let stat = rustix::fs::statvfs(&self.dir).map_err(|error| ImageError::io("read", &self.dir)(error.into()))?;
        // Like `df`, do not count blocks reserved for root as available.
        let used = (stat.f_blocks - stat.f_bfree).saturating_mul(stat.f_frsize);
        let free = stat.f_bavail.saturating_mul(stat.f_frsize);
        Ok(DiskUsage {
            total: ByteSize(used + free),
            used: ByteSize(used),
        })
    }

    /// Removes unreferenced content. Above the high watermark, also evicts unused images, least recently used first,
    /// until usage is below the low watermark. `usage` is normally [`Store::disk_usage`].
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn collect(&self, policy: &GcPolicy, usage: DiskUsage, in_use: &BTreeSet<Digest>) -> Result<Removed> {
        self.remove_retired_layers(in_use)?;
        self.sync_layers()?;
        let before = self.all_nodes()?;
        let now = self.env.now();
        let is_old = |node: &GcNode| self.written_at(*node).is_some_and(|at| at.after(policy.min_age) <= now);
        let old = before.into_iter().filter(is_old).collect();
        let partial_cutoff = Timestamp(now.0.saturating_sub(policy.min_age.0));
        let mut removed = Removed {
            freed: self.remove_unused(&old)? + ByteSize(self.blobs.remove_partials(partial_cutoff)?),
            ..Removed::default()
        };
        for info in self.list() {
            if self.last_used(info.digest).after(ASSEMBLED_RETENTION) <= now && self.lacks_blobs(info.digest) {
                let evicted = self.evict(info.digest, false, in_use)?;
                removed.deleted.extend(evicted.deleted);
                removed.freed += evicted.freed;
            }
        }
        if usage.excess(policy.high_percent) == 0 {
            return Ok(removed);
        }
        let mut images: Vec<_> = self.list();
        images.retain(|info| (policy.tagged || info.references.is_empty()) && !in_use.contains(&info.digest));
        images.sort_by_key(|info| self.last_used(info.digest));
        for info in images {
            if self.disk_excess(policy, usage, removed.freed)? == 0 {
                break;
            }
            let evicted = self.evict(info.digest, policy.tagged, in_use)?;
            removed.untagged.extend(evicted.untagged);
            removed.deleted.extend(evicted.deleted);
            removed.freed += evicted.freed;
        }
        Ok(removed)
    }

    /// Returns the bytes still to free. `freed` excludes unpacked layers, so the file system is queried if `usage`
    /// describes it.
    fn disk_excess(&self, policy: &GcPolicy, usage: DiskUsage, freed: ByteSize) -> Result<u64> {
        let counted = DiskUsage {
            used: usage.used.saturating_sub(freed),
            ..usage
        };
        let real = self.disk_usage()?;
        let excess = counted.excess(policy.low_percent);
        Ok(if real.total == usage.total {
            excess.min(real.excess(policy.low_percent))
        } else {
            excess
        })
    }

    fn evict(&self, image: Digest, tagged: bool, in_use: &BTreeSet<Digest>) -> Result<Removed> {
        let mut removed = Removed::default();
        let mut candidates = BTreeSet::new();
        self.update_state(|state| {
            let mut catalog = state.catalog.clone();
            let rooted = self.rooted(&catalog);
            let used = |digest: Digest| is_used(state, in_use, digest) || rooted.contains(&digest);
            if tagged && !used(image) {
                removed.untagged = catalog.references(image);
                for reference in &removed.untagged {
                    catalog.tags.remove(reference);
                }
            }
            let family = family(&catalog, image);
            candidates = remove_unreferenced(&mut catalog, &family, used, &mut removed.deleted);
            Ok(catalog)
        })?;
        removed.freed = self.remove_unused(&candidates)?;
        Ok(removed)
    }

    /// Returns when an image was last unpacked or requested.
    pub(crate) fn last_used(&self, manifest: Digest) -> Timestamp {
        self.written_at(GcNode::Blob(manifest)).unwrap_or(Timestamp(0))
    }

    /// Marks an image as used by updating the mtime of its manifest file, which avoids a catalog write.
    pub(crate) fn touch(&self, manifest: Digest) {
        let path = self.blobs.path(manifest);
        let now = self.env.now().0;
        let time = Timespec {
            tv_sec: i64::try_from(now / 1000).unwrap_or(i64::MAX),
            tv_nsec: (now % 1000 * 1_000_000) as _,
        };
        let times = Timestamps {
            last_access: time,
            last_modification: time,
        };
        if let Err(error) = utimensat(CWD, &path, &times, AtFlags::empty()) {
            tracing::debug!(%manifest, %error, "failed to record image use");
        }
    }

    /// Returns when a blob or layer was written, or `None` if it no longer exists.
    pub(crate) fn written_at(&self, node: GcNode) -> Option<Timestamp> {
        let path = match node {
            GcNode::Blob(digest) | GcNode::Manifest(digest) => self.blobs.path(digest),
            // The directory's own mtime comes from the layer's tar.
            GcNode::Layer(chain) => self.blobs.record_path(chain),
        };
        let modified = match fs::metadata(path).and_then(|metadata| metadata.modified()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // A directory without a record, left by a crash.
                return matches!(node, GcNode::Layer(_)).then_some(Timestamp(0));
            }
            result => result.ok()?,
        };
        let since = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
        Some(Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX)))
    }
}
