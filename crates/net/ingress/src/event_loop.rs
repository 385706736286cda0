//! The loop of a worker thread, which carries out commands and accepts connections.
//!
//! **Invariant:** a worker acknowledges a table only after installing it. Nothing else runs on the thread in between,
//! so no later request goes to an upstream that is not in the table.

use std::net::TcpListener as StdListener;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use tokio::runtime::LocalOptions;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;
use tokio_util::sync::CancellationToken;

use crate::connection;
use crate::context::Shared;
use crate::limits::{ACCEPT_BACKOFF, SWEEP_INTERVAL};
use crate::listener::Listener;
use crate::routing::TableWithStats;
use crate::worker::Worker;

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

/// Runs a worker on the current thread until its command channel closes.
pub(crate) fn run(common: Arc<Shared>, connections_max: usize, commands: mpsc::Receiver<Command>) {
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())
    {
        Ok(runtime) => runtime,
        Err(error) => return tracing::error!(%error, "failed to start ingress worker"),
    };
    let worker = Rc::new(Worker::new(common, connections_max));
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
                        worker.slots.drained().await;
                        let _ = done.send(());
                    });
                }
            }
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
            self.slots.available().await;
            match listener.accept().await {
                Ok((stream, from)) => {
                    let Some(slot) = self.slots.reserve(from.ip()) else {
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
}
