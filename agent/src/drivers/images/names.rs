//! The on-disk list of image names that the cluster has acknowledged to this node.
//!
//! The cluster owns image names. A listed name that the cluster no longer has was removed while this node was
//! unreachable, and is removed locally too. An unlisted name was created on this node and stays local until a user sets
//! the same tag in the cluster. All operations perform blocking disk I/O.
//!
//! **Invariant:** an entry is valid for one digest: a name that is retagged locally is unlisted until it is
//! acknowledged again.
//! Out of scope: following a name that the cluster has moved, which `NodeImages::follow_tag` does before the name is used.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_env::WriteOptions;
use gantry_image_store::Store;
use gantry_model::{ApiError, Digest, ImageReference};

use crate::data_dir;

/// The acknowledged names and their digests. Clones share the same state.
#[derive(Debug, Clone)]
pub(super) struct AcknowledgedNames {
    path: Arc<PathBuf>,
    recorded: Arc<Mutex<BTreeMap<String, Digest>>>,
}

impl AcknowledgedNames {
    /// Opens the list stored next to the image store. If there is none, every name is local until the cluster
    /// acknowledges it.
    pub(super) fn open(store: &Store) -> Self {
        let path = store.dir().with_file_name("names.json");
        let recorded = data_dir::read_disposable(&path).unwrap_or_default();
        Self {
            path: Arc::new(path),
            recorded: Arc::new(Mutex::new(recorded)),
        }
    }

    /// Returns the names that the cluster has acknowledged.
    pub(super) fn recorded(&self) -> Vec<String> {
        self.lock().keys().cloned().collect()
    }

    /// Returns whether the cluster has acknowledged this name.
    pub(super) fn contains(&self, reference: &str) -> bool {
        self.lock().contains_key(reference)
    }

    /// Returns whether a name still points to the image for which the cluster has acknowledged it.
    pub(super) fn is_cluster_tag(&self, store: &Store, reference: &str) -> bool {
        let acknowledged = self.lock().get(reference).copied();
        acknowledged.is_some() && acknowledged == target(store, reference)
    }

    /// Records acknowledged names, skipping those that now point to a different image on this node.
    pub(super) fn record(&self, store: &Store, acknowledged: impl IntoIterator<Item = (String, Digest)>) {
        let current = acknowledged.into_iter().filter_map(|(reference, digest)| {
            let parsed: ImageReference = reference.parse().ok()?;
            let target = store.target(&parsed)?;
            let is_current = target == digest || store.resolve(&parsed) == Some(digest);
            is_current.then_some((reference, target))
        });
        let current: Vec<(String, Digest)> = current.collect();
        self.change(|recorded| recorded.extend(current));
    }

    /// Makes all names local once after each recovery of the cluster, which may have lost their tags. Those that it has kept are then
    /// acknowledged again. `recovered_at` is 0 if there was none.
    pub(super) fn follow_recovery(&self, recovered_at: u64) {
        let path = self.path.with_file_name("names-recovery");
        if recovered_at == 0 || data_dir::read_disposable(&path) == Some(recovered_at) {
            return;
        }
        let mut recorded = self.lock();
        recorded.clear();
        // The stamp is written last, so that a failure repeats this.
        let saved = save(&self.path, &*recorded);
        if let Err(error) = saved.and_then(|()| save(&path, &recovered_at)) {
            tracing::warn!(%error, path = %path.display(), "failed to record the recovery of the cluster");
        }
    }

    /// Drops the names that no longer exist or point to a different image.
    pub(super) fn retain(&self, store: &Store) {
        self.change(|recorded| recorded.retain(|reference, digest| target(store, reference) == Some(*digest)));
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<String, Digest>)) {
        let mut recorded = self.lock();
        let mut changed = recorded.clone();
        change(&mut changed);
        if changed == *recorded {
            return;
        }
        // If the write fails, the next agent merely reports names that the cluster already knows.
        if let Err(error) = save(&self.path, &changed) {
            tracing::warn!(%error, path = %self.path.display(), "failed to write the list of acknowledged image names");
        }
        *recorded = changed;
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Digest>> {
        // Poisoning is harmless: the map is replaced as a whole.
        self.recorded.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn target(store: &Store, reference: &str) -> Option<Digest> {
    store.target(&reference.parse::<ImageReference>().ok()?)
}

/// Deleting an image rewrites the list, so that must work on a full disk.
fn save(path: &Path, value: &impl serde::Serialize) -> Result<(), ApiError> {
    data_dir::write_with(path, value, WriteOptions::PRIVATE.reserved())
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: &str = "docker.io/library/web:v1";

    /// Imports an image without files and returns its digest.
    fn with_image(store: &Store, content: &str) -> Digest {
        let options = gantry_image_store::ImportOptions {
            config: gantry_image_store::RuntimeConfig {
                cmd: Some(vec![content.to_string()]),
                ..Default::default()
            },
            ..Default::default()
        };
        let reference: ImageReference = WEB.parse().expect("a reference");
        // Two zero blocks terminate a tar archive.
        let image = store.import_rootfs(&[0; 1024][..], &reference, &options);
        image.expect("imported").digest
    }

    #[test]
    fn acknowledgement_persists_until_the_name_is_retagged() {
        let dir = tempfile::tempdir().expect("a temp dir");
        let open = || Store::open(dir.path().join("images")).expect("a store");
        {
            let store = open();
            let digest = with_image(&store, "one");
            let names = AcknowledgedNames::open(&store);
            assert!(!names.contains(WEB));
            names.record(&store, [(WEB.to_string(), digest)]);
        }
        let store = open();
        let names = AcknowledgedNames::open(&store);
        names.retain(&store);
        assert_eq!(names.recorded(), [WEB]);
        let _ = with_image(&store, "two");
        names.retain(&store);
        assert!(!names.contains(WEB) && !AcknowledgedNames::open(&store).contains(WEB));
    }

    #[test]
    fn late_acknowledgement_does_not_cover_a_retagged_name() {
        let dir = tempfile::tempdir().expect("a temp dir");
        let store = Store::open(dir.path().join("images")).expect("a store");
        let names = AcknowledgedNames::open(&store);
        let previous = with_image(&store, "one");
        let _ = with_image(&store, "two");
        names.record(&store, [(WEB.to_string(), previous), ("gone:v1".to_string(), previous)]);
        assert_eq!(names.recorded(), Vec::<String>::new());
    }

    #[test]
    fn a_recovery_makes_names_local_once() {
        let dir = tempfile::tempdir().expect("a temp dir");
        let store = Store::open(dir.path().join("images")).expect("a store");
        let digest = with_image(&store, "one");
        for (recovered_at, is_kept) in [(0, true), (5, false), (5, true), (9, false)] {
            let names = AcknowledgedNames::open(&store);
            names.record(&store, [(WEB.to_string(), digest)]);
            names.follow_recovery(recovered_at);
            assert_eq!(AcknowledgedNames::open(&store).contains(WEB), is_kept, "{recovered_at}");
        }
    }

    #[test]
    fn unreadable_list_is_treated_as_empty() {
        let dir = tempfile::tempdir().expect("a temp dir");
        std::fs::write(dir.path().join("names.json"), "{").expect("written");
        let store = Store::open(dir.path().join("images")).expect("a store");
        assert_eq!(AcknowledgedNames::open(&store).recorded(), Vec::<String>::new());
    }
}
