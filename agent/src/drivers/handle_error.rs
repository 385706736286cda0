//! Converts the errors of the container runtime for users.

use gantry_model::{ApiError, ErrorCode, ReplicaId};
use gantry_runtime::HandleError;

/// Names a container in an error.
pub(super) fn object(replica: ReplicaId) -> String {
    format!("replica {replica}")
}

/// Converts the error of an operation on a container.
pub(crate) fn to_api_error(replica: ReplicaId, error: &HandleError) -> ApiError {
    let code = match error {
        HandleError::NotFound { .. } => ErrorCode::NotFound,
        HandleError::Failed(_) => ErrorCode::Invalid,
        HandleError::Exited { .. } => ErrorCode::Conflict,
        HandleError::Io { .. } | HandleError::Record { .. } | HandleError::Shim { .. } | HandleError::Cgroup(_) => {
            ErrorCode::Internal
        }
    };
    match error {
        // Omit the path, which is of no use to the user.
        HandleError::Exited { .. } => ApiError::new(code, object(replica), "is not running: it has exited"),
        error => ApiError::new(code, object(replica), error.to_string()),
    }
}
