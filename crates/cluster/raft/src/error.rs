//! Error types, and their conversion into user-facing errors.

use std::io;
use std::path::{Path, PathBuf};

use gantry_model::{ApiError, ErrorCode, ServerId};

/// A file that was found damaged at the start.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} is damaged: {reason}", path.display())]
pub struct Damage {
    /// The file, or the directory of the log.
    pub path: PathBuf,
    /// What is wrong with it.
    pub reason: String,
}

/// A failure to start a server.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A file or directory cannot be created, read or written.
    #[error("failed to open {}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The directory has an unsupported format.
    #[error("{} has format {found}, this version reads only {supported}", path.display())]
    UnsupportedFormat {
        /// The `FORMAT` file.
        path: PathBuf,
        /// The format found.
        found: u32,
        /// The format that this version reads.
        supported: u32,
    },
    /// The directory is at a cluster version that this server does not support.
    #[error(transparent)]
    UnsupportedVersion(ApiError),
    /// A newer RocksDB has opened the log.
    #[error("{} was written by RocksDB {found}, but this binary has the older RocksDB {linked}", path.display())]
    NewerRocksDb {
        /// The log directory.
        path: PathBuf,
        /// The version that wrote it.
        found: String,
        /// The version in this binary.
        linked: String,
    },
    /// Another process holds the lock.
    #[error("{} is in use by another process", path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// The data keys are encrypted with an unlock key that was not given.
    #[error("{} is encrypted with an unlock key that was not given", path.display())]
    UnlockKeyRequired {
        /// The file of the data keys.
        path: PathBuf,
    },
    /// The data keys cannot be stored.
    #[error("failed to write {}: {source}", path.display())]
    WriteKeys {
        /// The file of the data keys.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The directory belongs to another server.
    #[error("{} belongs to server {found}, not to {expected}", path.display())]
    OtherServer {
        /// The log directory.
        path: PathBuf,
        /// The owning server.
        found: ServerId,
        /// The server that tried to open it.
        expected: ServerId,
    },
    /// A file is corrupt.
    #[error("{} is corrupt: {reason}", path.display())]
    Corrupt {
        /// The file, or the RocksDB directory.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// Acknowledged entries are gone, and no other server is known to have them.
    #[error("{damage}; acknowledged writes may be lost")]
    Lost {
        /// The cause.
        damage: Damage,
        /// The index of the last entry that remains, if any does.
        remaining: Option<u64>,
        /// Whether this server is known to be the only voter. Otherwise it may have peers.
        is_only_voter: bool,
    },
    /// A file is damaged, and [`crate::Options::repairs_damage`] is not set.
    #[error(transparent)]
    Unrepaired(Damage),
    /// A file that should hold a version number is missing or holds something else.
    #[error("{} is damaged: it is missing or holds no version number", path.display())]
    InvalidNumber {
        /// The file.
        path: PathBuf,
        /// The number that this release writes.
        expected: u32,
    },
    /// A file is intact, but has a field or a variant that this binary does not know.
    #[error("failed to decode {}: {source}", path.display())]
    Undecodable {
        /// The file, or the RocksDB directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A file is encrypted, and the server has no data keys.
    #[error("failed to read {}: {source}", path.display())]
    KeysMissing {
        /// The file, or the RocksDB directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The timing settings are invalid.
    #[error("invalid Raft settings: {0}")]
    Settings(String),
    /// Raft did not start.
    #[error("failed to start Raft: {0}")]
    Raft(String),
}

/// A proposal that produced no outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Definitely not applied: no leader with a quorum was found in time.
    #[error("no quorum: no leader with a majority of the servers was found within {waited_ms} ms")]
    NoLeader {
        /// Time waited.
        waited_ms: u64,
    },
    /// The transaction may have been applied, or may be applied later.
    #[error("the outcome of the change is unknown: {reason}")]
    Unknown {
        /// The cause.
        reason: String,
    },
    /// Definitely not applied: the transaction exceeds [`crate::PROPOSAL_BYTES_MAX`].
    #[error(
        "the change has {bytes} bytes, which exceeds the limit of {}",
        crate::PROPOSAL_BYTES_MAX
    )]
    TooLarge {
        /// The encoded size.
        bytes: usize,
    },
    /// Definitely not applied: the term of [`crate::Replicated::in_term`] has ended.
    #[error("this server is no longer the leader of term {term}")]
    Deposed {
        /// That term.
        term: u64,
    },
    /// Definitely not applied: this server has stopped.
    #[error("Raft has stopped on this server: {reason}")]
    Stopped {
        /// The cause.
        reason: String,
    },
}

