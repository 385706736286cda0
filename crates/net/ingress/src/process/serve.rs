//! The ingress process: an ingress controlled by the local agent.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use gantry_daemon::{Control, ProcessError, Service};
use gantry_env::Env;
use gantry_model::object::INGRESS_DRAIN_PERIOD;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use super::NAME;
use super::exclusion::keeping_rules;
use super::wire::{Request, Response};
use crate::certificates::Certificates;
use crate::ingress::{Config, Ingress, IngressError};
use crate::limits::BUFFERING_DRAIN_TIMEOUT;
use crate::snapshot::{IngressSnapshot, SnapshotDelta};
use crate::table::Table;
use crate::with_source;

/// How long a process keeps its routes once they are no longer updated. Only a client that ignores the
/// shutdown of its HTTP/2 connection starts a request later.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(60);
const _: () = assert!(BUFFERING_DRAIN_TIMEOUT.as_secs() < ROUTING_TIMEOUT.as_secs());

/// How long the requests of an excluded node may wait for endpoints. Its rules are frozen, so they must not stay in use for ever.
/// This is the largest valid `queue.timeout`, so it ends no wait that began before the exclusion.
const EXCLUSION_TIMEOUT: Duration = Duration::from_secs(600);

/// How long an excluded process with gateways still listens. Other nodes forward new connections to it until they have
/// applied the exclusion too, which takes milliseconds unless an agent is restarting.
const GATEWAY_CLOSE_DELAY: Duration = Duration::from_secs(10);
const _: () = assert!(GATEWAY_CLOSE_DELAY.as_secs() + EXCLUSION_TIMEOUT.as_secs() < INGRESS_DRAIN_PERIOD.0 / 1000);

/// Interval between checks for remaining connections.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long a poll for demand stays open. The agent gives up on a call after 10 s.
const DEMAND_POLL_TIMEOUT: Duration = Duration::from_secs(8);

/// The size beyond which the log of the process starts again. Clients can cause lines in it, and the runtime directory is memory.
const LOG_BYTES_MAX: i64 = 4 << 20;
/// Interval between checks of that size.
const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Runs the process until the agent stops it or another process replaces it. The configuration is read from standard
/// input. `confine` is called before the process starts a thread or accepts a client, and may take away everything but the right to
/// bind ports and to read the files for names and CA certificates.
///
/// # Errors
/// Fails if the ingress cannot start.
pub async fn run(env: Arc<dyn Env>, confine: fn() -> std::io::Result<()>) -> Result<(), ProcessError> {
    let failed = |detail: String| ProcessError::Start { name: NAME, detail };
    let (control, config, ()) = Control::from_stdin::<Config, ()>().map_err(|error| failed(error.to_string()))?;
    let ingress = Ingress::new(config, env).map_err(|error| failed(with_source(&error)))?;
    ingress.adopt(control.take_over());
    let server = Arc::new(Server {
        ingress,
        certificates: Mutex::default(),
        shutdown: CancellationToken::new(),
        stopped: CancellationToken::new(),
        excluded: CancellationToken::new(),
        has_frozen_rules: watch::Sender::new(false),
        must_linger: AtomicBool::new(false),
    });
    tokio::spawn(limit_log());
    let drained = CancellationToken::new();
    tokio::spawn(Arc::clone(&server).finish_requests(drained.clone()));
    let served = control
        .serve_until(Arc::clone(&server), confine, &server.shutdown, &drained)
        .await;
    served.map_err(|error| failed(error.to_string()))?;
    server.drain().await;
    Ok(())
}

/// Empties standard error, which the agent has opened for appending, whenever it is too large.
async fn limit_log() {
    loop {
        tokio::time::sleep(LOG_CHECK_INTERVAL).await;
        if nix::sys::stat::fstat(std::io::stderr()).is_ok_and(|log| log.st_size > LOG_BYTES_MAX)
            && let Err(error) = nix::unistd::ftruncate(std::io::stderr(), 0)
        {
            tracing::warn!(%error, "failed to empty the log");
        }
    }
}

struct Server {
    ingress: Ingress,
    /// Locked while a delta is applied.
    certificates: Mutex<Certificates>,
    /// Cancelled when the process is replaced or stopped.
    shutdown: CancellationToken,
    /// Cancelled when the agent stops the process.
    stopped: CancellationToken,
    /// Cancelled when the node is excluded from the ingress. Unlike after `shutdown`, a restarted agent still adopts the process.
    excluded: CancellationToken,
    /// Whether the last update was a [`Request::Exclude`]. A replaced process gets the current rules once the node is included again.
    has_frozen_rules: watch::Sender<bool>,
    /// See [`Request::Linger`].
    must_linger: AtomicBool,
}

impl Service for Server {
    type Request = Request;
    type Response = Response;
    type Error = IngressError;

