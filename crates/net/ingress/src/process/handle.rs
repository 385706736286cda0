//! The agent's handle to the ingress process.

use std::collections::BTreeMap;
use std::path::Path;

use gantry_daemon::{Launcher, ProcessError};
use gantry_model::ServiceId;
use gantry_model::demand::Flow;

use super::NAME;
use super::wire::Request;
use crate::ingress::Config;
use crate::snapshot::SnapshotDelta;
use crate::stats::{Report, ResponseCounts};

/// A handle to a running ingress process.
#[derive(Debug)]
pub struct Handle(gantry_daemon::Handle<Config>);

impl Handle {
    /// Connects to the process that serves a control socket, regardless of which agent started it. Returns `None` if
    /// there is none.
    pub async fn find(socket: &Path) -> Option<Self> {
        gantry_daemon::Handle::find(&launcher(socket)).await.map(Self)
    }

    /// Starts a process that replaces any running one and takes over its listening sockets.
    ///
    /// # Errors
    /// Fails if the process does not start.
    pub async fn start(socket: &Path, config: Config) -> Result<Self, ProcessError> {
        let started = gantry_daemon::Handle::start(&launcher(socket), config, ()).await;
        started.map(Self)
    }

    /// Returns whether the process runs this executable with this configuration.
    #[must_use]
    pub fn is_current(&self, config: &Config) -> bool {
        self.0.is_current(config)
    }

    /// Returns the ID of the process; `None` if it is in another PID namespace.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.0.pid()
    }

    /// Waits until the process exits.
    pub async fn exited(&self) {
        self.0.exited().await;
    }

    /// Returns whether the process has exited.
    #[must_use]
    pub fn has_exited(&self) -> bool {
        self.0.has_exited()
    }

    /// Changes the configuration of the process. Returns all errors that affect serving.
    ///
    /// # Errors
    /// Fails if the process is unreachable or rejects the update.
    pub async fn apply(&self, delta: SnapshotDelta) -> Result<Vec<String>, ProcessError> {
        self.0.call(Request::Change(Box::new(delta))).await
    }

    /// Returns the metrics of the process since it started.
    ///
    /// # Errors
    /// Fails if the process is unreachable.
    pub async fn report(&self) -> Result<Report, ProcessError> {
        self.0.call(Request::Report).await
    }

    /// Returns the responses since the previous call, also if another agent made it.
    ///
    /// # Errors
    /// Fails if the process is unreachable.
    pub async fn take_responses(&self) -> Result<ResponseCounts, ProcessError> {
        self.0.call(Request::TakeResponses).await
    }

    /// Returns the flows since the previous call, also if another agent made it.
    ///
    /// # Errors
    /// Fails if the process is unreachable.
    pub async fn take_demand(&self) -> Result<BTreeMap<ServiceId, Flow>, ProcessError> {
        self.0.call(Request::TakeDemand).await
    }

    /// Completes once a request has begun to wait for a wake-up since the last call of [`Self::take_demand`]. It is cancel-safe.
    ///
    /// # Errors
    /// Fails if the process is unreachable.
    pub async fn wait_for_demand(&self) -> Result<(), ProcessError> {
        while !self.0.call::<bool>(Request::WaitForDemand).await? {}
        Ok(())
    }

    /// Requests that the process drain its connections and exit.
    ///
    /// # Errors
    /// Fails if the process is unreachable.
    pub async fn shutdown(&self) -> Result<(), ProcessError> {
        self.0.call(Request::Shutdown).await
    }
}

fn launcher(socket: &Path) -> Launcher {
    Launcher {
        name: NAME,
        arguments: &["ingress", "serve"],
        socket: socket.to_path_buf(),
    }
}
