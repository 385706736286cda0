//! The listener: accepts, authenticates, serves and retires connections.
//!
//! Members and the CLI use HTTP/2; browsers, registry and Kubernetes clients may use HTTP/1.1. Both get the same routes, the same
//! [`Caller`] and the same connection lifecycle.

use std::convert::Infallible;
use std::fmt::Display;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_env::{Env, System};
use gantry_model::object::Role;
use gantry_pki::Peer;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::socket::{Backlog, listen};
use rustls::server::{Accepted, Acceptor};
use tokio::io::AsyncBufReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{OwnedSemaphorePermit, broadcast};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tower::ServiceExt;

use crate::connection_table::{ConnectionTable, Slot};
use crate::http::DockerNode;
use crate::limiter::{Accounts, Connection, Executor, Limiter, Share, anonymous_account};
use crate::limits::{
    CLOSING_GRACE, CONNECTION_AGE_MAX, CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX, HANDSHAKE_PERMIT_MAX,
    HANDSHAKE_TIMEOUT, HANDSHAKES_MAX, HEADER_TIMEOUT, KEEPALIVE_TIMEOUT, PENDING_HANDSHAKES_BASE,
    PENDING_HANDSHAKES_MAX, RELAY_CONNECTION_WINDOW_BYTES, RELAY_STREAM_WINDOW_BYTES, REPLACED_GRACE, REVOKED_AGE_MAX,
    REVOKED_GRACE, SERVER_KEEPALIVE_INTERVAL, SMALL_BUFFER_BYTES, SMALL_STREAMS_MAX, SMALL_TLS_BUFFER_BYTES,
    STREAM_WINDOW_BYTES, STREAMS_MAX, WINDOWS_PER_CONNECTION,
};
use crate::liveness::{enable_keepalive, enable_slow_keepalive};
use crate::paced::PacedStream;
use crate::reverse_tunnel::ReverseTunnel;
use crate::tls::{ALPN_AGENT, ALPN_HTTP2, ALPN_TUNNEL};
use crate::wake_gate::when_woken;
use crate::{AgentRuntime, Caller, Channels, Credentials, tunnel_client};

/// Delay after a failed accept, which usually means that file descriptors are exhausted until others are closed.
pub(crate) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

type Transport = Either<TcpStream, ReverseTunnel>;

/// How the listener of a server differs from that of an agent.
#[derive(Default)]
pub struct ServeOptions {
    /// Runs agents' calls, and the tasks that they spawn.
    pub agent_runtime: Option<AgentRuntime>,
    /// The routes authenticate every gRPC call themselves, so they also receive those of anonymous and revoked callers.
    pub has_access_layer: bool,
    /// The plain HTTP paths; see [`crate::http`].
    pub paths: axum::Router,
    /// Serves the requests that have a [`DockerNode`].
    pub docker: Option<axum::Router>,
    /// Without them, every caller but a member or an admin is limited by its address.
    pub accounts: Option<Box<dyn Accounts>>,
    /// A second listener, under the same limits.
    pub pods: Option<PodListener>,
    /// The addresses of the servers that ask this agent for a [reverse tunnel](crate::reverse_tunnel), which is served like a socket.
    pub tunnel_requests: Option<broadcast::Receiver<String>>,
}

/// The listener that pods may connect to: the Kubernetes API of a server, or the kubelet's paths of an agent.
pub struct PodListener {
    /// The socket.
    pub listener: TcpListener,
    /// All that it serves, whatever the request's protocol or credential. They are plain HTTP paths.
    pub paths: axum::Router,
}

#[derive(Clone)]
struct Shared {
    has_access_layer: bool,
    credentials: Credentials,
    /// gRPC and the registry; `None` on the listener for pods.
    router: Option<axum::Router>,
    paths: axum::Router,
    docker: Option<axum::Router>,
    /// Starts a graceful shutdown: no new calls, but running calls may finish.
    shutdown: CancellationToken,
    /// Aborts all remaining calls.
    abort: CancellationToken,
    connections: TaskTracker,
    agent_runtime: Option<Arc<AgentRuntime>>,
    limiter: Arc<Limiter>,
    handshaking: ConnectionTable,
}

