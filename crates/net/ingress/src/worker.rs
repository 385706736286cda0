//! A worker thread of the ingress: its connections, upstreams and commands.
//!
//! **Invariant:** a worker acknowledges a table only after installing it. Nothing else runs on the thread in between,
//! so no later request goes to an upstream that is not in the table.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::net::{IpAddr, TcpListener as StdListener};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_env::Env;
use gantry_model::net::Ipv4Net;
use rustls::ServerConfig;
use tokio::runtime::LocalOptions;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::spawn_local;
use tokio_util::sync::CancellationToken;

use crate::access_log::AccessLog;
use crate::certificates::CertificateResolver;
use crate::connection;
use crate::limits::{ACCEPT_BACKOFF, Limits, SWEEP_INTERVAL};
use crate::listener::Listener;
use crate::routing::{Routing, TableWithStats, UpstreamKey};
use crate::upstream::Upstream;

/// State shared by all workers.
pub(crate) struct Shared {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) limits: Limits,
    pub(crate) trusted: Vec<Ipv4Net>,
    pub(crate) certificates: Arc<CertificateResolver>,
    pub(crate) tls: Arc<ServerConfig>,
    pub(crate) log: Option<AccessLog>,
    pub(crate) connections: AtomicU64,
    /// Number of connections per client address, across all workers.
    pub(crate) by_client: Mutex<HashMap<IpAddr, usize>>,
    /// The HTTPS port for redirects, unless it is 443.
    pub(crate) https_port: Option<u16>,
    pub(crate) rejected_connections: AtomicU64,
    pub(crate) unrouted: AtomicU64,
}

impl Shared {
    fn by_client(&self) -> MutexGuard<'_, HashMap<IpAddr, usize>> {
        self.by_client.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A command for a worker.
pub(crate) enum Command {
    /// Installs a routing table.
    Table(TableWithStats, oneshot::Sender<()>),
    /// Replaces the listening sockets.
    Listen {
        http: Option<Arc<StdListener>>,
        https: Option<Arc<StdListener>>,
    },
    /// Stops accepting, and replies once the open connections are done.
    Drain(oneshot::Sender<()>),
}

/// The state of one worker thread.
pub(crate) struct Worker {
    pub(crate) common: Arc<Shared>,
    pub(crate) routing: RefCell<Rc<Routing>>,
    pub(crate) clock: Rc<dyn Fn() -> u64>,
    /// Cancelled to shut connections down gracefully.
    pub(crate) closing: CancellationToken,
    upstreams: RefCell<HashMap<UpstreamKey, Rc<Upstream>>>,
    connections: Cell<usize>,
    upgraded: Cell<usize>,
    connections_max: usize,
    freed: Notify,
}

/// Runs a worker on the current thread until its command channel closes.
pub(crate) fn run(common: Arc<Shared>, connections_max: usize, commands: mpsc::Receiver<Command>) {
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())
    {
        Ok(runtime) => runtime,
        Err(error) => return tracing::error!(%error, "failed to start ingress worker"),
    };
    let env = Arc::clone(&common.env);
    let worker = Rc::new(Worker {
        common,
        routing: RefCell::default(),
        clock: Rc::new(move || env.monotonic_us()),
        closing: CancellationToken::new(),
        upstreams: RefCell::default(),
        connections: Cell::new(0),
        upgraded: Cell::new(0),
        connections_max,
        freed: Notify::new(),
    });
    runtime.block_on(worker.serve(commands));
}

impl Worker {
    async fn serve(self: Rc<Self>, mut commands: mpsc::Receiver<Command>) {
        let mut listening = CancellationToken::new();
        let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
        loop {
            let command = tokio::select! {
                command = commands.recv() => command,
                _ = sweep.tick() => {
                    self.sweep();
                    continue;
                }
            };
            match command {
                None => return,
                Some(Command::Table(table, done)) => {
                    self.set_table(table);
                    // Ignore the error if the caller has stopped waiting.
                    let _ = done.send(());
                }
                Some(Command::Listen { http, https }) => {
                    listening.cancel();
                    listening = CancellationToken::new();
                    self.listen(http, false, &listening);
                    self.listen(https, true, &listening);
                }
                Some(Command::Drain(done)) => {
                    listening.cancel();
                    self.closing.cancel();
                    let worker = Rc::clone(&self);
                    spawn_local(async move {
                        worker.drained().await;
                        let _ = done.send(());
                    });
                }
            }
        }
    }

    fn set_table(&self, table: TableWithStats) {
        let routing = Routing::new(table, &mut self.upstreams.borrow_mut());
        *self.routing.borrow_mut() = Rc::new(routing);
    }

    fn sweep(&self) {
        let now_us = (self.clock)();
        for upstream in self.upstreams.borrow().values() {
            upstream.sweep(now_us, self.common.limits.idle_timeout);
        }
    }

    /// Waits until all connections are closed, except upgraded ones.
    async fn drained(&self) {
        while self.connections.get() > self.upgraded.get() {
            self.freed.notified().await;
        }
    }

    fn listen(self: &Rc<Self>, listener: Option<Arc<StdListener>>, is_https: bool, until: &CancellationToken) {
        let Some(listener) = listener else { return };
        match Listener::share(&listener) {
            Ok(listener) => {
                let worker = Rc::clone(self);
                let until = until.clone();
                spawn_local(async move { until.run_until_cancelled(worker.accept(listener, is_https)).await });
            }
            Err(error) => tracing::error!(%error, "ingress worker failed to register the listener"),
        }
    }

    async fn accept(self: Rc<Self>, listener: Listener, is_https: bool) {
        loop {
            while self.connections.get() >= self.connections_max {
                self.freed.notified().await;
            }
            match listener.accept().await {
                Ok((stream, from)) => {
                    let Some(slot) = self.slot(from.ip()) else {
                        self.common.rejected_connections.fetch_add(1, Relaxed);
                        continue;
                    };
                    spawn_local(connection::serve(Rc::clone(&self), stream, slot, is_https));
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept ingress connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    /// Reserves a connection slot, unless the client has reached its limit.
    fn slot(self: &Rc<Self>, client: IpAddr) -> Option<Slot> {
        let client = client.to_canonical();
        let mut by_client = self.common.by_client();
        let count = by_client.entry(client).or_default();
        if *count >= self.common.limits.connections_per_client {
            return None;
        }
        *count += 1;
        drop(by_client);
        self.connections.set(self.connections.get() + 1);
        self.common.connections.fetch_add(1, Relaxed);
        Some(Slot {
            worker: Rc::clone(self),
            client,
            is_upgraded: Cell::new(false),
        })
    }
}

/// A connection slot, released on drop.
pub(crate) struct Slot {
    worker: Rc<Worker>,
    pub(crate) client: IpAddr,
    is_upgraded: Cell<bool>,
}

impl Slot {
    /// Marks the connection as upgraded, so that it carries no more requests.
    pub(crate) fn upgraded(&self) {
        if !self.is_upgraded.replace(true) {
            self.worker.upgraded.set(self.worker.upgraded.get() + 1);
            self.worker.freed.notify_waiters();
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let worker = &self.worker;
        let mut by_client = worker.common.by_client();
        if let Some(count) = by_client.get_mut(&self.client) {
            *count -= 1;
            if *count == 0 {
                by_client.remove(&self.client);
            }
        }
        drop(by_client);
        worker.connections.set(worker.connections.get().saturating_sub(1));
        if self.is_upgraded.get() {
            worker.upgraded.set(worker.upgraded.get().saturating_sub(1));
        }
        worker.common.connections.fetch_sub(1, Relaxed);
        worker.freed.notify_waiters();
    }
}
