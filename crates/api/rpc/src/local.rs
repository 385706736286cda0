//! Serves gRPC on a Unix socket, under the limits of an admin.
//!
//! **Invariant:** only root is served, as verified by the peer credentials, unless the caller selects [`LocalAccess::FileMode`].

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use crate::Revocations;
use crate::limiter::{Account, Class, Connection, Limiter, Share};
use crate::limits::{STREAM_WINDOW_BYTES, STREAMS_MAX};
use crate::server::{ACCEPT_BACKOFF, call, until_retired};

/// The extension that marks a request from the Unix socket. Such a request has no [`crate::Caller`].
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct LocalRoot;

/// Who is served on a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalAccess {
    /// Only root.
    Root,
    /// The users that the modes of the socket and its directory admit. They get the rights of root.
    FileMode,
}

/// Serves the routes until shutdown, then gives running calls a short time to finish.
pub async fn serve_local(listener: UnixListener, access: LocalAccess, routes: Routes, shutdown: CancellationToken) {
    let limiter = Limiter::new(None, Revocations::default(), 0);
    let router = routes.prepare().into_axum_router();
    let connections = TaskTracker::new();
    let abort = CancellationToken::new();
    let accepting = async {
        loop {
            match listener.accept().await {
                Ok((stream, _)) if access == LocalAccess::FileMode || is_root(&stream) => {
                    let serving = connection(stream, &limiter, router.clone(), shutdown.clone());
                    connections.spawn(abort.clone().run_until_cancelled_owned(serving));
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a local connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    };
    tokio::select! {
        () = accepting => {}
        () = limiter.maintain() => {}
        () = shutdown.cancelled() => {}
    }
    drop(listener);
    connections.close();
    tokio::select! {
        () = connections.wait() => {}
        () = crate::systemd::wait_for_calls() => abort.cancel(),
    }
}

/// Returns a function that makes calls in this process, as root on the socket would. They do not pass the limiter.
pub fn call_as_root(routes: Routes) -> impl Fn(Request<Body>) -> BoxFuture<'static, Response> + Send + Sync {
    let router = routes.prepare().into_axum_router();
    move |mut request| {
        request.extensions_mut().insert(LocalRoot);
        call(&router, request)
    }
}

/// Returns the future that serves a connection until it ends or the limiter closes it.
fn connection(
    stream: UnixStream,
    limiter: &Limiter,
    router: axum::Router,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Option<()>> {
    let account = Account::new(Class::Admin, "root");
    let share = limiter.share(account.clone());
    let established = limiter.connect_reserved(account);
    let abort = established.abort.clone();
    let retired = async move {
        shutdown.cancelled().await;
        "shutdown"
    };
    let serving = serve_connection(stream, established, share, router, retired).boxed();
    abort.run_until_cancelled_owned(serving).boxed()
}

/// There are no pings, because the socket closes with its process, which may be suspended.
async fn serve_connection(
    stream: UnixStream,
    established: Arc<Connection>,
    share: Share,
    router: axum::Router,
    retired: impl Future<Output = &'static str>,
) {
    let mut builder = http2::Builder::new(established.executor.clone());
    builder
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(STREAM_WINDOW_BYTES);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(LocalRoot);
        let response = established.serve(&share, request.map(Body::new), |request| call(&router, request));
        response.map(Ok::<Response, Infallible>)
    });
    let connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    until_retired("local", connection, http2::Connection::graceful_shutdown, retired).await;
}

fn is_root(stream: &UnixStream) -> bool {
    let credentials = stream.peer_cred();
    let is_root = credentials.as_ref().is_ok_and(|credentials| credentials.uid() == 0);
    if !is_root {
        tracing::warn!(?credentials, "rejected connection from non-root user");
    }
    is_root
}

#[cfg(test)]
mod tests {
    use gantry_proto::api::EnrollRequest;
    use gantry_proto::api::enrollment_client::EnrollmentClient;
    use tonic::transport::Endpoint;
    use tonic::{Code, Status};

    use super::*;
    use crate::limits::SMALL_MESSAGE_BYTES_MAX;

    #[tokio::test]
    async fn calls_on_the_socket_pass_the_limiter() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let listener = UnixListener::bind(&path).unwrap();
        let handler = |request: Request<Body>| async move {
            assert!(request.extensions().get::<LocalRoot>().is_some());
            drop(axum::body::to_bytes(request.into_body(), usize::MAX).await);
            Status::not_found("handled").into_http::<Body>()
        };
        let routes = Routes::from(axum::Router::new().fallback(handler));
        tokio::spawn(serve_local(
            listener,
            LocalAccess::Root,
            routes,
            CancellationToken::new(),
        ));
        let endpoint = Endpoint::from_shared(format!("unix:{}", path.display())).unwrap();
        let mut client = EnrollmentClient::new(endpoint.connect_lazy());
        for (length, expected) in [(1, Code::NotFound), (SMALL_MESSAGE_BYTES_MAX, Code::OutOfRange)] {
            let request = EnrollRequest {
                name: "x".repeat(length),
                ..EnrollRequest::default()
            };
            let code = client.enroll(request).await.unwrap_err().code();
            match nix::unistd::geteuid().is_root() {
                true => assert_eq!(code, expected),
                false => assert_ne!(code, expected, "only root is served"),
            }
        }
    }
}
