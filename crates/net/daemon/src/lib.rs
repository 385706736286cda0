//! Runs a network server as a separate process, so that it keeps serving when the agent exits.
//!
//! ```text
//!   agent ── Handle ══ Unix socket ══ Control ── Service
//!   if the agent's build or configuration differs, a new process takes over the listening sockets
//!   and the old one drains its connections
//! ```
//!
//! **Invariant:** the listening sockets stay open during a handover, so clients wait in their queues.
//!
//! **Invariant:** each control connection carries one request. A connection without a request serves to detect the exit
//! of the process.
//!
//! Out of scope: what the processes serve (`gantry-ingress`, `gantry-datapath`), and when they run (the agent).

mod control;
mod handle;
mod wire;

use std::io;
use std::path::PathBuf;

pub use control::{Control, Service, report_start_failure};
pub use handle::{Handle, Launcher};
pub use wire::Rejection;

/// An error in starting or controlling a process.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    /// The process did not start.
    #[error("failed to start the {name} process: {detail}")]
    Start {
        /// What the process serves.
        name: &'static str,
        /// Details of the failure.
        detail: String,
    },
    /// The process did not respond.
    #[error("failed to reach the {name} process at {path}")]
    Unreachable {
        /// What the process serves.
        name: &'static str,
        /// The control socket.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The process returned an error.
    #[error("the {name} process returned an error: {reason}")]
    Rejected {
        /// What the process serves.
        name: &'static str,
        /// Its error.
        reason: Rejection,
    },
}
