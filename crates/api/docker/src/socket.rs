//! Serves the API on a Unix socket. Its file mode decides who may connect.

use std::convert::Infallible;
use std::io::Cursor;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use futures::FutureExt;
use gantry_rpc::task::JoinSetExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::backend::{Backend, Scope};
use crate::hijack::Takeover;
use crate::request::UNTRUSTED_BYTES_MAX;
use crate::router::handle;

/// Delay after a failed accept, which usually means that file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Serves at most `connections_max` connections at a time; further ones wait. Never completes, and closes all of them when dropped.
pub async fn serve(listener: UnixListener, backend: Backend, connections_max: usize) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < connections_max => match accepted {
                Ok((stream, _)) => drop(connections.spawn_boxed(serve_connection(stream, backend.clone()))),
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection of a Docker client");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve_connection(stream: UnixStream, backend: Backend) {
    let is_untrusted = backend.scope != Scope::Node;
    let (takeover, mut hijacked) = mpsc::channel(1);
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(Takeover(takeover.clone()));
        handle(backend.clone(), request.map(Body::new)).map(Ok::<Response, Infallible>)
    });
    let mut builder = http1::Builder::new();
    // Scripts search the head for Docker's spelling, such as `Api-Version`.
    builder.title_case_headers(true);
    if is_untrusted {
        builder.max_buf_size(UNTRUSTED_BYTES_MAX);
    }
    let mut connection = builder.serve_connection(TokioIo::new(stream), service);
    let taken = tokio::select! {
        biased;
        taken = hijacked.recv() => taken,
        // hyper reports the end of the input as an error, even if that comes right after a request that hijacks the connection.
        _ = &mut connection => hijacked.try_recv().ok(),
    };
    let Some((head, session)) = taken else { return };
    let (stream, buffered) = {
        let parts = connection.into_parts();
        (parts.io.into_inner(), parts.read_buf)
    };
    let (reader, mut writer) = stream.into_split();
    if writer.write_all(head.as_bytes()).await.is_ok() {
        session(Box::new(tokio::io::join(Cursor::new(buffered).chain(reader), writer))).await;
    }
}