impl Shared {
    /// Accepts connections until shutdown.
    async fn accept_all(&self, listener: TcpListener) {
        // A client that finds the default backlog of 128 full only retries after a whole second.
        #[cfg(target_os = "linux")]
        let backlog = Backlog::MAXALLOWABLE;
        #[cfg(not(target_os = "linux"))]
        let backlog = Backlog::MAXCONN;
        if let Err(error) = listen(&listener, backlog) {
            tracing::debug!(%error, "failed to increase the listen backlog");
        }
        let handshakes_max = pending_handshakes_max();
        let kind = if self.router.is_some() { "client" } else { "pod" };
        while let Some((stream, remote)) = self.shutdown.run_until_cancelled(accept(&listener)).await {
            let capacity = handshakes_max.min(PENDING_HANDSHAKES_BASE * self.limiter.scale());
            let account = anonymous_account(kind, remote.ip());
            let slot = self.handshaking.insert(account, capacity, CancellationToken::new());
            let evicted = slot.evicted.clone();
            let receiving = receive(Either::Left(stream), remote, slot, self.clone());
            self.spawn(&Handle::current(), evicted, receiving);
        }
    }

    /// Opens the requested tunnels until shutdown.
    async fn accept_tunnels(&self, requests: Option<broadcast::Receiver<String>>) {
        let Some(mut requests) = requests else { return };
        let channels = Channels::new(self.credentials.clone());
        // The client's address is unknown.
        let remote = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        while let Some(request) = self.shutdown.run_until_cancelled(requests.recv()).await {
            let server = match request {
                Ok(server) => server,
                Err(RecvError::Lagged(_)) => continue,
                Err(RecvError::Closed) => return,
            };
            let account = anonymous_account("reverse tunnel", remote.ip());
            let slot = self
                .handshaking
                .insert(account, PENDING_HANDSHAKES_BASE, CancellationToken::new());
            let evicted = slot.evicted.clone();
            let channels = channels.clone();
            let shared = self.clone();
            self.spawn(&Handle::current(), evicted, async move {
                let offered = tunnel_client::offer(&channels, &server).await;
                let tunnel = offered.inspect_err(|error| tracing::debug!(%error, "failed to open a reverse tunnel"));
                receive(Either::Right(tunnel.ok()?), remote, slot, shared).await
            });
        }
    }

    /// Passes a request to its router, unless the caller is rejected.
    fn route(&self, caller: &Caller, request: Request<Body>) -> BoxFuture<'static, Response> {
        let revocations = self.credentials.revocations();
        let docker = request.extensions().get::<DockerNode>().and(self.docker.as_ref());
        let api = self.router.as_ref().filter(|_| !crate::http::is_plain(&request));
        let (router, rejection) = match api.filter(|_| docker.is_none()) {
            Some(router) => (
                router,
                caller.rejection(request.uri().path(), revocations, self.has_access_layer),
            ),
            None => (docker.unwrap_or(&self.paths), caller.plain_rejection(revocations)),
        };
        match rejection {
            Some(rejection) => std::future::ready(rejection).boxed(),
            None => call(router, request),
        }
    }

    fn spawn(
        &self,
        runtime: &Handle,
        evicted: CancellationToken,
        work: impl Future<Output = Option<()>> + Send + 'static,
    ) {
        // Boxed, because a wrapper holds its future twice and there is one future per node.
        let work = work.boxed();
        let abort = self.abort.clone();
        let serving = async move {
            tokio::select! {
                biased;
                _ = when_woken(Box::pin(abort.run_until_cancelled(evicted.cancelled()))) => {}
                _ = work => {}
            }
        };
        self.connections.spawn_on(serving, runtime);
    }
}

/// Passes a request to a router.
pub(crate) fn call(router: &axum::Router, request: Request<Body>) -> BoxFuture<'static, Response> {
    let routed = router.clone().oneshot(request);
    routed
        .map(|result| result.unwrap_or_else(|never| match never {}))
        .boxed()
}

