//! Serves a client connection: optional TLS, HTTP version detection, and shutdown.
//!
//! The TLS and HTTP/2 futures are boxed, because their kilobytes of state would otherwise be part of every connection's
//! task and be copied with it.

use std::convert::Infallible;
use std::io;
use std::net::TcpStream;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use hyper::body::{Body, Incoming};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;

use crate::client::{Activity, Client};
use crate::headers::{self, Origin};
use crate::limits::SHUTDOWN_READ_TIMEOUT;
use crate::peek::Peeked;
use crate::request;
use crate::response_body::ServerBody;
use crate::slots::Slot;
use crate::socket::Socket;
use crate::upstream::LocalExecutor;
use crate::worker::Worker;

/// HTTP/2 flow control windows of a stream and of a connection.
const WINDOWS_BYTES: (u32, u32) = (256 << 10, 1 << 20);
/// Hyper's default header limit. Setting any limit explicitly makes it copy 6 KiB per request.
const HYPER_HEADERS_MAX: usize = 100;

/// Serves a connection until the client or the worker closes it.
pub(crate) async fn serve(worker: Rc<Worker>, stream: TcpStream, slot: Slot, is_https: bool) {
    let client = Client {
        origin: Origin::new(slot.client, is_https, &worker.common.trusted),
        certificate: None,
        slot,
        activity: Activity::default(),
        close_state: Arc::default(),
    };
    let socket = Socket::new(stream, Arc::clone(&client.close_state));
    let result = if is_https {
        Box::pin(serve_tls(&worker, socket, client)).await
    } else {
        serve_plain(&worker, socket, client).await
    };
    if let Err(error) = result {
        tracing::debug!(%error, "client connection failed");
    }
}

async fn serve_plain(worker: &Rc<Worker>, socket: Socket, client: Client) -> io::Result<()> {
    match read_preface(worker, socket).await? {
        (stream, true) => Box::pin(serve_http2(worker, stream, Rc::new(client))).await,
        (stream, false) => serve_http1(worker, stream, &Rc::new(client)).await,
    }
}

async fn serve_tls(worker: &Rc<Worker>, socket: Socket, mut client: Client) -> io::Result<()> {
    let common = &worker.common;
    let acceptor = TlsAcceptor::from(Arc::clone(&common.tls));
    let stream = tokio::time::timeout(common.limits.head_timeout, acceptor.accept(socket)).await??;
    let (_, session) = stream.get_ref();
    let is_http2 = session.alpn_protocol() == Some(b"h2");
    let name = session.server_name().unwrap_or_default().to_ascii_lowercase();
    client.certificate = common.certificates.0.load().pattern(&name);
    let (stream, _) = read_preface(worker, Box::new(stream)).await?;
    if is_http2 {
        serve_http2(worker, stream, Rc::new(client)).await
    } else {
        serve_http1(worker, stream, &Rc::new(client)).await
    }
}

/// Waits for the client's first bytes. A client that connects during worker shutdown is still served if it sends
/// promptly.
async fn read_preface<T: AsyncRead + Unpin>(worker: &Worker, stream: T) -> io::Result<(Peeked<T>, bool)> {
    let shutdown_deadline = async {
        worker.closing.cancelled().await;
        tokio::time::sleep(SHUTDOWN_READ_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        peeked = tokio::time::timeout(worker.common.limits.head_timeout, Peeked::read(stream)) => peeked?,
        () = shutdown_deadline => Err(io::ErrorKind::TimedOut.into()),
    }
}

async fn serve_http1<T>(worker: &Worker, stream: T, client: &Rc<Client>) -> io::Result<()>
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let limits = &worker.common.limits;
    let service = service_fn(|request: Request<Incoming>| {
        let (mut request, body) = request.into_parts();
        let is_last = is_last(&request.headers, &body);
        if is_last {
            client.close_state.last_request();
        }
        async move {
            let response = request::handle(worker, client, &mut request, body).await;
            if is_last && response.body().is_buffered() {
                client.close_state.last_response();
            }
            Ok::<Response<ServerBody>, Infallible>(response)
        }
    });
    let mut builder = http1::Builder::new();
    if limits.headers != HYPER_HEADERS_MAX {
        builder.max_headers(limits.headers);
    }
    let mut connection = pin!(
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(limits.head_timeout)
            .max_buf_size(limits.head_bytes)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades()
    );
    // The connection is polled first, because hyper closes immediately if it has not read anything yet.
    tokio::select! {
        biased;
        result = connection.as_mut() => return result.map_err(io::Error::other),
        () = worker.closing.cancelled() => connection.as_mut().graceful_shutdown(),
    }
    connection.await.map_err(io::Error::other)
}

/// Returns whether the client will send nothing after this request head.
fn is_last(headers: &HeaderMap, body: &Incoming) -> bool {
    headers::has_option(headers, "close") && body.is_end_stream() && headers::upgrade(headers).is_none()
}

async fn serve_http2<T>(worker: &Rc<Worker>, stream: T, client: Rc<Client>) -> io::Result<()>
where
    T: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let limits = &worker.common.limits;
    let service = service_fn(|request: Request<Incoming>| {
        let worker = Rc::clone(worker);
        let client = Rc::clone(&client);
        let (mut request, body) = request.into_parts();
        async move { Ok::<_, Infallible>(request::handle(&worker, &client, &mut request, body).await) }
    });
    let mut connection = pin!(
        http2::Builder::new(LocalExecutor)
            .timer(TokioTimer::new())
            .max_concurrent_streams(limits.streams)
            .max_header_list_size(u32::try_from(limits.head_bytes).unwrap_or(u32::MAX))
            .initial_stream_window_size(WINDOWS_BYTES.0)
            .initial_connection_window_size(WINDOWS_BYTES.1)
            .serve_connection(TokioIo::new(stream), service)
    );
    let activity = &client.activity;
    tokio::select! {
        biased;
        result = connection.as_mut() => return result.map_err(io::Error::other),
        () = worker.closing.cancelled() => {}
        () = activity.until_idle(|| limits.head_timeout) => {}
    }
    // This completes only once the client has acknowledged it.
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        biased;
        result = connection => result.map_err(io::Error::other),
        () = activity.until_idle(|| limits.head_timeout + activity.read_time()) => Err(io::ErrorKind::TimedOut.into()),
    }
}
