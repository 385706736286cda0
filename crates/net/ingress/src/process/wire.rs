//! The control protocol between agent and ingress process: one request, a half-close, and one response.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::ingress::Config;
use crate::snapshot::SnapshotDelta;
use crate::stats::{Report, ResponseCounts};

/// Maximum request size. Ten thousand services with ten replicas each use a hundredth of it.
pub(super) const REQUEST_BYTES_MAX: u64 = 1 << 30;

/// The line that the process prints on standard output once it accepts requests.
pub(super) const READY: &str = "ready";

/// Identifies the build and configuration of a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The build ID of the program.
    pub build: String,
    /// The configuration that it was started with.
    pub config: Config,
}

/// The startup parameters, read from standard input.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Start {
    pub(super) identity: Identity,
    pub(super) socket: PathBuf,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Identify,
    /// Applies a delta. The response is sent once it is in effect.
    Change(Box<SnapshotDelta>),
    Report,
    TakeResponses,
    /// The response carries the listening sockets. The process exits once its connections are closed.
    HandOver,
    Shutdown,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Response {
    Identity(Box<Identity>),
    /// Carries the errors that affect serving.
    Changed(Vec<String>),
    Report(Box<Report>),
    Counts(ResponseCounts),
    ShuttingDown,
    Rejected(String),
}
