//! Openraft's own test suite over these stores.

use gantry_model::ServerId;
use gantry_model::version::VersionRange;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt as _;
use std::sync::Arc;
use tempfile::TempDir;

use crate::dir::{Dir, VersionFile};
use crate::feed::Feed;
use crate::keyring::Keyring;
use crate::log_store::{CloseHandle, LogStore};
use crate::machine::StateMachine;
use crate::snapshot::{LoadedSnapshot, Snapshots};
use crate::types::TypeConfig;
use crate::watermark::{Record, Watermark};

struct Builder;

/// Owns the stores' directory, and is dropped after them.
struct StoreGuard {
    close_handle: Option<CloseHandle>,
    _dir: TempDir,
}

impl Drop for StoreGuard {
    fn drop(&mut self) {
        let close_handle = self.close_handle.take().expect("only taken on drop");
        // Wait on a thread that may block. The suite drops the stores before this guard; otherwise this would never
        // return.
        let waited = std::thread::spawn(|| close_handle.wait_blocking()).join();
        waited.expect("waiting does not panic");
    }
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, StoreGuard> for Builder {
    async fn build(&self) -> Result<(StoreGuard, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = TempDir::new().expect("create temp dir");
        let keys = Keyring::open(dir.path(), &[]).expect("no key file");
        keys.rotate(&Default::default()).expect("a data key");
        let version = VersionFile::open(dir.path(), VersionRange::CURRENT).expect("no version file");
        let locked = Dir::open(dir.path()).expect("a new directory");
        let snapshots_dir = locked.snapshots.clone();
        let watermark = Watermark::create(&dir.path().join("watermark"), Record::new(ServerId(1)));
        let log = LogStore::open(locked, watermark.expect("a new file"), keys.clone()).expect("a new log");
        let (snapshots, _) = Snapshots::open(&snapshots_dir, keys).expect("open snapshot directory");
        let loaded = LoadedSnapshot::default();
        let feed = Arc::new(Feed::new(loaded.state.clone()));
        let dir_lock = log.store.dir_lock();
        let dir = StoreGuard {
            close_handle: Some(log.close_handle),
            _dir: dir,
        };
        Ok((
            dir,
            log.store,
            StateMachine::new(loaded, Arc::new(snapshots), feed, dir_lock, version),
        ))
    }
}

#[test]
fn stores_pass_the_openraft_suite() {
    TypeConfig::run(async {
        Suite::<TypeConfig, LogStore, StateMachine, Builder, StoreGuard>::test_all(Builder)
            .await
            .expect("the suite passes");
    });
}