/// Serves the routes until shutdown, then gives running calls a short time to finish.
///
/// Each request carries a [`Caller`] in its extensions. Endless streams should end themselves at shutdown; otherwise
/// they are aborted.
pub async fn serve(listener: TcpListener, credentials: Credentials, routes: Routes, shutdown: CancellationToken) {
    serve_with_options(listener, credentials, routes, ServeOptions::default(), shutdown).await;
}

/// Like [`serve`], with options.
pub async fn serve_with_options(
    listener: TcpListener,
    credentials: Credentials,
    routes: Routes,
    options: ServeOptions,
    shutdown: CancellationToken,
) {
    let connections = TaskTracker::new();
    let revocations = credentials.revocations().clone();
    let limiter = Limiter::new(options.accounts, revocations, pending_handshakes_max() / 2);
    let shared = Shared {
        connections: connections.clone(),
        agent_runtime: options.agent_runtime.map(Arc::new),
        has_access_layer: options.has_access_layer,
        limiter: Arc::new(limiter),
        handshaking: ConnectionTable::default(),
        credentials,
        router: Some(routes.prepare().into_axum_router()),
        paths: options.paths,
        docker: options.docker,
        shutdown,
        abort: CancellationToken::new(),
    };
    let pods = options.pods;
    let accepting_pods = async {
        let Some(PodListener { listener, paths }) = pods else {
            return;
        };
        let for_pods = Shared {
            router: None,
            docker: None,
            paths,
            agent_runtime: None,
            ..shared.clone()
        };
        for_pods.accept_all(listener).await;
    };
    let maintaining = shared.shutdown.run_until_cancelled(shared.limiter.maintain());
    let accepting_tunnels = shared.accept_tunnels(options.tunnel_requests);
    tokio::join!(
        shared.accept_all(listener),
        accepting_pods,
        accepting_tunnels,
        maintaining
    );
    connections.close();
    tokio::select! {
        () = connections.wait() => {}
        () = crate::systemd::wait_for_calls() => {
            tracing::debug!(connections = connections.len(), "aborting connections");
            shared.abort.cancel();
            connections.wait().await;
        }
    }
}

/// The connections of all three tables use at most two thirds of the file descriptors. The rest is reserved for members, admins and the log.
fn pending_handshakes_max() -> usize {
    let share = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft / 3);
    usize::try_from(share)
        .unwrap_or(usize::MAX)
        .clamp(HANDSHAKES_MAX, PENDING_HANDSHAKES_MAX)
}

async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Reads the ClientHello and continues the handshake on the appropriate runtime. Returns `None` if the handshake fails.
async fn receive(stream: Transport, remote: SocketAddr, slot: Slot, shared: Shared) -> Option<()> {
    let first = async {
        if let Either::Left(socket) = &stream {
            socket.set_nodelay(true)?;
        }
        LazyConfigAcceptor::new(Acceptor::default(), stream).await
    };
    let started = handshake(remote, first).await?;
    // Otherwise the connection inside a tunnel would outlast the agent's machine until its next ping.
    if let Either::Left(socket) = &started.io
        && is_offered(&started, ALPN_TUNNEL)
    {
        enable_keepalive(socket).ok()?;
    }
    let is_agent = is_offered(&started, ALPN_AGENT);
    let Some(agent_runtime) = shared.agent_runtime.as_ref().filter(|_| is_agent) else {
        return Box::pin(connection(Box::new(started), remote, (slot, None), shared)).await;
    };
    // A socket is registered with one runtime's reactor, so it must be re-registered with the other.
    let accepted = Box::new(started.accepted);
    let Either::Left(socket) = started.io else { return None };
    let socket = socket.into_std().ok()?;
    let task_shared = shared.clone();
    let permits = agent_runtime.acquire_handshake_permits(slot.handshakes.clone()).await?;
    shared.spawn(agent_runtime.handle(), slot.evicted.clone(), async move {
        let stream = Either::Left(TcpStream::from_std(socket).ok()?);
        let started = resume_handshake(accepted, stream);
        connection(started, remote, (slot, Some(permits)), task_shared).await
    });
    Some(())
}

