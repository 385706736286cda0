//! The ingress process: an ingress controlled by the local agent.

use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use gantry_daemon::{Control, ProcessError, Service};
use gantry_env::Env;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::NAME;
use super::wire::{Request, Response};
use crate::certificates::Certificates;
use crate::ingress::{Config, Ingress};
use crate::snapshot::{IngressSnapshot, SnapshotDelta};
use crate::table::Table;
use crate::with_source;

/// How long a process keeps its routes, which are no longer updated, after handing over its sockets. Only a client that ignores the
/// shutdown of its HTTP/2 connection starts a request later.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between checks for remaining connections.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs the process until the agent stops it or another process replaces it. The configuration is read from standard
/// input.
///
/// # Errors
/// Fails if the ingress cannot start.
pub async fn run(env: Arc<dyn Env>) -> Result<(), ProcessError> {
    let failed = |detail: String| ProcessError::Start { name: NAME, detail };
    let (control, config, ()) = Control::from_stdin::<Config, ()>().map_err(|error| failed(error.to_string()))?;
    let ingress = Ingress::new(config, env).map_err(|error| failed(with_source(&error)))?;
    ingress.adopt(control.take_over().into_iter().map(TcpListener::from).collect());
    let server = Arc::new(Server {
        ingress,
        snapshot: Mutex::default(),
        shutdown: CancellationToken::new(),
    });
    let served = control.serve(Arc::clone(&server), &server.shutdown).await;
    served.map_err(|error| failed(error.to_string()))?;
    server.drain().await;
    Ok(())
}

struct Server {
    ingress: Ingress,
    snapshot: Mutex<IngressSnapshot>,
    shutdown: CancellationToken,
}

impl Service for Server {
    type Request = Request;
    type Response = Response;

    async fn call(&self, request: Request) -> Result<Response, String> {
        match request {
            Request::Change(change) => self.apply_delta(*change).await,
            Request::Report => Ok(Response::Report(Box::new(self.ingress.report()))),
            Request::TakeResponses => Ok(Response::Counts(self.ingress.take_responses())),
            Request::Shutdown => {
                self.shutdown.cancel();
                Ok(Response::ShuttingDown)
            }
        }
    }

    fn sockets(&self) -> Vec<OwnedFd> {
        self.ingress.sockets().into_iter().map(OwnedFd::from).collect()
    }
}

impl Server {
    async fn apply_delta(&self, change: SnapshotDelta) -> Result<Response, String> {
        let mut snapshot = self.snapshot.lock().await;
        snapshot.apply(change);
        self.ingress.avoid_ports(snapshot.host_ports.clone());
        let (certificates, mut problems) = snapshot.certificates();
        match self.ingress.apply(snapshot.table(), certificates).await {
            Ok(()) => {
                problems.extend(self.ingress.report().problems);
                Ok(Response::Changed(problems))
            }
            Err(error) => Err(with_source(&error)),
        }
    }

    /// Waits until the last connection has closed. There is no deadline, because streams may last for days.
    async fn drain(&self) {
        self.ingress.drain(ROUTING_TIMEOUT).await;
        if let Err(error) = self.ingress.apply(Table::default(), Certificates::default()).await {
            tracing::warn!(%error, "failed to remove the routes");
            return;
        }
        while self.ingress.report().connections > 0 {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }
}
