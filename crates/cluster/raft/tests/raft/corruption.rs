//! On the only server, corrupt and foreign files cause a clear error that names the file, never a wrong state.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gantry_model::{ApiError, ErrorCode};
use gantry_raft::{OpenError, Options, Replicated};
use tempfile::TempDir;

use crate::harness::{Cluster, eventually, id, put_all};
use crate::restart::NullTransport;

async fn open(dir: &Path) -> Result<Replicated, OpenError> {
    Replicated::open(Options::new(id(1), "server-1", dir), Arc::new(NullTransport)).await
}

/// Returns a stopped server's directory with `entries` entries and possibly a snapshot.
async fn stopped_server_dir(entries: u64, snapshot_every: fn(&mut Options)) -> TempDir {
    let cluster = Cluster::new(1, snapshot_every).await;
    put_all(&cluster.server(id(1)), 1..=entries).await;
    let snapshots = cluster.dir(id(1)).join("snapshots");
    if entries > 100 {
        eventually("a snapshot", || async { fs::read_dir(&snapshots).unwrap().next() })
            .await
            .unwrap();
    }
    cluster.stop(id(1)).await;
    let copy = TempDir::new().unwrap();
    copy_all(cluster.dir(id(1)), copy.path());
    copy
}

pub fn copy_all(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_all(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).unwrap();
        }
    }
}

fn largest_file(dir: &Path, extension: &str) -> PathBuf {
    let found = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut matching: Vec<PathBuf> = found
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .collect();
    matching.sort_by_key(|path| fs::metadata(path).unwrap().len());
    matching.pop().unwrap()
}