/// A failed linearizable read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader confirmed its leadership with a quorum.
    #[error("no quorum: no leader confirmed the read with a majority of the servers within {waited_ms} ms")]
    NoLeader {
        /// Time waited.
        waited_ms: u64,
    },
    /// This server has stopped.
    #[error("Raft has stopped on this server: {reason}")]
    Stopped {
        /// The cause.
        reason: String,
    },
}

/// A failed membership change or leadership transfer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// No leader with a quorum was found, or the change did not complete in time.
    #[error("the servers did not agree on the change within {waited_ms} ms")]
    NoLeader {
        /// Time waited.
        waited_ms: u64,
    },
    /// The server is not a member.
    #[error("server {0} is not a member of the cluster")]
    NotFound(ServerId),
    /// The server is a learner and cannot lead.
    #[error("server {0} is a learner and cannot lead")]
    NotVoter(ServerId),
    /// The change would leave no voter.
    #[error("server {0} is the only voter")]
    LastVoter(ServerId),
    /// The server lags too far behind to be promoted.
    #[error("server {id} is {lag} entries behind")]
    Lagging {
        /// The server.
        id: ServerId,
        /// The lag in entries.
        lag: u64,
    },
    /// No voter can take over.
    #[error("no other voter is reachable and up to date")]
    NoSuccessor,
    /// Openraft rejected the change.
    #[error("the change was rejected: {0}")]
    Rejected(String),
    /// This server has stopped.
    #[error("Raft has stopped on this server: {0}")]
    Stopped(String),
}

/// A request that was not processed. To the sender, this is [`crate::TransportError::NotSent`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HandleError {
    /// The request is addressed to another server.
    #[error("this is server {this}, the request is for {expected}")]
    OtherServer {
        /// The receiving server.
        this: ServerId,
        /// The addressed server.
        expected: ServerId,
    },
    /// This server's state differs from that of the majority after this entry.
    #[error("this server's state differs from that of the majority at index {0}")]
    Diverged(u64),
    /// A snapshot could not be stored here.
    #[error("failed to store the snapshot: {0}")]
    Snapshot(String),
    /// This server has stopped.
    #[error("Raft has stopped on this server: {0}")]
    Stopped(String),
}

impl OpenError {
    pub(crate) fn corrupt(path: &Path, reason: impl Into<String>) -> Self {
        Self::Corrupt {
            path: path.to_path_buf(),
            reason: reason.into(),
        }
    }

    pub(crate) fn io(path: &Path, source: io::Error) -> Self {
        Self::Io {
            path: path.to_path_buf(),
            source,
        }
    }

    /// Classifies a failure to read a file. Only wrong content counts as corruption, because that may cause the file to be replaced.
    pub(crate) fn reading(path: &Path, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Self::corrupt(path, source.to_string()),
            io::ErrorKind::Unsupported => Self::Undecodable {
                path: path.to_path_buf(),
                source,
            },
            io::ErrorKind::InvalidInput => Self::KeysMissing {
                path: path.to_path_buf(),
                source,
            },
            _ => Self::io(path, source),
        }
    }
}

/// Returns the ways to go on after a loss, with the one that loses least first.
fn loss_remedy(remaining: Option<u64>, is_only_voter: bool) -> String {
    let mut ways = vec!["put back an intact copy of the damaged files".to_string()];
    if !is_only_voter {
        ways.push("if other servers have a quorum, move the data directory away and join them again".to_string());
    }
    if let Some(index) = remaining {
        ways.push(format!(
            "copy the data directory, and start once with --force-new-cluster to continue from entry {index} without the later writes"
        ));
    }
    ways.push("use `gantry cluster restore` with a backup".to_string());
    format!("check the disk; then {}", ways.join(", or "))
}

const REPLACE: &str = "check the disk; then put back an intact copy of the file, or move the data directory away and join the cluster \
                       again, or use `gantry cluster restore` if this is the only server";
const QUORUM: &str = "bring back a majority of the servers; `gantry doctor` shows which do not respond";
const RESTART: &str = "see the log of this server and restart it";

