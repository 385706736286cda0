//! Finds out whether the data directory can be written.
//!
//! Opening a file for writing fails on a file system that is read-only or shut down, and costs no I/O. Only a synced write shows that a
//! disk is full, returns errors or hangs.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use gantry_env::{Env, System, WriteOptions, write_atomic};
use gantry_model::DurationMs;
use tokio::sync::Mutex;

use crate::host::on_own_thread;
use crate::limits::DISK_HANG_TIMEOUT;

const FILE: &str = ".write-probe";

/// The directories that may be file systems of their own.
const MOUNT_POINTS: [&str; 4] = ["replicas", "containers", "images", "volumes"];

/// How thorough a probe is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    /// Opens a file for writing, and writes only if that fails.
    Open,
    /// Writes and syncs a file.
    Write,
}

/// Probes the file systems of a data directory, with at most one thread, however long they hang.
pub(crate) struct WriteProbe {
    data_dir: PathBuf,
    running: Mutex<Option<Running>>,
    is_requested: AtomicBool,
}

struct Running {
    /// On the monotonic clock.
    deadline: DurationMs,
    outcome: BoxFuture<'static, std::io::Result<Result<(), WriteError>>>,
}

/// A directory that cannot be written.
#[derive(Debug, thiserror::Error)]
#[error("failed to write to {dir}: {source}")]
struct WriteError {
    dir: PathBuf,
    source: std::io::Error,
}

impl WriteProbe {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self {
            data_dir: data_dir.to_path_buf(),
            running: Mutex::default(),
            is_requested: AtomicBool::new(false),
        }
    }

    /// Asks for a write soon, because another one has failed or is slow.
    pub(crate) fn request(&self) {
        self.is_requested.store(true, Ordering::Relaxed);
    }

    /// Returns whether a write was requested since the last call.
    pub(crate) fn take_request(&self) -> bool {
        self.is_requested.swap(false, Ordering::Relaxed)
    }

    /// Returns why the directory cannot be written, if that is so.
    pub(crate) async fn run(&self, depth: Depth) -> Option<String> {
        let mut running = self.running.lock().await;
        let data_dir = self.data_dir.clone();
        // A busy blocking pool must not look like a disk that hangs.
        let current = running.get_or_insert_with(|| Running {
            deadline: System.monotonic() + DISK_HANG_TIMEOUT,
            outcome: Box::pin(on_own_thread("write-probe", move || probe(&data_dir, depth))),
        });
        let left = DurationMs(current.deadline.0.saturating_sub(System.monotonic().0));
        let Ok(outcome) = tokio::time::timeout(left.to_std(), &mut current.outcome).await else {
            let dir = self.data_dir.display();
            return Some(format!("a write to {dir} has not completed within {DISK_HANG_TIMEOUT}"));
        };
        *running = None;
        // A node that cannot create a thread has PID pressure, which is no fault of its disk.
        outcome.ok()?.err().map(|error| error.to_string())
    }
}

fn probe(data_dir: &Path, depth: Depth) -> Result<(), WriteError> {
    let own_device = device(data_dir);
    let subdirectories = MOUNT_POINTS.into_iter().map(|name| data_dir.join(name));
    let mounted = subdirectories.filter(|dir| device(dir).is_some_and(|device| Some(device) != own_device));
    for dir in std::iter::once(data_dir.to_path_buf()).chain(mounted) {
        let path = dir.join(FILE);
        if depth == Depth::Open && File::options().write(true).open(&path).is_ok() {
            continue;
        }
        let written = write_atomic(&path, b"probe\n", WriteOptions::PRIVATE);
        written.map_err(|source| WriteError { dir, source })?;
    }
    Ok(())
}

fn device(dir: &Path) -> Option<u64> {
    fs::metadata(dir).ok().map(|status| status.dev())
}
