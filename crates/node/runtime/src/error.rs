//! Runtime errors and their conversion to user-facing errors.

use std::io;
use std::path::{Path, PathBuf};

use gantry_cgroup::CgroupError;
use gantry_model::ApiError;
use gantry_shim::Failure;

/// An error from preparing or launching a container.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    /// The spec or image is invalid, or refers to something that does not exist.
    #[error("{0}")]
    Invalid(ApiError),
    /// A file system operation on the node failed.
    #[error("failed to {action} {path}: {source}")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A cgroup operation failed.
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    /// The shim could not be started.
    #[error("failed to run shim {path}: {source}")]
    Spawn {
        /// The shim executable.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The shim exited without a response.
    #[error("shim {path} exited without a response ({detail}); see its log {log}")]
    NoResponse {
        /// The shim executable.
        path: PathBuf,
        /// The exit status, or the reason why the response was unusable.
        detail: String,
        /// The shim's log file.
        log: PathBuf,
    },
    /// A startup step failed. Nothing of the container is left running.
    #[error("{0}")]
    Step(Failure),
}

impl LaunchError {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_path_buf();
        move |source| Self::Io { action, path, source }
    }

    /// Returns the exit code that a shell would report: 127 if the program was not found, 126 if it is not executable,
    /// otherwise 125.
    #[must_use]
    pub fn exit_code(&self) -> i32 {
        match self {
            Self::Step(failure) => failure.exit_code(),
            Self::Invalid(_) | Self::Io { .. } | Self::Cgroup(_) | Self::Spawn { .. } | Self::NoResponse { .. } => 125,
        }
    }

    /// Converts the error into a user-facing one. `object` names what was being launched.
    #[must_use]
    pub fn into_api_error(self, object: &str) -> ApiError {
        match self {
            Self::Invalid(error) => ApiError {
                object: object.to_string(),
                ..error
            },
            Self::Step(failure) => {
                // The message of a non-executable program already explains the cause.
                let hint = match failure.exit_code() {
                    127 => "check the command and entrypoint, and that the image contains the program",
                    _ => "",
                };
                ApiError::invalid(object, failure.to_string()).hint(hint)
            }
            other => ApiError::unavailable(object, other.to_string()),
        }
    }
}

/// An error from an operation on an existing container.
#[derive(Debug, thiserror::Error)]
pub enum HandleError {
    /// The bundle contains no container.
    #[error("no container found in {path}")]
    NotFound {
        /// The bundle.
        path: PathBuf,
    },
    /// An operation on a file in the bundle failed.
    #[error("failed to {action} {path}: {source}")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A record in the bundle is missing or damaged.
    #[error("{path} is missing or damaged: restart the container to rebuild it")]
    Record {
        /// The record file.
        path: PathBuf,
    },
    /// Communication with the shim failed.
    #[error("failed to {action} through the shim of {path}: {source}")]
    Shim {
        /// The requested operation.
        action: &'static str,
        /// The bundle.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The shim reported a failure.
    #[error("{0}")]
    Failed(Failure),
    /// The container has exited.
    #[error("the container in {path} has exited")]
    Exited {
        /// The bundle.
        path: PathBuf,
    },
    /// A cgroup operation failed.
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
}

impl HandleError {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_path_buf();
        move |source| Self::Io { action, path, source }
    }
}