/// Frees the box, which a future that only moved its content out would keep for as long as the connection.
fn resume_handshake(accepted: Box<Accepted>, stream: Transport) -> Box<StartHandshake<Transport>> {
    Box::new(StartHandshake::from_parts(*accepted, stream))
}

fn is_offered(started: &StartHandshake<Transport>, protocol: &[u8]) -> bool {
    let hello = started.client_hello();
    hello
        .alpn()
        .is_some_and(|mut offers| offers.any(|offer| offer == protocol))
}

/// The resources that a connection holds until its handshake completes.
type HandshakeGuards = (Slot, Option<[OwnedSemaphorePermit; 2]>);

/// Completes the handshake and serves the connection. The handshake and the stream are boxed: each takes over a kilobyte, and a future
/// reserves space for everything it ever holds.
async fn connection(
    started: Box<StartHandshake<Transport>>,
    remote: SocketAddr,
    (slot, permits): HandshakeGuards,
    shared: Shared,
) -> Option<()> {
    let is_on_agent_runtime = permits.is_some();
    // Subscribe before the handshake reads the credentials, so that no replacement is missed.
    let mut replacements = shared.credentials.replacements();
    let config = shared.credentials.server_config();
    let finished = async move {
        // This already computes the key exchange and the signature.
        let mut rest = Box::new(started.into_stream(config));
        let early = tokio::time::timeout(HANDSHAKE_PERMIT_MAX, &mut rest).await;
        drop(permits);
        match early {
            Ok(finished) => finished,
            Err(_) => rest.await,
        }
    };
    let anonymous = slot.account.clone();
    // The permits bound the handshakes of agents, thousands of which may share an address.
    let finished = match is_on_agent_runtime {
        true => finished.boxed(),
        false => shared.limiter.executor(&anonymous).run(finished.boxed()).boxed(),
    };
    let stream = Box::new(Box::pin(handshake(remote, finished)).await?);
    drop(slot);
    let caller = caller(&stream, remote, shared.limiter.share(anonymous.clone()))?;
    let established = shared.limiter.connect(&caller, anonymous);
    let _closed = caller.closed.clone().drop_guard();
    let age_max = age_max(&caller);
    let shutdown = shared.shutdown.clone();
    let retired = async move {
        tokio::select! {
            () = shutdown.cancelled() => "shutdown",
            () = tokio::time::sleep(age_max) => "age",
            Ok(()) = replacements.changed() => {
                // Spread over half of the period, so that the agents of a large cluster do not all reconnect at once.
                let early = Duration::from_millis(System.random_below(REPLACED_GRACE.as_secs() * 1000 / 2));
                tokio::time::sleep(REPLACED_GRACE.saturating_sub(early)).await;
                "replaced credentials"
            }
        }
    };
    let role = caller.peer.as_ref().map(|peer| peer.role);
    let member = role.filter(|_| is_on_agent_runtime && established.is_reserved());
    let id = caller.peer.as_ref().map(|peer| peer.id.clone());
    let serving = serve_when_used(stream, (caller, established.clone()), member, shared.clone(), retired).boxed();
    // Closing is decided outside the executor, so that it frees the buffers without waiting for a throttled account's turn.
    let closing = async {
        tokio::select! {
            () = established.abort.cancelled() => tracing::debug!(%remote, "connection closed by the limiter"),
            () = until_revoked(id, &shared) => tracing::debug!(%remote, "connection of a revoked identity closed"),
        }
    };
    tokio::select! {
        () = established.executor.clone().run(serving) => {}
        () = when_woken(Box::pin(closing)) => {}
    }
    established.release_slot();
    Some(())
}

