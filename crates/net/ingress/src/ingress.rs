//! The ingress handle: applies routing tables, reports metrics, and drains on shutdown.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use gantry_env::Env;
use gantry_model::net::Ipv4Net;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use crate::access_log::AccessLog;
use crate::certificates::{self, CertificateResolver, Certificates};
use crate::context::Shared;
use crate::event_loop::{self, Command};
use crate::limits::{Limits, WORKERS_MAX};
use crate::listener;
use crate::routing::TableWithStats;
use crate::stats::{Report, ResponseCounts, RouteStats};
use crate::table::{Route, Table};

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
    /// Networks of trusted proxies, whose forwarding headers are accepted.
    pub trusted: Vec<Ipv4Net>,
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
    /// TLS could not be configured.
    #[error("failed to configure TLS")]
    Tls(#[source] rustls::Error),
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
    http: Option<(SocketAddr, Arc<TcpListener>)>,
    https: Option<(SocketAddr, Arc<TcpListener>)>,
    current: TableWithStats,
    problems: Vec<String>,
    is_draining: bool,
    /// Sockets inherited from a predecessor that are not in use yet.
    adopted: Vec<TcpListener>,
    /// Ports of host programs, which are not bound.
    avoided: BTreeSet<u16>,
}

impl Ingress {
    /// Creates an idle ingress. Threads and sockets are created with the first rule.
    ///
    /// # Errors
    /// Fails if the access log cannot be opened.
    pub fn new(config: Config, env: Arc<dyn Env>) -> Result<Self, IngressError> {
        let certificates = Arc::new(CertificateResolver::default());
        let tls = certificates::tls_config(Arc::clone(&certificates)).map_err(IngressError::Tls)?;
        let log = match &config.access_log {
            None => None,
            Some(path) => Some(AccessLog::open(path).map_err(|source| IngressError::AccessLog {
                path: path.clone(),
                source,
            })?),
        };
        let common = Arc::new(Shared {
            env,
            limits: config.limits.clone(),
            trusted: config.trusted.clone(),
            certificates,
            tls: Arc::new(tls),
            log,
            connections: 0.into(),
            by_client: Mutex::default(),
            https_port: config
                .https
                .map(|address| address.port())
                .filter(|port| ![0, 443].contains(port)),
            rejected_connections: 0.into(),
            unrouted: 0.into(),
        });
        Ok(Self {
            config,
            common,
            state: Mutex::default(),
        })
    }

    /// Adopts a predecessor's listening sockets, which are used instead of new ones when the first table needs their
    /// addresses. Until then, clients wait in the accept queues.
    pub fn adopt(&self, sockets: Vec<TcpListener>) {
        self.state().adopted = sockets;
    }

    /// Sets the ports that the next [`apply`](Self::apply) must not bind. Sockets that are already open stay open.
    pub fn avoid_ports(&self, ports: BTreeSet<u16>) {
        self.state().avoided = ports;
    }

    /// Returns the listening sockets for a successor.
    #[must_use]
    pub fn sockets(&self) -> Vec<TcpListener> {
        let state = self.state();
        let open = [&state.http, &state.https].into_iter().flatten();
        open.filter_map(|(_, socket)| socket.try_clone().ok()).collect()
    }

    /// Applies a routing table. After this returns, no worker sends a request to a replica that is not in it. Addresses
    /// that cannot be bound are listed in the report and retried with the next table.
    ///
    /// # Errors
    /// Fails if a worker has exited or cannot be started.
    pub async fn apply(&self, table: Table, certificates: Certificates) -> Result<(), IngressError> {
        let mut waiting = Vec::new();
        let commands = {
            let mut state = self.state();
            if table.routes().is_empty() && state.workers.is_empty() {
                return Ok(());
            }
            self.common.certificates.0.store(Arc::new(certificates));
            state.set_table(table);
            if state.workers.is_empty() {
                state.workers = self.start()?;
            }
            for worker in &state.workers {
                let (done, applied) = oneshot::channel();
                waiting.push(applied);
                worker
                    .try_send(Command::Table(state.current.clone(), done))
                    .map_err(|_| IngressError::WorkerExited)?;
            }
            self.listen(&mut state)
        };
        for applied in waiting {
            applied.await.map_err(|_| IngressError::WorkerExited)?;
        }
        for (worker, command) in commands {
            worker.send(command).await.map_err(|_| IngressError::WorkerExited)?;
        }
        Ok(())
    }

