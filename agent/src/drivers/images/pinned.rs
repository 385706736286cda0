//! Images pinned on this node for the cluster, whether or not they are used locally. Stored as a list on disk and as GC
//! roots in the store.
//!
//! **Invariant:** every listed manifest is a GC root, so it is never collected.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_env::WriteOptions;
use gantry_image_store::{GcNode, Store};
use gantry_model::{ApiError, Digest};

use crate::data_dir;

/// Owner name of the GC roots in the store.
const OWNER: &str = "registry";

/// The set of pinned manifests. Clones share the same state.
#[derive(Debug, Clone)]
pub(crate) struct PinnedImages {
    path: Arc<PathBuf>,
    digests: Arc<Mutex<BTreeSet<Digest>>>,
}

impl PinnedImages {
    /// Opens the list stored next to the image store. An unreadable list is treated as empty; the cluster re-pins what
    /// it needs.
    pub(crate) fn open(store: &Store) -> Self {
        let path = store.dir().with_file_name("kept.json");
        let digests: BTreeSet<Digest> = data_dir::read_disposable(&path).unwrap_or_default();
        // The store may have lost the roots. This writes nothing otherwise.
        if !digests.is_empty()
            && let Err(error) = store.set_roots(OWNER, digests.iter().copied().map(GcNode::Manifest).collect())
        {
            tracing::warn!(%error, "failed to protect the pinned images from garbage collection");
        }
        Self {
            path: Arc::new(path),
            digests: Arc::new(Mutex::new(digests)),
        }
    }

    pub(crate) fn contains(&self, digest: Digest) -> bool {
        self.digests().contains(&digest)
    }

    pub(crate) fn all(&self) -> BTreeSet<Digest> {
        self.digests().clone()
    }

    /// Pins or unpins a manifest. Performs blocking disk I/O.
    pub(crate) fn set(&self, store: &Store, digest: Digest, pin: bool) -> Result<(), ApiError> {
        let mut digests = self.digests();
        let mut changed = digests.clone();
        let differs = if pin {
            changed.insert(digest)
        } else {
            changed.remove(&digest)
        };
        if !differs {
            return Ok(());
        }
        let roots = changed.iter().copied().map(GcNode::Manifest).collect();
        store.set_roots(OWNER, roots).map_err(ApiError::from)?;
        // Deleting an image rewrites the list, so that must work on a full disk.
        data_dir::write_with(&self.path, &changed, WriteOptions::PRIVATE.reserved())?;
        *digests = changed;
        Ok(())
    }

    fn digests(&self) -> MutexGuard<'_, BTreeSet<Digest>> {
        // Poisoning is harmless: the set is replaced as a whole.
        self.digests.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pins_persist_until_removed() {
        let dir = tempfile::tempdir().expect("a temp dir");
        let digest = Digest::from_bytes([7; 32]);
        let open = || Store::open(dir.path().join("images")).expect("a store");
        {
            let store = open();
            let pinned = PinnedImages::open(&store);
            pinned.set(&store, digest, true).expect("pinned");
            assert!(pinned.contains(digest));
        }
        let store = open();
        let pinned = PinnedImages::open(&store);
        assert_eq!(pinned.all(), [digest].into());
        pinned.set(&store, digest, false).expect("unpinned");
        assert_eq!(PinnedImages::open(&store).all(), BTreeSet::new());
    }
}