/// Completes when a connection must be closed along with its running streams, because its certificate is revoked.
async fn until_revoked(id: Option<String>, shared: &Shared) {
    let revocations = shared.credentials.revocations();
    match id {
        Some(id) if revocations.contains(&id) => tokio::time::sleep(REVOKED_AGE_MAX).await,
        Some(id) => {
            revocations.revoked(&id).await;
            tokio::time::sleep(REVOKED_GRACE).await;
        }
        None => std::future::pending().await,
    }
}

/// Runs one step of a handshake with a timeout.
async fn handshake<T>(remote: SocketAddr, step: impl Future<Output = io::Result<T>>) -> Option<T> {
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, step).await {
        Ok(Ok(done)) => Some(done),
        // A port check or load balancer probe connects and hangs up.
        Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
            tracing::debug!(%remote, "connection closed before its handshake");
            None
        }
        Ok(Err(error)) => {
            tracing::warn!(%remote, %error, "handshake failed");
            None
        }
        Err(_) => {
            tracing::debug!(%remote, "handshake timed out");
            None
        }
    }
}

/// Identifies the caller. Rejects a CA-signed certificate that names no member, since Gantry cannot have issued it.
fn caller(stream: &TlsStream<Transport>, remote: SocketAddr, share: Share) -> Option<Caller> {
    let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    let peer = match certificate.map(|certificate| Peer::from_der(certificate)).transpose() {
        Ok(peer) => peer,
        Err(error) => {
            tracing::warn!(%remote, %error, "connection rejected");
            return None;
        }
    };
    let closed = CancellationToken::new();
    Some(Caller {
        peer,
        remote,
        closed,
        share,
    })
}

/// Returns the node that a certificate after the caller's own selects.
fn docker_node(stream: &TlsStream<Transport>) -> Option<DockerNode> {
    let (_, others) = stream.get_ref().1.peer_certificates()?.split_first()?;
    gantry_pki::selected_node(others.last()?).map(DockerNode)
}

/// Returns the maximum age of a connection, which never outlives its certificate.
fn age_max(caller: &Caller) -> Duration {
    let valid_for = caller
        .peer
        .as_ref()
        .map(|peer| peer.not_after.since(System.now()).to_std());
    valid_for.map_or(CONNECTION_AGE_MAX, |valid_for| valid_for.min(CONNECTION_AGE_MAX))
}

/// Serves a connection. An agent's may be its spare connection, which gets the buffers of HTTP/2 only when the agent starts to use it.
/// `member` is the role of a valid certificate on the agent runtime.
async fn serve_when_used(
    mut stream: Box<TlsStream<Transport>>,
    client: (Caller, Arc<Connection>),
    member: Option<Role>,
    shared: Shared,
    retired: impl Future<Output = &'static str>,
) {
    let mut retired = pin!(retired);
    if member == Some(Role::Agent) {
        if let Either::Left(socket) = stream.get_ref().0
            && let Err(error) = enable_slow_keepalive(socket)
        {
            return tracing::debug!(%error, "failed to enable TCP keep-alive");
        }
        let is_used = tokio::select! {
            received = stream.fill_buf() => received.is_ok_and(|bytes| !bytes.is_empty()),
            _ = retired.as_mut() => false,
        };
        if !is_used {
            return;
        }
    }
    Box::pin(serve_connection(stream, client, member, shared, retired)).await;
}

