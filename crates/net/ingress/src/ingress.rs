//! The ingress handle: applies routing tables, reports metrics, and drains on shutdown.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use gantry_env::Env;
use gantry_model::ServiceId;
use gantry_model::demand::Flow;
use gantry_model::net::Cidr;
use gantry_model::spec::Protocol;
use gantry_model::trial::Evidence;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::access_log::AccessLog;
use crate::budget::Account;
use crate::certificates::Certificates;
use crate::context::Shared;
use crate::demand::Demand;
use crate::event_loop::{self, Command, Position};
use crate::evidence::Trials;
use crate::limits::{Limits, WORKERS_MAX};
use crate::protection::ProtectionState;
use crate::recent::TakenRequests;
use crate::server_tls::ClientPolicy;
use crate::sockets::{self, SocketId, Sockets};
use crate::spool::Spool;
use crate::stats::Report;
use crate::table::Table;

/// Capacity of a worker's command queue.
const COMMAND_QUEUE_LEN: usize = 16;

/// Configuration of an ingress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    /// HTTP listen address, bound while there are rules. `None` disables HTTP.
    pub http: Option<SocketAddr>,
    /// HTTPS listen address, bound while a rule has a certificate. `None` disables HTTPS.
    pub https: Option<SocketAddr>,
    /// Number of worker threads. 0 means one per core, up to 8.
    pub workers: usize,
    /// Path of the access log.
    pub access_log: Option<PathBuf>,
    /// The directory on whose disk request bodies are buffered, instead of that for temporary files.
    #[serde(default)]
    pub spool_dir: Option<PathBuf>,
    /// Networks of trusted proxies, whose forwarding headers are accepted.
    pub trusted: Vec<Cidr>,
    /// Networks of load balancers, whose connections must start with a PROXY protocol header.
    #[serde(default)]
    pub proxy_protocol: Vec<Cidr>,
    /// The protocols besides WebSocket to which a connection may be upgraded, such as `SPDY/3.1`.
    #[serde(default)]
    pub upgrades: Vec<String>,
    /// Resource limits and timeouts.
    pub limits: Limits,
}

