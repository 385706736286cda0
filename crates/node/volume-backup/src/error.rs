//! The errors of this crate. Messages are complete: they include their cause and never a secret.

use std::io;
use std::path::{Path, PathBuf};

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// Why an operation on a repository failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum Error {
    #[error("invalid {what} '{value}': expected {expected}")]
    Invalid {
        what: &'static str,
        value: String,
        expected: &'static str,
    },
    #[error("no {name} for repository {location}; add it to the credentials")]
    MissingCredential { location: String, name: &'static str },
    #[error("no repository at {location}; check the location, and that its file system is mounted")]
    NoRepository { location: String },
    #[error("wrong password for repository {location}; use the password that it was created with")]
    WrongPassword { location: String },
    #[error("access to {location} is denied: {reason}; check the credentials, the region and the permissions")]
    Denied { location: String, reason: String },
    #[error("cannot reach {location}: {reason}; check the address and the server")]
    Unreachable { location: String, reason: String },
    #[error("cannot reach {location}: {reason}")]
    Refused { location: String, reason: String },
    #[error("request for {object} in {location} failed: {reason}")]
    Request {
        location: String,
        object: String,
        reason: String,
    },
    #[error("the repository is damaged: {object}: {reason}; run 'restic check --read-data' on it")]
    Damaged { object: String, reason: String },
    #[error(
        "the repository is locked by {holder}; try again later, or, if that process has ended, run 'restic unlock --remove-all' while no backup runs"
    )]
    Locked { holder: String },
    #[error("the lock on the repository was removed or has expired; try again")]
    LockLost,
    #[error("no snapshot '{selector}' of {series}; list the snapshots to see their IDs")]
    NoSnapshot { series: String, selector: String },
    #[error("several snapshots of {series} start with '{selector}'; use a longer ID")]
    AmbiguousSnapshot { series: String, selector: String },
    #[error("snapshot {id} does not contain {expected}; choose another snapshot")]
    WrongContent { id: String, expected: &'static str },
    #[error("cannot {action} {path:?}: {cause}")]
    Io {
        action: &'static str,
        path: PathBuf,
        cause: io::Error,
    },
    #[error("{path:?} changed during the last pass of the backup; stop other processes that write to the volume")]
    Changed { path: PathBuf },
    #[error("the restored copy of {path:?} differs in its {what}; check the node's memory and disk")]
    Differs { path: PathBuf, what: &'static str },
    #[error("{path:?} is not supported: {reason}")]
    Unsupported { path: PathBuf, reason: &'static str },
    #[error("cannot keep the writers of the volume frozen: {0}")]
    Freeze(io::Error),
    #[error("the operation was cancelled")]
    Cancelled,
}

impl Error {
    pub(crate) fn damaged(object: impl ToString, reason: impl ToString) -> Self {
        Self::Damaged {
            object: object.to_string(),
            reason: reason.to_string(),
        }
    }

    pub(crate) fn unsupported(path: &Path, reason: &'static str) -> Self {
        Self::Unsupported {
            path: path.into(),
            reason,
        }
    }
}

/// Returns whether a write has failed for lack of space or inodes.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Adds the action and its object to an I/O error.
pub(crate) trait Context<T> {
    fn context(self, action: &'static str, path: impl AsRef<Path>) -> Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for std::result::Result<T, E> {
    fn context(self, action: &'static str, path: impl AsRef<Path>) -> Result<T> {
        self.map_err(|cause| Error::Io {
            action,
            path: path.as_ref().into(),
            cause: cause.into(),
        })
    }
}