async fn serve_connection(
    mut stream: Box<TlsStream<Transport>>,
    (caller, established): (Caller, Arc<Connection>),
    member: Option<Role>,
    shared: Shared,
    retired: impl Future<Output = &'static str>,
) {
    let remote = caller.remote;
    let speaks_http2 = stream.get_ref().1.alpn_protocol() == Some(ALPN_HTTP2);
    let small_window_bytes = (!established.is_reserved()).then_some(established.window_bytes);
    let executor = established.executor.clone();
    let builder = move || match small_window_bytes {
        Some(window_bytes) => small_builder(executor, window_bytes),
        None if member == Some(Role::Server) => relay_builder(executor),
        None if member == Some(Role::Agent) => agent_builder(executor),
        None => builder(executor),
    };
    let mut builder_http1 = builder_http1();
    if !established.is_reserved() {
        stream.get_mut().1.set_buffer_limit(Some(SMALL_TLS_BUFFER_BYTES));
        builder_http1.max_buf_size(SMALL_BUFFER_BYTES);
    }
    let docker_node = shared.docker.as_ref().and_then(|_| docker_node(&stream));
    let stream = TokioIo::new(PacedStream::new(stream, established.clone()));
    let service = service_fn(move |mut request: Request<Incoming>| {
        if let Some(node) = &docker_node {
            request.extensions_mut().insert(node.clone());
        }
        let route = |request| shared.route(&caller, request);
        let response = shared
            .limiter
            .serve(&established, &caller, request.map(Body::new), route);
        response.map(Ok::<Response, Infallible>)
    });
    if speaks_http2 {
        let connection = pin!(builder().serve_connection(stream, service));
        until_retired(remote, connection, http2::Connection::graceful_shutdown, retired).await;
    } else {
        let connection = pin!(builder_http1.serve_connection(stream, service).with_upgrades());
        until_retired(
            remote,
            connection,
            http1::UpgradeableConnection::graceful_shutdown,
            retired,
        )
        .await;
    }
}

/// Serves a connection until it closes. Once it is retired, requests a graceful shutdown and aborts it after a grace
/// period.
pub(crate) async fn until_retired<C: Future<Output = hyper::Result<()>>>(
    remote: impl Display + Copy,
    mut connection: Pin<&mut C>,
    graceful_shutdown: impl FnOnce(Pin<&mut C>),
    retired: impl Future<Output = &'static str>,
) {
    let reason = tokio::select! {
        outcome = connection.as_mut() => return log_close(remote, outcome),
        reason = when_woken(retired) => reason,
    };
    tracing::debug!(%remote, reason, "closing connection");
    graceful_shutdown(connection.as_mut());
    match tokio::time::timeout(CLOSING_GRACE, connection).await {
        Ok(outcome) => log_close(remote, outcome),
        Err(_) => tracing::debug!(%remote, reason, "connection aborted"),
    }
}

/// Returns an HTTP/1.1 builder that times out clients that are idle between requests or within a request head.
fn builder_http1() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    builder
}

/// Returns the builder for the connection of a member or an admin.
fn builder(executor: Executor) -> http2::Builder<Executor> {
    let mut builder = http2::Builder::new(executor);
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(SERVER_KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_concurrent_streams(STREAMS_MAX)
        .max_frame_size(FRAME_BYTES_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    builder
}

/// Returns the builder for an agent's connection to a server. It has a lease and TCP keep-alive, and each ping would wake the server twice.
fn agent_builder(executor: Executor) -> http2::Builder<Executor> {
    let mut builder = builder(executor);
    builder.keep_alive_interval(None::<Duration>);
    builder
}

/// Returns the builder for any other connection. hyper cannot widen its windows once a request has authenticated.
fn small_builder(executor: Executor, window_bytes: u32) -> http2::Builder<Executor> {
    /// The smallest that RFC 9113 (4.2) allows.
    const FRAME_BYTES: u32 = 16 << 10;
    let mut builder = builder(executor);
    builder
        .max_concurrent_streams(SMALL_STREAMS_MAX)
        .max_frame_size(FRAME_BYTES)
        .max_send_buf_size(SMALL_BUFFER_BYTES)
        .initial_stream_window_size(window_bytes)
        .initial_connection_window_size(WINDOWS_PER_CONNECTION * window_bytes);
    builder
}

/// Returns the builder for a follower's connection with relayed sessions. Resets are not limited, because they come from many agents
/// and closing the connection would end the sessions of all others.
fn relay_builder(executor: Executor) -> http2::Builder<Executor> {
    let mut builder = builder(executor);
    builder
        .initial_stream_window_size(RELAY_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(RELAY_CONNECTION_WINDOW_BYTES)
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .max_local_error_reset_streams(None);
    builder
}

fn log_close(remote: impl Display, outcome: hyper::Result<()>) {
    if let Err(error) = outcome {
        tracing::debug!(%remote, %error, "connection closed");
    }
}
