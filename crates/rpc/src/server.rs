//! The listening side: accepts, authenticates, serves, and closes connections in time.
//!
//! Members and the command line speak HTTP/2; clients of the image registry may speak HTTP/1.1. Both get the same routes, the
//! same [`Caller`] and the same end.

use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_pki::Peer;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::socket::{Backlog, listen};
use rustls::server::Acceptor;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, LazyConfigAcceptor, StartHandshake};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tower::ServiceExt;

use crate::limits::{
    ARRIVALS_MAX, CLOSING_GRACE, CONNECTION_AGE_MAX, CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX, HANDSHAKE_TIMEOUT,
    HANDSHAKES_MAX, HEADER_TIMEOUT, KEEPALIVE_TIMEOUT, REPLACED_GRACE, SERVER_KEEPALIVE_INTERVAL, SHUTDOWN_GRACE,
    STREAM_WINDOW_BYTES, STREAMS_MAX,
};
use crate::tls::{ALPN_AGENT, ALPN_HTTP2};
use crate::{Caller, Credentials, Crowd};

/// Pause after a failed accept: it fails for want of file descriptors, which others have to give back first.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone)]
struct Shared {
    credentials: Credentials,
    router: axum::Router,
    /// No new calls; those that run may finish.
    shutdown: CancellationToken,
    /// Over, whatever still runs.
    cut: CancellationToken,
    connections: TaskTracker,
    crowd: Option<Arc<Crowd>>,
    handshakes: Arc<Semaphore>,
}

impl Shared {
    fn spawn(&self, threads: &Handle, work: impl Future<Output = Option<()>> + Send + 'static) {
        // In a box, since what wraps a future holds it twice, and there is one for each node.
        self.connections
            .spawn_on(self.cut.clone().run_until_cancelled_owned(Box::pin(work)), threads);
    }
}

/// Serves the routes to everybody who connects, until shutdown; then lets calls finish for a few seconds.
///
/// Each request carries a [`Caller`] in its extensions. Streams that never end by themselves should end at shutdown on their
/// own: they are cut otherwise.
pub async fn serve(listener: TcpListener, credentials: Credentials, routes: Routes, shutdown: CancellationToken) {
    serve_with_crowd(listener, credentials, routes, None, shutdown).await;
}

/// As [`serve`]; the calls of agents, and the tasks that these spawn, run on the threads of `crowd`.
pub async fn serve_with_crowd(
    listener: TcpListener,
    credentials: Credentials,
    routes: Routes,
    crowd: Option<Crowd>,
    shutdown: CancellationToken,
) {
    // Whoever finds the usual queue of 128 full tries again after a whole second.
    if let Err(error) = listen(&listener, Backlog::MAXALLOWABLE) {
        tracing::debug!(%error, "little room for connections that come at once");
    }
    let connections = TaskTracker::new();
    let shared = Shared {
        connections: connections.clone(),
        crowd: crowd.map(Arc::new),
        handshakes: Arc::new(Semaphore::new(HANDSHAKES_MAX)),
        credentials,
        router: routes.prepare().into_axum_router(),
        shutdown,
        cut: CancellationToken::new(),
    };
    let places = Arc::new(Semaphore::new(if shared.crowd.is_some() {
        arrivals_max()
    } else {
        HANDSHAKES_MAX
    }));
    while let Some((stream, remote, permit)) = next(&listener, &places, &shared.shutdown).await {
        shared.spawn(&Handle::current(), receive(stream, remote, permit, shared.clone()));
    }
    drop(listener);
    connections.close();
    if tokio::time::timeout(SHUTDOWN_GRACE, connections.wait()).await.is_err() {
        tracing::debug!(connections = connections.len(), "cutting connections");
        shared.cut.cancel();
        connections.wait().await;
    }
}

/// They leave most descriptors to the others, and to the log.
fn arrivals_max() -> usize {
    let share = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft / 3);
    usize::try_from(share)
        .unwrap_or(usize::MAX)
        .clamp(HANDSHAKES_MAX, ARRIVALS_MAX)
}

