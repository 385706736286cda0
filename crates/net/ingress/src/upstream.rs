//! A worker's state for one replica and port: idle connections, in-flight requests and availability.
//!
//! **Invariant:** a retired upstream receives no requests. A connection that was being established when it was retired
//! is closed unused.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use gantry_dialer::{Dialer, Refusal, Scheme, Target};
use gantry_model::spec::UpstreamProtocol;
use gantry_model::{DurationMs, ReplicaId};
use hyper::client::conn::http2;
use hyper::rt::Executor;
use hyper_util::rt::{TokioIo, TokioTimer};
use socket2::SockRef;
use tokio::net::TcpStream;

use crate::backend_tls::BackendTls;
use crate::demand::{Outcome, Queue};
use crate::http1::{Connection, ResponseBody};
use crate::limits::{HANDSHAKE_TIMEOUT, SEND_BUFFER_BYTES, TCP_KEEPALIVE};
use crate::load::ReplicaLoad;
use crate::request_body::ClientBody;
use crate::transport::Stream;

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
    Refused(#[source] io::Error),
    #[error("{0}")]
    Forbidden(Refusal),
    #[error("failed to connect to the external name")]
    External(#[source] gantry_dialer::ConnectError),
    #[error("TLS handshake failed: {0}")]
    Tls(io::Error),
    #[error("HTTP/2 handshake failed")]
    Handshake(#[source] hyper::Error),
}

/// A replica and its listen address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Address {
    pub(crate) replica: ReplicaId,
    pub(crate) address: SocketAddr,
}

/// The connection pool and status of one backend.
pub(crate) struct Upstream {
    pub(crate) address: Address,
    pub(crate) protocol: UpstreamProtocol,
    pub(crate) load: Arc<ReplicaLoad>,
    /// Set while the frontend has a demand policy.
    queue: RefCell<Option<Arc<Queue>>>,
    tls: Option<Arc<BackendTls>>,
    /// Replaces the address of the backend.
    external: RefCell<Option<(Target, Dialer)>>,
    idle: RefCell<Vec<Idle>>,
    shared: RefCell<Option<Http2>>,
    /// The number of leases, and of those among them that are no demand.
    in_flight: Cell<u32>,
    exempt: Cell<u32>,
    is_retired: Cell<bool>,
    cooldown_until_us: Cell<u64>,
}

struct Idle {
    connection: Connection,
    /// The earliest time at which the replica may have started its own idle timer.
    since_us: u64,
    /// The idle timeout of the rule that has used it last.
    timeout: Option<DurationMs>,
}

impl Upstream {
    pub(crate) fn new(
        address: Address,
        protocol: UpstreamProtocol,
        tls: Option<Arc<BackendTls>>,
        load: Arc<ReplicaLoad>,
    ) -> Self {
        Self {
            address,
            protocol,
            load,
            queue: RefCell::default(),
            tls,
            external: RefCell::default(),
            idle: RefCell::default(),
            shared: RefCell::default(),
            in_flight: Cell::new(0),
            exempt: Cell::new(0),
            is_retired: Cell::new(false),
            cooldown_until_us: Cell::new(0),
        }
    }

    /// Makes new connections go to a host outside the cluster, as far as `dialer` allows.
    pub(crate) fn set_external(&self, name: &str, dialer: Dialer) {
        let target = Target::new(Scheme::Other, name, self.address.address.port());
        *self.external.borrow_mut() = Some((target, dialer));
    }

    /// Sets the queue that counts the leases. The open ones move too, so that a stream keeps awake a service that has just got a policy.
    pub(crate) fn set_queue(&self, queue: Option<Arc<Queue>>) {
        let requests = self.in_flight.get() - self.exempt.get();
        let mut own = self.queue.borrow_mut();
        match (&*own, &queue) {
            (None, Some(new)) if requests > 0 => new.add_active(requests),
            (Some(old), None) => old.remove_active(requests),
            (None | Some(_), Some(_)) | (None, None) => {}
        }
        *own = queue;
    }

    pub(crate) const fn replica(&self) -> ReplicaId {
        self.address.replica
    }

    /// Returns the scheme of requests to the replica.
    pub(crate) const fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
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
        self.load.fail_until(us);
    }

    /// Takes the most recently used idle connection, if it has been idle for at most `age_max`.
    pub(crate) fn take_idle(&self, now_us: u64, age_max: Duration) -> Option<Connection> {
        let oldest = now_us.saturating_sub(micros(age_max));
        let taken = self.idle.borrow_mut().pop_if(|idle| idle.since_us >= oldest);
        taken.map(|idle| idle.connection)
    }

    /// Drops the connections that have timed out or were closed by the replica. At most `long_idle_left` outlast the default timeout.
    pub(crate) fn sweep(&self, now_us: u64, default_timeout: Duration, long_idle_left: &mut usize) {
        self.idle.borrow_mut().retain(|idle| {
            let age = Duration::from_micros(now_us.saturating_sub(idle.since_us));
            let is_long = age > default_timeout;
            let is_kept = age <= idle.timeout.map_or(default_timeout, DurationMs::to_std)
                && (!is_long || *long_idle_left > 0)
                && idle.connection.is_reusable();
            *long_idle_left -= usize::from(is_kept && is_long);
            is_kept
        });
    }

    fn release(&self, released: Idle, idle_max: usize) {
        let mut idle = self.idle.borrow_mut();
        if !self.is_retired() && idle.len() < idle_max && released.timeout != Some(DurationMs::ZERO) {
            let older = idle.iter().rposition(|other| other.since_us <= released.since_us);
            idle.insert(older.map_or(0, |index| index + 1), released);
        }
    }

    /// Opens a new connection.
    pub(crate) async fn connect(&self, within: Duration) -> Result<Connection, ConnectError> {
        self.open(within, Some(b"http/1.1")).await.map(Connection::new)
    }

    /// Returns the shared HTTP/2 connection, establishing it if necessary.
    pub(crate) async fn connect_shared(&self, within: Duration) -> Result<Http2, ConnectError> {
        if let Some(sender) = self.shared.borrow().as_ref().filter(|sender| !sender.is_closed()) {
            return Ok(sender.clone());
        }
        let (reader, writer) = self.open(within, Some(b"h2")).await?.split();
        let handshake = http2::Builder::new(LocalExecutor)
            .timer(TokioTimer::new())
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(4 * WINDOW_BYTES)
            .handshake(TokioIo::new(tokio::io::join(reader, writer)))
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

    /// Opens a new connection, with TLS if the backend has it, offering the protocol `alpn`.
    pub(crate) async fn open(&self, within: Duration, alpn: Option<&[u8]>) -> Result<Stream, ConnectError> {
        let stream = self.open_tcp(within).await?;
        let Some(tls) = &self.tls else {
            return Ok(Stream::Tcp(stream));
        };
        let handshake = Box::pin(tls.connect(stream, self.address.address.ip(), alpn));
        let secured = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
        let secured = secured.map_err(|_| ConnectError::TimedOut)?;
        Ok(Stream::Tls(Box::new(secured.map_err(ConnectError::Tls)?)))
    }

    /// Opens a non-blocking socket that exchanges datagrams only with the replica.
    pub(crate) fn open_udp(&self) -> io::Result<UdpSocket> {
        if self.external.borrow().is_some() {
            return Err(io::Error::other("UDP cannot be forwarded to an external name"));
        }
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.set_nonblocking(true)?;
        socket.connect(self.address.address)?;
        Ok(socket)
    }

    /// Opens a new connection without TLS.
    pub(crate) async fn open_tcp(&self, within: Duration) -> Result<TcpStream, ConnectError> {
        let external = self.external.borrow().clone();
        let connecting = async {
            let Some((target, dialer)) = external else {
                return TcpStream::connect(self.address.address)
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
    /// When the head of the response has arrived.
    responded_us: u64,
    idle_timeout: Option<DurationMs>,
    idle_max: usize,
    outcome: Outcome,
}

impl Lease {
    /// Takes over a request that has been added to the upstream's load and queue.
    pub(crate) fn new(upstream: Rc<Upstream>, idle_max: usize, is_demand: bool) -> Self {
        upstream.in_flight.set(upstream.in_flight.get() + 1);
        upstream.exempt.set(upstream.exempt.get() + u32::from(!is_demand));
        Self {
            upstream,
            responded_us: 0,
            idle_timeout: None,
            idle_max,
            outcome: if is_demand {
                Outcome::Incomplete
            } else {
                Outcome::Exempt
            },
        }
    }

    pub(crate) const fn upstream(&self) -> &Rc<Upstream> {
        &self.upstream
    }

    pub(crate) fn replica(&self) -> ReplicaId {
        self.upstream.replica()
    }

    /// Notes the arrival of the response's head, from which the connection's idle time counts. The replica may have written the whole
    /// response by then, however long the client takes to read it.
    pub(crate) fn responded(mut self, now_us: u64, idle_timeout: Option<DurationMs>) -> Self {
        self.responded_us = now_us;
        self.idle_timeout = idle_timeout;
        self
    }

    /// Notes that the replica has answered to the end.
    pub(crate) fn complete(&mut self) {
        if self.outcome == Outcome::Incomplete {
            self.outcome = Outcome::Completed;
        }
    }

    /// Completes the request, and returns its connection to the pool if it is reusable.
    pub(crate) fn finish(mut self, body: ResponseBody) {
        self.complete();
        if let Some(connection) = body.into_connection() {
            let idle = Idle {
                connection,
                since_us: self.responded_us,
                timeout: self.idle_timeout,
            };
            self.upstream.release(idle, self.idle_max);
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let upstream = &self.upstream;
        upstream.in_flight.set(upstream.in_flight.get() - 1);
        let is_exempt = self.outcome == Outcome::Exempt;
        upstream.exempt.set(upstream.exempt.get() - u32::from(is_exempt));
        match &*upstream.queue.borrow() {
            Some(queue) => queue.end(&upstream.load, self.outcome),
            None => upstream.load.end(),
        }
    }
}
