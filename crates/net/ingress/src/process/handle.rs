//! The agent's handle to the ingress process.

use std::collections::BTreeMap;
use std::path::Path;

use gantry_daemon::{Launcher, ProcessError};
use gantry_model::ServiceId;
use gantry_model::demand::Flow;
use gantry_model::trial::Evidence;

use super::NAME;
use super::predecessors::Predecessors;
use super::wire::Request;
use crate::ingress::Config;
use crate::recent::TakenRequests;
use crate::snapshot::SnapshotDelta;
use crate::stats::Report;

/// A handle to a running ingress process, and to those that it has replaced.
#[derive(Debug)]
pub struct Handle {
    process: gantry_daemon::Handle<Config>,
    predecessors: Predecessors,
}

impl Handle {
    /// Connects to the process that serves a control socket, regardless of which agent started it. Returns `None` if
    /// there is none.
    pub async fn find(socket: &Path) -> Option<Self> {
        let process = gantry_daemon::Handle::find(&launcher(socket)).await?;
        let predecessors = Predecessors::of(launcher(socket)).ok()?;
        Some(Self { process, predecessors })
    }

    /// Starts a process that replaces any running one and takes over its listening sockets.
    ///
    /// # Errors
    /// Fails if the process does not start.
    pub async fn start(socket: &Path, config: Config) -> Result<Self, ProcessError> {
        let predecessors = Predecessors::with_current(launcher(socket)).map_err(|error| ProcessError::Start {
            name: NAME,
            detail: format!("failed to link the control socket {}: {error}", socket.display()),
        })?;
        let process = gantry_daemon::Handle::start(&launcher(socket), config, ()).await?;
        Ok(Self { process, predecessors })
    }

    /// Returns whether the process runs this executable with this configuration.
    #[must_use]
    pub fn is_current(&self, config: &Config) -> bool {
        self.process.is_current(config)
    }

    /// Returns the ID of the process; `None` if it is in another PID namespace.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.process.pid()
    }

    /// Waits until the process exits.
    pub async fn exited(&self) {
        self.process.exited().await;
    }

    /// Returns whether the process has exited.
    #[must_use]
    pub fn has_exited(&self) -> bool {
        self.process.has_exited()
    }

    /// Changes the configuration of the process. Returns all errors that affect serving.
    ///
    /// # Errors
    /// Fails if the process is unreachable or rejects the update.
    pub async fn apply(&self, delta: SnapshotDelta) -> Result<Vec<String>, ProcessError> {
        let change = Request::Change(Box::new(delta));
        let problems = self.process.call(&change).await;
        self.predecessors.apply(&change).await;
        problems
    }

    /// Returns whether a replaced process has missed an update.
    #[must_use]
    pub fn needs_resync(&self) -> bool {
        self.predecessors.needs_resync()
    }

    /// Sends the whole configuration to the replaced processes that have missed an update and respond again.
    pub async fn resync(&self, full: SnapshotDelta) {
        self.predecessors.resync(&Request::Change(Box::new(full))).await;
    }

    /// Returns the metrics of the process since it started.
    ///
    /// # Errors
    /// Fails if the process is unreachable.
    pub async fn report(&self) -> Result<Report, ProcessError> {
        self.process.call(Request::Report).await
    }

    /// Returns the requests since the previous call, also if another agent made it.
    ///
    /// # Errors
    /// Fails if the process is unreachable.
    pub async fn take_requests(&self) -> Result<TakenRequests, ProcessError> {
        self.process.call(Request::TakeRequests).await
    }

    /// Returns the flows since the previous call, also if another agent made it.
    ///
    /// # Errors
    /// Fails if the process is unreachable.
    pub async fn take_demand(&self) -> Result<BTreeMap<ServiceId, Flow>, ProcessError> {
        let mut flows: BTreeMap<ServiceId, Flow> = self.process.call(Request::TakeDemand).await?;
        self.predecessors.add_demand(&mut flows).await;
        Ok(flows)
    }

    /// Returns the evidence of trials since the previous call. Replaced processes are not asked, since any sample will do.
    ///
    /// # Errors
    /// Fails if the process is unreachable.
    pub async fn take_evidence(&self) -> Result<BTreeMap<ServiceId, Vec<Evidence>>, ProcessError> {
        self.process.call(Request::TakeEvidence).await
    }

    /// Completes once a request has begun to wait for a wake-up since the last call of [`Self::take_demand`]. It is cancel-safe.
    ///
    /// # Errors
    /// Fails if the process is unreachable.
    pub async fn wait_for_demand(&self) -> Result<(), ProcessError> {
        tokio::select! {
            result = self.wait_for_own_demand() => result,
            () = self.predecessors.wait_for_demand() => Ok(()),
        }
    }

    async fn wait_for_own_demand(&self) -> Result<(), ProcessError> {
        while !self.process.call::<bool>(Request::WaitForDemand).await? {}
        Ok(())
    }

    /// Makes the process stop listening and exit once it has drained. Until then, each call updates the endpoints and ports of its
    /// backends, and nothing else. The same applies to the replaced processes.
    ///
    /// # Errors
    /// Fails if the process is unreachable or rejects the update.
    pub async fn exclude(&self, delta: SnapshotDelta) -> Result<(), ProcessError> {
        let request = Request::Exclude(Box::new(delta));
        // This comes first, because it removes the processes that have finished, and an idle process exits as soon as it is excluded.
        self.predecessors.apply(&request).await;
        if !self.predecessors.is_empty()
            && let Err(error) = self.process.call::<()>(Request::Linger).await
        {
            tracing::info!(%error, "the previous ingress processes may get no more endpoints");
        }
        self.process.call::<Vec<String>>(request).await.map(drop)
    }

    /// Like [`Self::resync`], for the backends of an excluded node.
    pub async fn resync_excluded(&self, full: SnapshotDelta) {
        self.predecessors.resync(&Request::Exclude(Box::new(full))).await;
    }

    /// Returns whether any agent has called [`Self::exclude`]. Such a process never listens again.
    ///
    /// # Errors
    /// Fails if the process is unreachable.
    pub async fn is_excluded(&self) -> Result<bool, ProcessError> {
        self.process.call(Request::IsExcluded).await
    }

    /// Requests that the process drain its connections and exit.
    ///
    /// # Errors
    /// Fails if the process is unreachable.
    pub async fn shutdown(&self) -> Result<(), ProcessError> {
        self.predecessors.stop_all().await;
        self.process.call(Request::Shutdown).await
    }
}

fn launcher(socket: &Path) -> Launcher {
    Launcher {
        name: NAME,
        arguments: &["ingress", "serve"],
        socket: socket.to_path_buf(),
    }
}