async fn next(
    listener: &TcpListener,
    places: &Arc<Semaphore>,
    shutdown: &CancellationToken,
) -> Option<(TcpStream, SocketAddr, OwnedSemaphorePermit)> {
    let accepted = async {
        let permit = places
            .clone()
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        loop {
            match listener.accept().await {
                Ok((stream, remote)) => return (stream, remote, permit),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    };
    shutdown.run_until_cancelled(accepted).await
}

/// Reads the first message of the handshake, and has the rest done where it belongs. None when nothing comes of it.
async fn receive(stream: TcpStream, remote: SocketAddr, permit: OwnedSemaphorePermit, shared: Shared) -> Option<()> {
    let first = async {
        stream.set_nodelay(true)?;
        LazyConfigAcceptor::new(Acceptor::default(), stream).await
    };
    let begun = handshake(remote, first).await?;
    let is_agent = begun
        .client_hello()
        .alpn()
        .is_some_and(|mut offers| offers.any(|one| one == ALPN_AGENT));
    let Some(crowd) = shared.crowd.as_ref().filter(|_| is_agent) else {
        let turn = tokio::time::timeout(HANDSHAKE_TIMEOUT, shared.handshakes.clone().acquire_owned());
        let turn = turn.await.ok()?.ok()?;
        drop(permit);
        return Box::pin(connection(finish(begun, &shared), remote, turn, shared)).await;
    };
    drop(permit);
    // A socket wakes the threads that it is known to.
    let (accepted, stream, theirs) = (Box::new(begun.accepted), begun.io.into_std().ok()?, shared.clone());
    let permit = crowd.turn().await?;
    shared.spawn(crowd.threads(), async move {
        let rest = finish(
            StartHandshake::from_parts(*accepted, TcpStream::from_std(stream).ok()?),
            &theirs,
        );
        connection(rest, remote, permit, theirs).await
    });
    Some(())
}

/// The rest of a handshake, and word of credentials that replace those which it uses.
type Finishing = (Box<Accept<TcpStream>>, watch::Receiver<u64>);

/// In a box, as the stream is afterwards: each takes more than a kilobyte, and a future has room for all that it ever holds.
fn finish(begun: StartHandshake<TcpStream>, shared: &Shared) -> Finishing {
    // Subscribed before the handshake takes the credentials, so that no replacement falls in between.
    let replacements = shared.credentials.replacements();
    (
        Box::new(begun.into_stream(shared.credentials.server_config())),
        replacements,
    )
}

async fn connection(
    (rest, mut replacements): Finishing,
    remote: SocketAddr,
    permit: OwnedSemaphorePermit,
    shared: Shared,
) -> Option<()> {
    let stream = Box::new(handshake(remote, rest).await?);
    drop(permit);
    let caller = caller(&stream, remote)?;
    let _ended = caller.ended.clone().drop_guard();
    let age_max = age_max(&caller);
    let retired = async {
        tokio::select! {
            () = shared.shutdown.cancelled() => "shutdown",
            () = tokio::time::sleep(age_max) => "age",
            Ok(()) = replacements.changed() => {
                tokio::time::sleep(REPLACED_GRACE).await;
                "replaced credentials"
            }
        }
    };
    serve_connection(stream, caller, shared.router.clone(), retired).await;
    Some(())
}

/// One step of a handshake.
async fn handshake<T>(remote: SocketAddr, step: impl Future<Output = io::Result<T>>) -> Option<T> {
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, step).await {
        Ok(Ok(done)) => Some(done),
        // A port check or load balancer probe connects and hangs up.
        Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
            tracing::debug!(%remote, "connection closed before its handshake");
            None
        }
        Ok(Err(error)) => {
            tracing::warn!(%remote, %error, "handshake refused");
            None
        }
        Err(_) => {
            tracing::warn!(%remote, "handshake timed out");
            None
        }
    }
}

/// A certificate that the authority signed but that names nobody is not let in at all: it cannot be ours.
fn caller(stream: &TlsStream<TcpStream>, remote: SocketAddr) -> Option<Caller> {
    let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    let peer = match certificate.map(|certificate| Peer::from_der(certificate)).transpose() {
        Ok(peer) => peer,
        Err(error) => {
            tracing::warn!(%remote, %error, "connection refused");
            return None;
        }
    };
    let ended = CancellationToken::new();
    Some(Caller { peer, remote, ended })
}

/// No connection outlives its certificate.
fn age_max(caller: &Caller) -> Duration {
    let valid_for = caller
        .peer
        .as_ref()
        .map(|peer| peer.not_after.since(System.now()).to_std());
    valid_for.map_or(CONNECTION_AGE_MAX, |valid_for| valid_for.min(CONNECTION_AGE_MAX))
}

async fn serve_connection(
    stream: Box<TlsStream<TcpStream>>,
    caller: Caller,
    router: axum::Router,
    retired: impl Future<Output = &'static str>,
) {
    let remote = caller.remote;
    let speaks_http2 = stream.get_ref().1.alpn_protocol() == Some(ALPN_HTTP2);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(caller.clone());
        router.clone().oneshot(request)
    });
    let stream = TokioIo::new(stream);
    if speaks_http2 {
        let connection = pin!(builder().serve_connection(stream, service));
        until_retired(remote, connection, http2::Connection::graceful_shutdown, retired).await;
    } else {
        let connection = pin!(builder_http1().serve_connection(stream, service));
        until_retired(remote, connection, http1::Connection::graceful_shutdown, retired).await;
    }
}

/// Serves a connection to its end, which is asked for in time when it is retired, and made when it is not.
async fn until_retired<C: Future<Output = hyper::Result<()>>>(
    remote: SocketAddr,
    mut connection: Pin<&mut C>,
    ask_to_end: impl FnOnce(Pin<&mut C>),
    retired: impl Future<Output = &'static str>,
) {
    let reason = tokio::select! {
        outcome = connection.as_mut() => return log_end(remote, outcome),
        reason = retired => reason,
    };
    tracing::debug!(%remote, reason, "closing connection");
    ask_to_end(connection.as_mut());
    match tokio::time::timeout(CLOSING_GRACE, connection).await {
        Ok(outcome) => log_end(remote, outcome),
        Err(_) => tracing::debug!(%remote, reason, "connection cut"),
    }
}

/// A client that says nothing for a while, between two requests or within the head of one, is not waited for.
fn builder_http1() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    builder
}

fn builder() -> http2::Builder<TokioExecutor> {
    let mut builder = http2::Builder::new(TokioExecutor::new());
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

fn log_end(remote: SocketAddr, outcome: hyper::Result<()>) {
    if let Err(error) = outcome {
        tracing::debug!(%remote, %error, "connection ended");
    }
}
