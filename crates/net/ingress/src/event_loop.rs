//! The loop of a worker thread, which carries out commands and accepts connections.
//!
//! **Invariant:** a worker acknowledges a table only after installing it. Nothing else runs on the thread in between,
//! so no later request goes to an upstream that is not in the table.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use tokio::net::UdpSocket;
use tokio::runtime::LocalOptions;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;

use crate::connection::{self, Arrival};
use crate::context::Shared;
use crate::limits::{ACCEPT_BACKOFF, SWEEP_INTERVAL};
use crate::listener::Listener;
use crate::port::{Entrance, Mode};
use crate::sockets::{Binding, SocketId};
use crate::table::Table;
use crate::udp;
use crate::worker::Worker;

/// A command for a worker.
pub(crate) enum Command {
    /// Installs a routing table and its listening sockets.
    Apply(Box<Table>, Arc<BTreeMap<SocketId, Binding>>, oneshot::Sender<()>),
    /// Stops accepting, and replies once the open connections are done.
    Drain(oneshot::Sender<()>),
}

/// A worker's position among all workers.
#[derive(Clone, Copy)]
pub(crate) struct Position {
    pub(crate) index: usize,
    pub(crate) count: usize,
}

/// Runs a worker on the current thread until its command channel closes.
pub(crate) fn run(common: Arc<Shared>, position: Position, commands: mpsc::Receiver<Command>) {
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())
    {
        Ok(runtime) => runtime,
        Err(error) => return tracing::error!(%error, "failed to start ingress worker"),
    };
    let event_loop = EventLoop {
        worker: Rc::new(Worker::new(common, position.count)),
        position,
        entrances: BTreeMap::new(),
    };
    runtime.block_on(event_loop.serve(commands));
}

struct EventLoop {
    worker: Rc<Worker>,
    position: Position,
    entrances: BTreeMap<SocketId, (Arc<socket2::Socket>, Rc<Entrance>)>,
}

impl EventLoop {
    async fn serve(mut self, mut commands: mpsc::Receiver<Command>) {
        let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
        loop {
            let command = tokio::select! {
                command = commands.recv() => command,
                _ = sweep.tick() => {
                    self.worker.sweep();
                    continue;
                }
            };
            match command {
                None => return,
                Some(Command::Apply(table, bindings, done)) => {
                    self.worker.routing.set_table(*table);
                    self.set_bindings(&bindings);
                    // Ignore the error if the caller has stopped waiting.
                    let _ = done.send(());
                }
                Some(Command::Drain(done)) => {
                    self.worker.closing.cancel();
                    self.entrances.clear();
                    let worker = Rc::clone(&self.worker);
                    spawn_local(async move {
                        worker.slots.drained().await;
                        let _ = done.send(());
                    });
                }
            }
        }
    }

    /// Updates the entrances of the sockets that remain, and closes and opens the others.
    fn set_bindings(&mut self, bindings: &BTreeMap<SocketId, Binding>) {
        self.entrances.retain(|id, (socket, entrance)| {
            let mode = entrance.port().mode;
            let is_same = |binding: &&Binding| Arc::ptr_eq(&binding.socket, socket) && binding.port.mode == mode;
            match bindings.get(id).filter(is_same) {
                Some(binding) => *entrance.port.borrow_mut() = Arc::clone(&binding.port),
                None => entrance.closing.cancel(),
            }
            !entrance.closing.is_cancelled()
        });
        for (id, binding) in bindings {
            if self.entrances.contains_key(id) {
                continue;
            }
            match self.open(binding) {
                Ok(entrance) => {
                    self.entrances.insert(*id, (Arc::clone(&binding.socket), entrance));
                }
                Err(error) => tracing::error!(%error, "ingress worker failed to register the listener"),
            }
        }
        let udp_listeners = bindings.values().filter(|binding| binding.port.mode == Mode::Udp);
        let sessions = self.worker.common.limits.udp_sessions;
        self.worker
            .udp_sessions_max
            .set(sessions / udp_listeners.count().max(1));
    }

    fn open(&self, binding: &Binding) -> io::Result<Rc<Entrance>> {
        let worker = Rc::clone(&self.worker);
        let entrance = Rc::new(Entrance {
            port: Arc::clone(&binding.port).into(),
            closing: worker.closing.child_token(),
        });
        if binding.port.mode != Mode::Udp {
            let accepting = accept(worker, Listener::share(&binding.socket)?, Rc::clone(&entrance));
            spawn_local(entrance.closing.clone().run_until_cancelled_owned(accepting));
        } else if usize::from(binding.port.number) % self.position.count == self.position.index {
            let socket = UdpSocket::from_std(binding.socket.try_clone()?.into())?;
            spawn_local(udp::serve(worker, socket, Rc::clone(&entrance)));
        }
        Ok(entrance)
    }
}

async fn accept(worker: Rc<Worker>, listener: Listener, entrance: Rc<Entrance>) {
    loop {
        worker.slots.available().await;
        match listener.accept().await {
            Ok((stream, from)) => {
                let slot = worker.slots.reserve();
                let arrival = Arrival {
                    stream,
                    peer: from.ip(),
                    entrance: Rc::clone(&entrance),
                    slot: Rc::clone(&slot),
                };
                let task = spawn_local(connection::serve(Rc::clone(&worker), arrival));
                slot.start(task.abort_handle());
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept ingress connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}
