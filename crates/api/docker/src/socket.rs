//! Serves the API on a Unix socket. Its file mode decides who may connect.

use std::convert::Infallible;
use std::io::{self, Cursor};
use std::os::fd::AsFd;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_rpc::task::JoinSetExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::backend::{Backend, Scope};
use crate::hijack::Takeover;
use crate::request::UNTRUSTED_BYTES_MAX;
use crate::router::handle;

/// Delay after a failed accept, which usually means that file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// How long a client may take to read a response. Many read none until they have sent the whole request, even one that is refused.
const LINGER: Duration = Duration::from_secs(2);

type Handler = fn(Backend, axum::extract::Request) -> BoxFuture<'static, Response>;

/// Serves at most `connections_max` connections at a time; further ones wait. Never completes, and closes all of them when dropped.
pub async fn serve(listener: UnixListener, backend: Backend, connections_max: usize) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < connections_max => match accepted {
                Ok((stream, _)) => drop(connections.spawn_boxed(serve_connection(stream, backend.clone(), handle))),
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection of a Docker client");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve_connection(stream: UnixStream, backend: Backend, handle: Handler) {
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
    let (mut stream, buffered) = {
        let parts = connection.into_parts();
        (parts.io.into_inner(), parts.read_buf)
    };
    let Some((head, session)) = taken else {
        drop(stream.shutdown().await);
        return drop(tokio::time::timeout(LINGER, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await);
    };
    let delivered = tokio::time::timeout(LINGER, deliver(&mut stream, head.as_bytes())).await;
    if delivered.unwrap_or(Ok(())).is_ok() {
        let (reader, writer) = stream.into_split();
        session(Box::new(tokio::io::join(Cursor::new(buffered).chain(reader), writer))).await;
    }
}

/// Sends the head of a response, and waits until the client has read it. Docker's Python SDK loses any output that it reads together with
/// the head, and a command can write before the client is scheduled.
async fn deliver(stream: &mut UnixStream, head: &[u8]) -> io::Result<()> {
    // Linux reports the socket as writable again when the peer consumes the data. A new registration has no earlier event pending.
    let watched = UnixStream::from_std(stream.as_fd().try_clone_to_owned()?.into())?;
    watched.writable().await?;
    let clear_readiness = || Err::<(), _>(io::Error::from(io::ErrorKind::WouldBlock));
    drop(watched.try_io(Interest::WRITABLE, clear_readiness));
    stream.write_all(head).await?;
    watched.writable().await
}

#[cfg(test)]
mod tests {
    use axum::extract::Request as HttpRequest;

    use super::*;
    use crate::hijack::{Connection, MULTIPLEXED_STREAM, hijack};
    use crate::request::Request;
    use crate::testing::FakeApi;

    /// Returns what a client receives that sends a request with input behind it, and then closes that direction.
    async fn exchange(headers: &str) -> String {
        let (mut client, server) = UnixStream::pair().unwrap();
        let echo: Handler = |backend: Backend, request: HttpRequest| {
            let session = |mut connection: Connection| async move {
                let mut input = Vec::new();
                connection.read_to_end(&mut input).await.unwrap();
                connection.write_all(&input).await.unwrap();
            };
            let request = Request::new(backend, String::new(), 45, request);
            hijack(request, MULTIPLEXED_STREAM, session).map(Result::unwrap).boxed()
        };
        tokio::spawn(serve_connection(server, FakeApi::default().backend(Scope::Node), echo));
        let request = format!("POST /attach HTTP/1.1\r\n{headers}Content-Length: 2\r\n\r\n{{}}input");
        client.write_all(request.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        response
    }

    #[tokio::test]
    #[cfg(target_os = "linux")]
    async fn the_head_is_delivered_only_when_the_client_has_read_it() {
        let (mut client, mut server) = UnixStream::pair().unwrap();
        let mut delivering = std::pin::pin!(deliver(&mut server, b"head"));
        tokio::select! {
            biased;
            _ = &mut delivering => panic!("the client has not read"),
            ready = client.readable() => ready.unwrap(),
        }
        client.read_exact(&mut [0; 4]).await.unwrap();
        delivering.await.unwrap();
    }

    #[tokio::test]
    async fn a_hijacked_connection_has_input_and_outlives_it_with_or_without_an_upgrade() {
        for (headers, status) in [
            ("Connection: Upgrade\r\nUpgrade: tcp\r\n", "HTTP/1.1 101 "),
            ("", "HTTP/1.1 200 "),
        ] {
            let response = exchange(headers).await;
            assert!(
                response.starts_with(status) && response.ends_with("\r\n\r\ninput"),
                "{response}"
            );
        }
    }
}