    /// Opens and closes sockets as the table requires, and returns the commands to send to the workers.
    fn listen(&self, state: &mut State) -> Vec<(mpsc::Sender<Command>, Command)> {
        let has_routes = !state.current.table.routes().is_empty() && !state.is_draining;
        let has_tls = has_routes && state.current.table.has_tls();
        state.problems.clear();
        let before = (state.http.is_some(), state.https.is_some());
        let wanted = [
            (self.config.http.filter(|_| has_routes), &mut state.http),
            (self.config.https.filter(|_| has_tls), &mut state.https),
        ];
        for (address, listening) in wanted {
            match address {
                None => *listening = None,
                Some(_) if listening.is_some() => {}
                Some(address) => {
                    let bind = || match state.avoided.contains(&address.port()) {
                        true => Err(io::Error::new(io::ErrorKind::AddrInUse, "in use by a host program")),
                        false => listener::bind(address),
                    };
                    match listener::adopt(&mut state.adopted, address).map_or_else(bind, Ok) {
                        Ok(socket) => *listening = Some((socket.local_addr().unwrap_or(address), Arc::new(socket))),
                        Err(error) => {
                            tracing::warn!(%error, %address, "failed to bind ingress listener");
                            state.problems.push(format!("failed to listen on {address}: {error}"));
                        }
                    }
                }
            }
        }
        if has_routes {
            state.adopted.clear();
        }
        if before == (state.http.is_some(), state.https.is_some()) {
            return Vec::new();
        }
        let socket = |listening: &Option<(SocketAddr, Arc<TcpListener>)>| {
            listening.as_ref().map(|(_, socket)| Arc::clone(socket))
        };
        let workers = state.workers.iter().map(|worker| {
            let command = Command::Listen {
                http: socket(&state.http),
                https: socket(&state.https),
            };
            (worker.clone(), command)
        });
        workers.collect()
    }

    fn start(&self) -> Result<Vec<mpsc::Sender<Command>>, IngressError> {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let count = if self.config.workers == 0 {
            cores.min(WORKERS_MAX)
        } else {
            self.config.workers
        };
        let connections_per_worker = self.common.limits.connections.div_ceil(count);
        let start = |index| {
            let (commands, received) = mpsc::channel(COMMAND_QUEUE_LEN);
            let common = Arc::clone(&self.common);
            let thread = std::thread::Builder::new().name(format!("ingress-{index}"));
            thread
                .spawn(move || event_loop::run(common, connections_per_worker, received))
                .map_err(IngressError::Worker)?;
            Ok(commands)
        };
        (0..count).map(start).collect()
    }

    /// Returns the metrics since startup and the current errors.
    #[must_use]
    pub fn report(&self) -> Report {
        let state = self.state();
        let address = |listening: &Option<(SocketAddr, Arc<TcpListener>)>| {
            listening.as_ref().map(|(address, _)| address.to_string())
        };
        let routes = state.routes().map(|(route, stats)| {
            stats.report(&route.service, &route.rule.host, &route.rule.path, route.backends.len())
        });
        Report {
            node: String::new(),
            http: address(&state.http),
            https: address(&state.https),
            problems: state.problems.clone(),
            connections: self.common.connections.load(Relaxed),
            rejected_connections: self.common.rejected_connections.load(Relaxed),
            unrouted: self.common.unrouted.load(Relaxed),
            log_lines_lost: self.common.log.as_ref().map_or(0, AccessLog::lost),
            routes: routes.collect(),
        }
    }

    /// Returns the responses since the previous call. Unlike a report, it is empty while there is no traffic.
    #[must_use]
    pub fn take_responses(&self) -> ResponseCounts {
        let mut counts = ResponseCounts::new();
        for (route, stats) in self.state().routes() {
            stats.take_responses(&route.service, &mut counts);
        }
        counts
    }

    /// Stops accepting connections and waits until in-flight requests complete or the timeout expires.
    pub async fn drain(&self, within: Duration) {
        let workers = {
            let mut state = self.state();
            state.is_draining = true;
            state.http = None;
            state.https = None;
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
            let connections = self.common.connections.load(Relaxed);
            tracing::info!(connections, "the draining ingress still has requests in flight");
        }
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn routes(&self) -> impl Iterator<Item = (&Route, &Arc<RouteStats>)> {
        self.current.table.routes().iter().zip(self.current.stats.iter())
    }

    /// Installs a table, keeping the counters of routes that remain.
    fn set_table(&mut self, table: Table) {
        let key = |route: &Route| (route.service.clone(), route.rule.host.clone(), route.rule.path.clone());
        let known = self.routes().map(|(route, stats)| (key(route), Arc::clone(stats)));
        let mut known: HashMap<_, _> = known.collect();
        let routes = table.routes().iter();
        let stats = routes.map(|route| Arc::clone(known.entry(key(route)).or_default()));
        self.current.stats = Arc::new(stats.collect());
        self.current.table = Arc::new(table);
    }
}
