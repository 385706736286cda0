//! Protects uploaded images until the cluster references them.
//!
//! Project files and pushed manifests are stored first, and a service or tag references them in a later request. In
//! between, the leader sees an unused image, and may unpin it or have an earlier unpin in flight.
//!
//! **Invariant:** no image is unpinned during an upload, and an uploaded image is not unpinned for [`UPLOAD_GRACE`].
//! Out of scope: images with a local name, which an unpin never deletes, and removals that a user requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_model::{ApiError, Digest, Timestamp};
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

use crate::limits::UPLOAD_GRACE;

/// The running and recent uploads to this node. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecentUploads {
    /// Shared by uploads, whose digests are unknown until they end, and exclusive for an unpin.
    running: Arc<RwLock<()>>,
    expires_at: Arc<Mutex<BTreeMap<Digest, Timestamp>>>,
}

impl RecentUploads {
    /// Starts an upload. Keep the guard until its images are recorded.
    pub(crate) async fn begin(&self) -> OwnedRwLockReadGuard<()> {
        Arc::clone(&self.running).read_owned().await
    }

    /// Starts the grace period of an uploaded image.
    pub(crate) fn record(&self, digest: Digest, now: Timestamp) {
        self.unexpired(now).insert(digest, now.after(UPLOAD_GRACE));
    }

    /// Returns the images that are in their grace period.
    pub(crate) fn protected(&self, now: Timestamp) -> BTreeSet<Digest> {
        self.unexpired(now).keys().copied().collect()
    }

    /// Delays uploads until the guard is dropped.
    ///
    /// # Errors
    /// Fails if an upload is running or the image is in its grace period. The leader retries.
    pub(crate) fn lock_for_unpin(&self, digest: Digest, now: Timestamp) -> Result<OwnedRwLockWriteGuard<()>, ApiError> {
        let conflict = |reason: &str| ApiError::conflict(format!("image {digest}"), reason);
        let Ok(guard) = Arc::clone(&self.running).try_write_owned() else {
            return Err(conflict("cannot be unpinned during an upload"));
        };
        if self.unexpired(now).contains_key(&digest) {
            return Err(conflict("was uploaded recently"));
        }
        Ok(guard)
    }

    fn unexpired(&self, now: Timestamp) -> MutexGuard<'_, BTreeMap<Digest, Timestamp>> {
        // Poisoning is harmless: single insertions and removals keep the map consistent.
        let mut expires_at = self.expires_at.lock().unwrap_or_else(PoisonError::into_inner);
        expires_at.retain(|_, at| *at > now);
        expires_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unpin_is_rejected_during_an_upload_and_its_grace_period() {
        let uploads = RecentUploads::default();
        let uploaded = Digest::from_bytes([1; 32]);
        let other = Digest::from_bytes([2; 32]);
        let now = Timestamp(1);
        let running = uploads.begin().await;
        assert!(uploads.lock_for_unpin(uploaded, now).is_err());
        uploads.record(uploaded, now);
        drop(running);
        assert!(uploads.lock_for_unpin(uploaded, now).is_err());
        assert!(uploads.lock_for_unpin(other, now).is_ok());
        assert_eq!(uploads.protected(now), BTreeSet::from([uploaded]));
        assert!(uploads.lock_for_unpin(uploaded, now.after(UPLOAD_GRACE)).is_ok());
    }
}
