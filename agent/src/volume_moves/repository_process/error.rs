//! The errors of repositories and of their helpers.

use std::io;

use gantry_helper::CallError;
use gantry_model::ErrorCode;
use gantry_volume_backup::Error;

/// An error can quote a repository, and ends up in the cluster's state.
const REASON_CHARS_MAX: usize = 1024;

/// A failed call, as the API reports it.
#[derive(Debug)]
pub(in crate::volume_moves) struct RepositoryError {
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

impl From<CallError> for RepositoryError {
    fn from(error: CallError) -> Self {
        let (code, reason) = match error {
            CallError::Job(error) => (error.code, error.reason),
            CallError::Helper(error) => (ErrorCode::Conflict, error.to_string()),
        };
        let reason = shorten(reason);
        Self { code, reason }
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
