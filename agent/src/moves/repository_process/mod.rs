//! Reads and writes a backup repository in a process of its own, whose memory is limited.
//!
//! An editor who controls a repository decides how large its snapshots, index and directories are once they are parsed. All repository
//! processes of a node therefore share a cgroup, in which the kernel kills the largest. A process is root, because it reads and creates
//! files of any owner, and leaves TLS, HTTP and decompression to workers of its own.
//!
//! **Invariant:** the agent parses nothing of a repository, and holds at most one frame of each process.
//! **Invariant:** the users of a volume are thawed even if the process is killed.
//!
//! # Example
//!
//! A backup opens the repository, and calls [`RepositoryProcess::history`] and [`RepositoryProcess::back_up`]. During the second call the
//! process asks for a freeze, reads what has changed, asks for the thaw, and replies with the snapshot. If the kernel kills it instead, its
//! socket is closed and the call fails. The repository then has no new snapshot, and a lock that the node's next process deletes, as after a power cut.

pub(crate) mod job;
pub(crate) mod protocol;

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use gantry_dialer::Dialer;
use gantry_model::ErrorCode;
use gantry_model::volume_copy::Lineage;
use gantry_proto::internal::SnapshotList;
use gantry_volume_backup::{Comparison, Coverage, Freeze, Keep, Snapshot};
use gantry_worker::{Worker, frame};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use prost::Message;
use serde::Serialize;

use self::protocol::{ANSWER, CALL, CANCEL, Call, DONE, FAILED, JOB, QUESTION, Question, decode, encode};
pub(super) use self::protocol::{History, IfMissing, Opening, RepositoryError};
use crate::host::confinement::memory_limit;

/// How soon a cancellation is passed on.
const CANCEL_INTERVAL_MS: u8 = 20;

/// For the calls that cannot be cancelled.
static NEVER: AtomicBool = AtomicBool::new(false);

type Result<T> = std::result::Result<T, RepositoryError>;

/// The snapshots of one volume in an open repository. All calls block. Dropping it kills the process.
pub(super) struct RepositoryProcess {
    id: String,
    channel: Mutex<UnixStream>,
    /// Has the policy for the connections of the process.
    dialer: Dialer,
    _process: Worker,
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
    pub(super) fn open(opening: &Opening, dialer: Dialer) -> Result<Self> {
        let (process, channel) = Worker::start_with_environment(JOB)?;
        let mut repository = Self {
            id: String::new(),
            channel: Mutex::new(channel),
            dialer,
            _process: process,
        };
        repository.id = decode(&repository.call(opening, &NEVER, None)?)?;
        Ok(repository)
    }

    /// Returns the random ID that the repository got when it was created.
    pub(super) fn id(&self) -> &str {
        &self.id
    }

    /// Lists the snapshots, oldest first.
    pub(super) fn list(&self) -> Result<SnapshotList> {
        let encoded = self.call(&Call::List, &NEVER, None)?;
        Ok(SnapshotList::decode(encoded.as_slice()).map_err(|_| frame::invalid())?)
    }

    /// Returns the snapshot that `selector` names: `latest`, or a prefix of its ID.
    pub(super) fn find(&self, selector: String) -> Result<Snapshot> {
        Ok(decode(&self.call(&Call::Find { selector }, &NEVER, None)?)?)
    }

    /// Compares the snapshots with the volume. `lineage` is `None` if the node does not have it.
    pub(super) fn history(&self, lineage: Option<Lineage>) -> Result<History> {
        Ok(decode(&self.call(&Call::History { lineage }, &NEVER, None)?)?)
    }

    /// Saves a snapshot. `writers` must allow a thaw when they are not frozen.
    pub(super) fn back_up(
        &self,
        source: BackupSource<'_>,
        writers: &mut dyn Freeze,
        cancel: &AtomicBool,
    ) -> Result<Snapshot> {
        let call = Call::BackUp {
            root: source.root.into(),
            scratch: source.scratch.into(),
            tags: source.tags,
            lock_wait: source.lock_wait,
        };
        let reply = self.call(&call, cancel, Some(&mut *writers));
        if reply.is_err() {
            // The process may have been killed during the freeze. The backup has failed whether that held or not.
            drop(writers.thaw());
        }
        Ok(decode(&reply?)?)
    }

