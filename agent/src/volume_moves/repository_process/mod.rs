//! Reads and writes a backup repository in a [helper](gantry_helper) of the volume's namespace.
//!
//! An editor who controls a repository decides how large its snapshots, index and directories are once they are parsed.
//!
//! **Invariant:** the agent parses nothing of a repository.
//! **Invariant:** while the users of a volume are frozen, no limit on the namespace's CPU time delays the helper.
//! **Invariant:** the users of a volume are thawed even if the process is killed.
//!
//! # Example
//!
//! A backup opens the repository, and calls [`RepositoryProcess::history`] and [`RepositoryProcess::back_up`]. During the second call the
//! process asks for a freeze, reads what has changed, asks for the thaw, and replies with the snapshot. If the kernel kills it instead, its
//! socket is closed and the call fails. The repository then has no new snapshot, and a lock that the node's next process deletes, as after a power cut.

mod error;
pub(crate) mod jobs;
mod visible;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use gantry_dialer::Dialer;
use gantry_helper::{Call, Grant, Helper, Helpers, Job, Kind, Process, Setup};
use gantry_model::volume_copy::Lineage;
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::internal::SnapshotList;
use gantry_volume_backup::{Comparison, Coverage, Error, Freeze, Keep, Snapshot};
use prost::Message;
use serde_json::{Value, json};
use tempfile::TempDir;

pub(super) use self::error::RepositoryError;
use self::jobs::{BackUp, Check, Compare, Find, Forget, List, Question, ReadHistory, Restore};
pub(super) use self::jobs::{History, IfMissing, Open};

/// For the calls that cannot be cancelled.
static NEVER: AtomicBool = AtomicBool::new(false);

type Result<T> = std::result::Result<T, RepositoryError>;

/// The snapshots of one volume in an open repository. All calls block. Dropping it kills the process.
pub(super) struct RepositoryProcess {
    id: String,
    helper: Mutex<Helper>,
    /// Has the policy for the connections of the process.
    dialer: Dialer,
    /// For the unnamed files of the process. Only a full disk leaves it without one.
    _temporary: Option<TempDir>,
}

/// What a job gets besides its own fields.
struct Inputs<'a> {
    grants: Vec<Grant>,
    cancel: &'a AtomicBool,
    writers: Option<&'a mut dyn Freeze>,
}

impl<'a> Inputs<'a> {
    const fn new(grants: Vec<Grant>, cancel: &'a AtomicBool) -> Self {
        Self {
            grants,
            cancel,
            writers: None,
        }
    }

    const fn none() -> Self {
        Self::new(Vec::new(), &NEVER)
    }
}

/// What [`RepositoryProcess::back_up`] saves.
pub(super) struct BackupSource<'a> {
    /// The volume's data.
    pub(super) root: &'a Path,
    /// A private directory on the same file system.
    pub(super) scratch: &'a Path,
    pub(super) tags: Vec<String>,
    /// How long to wait while the repository is locked.
    pub(super) lock_wait: Duration,
}

impl RepositoryProcess {
    pub(super) fn open(helpers: &Helpers, open: &Open, dialer: Dialer) -> Result<Self> {
        let temporary = TempDir::with_prefix("gantry-backup-").ok();
        let setup = Setup {
            paths: visible::paths(
                &open.location.parse()?,
                open.if_missing,
                temporary.as_ref().map(TempDir::path),
            )?,
            ..Setup::default()
        };
        let mut repository = Self {
            id: String::new(),
            helper: Mutex::new(helpers.start(Kind::Repository, &setup)?),
            dialer,
            _temporary: temporary,
        };
        repository.id = repository.call(open, Inputs::none())?;
        Ok(repository)
    }

    /// Returns the random ID that the repository got when it was created.
    pub(super) fn id(&self) -> &str {
        &self.id
    }

    /// Lists the snapshots, oldest first.
    pub(super) fn list(&self) -> Result<SnapshotList> {
        let encoded = self.call(&List, Inputs::none())?;
        SnapshotList::decode(encoded.0.as_slice()).map_err(|error| RepositoryError {
            code: ErrorCode::Internal,
            reason: format!("failed to decode the list of snapshots: {error}"),
        })
    }

    /// Returns the snapshot that `selector` names: `latest`, or a prefix of its ID.
    pub(super) fn find(&self, selector: String) -> Result<Snapshot> {
        self.call(&Find(selector), Inputs::none())
    }

