//! Build errors and their conversion to API errors.

use std::io;
use std::path::{Path, PathBuf};

use gantry_dockerfile::{BudgetError, Diagnostic};
use gantry_image_store::ImageError;
use gantry_model::{ApiError, Digest, ErrorCode};
use gantry_runtime::{HandleError, LaunchError};

/// The result of a build operation.
pub type Result<T> = std::result::Result<T, BuildError>;

/// A build error.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// The Dockerfile is invalid.
    #[error("{0}")]
    Dockerfile(Diagnostic),
    /// A file system operation failed.
    #[error("failed to {action} {}: {source}", path.display())]
    Io {
        /// The operation, such as `write`.
        action: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// An image store operation failed.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// The command's container could not be started.
    #[error("failed to start the command: {0}")]
    Launch(#[from] LaunchError),
    /// The command's container could not be monitored.
    #[error("failed to monitor the command: {0}")]
    Monitor(#[from] HandleError),
    /// The command exited with a non-zero status.
    #[error("the command failed with exit code: {code}{}", if *oom_killed { " (out of memory)" } else { "" })]
    Command {
        /// Its exit status.
        code: i32,
        /// Whether it was killed by the OOM killer.
        oom_killed: bool,
        /// How to give it more memory; may be empty.
        hint: String,
    },
    /// A source of an instruction does not exist.
    #[error("{path:?}: not found in {location}")]
    NotFound {
        /// The path as written in the Dockerfile.
        path: String,
        /// Such as `the build context`.
        location: String,
    },
    /// The destination has the wrong file type.
    #[error("cannot copy to {path:?}: {reason}")]
    Destination {
        /// Absolute path in the image.
        path: String,
        /// Description of the conflict.
        reason: &'static str,
    },
    /// A user or group does not exist in the image.
    #[error("{0}")]
    Account(String),
    /// An archive is corrupt.
    #[error("failed to extract {name}: {source}")]
    Archive {
        /// Archive name.
        name: String,
        /// The underlying error.
        source: io::Error,
    },
    /// A download or file does not match its digest.
    #[error("digest mismatch for {what}: got {found}, expected {expected}")]
    DigestMismatch {
        /// The file or URL that was checked.
        what: String,
        /// Expected digest.
        expected: String,
        /// Actual digest.
        found: Digest,
    },
    /// A required secret or SSH agent was not provided.
    #[error("required {kind} {id:?} was not provided")]
    NotProvided {
        /// `secret` or `ssh agent`.
        kind: &'static str,
        /// Secret or agent ID.
        id: String,
    },
    /// An external tool failed.
    #[error("{tool} {what}: {reason}")]
    Tool {
        /// Such as `git`.
        tool: &'static str,
        /// The tool's operation or target.
        what: String,
        /// The tool's error message.
        reason: String,
    },
    /// The request is unsupported or not allowed on this node.
    #[error("{reason}")]
    Rejected {
        /// Why it was rejected.
        reason: String,
        /// Hint on how to fix it.
        hint: &'static str,
    },
    /// An error from the provider of images, networks or contexts. Its hint is reported separately.
    #[error("{}: {}", .0.object, .0.reason)]
    Provider(#[from] ApiError),
    /// A helper has reported one of the other errors. It has no object.
    #[error("{}", .0.reason)]
    Job(ApiError),
    /// The build was cancelled, such as by a client disconnect.
    #[error("the build was cancelled")]
    Cancelled,
}

impl From<BudgetError> for BuildError {
    fn from(error: BudgetError) -> Self {
        Self::rejected(error.to_string(), "")
    }
}

impl BuildError {
    pub(crate) fn io<P: AsRef<Path>>(action: &'static str, path: P) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io {
            action,
            path: path.as_ref().to_path_buf(),
            source,
        }
    }

    pub(crate) fn errno<P: AsRef<Path>>(action: &'static str, path: P) -> impl FnOnce(nix::Error) -> Self {
        move |errno| Self::io(action, path)(errno.into())
    }

    pub(crate) fn rejected(reason: impl Into<String>, hint: &'static str) -> Self {
        Self::Rejected {
            reason: reason.into(),
            hint,
        }
    }

    /// Returns the command's exit status, if that caused the error.
    #[must_use]
    pub const fn exit_code(&self) -> Option<i32> {
        match self {
            Self::Command { code, .. } => Some(*code),
            _ => None,
        }
    }

    fn code(&self) -> ErrorCode {
        match self {
            Self::Io { source, .. } if is_full(source) => ErrorCode::Exhausted,
            Self::Io { .. } | Self::Launch(_) | Self::Monitor(_) => ErrorCode::Internal,
            Self::Image(_) | Self::Provider(_) | Self::Dockerfile(_) => ErrorCode::Internal,
            Self::Job(error) => error.code,
            Self::NotFound { .. } => ErrorCode::NotFound,
            Self::Command { .. }
            | Self::Destination { .. }
            | Self::Account(_)
            | Self::Archive { .. }
            | Self::DigestMismatch { .. }
            | Self::NotProvided { .. }
            | Self::Tool { .. }
            | Self::Rejected { .. } => ErrorCode::Invalid,
            Self::Cancelled => ErrorCode::Unavailable,
        }
    }

    fn hint(&self) -> &str {
        match self {
            Self::Io { source, .. } if is_full(source) => "free space on the node, such as with `gantry image prune`",
            Self::NotFound { .. } => "check the path, and that .dockerignore does not exclude it",
            Self::NotProvided { kind: "secret", .. } => "pass it with --secret",
            Self::NotProvided { .. } => "pass it with --ssh",
            Self::Rejected { hint, .. } => hint,
            Self::Command { hint, .. } => hint,
            Self::Job(error) => &error.hint,
            _ => "",
        }
    }

    /// Converts to an API error. `object` identifies the step, such as `Dockerfile:12`.
    #[must_use]
    pub fn into_api_error(self, object: &str) -> ApiError {
        match self {
            Self::Provider(error) => error,
            Self::Dockerfile(diagnostic) => diagnostic.to_api_error(object),
            Self::Image(error) => {
                let inner = ApiError::from(error);
                ApiError::new(inner.code, object, format!("{}: {}", inner.object, inner.reason)).hint(inner.hint)
            }
            error => ApiError::new(error.code(), object, error.to_string()).hint(error.hint()),
        }
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
