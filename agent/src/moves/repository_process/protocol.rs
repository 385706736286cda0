//! What an agent and a repository process send each other, as JSON in [frames](gantry_worker::frame).
//!
//! The agent sends an [`Opening`], and then one [`Call`] at a time. Until the process replies, it may ask [`Question`]s, and the
//! agent may cancel the call.

use std::ffi::OsString;
use std::io;
use std::time::Duration;

use gantry_model::resource::Isolation;
use gantry_model::volume_copy::Lineage;
use gantry_model::{ErrorCode, Name};
use gantry_volume_backup::{Coverage, Credentials, Error, Keep, Snapshot};
use gantry_worker::frame;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The name of the job in `gantry worker JOB`.
pub const JOB: &str = "repository";

// From the agent.
pub(super) const CALL: u8 = 0;
pub(super) const ANSWER: u8 = 1;
pub(super) const CANCEL: u8 = 2;

// From the process. The payload of `FAILED` is a `RepositoryError`.
pub(super) const QUESTION: u8 = 3;
pub(super) const DONE: u8 = 4;
pub(super) const FAILED: u8 = 5;

/// An error can quote a repository, and ends up in the cluster's state.
const REASON_CHARS_MAX: usize = 1024;

/// What to do if there is no repository at a location.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(in crate::moves) enum IfMissing {
    Fail,
    Create,
}

/// The first call. The reply is the ID of the repository.
#[derive(Serialize, Deserialize)]
pub(in crate::moves) struct Opening {
    pub location: String,
    pub credentials: Credentials,
    /// The volume's name. All calls concern its snapshots.
    pub series: String,
    pub if_missing: IfMissing,
    /// Set if the volume's namespace is isolated.
    pub isolation: Option<(Name, Isolation)>,
    pub cgroup_parent: String,
}

/// The methods of `RepositoryProcess`, which describe the arguments and replies. A path is an `OsString`, which JSON keeps as bytes.
#[derive(Serialize, Deserialize)]
pub(super) enum Call {
    List,
    Find {
        selector: String,
    },
    History {
        lineage: Option<Lineage>,
    },
    BackUp {
        root: OsString,
        scratch: OsString,
        tags: Vec<String>,
        lock_wait: Duration,
    },
    Restore {
        snapshot: Snapshot,
        into: OsString,
    },
    Compare {
        snapshot: Snapshot,
        restored: OsString,
        volume: OsString,
    },
    Check {
        coverage: Coverage,
    },
    Forget {
        tag: String,
        keep: Keep,
    },
}

/// What only the agent knows or can do.
#[derive(Serialize, Deserialize)]
pub(super) enum Question {
    /// Answered with an `Option<AddressPolicy>`. It is asked for each connection, because a backup can take hours.
    AddressPolicy,
    /// Answered with a `bool`.
    HasWriters,
    /// Answered with the reason of a failure, or `None`.
    Freeze,
    /// Answered like `Freeze`.
    Thaw,
}

/// How the snapshots with a volume's name relate to the volume.
#[derive(Serialize, Deserialize)]
pub(in crate::moves) struct History {
    /// The latest snapshot of this very volume.
    pub latest: Option<Snapshot>,
    /// Whether there are only snapshots of earlier volumes, whose data may exist nowhere else.
    pub is_new_volume: bool,
    /// Whether the volume has been rolled back to before one of its snapshots.
    pub is_rolled_back: bool,
}

/// A failed call, as the API reports it.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::moves) struct RepositoryError {
    pub code: ErrorCode,
    pub reason: String,
}

/// Only a server that cannot reach this node sees `Unavailable`, so that it does not mistake the repository for the node.
impl From<Error> for RepositoryError {
    fn from(error: Error) -> Self {
        let code = match &error {
            Error::Invalid { .. }
            | Error::MissingCredential { .. }
            | Error::WrongPassword { .. }
            | Error::Denied { .. }
            | Error::Refused { .. }
            | Error::AmbiguousSnapshot { .. }
            | Error::WrongContent { .. } => ErrorCode::Invalid,
            Error::NoRepository { .. } | Error::NoSnapshot { .. } => ErrorCode::NotFound,
            Error::Io { cause, .. } if cause.kind() == io::ErrorKind::StorageFull => ErrorCode::Exhausted,
            _ => ErrorCode::Conflict,
        };
        let reason = shorten(error.to_string());
        Self { code, reason }
    }
}

/// For a failure of the process or its socket.
impl From<io::Error> for RepositoryError {
    fn from(error: io::Error) -> Self {
        Self {
            code: ErrorCode::Conflict,
            reason: error.to_string(),
        }
    }
}

/// Omits the middle of a long reason. Its end has the cause and the remedy.
fn shorten(reason: String) -> String {
    let start = reason.char_indices().nth(REASON_CHARS_MAX / 2);
    let end = reason.char_indices().nth_back(REASON_CHARS_MAX / 2);
    match (start, end) {
        (Some((start, _)), Some((end, _))) if start < end => format!("{}…{}", &reason[..start], &reason[end..]),
        _ => reason,
    }
}

pub(super) fn encode(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).expect("the messages have only string keys")
}

pub(super) fn decode<T: DeserializeOwned>(payload: &[u8]) -> io::Result<T> {
    serde_json::from_slice(payload).map_err(|_| frame::invalid())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_that_quotes_a_repository_is_short_and_keeps_its_remedy() {
        let error = RepositoryError::from(Error::Damaged {
            object: "é".repeat(100_000),
            reason: "its name is invalid".into(),
        });
        assert!(error.reason.chars().count() <= REASON_CHARS_MAX + 2);
        assert!(error.reason.starts_with("the repository is damaged"));
        assert!(error.reason.contains("its name is invalid; run 'restic check"));
    }
}