    /// Restores a snapshot into an empty directory, which the caller must discard after an error.
    pub(super) fn restore(&self, snapshot: &Snapshot, into: &Path, cancel: &AtomicBool) -> Result<()> {
        let call = Call::Restore {
            snapshot: snapshot.clone(),
            into: into.into(),
        };
        self.call(&call, cancel, None).map(drop)
    }

    /// Compares a restored copy with its snapshot and with the volume.
    pub(super) fn compare(
        &self,
        snapshot: &Snapshot,
        restored: &Path,
        volume: &Path,
        cancel: &AtomicBool,
    ) -> Result<Comparison> {
        let call = Call::Compare {
            snapshot: snapshot.clone(),
            restored: restored.into(),
            volume: volume.into(),
        };
        Ok(decode(&self.call(&call, cancel, None)?)?)
    }

    /// Checks the snapshots, and describes the first damage.
    pub(super) fn check(&self, coverage: Coverage, cancel: &AtomicBool) -> Result<Option<String>> {
        Ok(decode(&self.call(&Call::Check { coverage }, cancel, None)?)?)
    }

    /// Deletes the snapshots with `tag` that `keep` does not select, and their data.
    pub(super) fn forget(&self, tag: String, keep: Keep) -> Result<()> {
        self.call(&Call::Forget { tag, keep }, &NEVER, None).map(drop)
    }

    /// Sends a call, answers the questions of the process, and returns the payload of its reply.
    fn call(
        &self,
        call: &impl Serialize,
        cancel: &AtomicBool,
        mut writers: Option<&mut dyn Freeze>,
    ) -> Result<Vec<u8>> {
        let channel = self.channel.lock().unwrap_or_else(PoisonError::into_inner);
        frame::write(&*channel, CALL, &encode(call)).map_err(lost)?;
        let mut has_cancelled = false;
        loop {
            if !has_cancelled && cancel.load(Ordering::SeqCst) {
                frame::write(&*channel, CANCEL, &[]).map_err(lost)?;
                has_cancelled = true;
            }
            if !becomes_readable(&channel)? {
                continue;
            }
            match frame::read(&*channel).map_err(lost)? {
                (QUESTION, question) => {
                    let answer = self.answer(&decode(&question)?, &mut writers)?;
                    frame::write(&*channel, ANSWER, &answer).map_err(lost)?;
                }
                (DONE, reply) => return Ok(reply),
                (FAILED, error) => return Err(decode(&error)?),
                _ => return Err(frame::invalid().into()),
            }
        }
    }

    fn answer(&self, question: &Question, writers: &mut Option<&mut dyn Freeze>) -> io::Result<Vec<u8>> {
        match (question, writers) {
            (Question::AddressPolicy, _) => Ok(encode(&self.dialer.policy())),
            (Question::HasWriters, Some(writers)) => Ok(encode(&writers.has_writers())),
            (Question::Freeze, Some(writers)) => Ok(encode_failure(writers.freeze())),
            (Question::Thaw, Some(writers)) => Ok(encode_failure(writers.thaw())),
            (Question::HasWriters | Question::Freeze | Question::Thaw, None) => Err(frame::invalid()),
        }
    }
}

fn encode_failure(result: io::Result<()>) -> Vec<u8> {
    encode(&result.err().map(|error| error.to_string()))
}

/// Waits up to [`CANCEL_INTERVAL_MS`] for a frame, or for the socket to be closed.
fn becomes_readable(channel: &UnixStream) -> io::Result<bool> {
    match poll(
        &mut [PollFd::new(channel.as_fd(), PollFlags::POLLIN)],
        CANCEL_INTERVAL_MS,
    ) {
        Ok(ready) => Ok(ready > 0),
        Err(Errno::EINTR) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Explains an error of the socket.
fn lost(error: io::Error) -> RepositoryError {
    RepositoryError {
        code: ErrorCode::Conflict,
        reason: format!(
            "{error}. The backups and restores of this node share {}: try again, or use a node with more memory",
            memory_limit()
        ),
    }
}
