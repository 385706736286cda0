//! Errors and their classes. Paths inside a tree are relative to its root, and are quoted because they are untrusted.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// What a caller can do about an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorKind {
    /// A file system or a quota is full.
    NoSpace,
    /// Either side was cancelled.
    Cancelled,
    /// The stream broke. Another pass resumes the transfer.
    Interrupted,
    /// The source was modified during a final pass.
    SourceChanged,
    /// Anything else. The copy must be deleted, because the disk may have lost writes.
    Failed,
}

/// Why an operation failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum Error {
    #[error("failed to {action} {path:?}: {source}")]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{path:?} is a mount point: unmount it")]
    MountPoint { path: PathBuf },
    #[error("{path:?} changed during the final pass: stop the process that writes to the volume")]
    SourceChanged { path: PathBuf },
    #[error("the copy of {path:?} differs from the source in its {what}: check the target's file system")]
    Mismatch { path: PathBuf, what: &'static str },
    #[error("the limit of {limit} {unit} is exceeded at {path:?}: remove or restructure these files")]
    Limit {
        path: PathBuf,
        limit: usize,
        unit: &'static str,
    },
    #[error("the transfer was cancelled")]
    Cancelled,
    #[error("the connection was interrupted: {0}")]
    Stream(#[source] io::Error),
    #[error("the other node violated the transfer protocol: {0}")]
    Protocol(&'static str),
    #[error(
        "the source uses version {sender} of the transfer protocol and the target {receiver}: upgrade the older node"
    )]
    Version { sender: u32, receiver: u32 },
    #[error("on the other node: {message}")]
    Peer { kind: ErrorKind, message: String },
}

impl Error {
    /// Returns the class of the error. That of [`Error::Peer`] is the class of the peer's error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        match self {
            Self::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded) => ErrorKind::NoSpace,
            Self::Io { .. }
            | Self::MountPoint { .. }
            | Self::Mismatch { .. }
            | Self::Limit { .. }
            | Self::Protocol(_)
            | Self::Version { .. } => ErrorKind::Failed,
            Self::SourceChanged { .. } => ErrorKind::SourceChanged,
            Self::Cancelled => ErrorKind::Cancelled,
            Self::Stream(_) => ErrorKind::Interrupted,
            Self::Peer { kind, .. } => *kind,
        }
    }
}

/// Adds the action and its object to the error of a system call.
pub(crate) trait Context<T> {
    fn context(self, action: &'static str, path: &Path) -> Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for std::result::Result<T, E> {
    fn context(self, action: &'static str, path: &Path) -> Result<T> {
        self.map_err(|source| Error::Io {
            action,
            path: path.to_path_buf(),
            source: source.into(),
        })
    }
}