    async fn call(&self, request: Request) -> Result<Response, IngressError> {
        match request {
            Request::Change(change) => {
                self.has_frozen_rules.send_replace(false);
                self.apply_delta(|_| *change).await
            }
            Request::Exclude(change) => {
                // An agent whose call has timed out must not take this for a process that still listens.
                self.excluded.cancel();
                self.has_frozen_rules.send_replace(true);
                self.apply_delta(|snapshot| keeping_rules(snapshot, *change)).await
            }
            Request::IsExcluded => Ok(Response::IsExcluded(self.excluded.is_cancelled())),
            Request::Linger => {
                self.must_linger.store(true, Relaxed);
                Ok(Response::Lingering)
            }
            Request::Flush => {
                drop(self.certificates.lock().await);
                Ok(Response::Flushed)
            }
            Request::Report => Ok(Response::Report(Box::new(self.ingress.report()))),
            Request::TakeRequests => Ok(Response::Counts(self.ingress.take_requests())),
            Request::TakeDemand => Ok(Response::Demand(self.ingress.take_demand())),
            Request::TakeEvidence => Ok(Response::Evidence(self.ingress.take_evidence())),
            Request::WaitForDemand => {
                let waited = tokio::time::timeout(DEMAND_POLL_TIMEOUT, self.ingress.wait_for_demand()).await;
                Ok(Response::NeedsWakeUp(waited.is_ok()))
            }
            Request::Shutdown => {
                self.stopped.cancel();
                self.shutdown.cancel();
                Ok(Response::ShuttingDown)
            }
        }
    }

    fn sockets(&self) -> Vec<OwnedFd> {
        self.ingress.sockets()
    }
}

impl Server {
    async fn apply_delta(
        &self,
        change: impl FnOnce(&IngressSnapshot) -> SnapshotDelta + Send,
    ) -> Result<Response, IngressError> {
        let mut current = self.certificates.lock().await;
        let change = change(self.ingress.table().snapshot());
        let table = self.ingress.table().updated(change);
        let (certificates, mut problems) = current.updated(table.snapshot());
        current.clone_from(&certificates);
        self.ingress.apply(table, certificates).await?;
        problems.extend(self.ingress.problems());
        Ok(Response::Changed(problems))
    }

    /// After the shutdown or the exclusion, cancels `drained` once no request needs the routes any more, or they have expired.
    async fn finish_requests(self: Arc<Self>, drained: CancellationToken) {
        self.shutdown.run_until_cancelled(self.excluded.cancelled()).await;
        if !self.ingress.table().snapshot().gateways.is_empty() {
            self.shutdown
                .run_until_cancelled(tokio::time::sleep(GATEWAY_CLOSE_DELAY))
                .await;
        }
        let predecessors_expired = tokio::time::sleep(EXCLUSION_TIMEOUT + ROUTING_TIMEOUT);
        tokio::select! {
            () = self.ingress.drain(Duration::MAX) => {}
            () = self.expire_routes() => {}
        }
        // The agent calls an excluded process until the process exits, is replaced or is stopped.
        self.shutdown.run_until_cancelled(self.drain()).await;
        if self.must_linger.load(Relaxed) {
            self.shutdown.run_until_cancelled(predecessors_expired).await;
        }
        drained.cancel();
    }

    /// Completes [`ROUTING_TIMEOUT`] after the agent has stopped the process, or the exclusion has timed out. An agent that is absent may
    /// return at any time.
    async fn expire_routes(&self) {
        self.stopped.run_until_cancelled(self.exclusion_timed_out()).await;
        self.ingress.end_updates();
        tokio::time::sleep(ROUTING_TIMEOUT).await;
    }

    /// Completes once the rules have been frozen for [`EXCLUSION_TIMEOUT`] without interruption.
    async fn exclusion_timed_out(&self) {
        loop {
            self.wait_for_rules(|is_frozen| *is_frozen).await;
            let included = self.wait_for_rules(|is_frozen| !*is_frozen);
            if tokio::time::timeout(EXCLUSION_TIMEOUT, included).await.is_err() {
                return;
            }
        }
    }

    async fn wait_for_rules(&self, condition: fn(&bool) -> bool) {
        let mut has_frozen_rules = self.has_frozen_rules.subscribe();
        // This cannot fail, because `self` has the sender.
        let _ = has_frozen_rules.wait_for(condition).await;
    }

    /// Waits until the last connection has closed. There is no deadline, because streams may last for days.
    async fn drain(&self) {
        self.ingress.end_updates();
        let mut certificates = self.certificates.lock().await;
        *certificates = Certificates::default();
        if let Err(error) = self.ingress.apply(Table::default(), Certificates::default()).await {
            tracing::warn!(%error, "failed to remove the routes");
            return;
        }
        drop(certificates);
        while self.ingress.connections() > 0 {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }
}
