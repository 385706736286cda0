//! Images pinned on this node for the cluster, whether or not they are used locally. Stored as a list on disk and as GC
//! roots in the store.
//!
//! **Invariant:** every listed manifest is a GC root, so it is never collected.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fs, io};

use gantry_image_store::{GcNode, Store};
use gantry_model::{ApiError, Digest};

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
        let digests = match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).unwrap_or_else(|error| {
                tracing::warn!(%error, path = %path.display(), "failed to read the list of pinned images");
                BTreeSet::new()
            }),
            Err(_) => BTreeSet::new(),
        };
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
        save(&self.path, &changed).map_err(|error| {
            let reason = format!("failed to write: {error}");
            ApiError::internal(self.path.display().to_string(), reason)
        })?;
        *digests = changed;
        Ok(())
    }

    fn digests(&self) -> MutexGuard<'_, BTreeSet<Digest>> {
        // Poisoning is harmless: the set is replaced as a whole.
        self.digests.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn save(path: &Path, digests: &BTreeSet<Digest>) -> io::Result<()> {
    gantry_image_store::replace_index_file(path, &serde_json::to_vec(digests)?)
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