fn flip(path: &Path, position: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[position] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

async fn open_error(dir: &Path) -> (OpenError, String) {
    let error = open(dir).await.err().expect("open fails");
    let message = error.to_string();
    (error, message)
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_layout_is_rejected_with_a_hint() {
    let dir = stopped_server_dir(3, |_| ()).await;
    fs::write(dir.path().join("FORMAT"), "7\n").unwrap();
    let (error, message) = open_error(dir.path()).await;
    assert!(
        matches!(
            error,
            OpenError::UnsupportedFormat {
                found: 7,
                supported: 6,
                ..
            }
        ),
        "{message}"
    );
    let error = ApiError::from(error);
    assert!(
        error.code == ErrorCode::Invalid && error.hint.contains("that wrote it"),
        "{error}"
    );
    fs::write(dir.path().join("FORMAT"), "what?").unwrap();
    assert!(open_error(dir.path()).await.1.contains("FORMAT is damaged"));
    fs::remove_file(dir.path().join("FORMAT")).unwrap();
    assert!(open_error(dir.path()).await.1.contains("FORMAT is damaged"));
}

/// Returns the content of every file below `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    found
}

/// Asserts that the directory is refused by name and left unchanged.
async fn assert_refused(dir: &Path, reason: &str, hint: &str) {
    let before = files(dir);
    let (error, message) = open_error(dir).await;
    assert!(message.contains(dir.to_str().unwrap()), "{message}");
    let error = ApiError::from(error);
    assert!(error.reason.contains(reason) && error.hint.contains(hint), "{error}");
    assert!(files(dir) == before, "the directory was changed");
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_of_an_older_build_is_refused_and_left_unchanged() {
    let dir = stopped_server_dir(3, |_| ()).await;
    let version_file = dir.path().join("CLUSTER_VERSION");
    fs::write(&version_file, "2\n").unwrap();
    assert_refused(dir.path(), "is at cluster version 2", "no migration").await;
    fs::remove_file(&version_file).unwrap();
    assert_refused(dir.path(), "no cluster version", "no migration").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_of_a_newer_rocksdb_is_refused_and_left_unchanged() {
    let dir = stopped_server_dir(3, |_| ()).await;
    let is_options = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().starts_with("OPTIONS-");
    let path = files(dir.path()).into_keys().rfind(is_options).unwrap();
    let options = fs::read_to_string(&path).unwrap();
    fs::write(&path, options.replace("rocksdb_version=", "rocksdb_version=9")).unwrap();
    assert_refused(dir.path(), "was written by RocksDB 9", "that wrote it").await;
    fs::write(&path, options).unwrap();
    open(dir.path()).await.unwrap().shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_corruption_is_detected_and_names_the_file() {
    let dir = stopped_server_dir(150, |options| options.snapshot_every = 50).await;
    let snapshot = largest_file(&dir.path().join("snapshots"), "snapshot");
    let intact = fs::read(&snapshot).unwrap();
    for position in [0, 9, 40, intact.len() / 2, intact.len() - 1] {
        flip(&snapshot, position);
        let (error, message) = open_error(dir.path()).await;
        assert!(
            matches!(&error, OpenError::Lost { damage, .. } if damage.path == snapshot),
            "byte {position}: {message}"
        );
        fs::write(&snapshot, &intact).unwrap();
    }
    for length in [0, 10, intact.len() - 1] {
        fs::write(&snapshot, &intact[..length]).unwrap();
        assert!(matches!(open_error(dir.path()).await.0, OpenError::Lost { damage, .. } if damage.path == snapshot));
    }
    fs::write(&snapshot, &intact).unwrap();
    // A partial file left by a power failure was never renamed, and is deleted.
    fs::write(snapshot.with_file_name("7.part"), &intact[..20]).unwrap();
    let server = open(dir.path()).await.unwrap();
    assert_eq!(server.state().tags().count(), 150);
    server.shutdown().await;
    assert!(!snapshot.with_file_name("7.part").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_snapshot_is_detected() {
    let dir = stopped_server_dir(150, |options| {
        options.snapshot_every = 50;
        options.keep_entries = 0;
    })
    .await;
    fs::remove_file(largest_file(&dir.path().join("snapshots"), "snapshot")).unwrap();
    let (_, message) = open_error(dir.path()).await;
    assert!(message.contains("purged"), "{message}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_lacks_an_acknowledged_entry_is_refused_and_left_unchanged() {
    let dir = stopped_server_dir(60, |_| ()).await;
    let wal = largest_file(&dir.path().join("log"), "log");
    let intact = fs::read(&wal).unwrap();
    let refused = || assert_refused(dir.path(), "was acknowledged", "--force-new-cluster");
    for position in [intact.len() / 4, intact.len() / 2] {
        flip(&wal, position);
        refused().await;
        fs::write(&wal, &intact).unwrap();
    }
    // This cuts the last entry. Only the commit index follows it.
    fs::write(&wal, &intact[..intact.len() - 150]).unwrap();
    refused().await;
    fs::remove_file(&wal).unwrap();
    assert_refused(dir.path(), "was acknowledged", "cluster restore").await;
    fs::write(&wal, &intact).unwrap();
    open(dir.path()).await.unwrap().shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_torn_write_is_dropped_whichever_of_its_blocks_has_reached_the_disk() {
    let cluster = Cluster::new(1, |_| ()).await;
    let server = cluster.server(id(1));
    put_all(&server, 1..=10).await;
    let watermark = fs::read(cluster.dir(id(1)).join("watermark")).unwrap();
    let acknowledged = fs::read(largest_file(&cluster.dir(id(1)).join("log"), "log"))
        .unwrap()
        .len();
    put_all(&server, 11..=20).await;
    cluster.stop(id(1)).await;
    for is_truncated in [true, false] {
        // With the earlier watermark, the later entries are writes whose fsync has never returned.
        let dir = TempDir::new().unwrap();
        copy_all(cluster.dir(id(1)), dir.path());
        fs::write(dir.path().join("watermark"), &watermark).unwrap();
        let wal = largest_file(&dir.path().join("log"), "log");
        let mut bytes = fs::read(&wal).unwrap();
        if is_truncated {
            bytes.truncate(acknowledged + 120);
        } else {
            bytes[acknowledged + 120..acknowledged + 200].fill(0);
        }
        fs::write(&wal, bytes).unwrap();
        let server = open(dir.path()).await.unwrap();
        assert_eq!((server.damage(), server.state().tags().count()), (None, 10));
        server.shutdown().await;
    }
}
