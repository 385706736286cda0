//! The operations of this process that keep failing, and the files that it has found damaged. They become conditions of the node.
//!
//! A loop passes the result of every attempt to [`record`]. If applying the network fails at 0 s, 1 s and 3 s and has not succeeded by 5 s,
//! [`lasting`] returns the fault from then on, until an attempt succeeds. Like the log, the list is global, because every loop needs it.

use std::collections::{BTreeMap, btree_map};
use std::fmt::Display;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use gantry_env::{Env, System};
use gantry_model::limits::{CONTAINER_MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::NodeFault;
use gantry_model::{ApiError, DurationMs, ErrorCode};

/// How long an operation must fail before it is reported. Each report is an entry in the Raft log.
const FAILING_PERIOD: DurationMs = DurationMs::secs(5);
/// How long a cause is kept, and not logged again, although later attempts fail with other messages, which may differ every time.
const CAUSE_PERIOD: DurationMs = DurationMs::secs(60);

const OPERATION_REMEDY: &str = "correct that cause; the agent keeps trying, and its log has the details";

/// The failures by operation, and the damage by path.
static FAULTS: Mutex<BTreeMap<String, Entry>> = Mutex::new(BTreeMap::new());

#[derive(Clone)]
struct Entry {
    fault: NodeFault,
    /// When the fault is first reported, on the monotonic clock.
    due_at: DurationMs,
    /// When the cause was recorded.
    recorded_at: DurationMs,
    /// A file whose change or removal ends the fault.
    file: Option<(PathBuf, Option<FileVersion>)>,
}

/// The inode of a file, and the time of its last change in seconds and nanoseconds.
type FileVersion = (u64, i64, i64);

/// An operation that is no longer attempted once this is dropped.
pub(crate) struct Attempts {
    action: String,
}

impl Attempts {
    /// `action` is as for [`record`].
    pub(crate) fn new(action: String) -> Self {
        Self { action }
    }

    pub(crate) fn failed(&self, error: &dyn Display) {
        record_failure(&self.action, error);
    }

    pub(crate) fn succeeded(&self) {
        clear(&self.action);
    }
}

impl Drop for Attempts {
    fn drop(&mut self) {
        clear(&self.action);
    }
}

/// Records and logs the result of an attempt. `action` identifies the operation, and completes the phrase "failed to".
pub(crate) fn record<T, E: Display>(action: &str, result: &Result<T, E>) {
    match result {
        Ok(_) => clear(action),
        Err(error) => record_failure(action, error),
    }
}

/// Like [`record`], for a call to the servers. That they are unreachable is no fault of this node.
pub(crate) fn record_call<T>(action: &str, result: &Result<T, ApiError>) {
    match result {
        Err(error) if matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) => {
            tracing::debug!(%error, "failed to {action}, retrying");
        }
        result => record(action, result),
    }
}

/// Records that an operation has succeeded, or is no longer needed.
pub(crate) fn clear(action: &str) {
    faults().remove(action);
}

fn record_failure(action: &str, error: &dyn Display) {
    let now = System.monotonic();
    let mut faults = faults();
    let known = faults.get(action);
    if known.is_some_and(|known| now < known.recorded_at + CAUSE_PERIOD) {
        return;
    }
    tracing::warn!(%error, "failed to {action}, retrying");
    let entry = Entry {
        fault: fault(&format!("failed to {action}: {error}"), OPERATION_REMEDY),
        due_at: known.map_or(now + FAILING_PERIOD, |known| known.due_at),
        recorded_at: now,
        file: None,
    };
    faults.insert(action.to_string(), entry);
}

/// Records damage that needs an operator. It is reported until the file at `path` is changed or removed. Blocks.
pub(crate) fn record_damage(path: &Path, cause: &str, remedy: &str) {
    let now = System.monotonic();
    let entry = Entry {
        fault: fault(cause, remedy),
        due_at: now,
        recorded_at: now,
        file: Some((path.to_path_buf(), version(path))),
    };
    if let btree_map::Entry::Vacant(vacant) = faults().entry(path.display().to_string()) {
        tracing::error!(remedy, "{cause}");
        vacant.insert(entry);
    }
}

/// Returns the faults to report, the oldest first. Blocks while there are damaged files, because it examines them.
pub(crate) fn lasting() -> Vec<NodeFault> {
    let now = System.monotonic();
    let all = faults().clone();
    let mut due = Vec::new();
    for (key, entry) in all {
        if entry.file.as_ref().is_some_and(|(path, known)| version(path) != *known) {
            clear(&key);
        } else if entry.due_at <= now {
            due.push(entry);
        }
    }
    due.sort_by_key(|entry| entry.due_at);
    due.into_iter().map(|entry| entry.fault).collect()
}

/// Returns whether there is nothing to report, now or soon.
pub(crate) fn is_empty() -> bool {
    faults().is_empty()
}

fn fault(cause: &str, remedy: &str) -> NodeFault {
    NodeFault {
        cause: truncate(cause, CONTAINER_MESSAGE_BYTES_MAX).to_string(),
        remedy: remedy.to_string(),
    }
}

fn version(path: &Path) -> Option<FileVersion> {
    let status = std::fs::metadata(path).ok()?;
    Some((status.ino(), status.ctime(), status.ctime_nsec()))
}

fn faults() -> MutexGuard<'static, BTreeMap<String, Entry>> {
    FAULTS.lock().unwrap_or_else(PoisonError::into_inner)
}
