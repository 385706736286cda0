//! The ways in which the preparation of a container ends without a start.

use gantry_lifecycle::Failure;

/// Why a container cannot start.
pub(super) enum PrepareError {
    /// It counts as a failed start.
    Failed(Failure),
    /// The container waits for this reason, such as a missing config, for as long as it takes.
    Blocked(String),
    /// The same, if what is missing is the source of a volume.
    Unmounted(String),
}

impl PrepareError {
    /// Returns the error that makes the container wait until the cause is gone.
    pub(super) fn blocked(cause: impl std::error::Error) -> Self {
        Self::Blocked(cause.to_string())
    }
}

impl From<Failure> for PrepareError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}