impl From<OpenError> for ApiError {
    fn from(error: OpenError) -> Self {
        let composed;
        let (code, hint) = match &error {
            OpenError::UnlockKeyRequired { .. } => (
                ErrorCode::Denied,
                "give the cluster's unlock key; a server that was down while it was changed needs the previous one",
            ),
            OpenError::Io { .. } | OpenError::WriteKeys { .. } => (
                ErrorCode::Internal,
                "check its owner and its mode, and that its disk works, is writable and has free space",
            ),
            OpenError::UnsupportedFormat { supported, .. } => {
                composed = format!(
                    "run the version of gantry that wrote it; if only this release has used the directory, the file is damaged: \
                     write {supported} into it"
                );
                (ErrorCode::Invalid, composed.as_str())
            }
            OpenError::InvalidNumber { expected, .. } => {
                composed =
                    format!("check the disk, and write the number into the file; this release writes {expected}");
                (ErrorCode::Internal, composed.as_str())
            }
            OpenError::Lost {
                remaining,
                is_only_voter,
                ..
            } => {
                composed = loss_remedy(*remaining, *is_only_voter);
                (ErrorCode::Internal, composed.as_str())
            }
            OpenError::Unrepaired(_) => (
                ErrorCode::Internal,
                "if the file is damaged, the previous binary repairs it when it starts: upgrade again once `gantry cluster status` shows \
                 the server as caught up",
            ),
            OpenError::Undecodable { .. } => (ErrorCode::Invalid, "run the version of gantry that wrote it"),
            OpenError::UnsupportedVersion(error) => return error.clone(),
            OpenError::NewerRocksDb { .. } => (
                ErrorCode::Invalid,
                "run the build of gantry that wrote it, or a newer one; to downgrade, remove this server from the cluster and join \
                 again with an empty data directory, or restore a backup if it is the only server",
            ),
            OpenError::Locked { .. } => (
                ErrorCode::Conflict,
                "stop the other gantry server, or give this one its own directory",
            ),
            OpenError::OtherServer { .. } => (ErrorCode::Invalid, "give every server its own directory"),
            OpenError::Corrupt { .. } | OpenError::KeysMissing { .. } => (ErrorCode::Internal, REPLACE),
            OpenError::Settings(_) => (
                ErrorCode::Invalid,
                "ensure that heartbeat < minimum election timeout < maximum election timeout",
            ),
            OpenError::Raft(_) => (ErrorCode::Internal, RESTART),
        };
        Self::new(code, "this server", error.to_string()).hint(hint)
    }
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        let (code, hint) = match &error {
            ProposeError::NoLeader { .. } => (ErrorCode::Unavailable, QUORUM),
            ProposeError::Unknown { .. } => (
                ErrorCode::Timeout,
                "check whether the change was applied before retrying",
            ),
            ProposeError::TooLarge { .. } => (ErrorCode::Invalid, "split it into smaller changes"),
            ProposeError::Deposed { .. } => (ErrorCode::Unavailable, "try again, which reaches the new leader"),
            ProposeError::Stopped { .. } => (ErrorCode::Unavailable, RESTART),
        };
        Self::new(code, "cluster", error.to_string()).hint(hint)
    }
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        let hint = match &error {
            ReadError::NoLeader { .. } => QUORUM,
            ReadError::Stopped { .. } => RESTART,
        };
        Self::new(ErrorCode::Unavailable, "cluster", error.to_string()).hint(hint)
    }
}

impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> Self {
        let (code, hint) = match &error {
            ChangeError::NoLeader { .. } => (ErrorCode::Timeout, QUORUM),
            ChangeError::NotFound(_) => (ErrorCode::NotFound, "see `gantry cluster status`"),
            ChangeError::NotVoter(_) => (ErrorCode::Invalid, "promote it first"),
            ChangeError::LastVoter(_) => (ErrorCode::Invalid, "promote another server first"),
            ChangeError::Lagging { .. } => (ErrorCode::Unavailable, "try again when it has caught up"),
            ChangeError::NoSuccessor => (ErrorCode::Unavailable, QUORUM),
            ChangeError::Rejected(_) => (ErrorCode::Conflict, "see `gantry cluster status`"),
            ChangeError::Stopped(_) => (ErrorCode::Unavailable, RESTART),
        };
        Self::new(code, "servers", error.to_string()).hint(hint)
    }
}