    /// Compares the snapshots with the volume. `lineage` is `None` if the node does not have it.
    pub(super) fn history(&self, lineage: Option<Lineage>) -> Result<History> {
        self.call(&ReadHistory(lineage), Inputs::none())
    }

    /// Saves a snapshot. `writers` must allow a thaw when they are not frozen.
    pub(super) fn back_up(
        &self,
        source: BackupSource<'_>,
        writers: &mut dyn Freeze,
        cancel: &AtomicBool,
    ) -> Result<Snapshot> {
        let job = BackUp {
            tags: source.tags,
            lock_wait: source.lock_wait,
        };
        let inputs = Inputs {
            writers: Some(&mut *writers),
            ..Inputs::new(vec![readable(source.root)?, writable(source.scratch)?], cancel)
        };
        let reply = self.call(&job, inputs);
        if reply.is_err() {
            // The process may have been killed during the freeze. The backup has failed whether that held or not.
            drop(writers.thaw());
        }
        reply
    }

    /// Restores a snapshot into an empty directory, which the caller must discard after an error.
    pub(super) fn restore(&self, snapshot: &Snapshot, into: &Path, cancel: &AtomicBool) -> Result<()> {
        self.call(&Restore(snapshot.clone()), Inputs::new(vec![writable(into)?], cancel))
    }

    /// Compares a restored copy with its snapshot and with the volume.
    pub(super) fn compare(
        &self,
        snapshot: &Snapshot,
        restored: &Path,
        volume: &Path,
        cancel: &AtomicBool,
    ) -> Result<Comparison> {
        let grants = vec![readable(restored)?, readable(volume)?];
        self.call(&Compare(snapshot.clone()), Inputs::new(grants, cancel))
    }

    /// Checks the snapshots, and describes the first damage.
    pub(super) fn check(&self, coverage: Coverage, cancel: &AtomicBool) -> Result<Option<String>> {
        self.call(&Check(coverage), Inputs::new(Vec::new(), cancel))
    }

    /// Deletes the snapshots with `tag` that `keep` does not select, and their data.
    pub(super) fn forget(&self, tag: String, keep: Keep) -> Result<()> {
        self.call(&Forget { tag, keep }, Inputs::none())
    }

    fn call<J: Job>(&self, job: &J, mut inputs: Inputs<'_>) -> Result<J::Output> {
        let is_cancelled = || inputs.cancel.load(Ordering::SeqCst);
        let call = Call::with(inputs.grants)
            .cancelled_by(&is_cancelled)
            .answering(|question, process| self.answer(&question, process, &mut inputs.writers));
        let mut helper = self.helper.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(helper.call(job, call)?)
    }

    fn answer(
        &self,
        question: &Question,
        process: &mut Process,
        writers: &mut Option<&mut dyn Freeze>,
    ) -> std::result::Result<Value, ApiError> {
        let failed = |error: &dyn std::error::Error| ApiError::conflict("", error.to_string());
        match (question, writers) {
            (Question::AddressPolicy, _) => return Ok(json!(self.dialer.policy())),
            (Question::HasWriters, Some(writers)) => return Ok(json!(writers.has_writers())),
            // Moving a process takes milliseconds, so both moves are outside the freeze.
            (Question::Freeze, Some(writers)) => {
                process.unthrottle().map_err(|error| failed(&error))?;
                writers.freeze().map_err(|error| failed(&error))?;
            }
            (Question::Thaw, Some(writers)) => {
                let thawed = writers.thaw();
                process.throttle().map_err(|error| failed(&error))?;
                thawed.map_err(|error| failed(&error))?;
            }
            (Question::HasWriters | Question::Freeze | Question::Thaw, None) => {
                return Err(ApiError::internal("", "this job has no volume"));
            }
        }
        Ok(Value::Null)
    }
}

fn readable(directory: &Path) -> std::result::Result<Grant, Error> {
    Grant::read_only_directory(directory).map_err(failed_to_open(directory))
}

fn writable(directory: &Path) -> std::result::Result<Grant, Error> {
    Grant::directory(directory).map_err(failed_to_open(directory))
}

fn failed_to_open(path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    |cause| Error::Io {
        action: "open",
        path: path.into(),
        cause,
    }
}
