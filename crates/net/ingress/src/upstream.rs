//! A worker's state for one replica and port: idle connections, in-flight requests and availability.
//!
//! **Invariant:** a retired upstream receives no requests. A connection that was being established when it was retired
//! is closed unused.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use gantry_dialer::{Dialer, Refusal, Scheme, Target};
use gantry_model::ReplicaId;
use gantry_model::spec::UpstreamProtocol;
use hyper::client::conn::http2;
use hyper::rt::Executor;
use hyper_util::rt::{TokioIo, TokioTimer};
use socket2::SockRef;
use tokio::net::TcpStream;

use crate::http1::{Connection, ResponseBody};
use crate::limits::TCP_KEEPALIVE;
use crate::request_body::ClientBody;
use crate::table::Backend;

/// A multiplexed HTTP/2 request sender.
pub(crate) type Http2 = http2::SendRequest<ClientBody>;

/// HTTP/2 flow control window of a stream.
const WINDOW_BYTES: u32 = 1 << 20;

/// An executor that runs futures on the current thread.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocalExecutor;

impl<F: Future + 'static> Executor<F> for LocalExecutor {
    fn execute(&self, future: F) {
        tokio::task::spawn_local(async move {
            future.await;
        });
    }
}

/// An error in connecting to a replica.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("connection timed out")]
    TimedOut,
    #[error("failed to connect")]
    Refused(#[source] std::io::Error),
    #[error("{0}")]
    Forbidden(Refusal),
    #[error("failed to connect to the external name")]
    External(#[source] gantry_dialer::ConnectError),
    #[error("HTTP/2 handshake failed")]
    Handshake(#[source] hyper::Error),
}

/// The connection pool and status of one backend.
pub(crate) struct Upstream {
    pub(crate) backend: Backend,
    pub(crate) protocol: UpstreamProtocol,
    /// Replaces the address of the backend.
    external: RefCell<Option<(Target, Dialer)>>,
    idle: RefCell<Vec<Idle>>,
    shared: RefCell<Option<Http2>>,
    in_flight: Cell<u32>,
    is_retired: Cell<bool>,
    cooldown_until_us: Cell<u64>,
}

struct Idle {
    connection: Connection,
    since_us: u64,
}

impl Upstream {
    pub(crate) fn new(backend: Backend, protocol: UpstreamProtocol) -> Self {
        Self {
            backend,
            protocol,
            external: RefCell::default(),
            idle: RefCell::default(),
            shared: RefCell::default(),
            in_flight: Cell::new(0),
            is_retired: Cell::new(false),
            cooldown_until_us: Cell::new(0),
        }
    }

    /// Makes new connections go to a host outside the cluster, as far as `dialer` allows.
    pub(crate) fn set_external(&self, name: &str, dialer: Dialer) {
        let target = Target::new(Scheme::Other, name, self.backend.address.port());
        *self.external.borrow_mut() = Some((target, dialer));
    }

    pub(crate) const fn replica(&self) -> ReplicaId {
        self.backend.replica
    }

    pub(crate) const fn in_flight(&self) -> u32 {
        self.in_flight.get()
    }

    pub(crate) const fn is_retired(&self) -> bool {
        self.is_retired.get()
    }

    /// Retires an upstream that was removed from the table: it gets no new requests, and its idle connections are
    /// closed.
    pub(crate) fn retire(&self) {
        self.is_retired.set(true);
        self.idle.borrow_mut().clear();
        self.shared.borrow_mut().take();
    }

    pub(crate) const fn is_cooling_down(&self, now_us: u64) -> bool {
        self.cooldown_until_us.get() > now_us
    }

    pub(crate) fn cool_down_until(&self, us: u64) {
        self.cooldown_until_us.set(us);
    }

    /// Takes the most recently used idle connection, if it has been idle for at most `age_max`.
    pub(crate) fn take_idle(&self, now_us: u64, age_max: Duration) -> Option<Connection> {
        let oldest = now_us.saturating_sub(micros(age_max));
        let taken = self.idle.borrow_mut().pop_if(|idle| idle.since_us >= oldest);
        taken.map(|idle| idle.connection)
    }

    /// Drops connections that have been idle for longer than `age_max` or were closed by the replica.
    pub(crate) fn sweep(&self, now_us: u64, age_max: Duration) {
        let oldest = now_us.saturating_sub(micros(age_max));
        self.idle
            .borrow_mut()
            .retain(|idle| idle.since_us >= oldest && idle.connection.is_reusable());
    }

    fn release(&self, connection: Connection, now_us: u64, idle_max: usize) {
        let mut idle = self.idle.borrow_mut();
        if !self.is_retired() && idle.len() < idle_max {
            idle.push(Idle {
                connection,
                since_us: now_us,
            });
        }
    }

    /// Opens a new connection.
    pub(crate) async fn connect(&self, within: Duration) -> Result<Connection, ConnectError> {
        self.open(within).await.map(Connection::new)
    }

    /// Returns the shared HTTP/2 connection, establishing it if necessary.
    pub(crate) async fn connect_shared(&self, within: Duration) -> Result<Http2, ConnectError> {
        if let Some(sender) = self.shared.borrow().as_ref().filter(|sender| !sender.is_closed()) {
            return Ok(sender.clone());
        }
        let stream = self.open(within).await?;
        let handshake = http2::Builder::new(LocalExecutor)
            .timer(TokioTimer::new())
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(4 * WINDOW_BYTES)
            .handshake(TokioIo::new(stream))
            .await;
        let (sender, connection) = handshake.map_err(ConnectError::Handshake)?;
        tokio::task::spawn_local(async move {
            let _ = connection.await;
        });
        if !self.is_retired() {
            *self.shared.borrow_mut() = Some(sender.clone());
        }
        Ok(sender)
    }

    async fn open(&self, within: Duration) -> Result<TcpStream, ConnectError> {
        let external = self.external.borrow().clone();
        let connecting = async {
            let Some((target, dialer)) = external else {
                return TcpStream::connect(self.backend.address)
                    .await
                    .map_err(ConnectError::Refused);
            };
            Box::pin(dialer.connect(&target)).await.map_err(|error| match error {
                gantry_dialer::ConnectError::Refused(refusal) => ConnectError::Forbidden(refusal),
                error => ConnectError::External(error),
            })
        };
        let stream = match tokio::time::timeout(within, connecting).await {
            Err(_) => return Err(ConnectError::TimedOut),
            Ok(connected) => connected?,
        };
        stream.set_nodelay(true).map_err(ConnectError::Refused)?;
        SockRef::from(&stream)
            .set_tcp_keepalive(&TCP_KEEPALIVE)
            .map_err(ConnectError::Refused)?;
        Ok(stream)
    }
}

pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// An in-flight request on an upstream.
pub(crate) struct Lease {
    upstream: Rc<Upstream>,
    clock: Rc<dyn Fn() -> u64>,
    idle_max: usize,
}

impl Lease {
    pub(crate) fn new(upstream: Rc<Upstream>, clock: Rc<dyn Fn() -> u64>, idle_max: usize) -> Self {
        upstream.in_flight.set(upstream.in_flight.get() + 1);
        Self {
            upstream,
            clock,
            idle_max,
        }
    }

    pub(crate) fn replica(&self) -> ReplicaId {
        self.upstream.replica()
    }

    /// Completes the request, and returns its connection to the pool if it is reusable.
    pub(crate) fn finish(self, body: ResponseBody) {
        if let Some(connection) = body.into_connection() {
            self.upstream.release(connection, (self.clock)(), self.idle_max);
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.upstream
            .in_flight
            .set(self.upstream.in_flight.get().saturating_sub(1));
    }
}