/// An error in starting or updating an ingress.
#[derive(Debug, thiserror::Error)]
pub enum IngressError {
    /// The access log could not be opened.
    #[error("failed to open the access log {path}")]
    AccessLog {
        /// The log file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A worker thread could not be spawned.
    #[error("failed to start a worker")]
    Worker(#[source] io::Error),
    /// A worker has exited.
    #[error("a worker has exited")]
    WorkerExited,
}

/// A node's HTTP ingress.
pub struct Ingress {
    config: Config,
    common: Arc<Shared>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    workers: Vec<mpsc::Sender<Command>>,
    sockets: Sockets,
    table: Table,
    problems: Vec<String>,
    is_draining: bool,
}

impl Ingress {
    /// Creates an idle ingress. Threads and sockets are created with the first rule.
    ///
    /// # Errors
    /// Fails if the access log cannot be opened.
    pub fn new(config: Config, env: Arc<dyn Env>) -> Result<Self, IngressError> {
        let log = match &config.access_log {
            None => None,
            Some(path) => Some(AccessLog::open(path).map_err(|source| IngressError::AccessLog {
                path: path.clone(),
                source,
            })?),
        };
        let spool_dir = config.spool_dir.clone().unwrap_or_else(std::env::temp_dir);
        let common = Arc::new(Shared {
            demand: Arc::new(Demand::new(Arc::clone(&env))),
            trials: Arc::new(Trials::new(Arc::clone(&env))),
            env,
            limits: config.limits.clone(),
            trusted: config.trusted.clone(),
            proxy_protocol: config.proxy_protocol.clone(),
            upgrades: config.upgrades.clone(),
            any_client: ClientPolicy::new(None),
            protection: ProtectionState::default(),
            updates_ended: CancellationToken::new(),
            log,
            spool: Arc::new(Spool::open(&spool_dir, &config.limits)),
            connections: 0.into(),
            requests: Account::default(),
            unrouted_requests: Account::default(),
            by_client: Mutex::default(),
            https_port: config
                .https
                .map(|address| address.port())
                .filter(|port| ![0, 443].contains(port)),
            rejected_connections: 0.into(),
            unrouted: 0.into(),
        });
        let state = State {
            table: Table::with_expression_bytes(config.limits.expression_bytes),
            ..State::default()
        };
        Ok(Self {
            config,
            common,
            state: Mutex::new(state),
        })
    }

    /// Adopts a predecessor's listening sockets, which are used instead of new ones when the first table needs their
    /// addresses. Until then, clients wait in the accept queues.
    pub fn adopt(&self, sockets: Vec<OwnedFd>) {
        self.state().sockets.adopt(sockets);
    }

    /// Returns the listening sockets for a successor.
    #[must_use]
    pub fn sockets(&self) -> Vec<OwnedFd> {
        self.state().sockets.duplicates()
    }

    /// Returns the current table.
    #[must_use]
    pub fn table(&self) -> Table {
        self.state().table.clone()
    }

    /// Applies a routing table. After this returns, no worker sends a request to a replica that is not in it. Addresses
    /// that cannot be bound are listed in the report and retried with the next table.
    ///
    /// # Errors
    /// Fails if a worker has exited or cannot be started.
    pub async fn apply(&self, mut table: Table, certificates: Certificates) -> Result<(), IngressError> {
        let mut waiting = Vec::new();
        {
            let mut state = self.state();
            table.generation = state.table.generation + 1;
            state.table = table.clone();
            if state.workers.is_empty() {
                if state.table.is_empty() {
                    return Ok(());
                }
                state.workers = self.start()?;
            }
            self.listen(&mut state, &Arc::new(certificates));
            for worker in &state.workers {
                let (done, applied) = oneshot::channel();
                waiting.push(applied);
                let command = Command::Apply(Box::new(state.table.clone()), Arc::clone(&state.sockets.open), done);
                worker.try_send(command).map_err(|_| IngressError::WorkerExited)?;
            }
        }
        for applied in waiting {
            applied.await.map_err(|_| IngressError::WorkerExited)?;
        }
        for rule in table.replaced() {
            rule.retire(&self.common.requests);
        }
        Ok(())
    }

    /// Opens and closes sockets as the table requires. A host program's port is not bound, but stays open if it is.
    fn listen(&self, state: &mut State, certificates: &Arc<Certificates>) {
        state.problems.clear();
        if state.is_draining {
            return;
        }
        let defaults = [self.config.http, self.config.https];
        let wanted = sockets::wanted(&state.table, certificates, defaults, &mut state.problems);
        let host_ports = &state.table.snapshot().host_ports;
        let failures = state.sockets.update(wanted, |port| host_ports.contains(&port));
        state.problems.extend(failures);
    }

    fn start(&self) -> Result<Vec<mpsc::Sender<Command>>, IngressError> {
        if let Some(log) = &self.common.log {
            log.start().map_err(IngressError::Worker)?;
        }
        self.common.spool.start().map_err(IngressError::Worker)?;
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let count = if self.config.workers == 0 {
            cores.min(WORKERS_MAX)
        } else {
            self.config.workers
        };
        let start = |index| {
            let (commands, received) = mpsc::channel(COMMAND_QUEUE_LEN);
            let common = Arc::clone(&self.common);
            let thread = std::thread::Builder::new().name(format!("ingress-{index}"));
            thread
                .spawn(move || event_loop::run(common, Position { index, count }, received))
                .map_err(IngressError::Worker)?;
            Ok(commands)
        };
        (0..count).map(start).collect()
    }

    /// Returns the current errors of the listeners and the rules.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let state = self.state();
        [state.problems.clone(), state.table.problems()].concat()
    }

    /// Returns the number of open connections and UDP sessions.
    #[must_use]
    pub fn connections(&self) -> u64 {
        self.common.connections.load(Relaxed)
    }

    /// Returns the local address that receives the traffic for a port of a gateway.
    #[must_use]
    pub fn gateway_socket(&self, gateway: ServiceId, protocol: Protocol, port: u16) -> Option<SocketAddr> {
        let id = SocketId::Gateway(gateway, protocol, port);
        self.state().sockets.local_address(id)
    }

    /// Returns the metrics since startup and the current errors.
    #[must_use]
    pub fn report(&self) -> Report {
        let address = |id| {
            self.state()
                .sockets
                .local_address(id)
                .map(|address| address.to_string())
        };
        Report {
            node: String::new(),
            http: address(SocketId::Http),
            https: address(SocketId::Https),
            problems: self.problems(),
            connections: self.connections(),
            rejected_connections: self.common.rejected_connections.load(Relaxed),
            unrouted: self.common.unrouted.load(Relaxed),
            log_lines_lost: self.common.log.as_ref().map_or(0, AccessLog::lost),
            routes: self.table().reports(),
        }
    }

    /// Returns the requests since the previous call. Unlike a report, it is empty while there is no traffic.
    #[must_use]
    pub fn take_requests(&self) -> TakenRequests {
        self.table().take_requests()
    }

    /// Returns the evidence since the previous call, of the services that are on trial.
    #[must_use]
    pub fn take_evidence(&self) -> BTreeMap<ServiceId, Vec<Evidence>> {
        self.common.trials.take()
    }

    /// Returns the flows since the previous call, of the frontends that have a demand policy and are not idle.
    #[must_use]
    pub fn take_demand(&self) -> BTreeMap<ServiceId, Flow> {
        let mut flows = self.common.demand.take();
        let state = self.state();
        let frontends = &state.table.snapshot().frontends;
        flows.retain(|id, _| frontends.get(id).is_some_and(|frontend| frontend.demand.is_some()));
        flows
    }

    /// Completes once a request has begun to wait for a wake-up since the last call of [`Self::take_demand`].
    pub async fn wait_for_demand(&self) {
        self.common.demand.wake_up_requested().await;
    }

    /// Announces that no further table will come, which fails the requests that wait for one.
    pub fn end_updates(&self) {
        self.common.updates_ended.cancel();
    }

    /// Stops accepting connections and waits until in-flight requests complete or the timeout expires.
    pub async fn drain(&self, within: Duration) {
        let workers = {
            let mut state = self.state();
            state.is_draining = true;
            state.sockets = Sockets::default();
            state.workers.clone()
        };
        let mut waiting = Vec::new();
        for worker in workers {
            let (done, drained) = oneshot::channel();
            if worker.send(Command::Drain(done)).await.is_ok() {
                waiting.push(drained);
            }
        }
        let all = async {
            for drained in waiting {
                // A worker that has exited has no requests in flight.
                let _ = drained.await;
            }
        };
        if tokio::time::timeout(within, all).await.is_err() {
            let connections = self.connections();
            tracing::info!(connections, "the draining ingress still has requests in flight");
        }
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
