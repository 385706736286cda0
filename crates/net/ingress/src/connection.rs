//! Serves a client connection: the PROXY protocol, TLS, the choice between HTTP and a relay, and shutdown.
//!
//! The TLS and HTTP/2 futures are boxed, because their kilobytes of state would otherwise be part of every connection's
//! task and be copied with it.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, TcpStream};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use gantry_model::resource::ListenerProtocol;
use hyper::body::{Body, Incoming};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::server::Accepted;
use rustls::sign::SingleCertAndKey;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;
use tokio_rustls::server::{StartHandshake, TlsStream};

use crate::budget::{HTTP2_BYTES, TLS_BYTES};
use crate::certificates::Certificate;
use crate::client::{Activity, Client, TlsClient};
use crate::delivery::{DeliveredBody, Deliveries, StreamExecutor};
use crate::headers::{self, Origin};
use crate::limits::{CONNECTION_WINDOW_BYTES, SEND_BUFFER_BYTES, SHUTDOWN_READ_TIMEOUT, STREAM_WINDOW_BYTES};
use crate::peek::Peeked;
use crate::port::{Entrance, Listener, Mode, Responder};
use crate::proxy_protocol;
use crate::relay::Relay;
use crate::request;
use crate::server_tls::{self, UNRECOGNIZED_NAME};
use crate::slots::Slot;
use crate::socket::Socket;
use crate::worker::Worker;

/// Hyper's default header limit. Setting any limit explicitly makes it copy 6 KiB per request.
const HYPER_HEADERS_MAX: usize = 100;

/// An accepted connection.
pub(crate) struct Arrival {
    pub(crate) stream: TcpStream,
    pub(crate) peer: IpAddr,
    pub(crate) entrance: Rc<Entrance>,
    pub(crate) slot: Rc<Slot>,
}

/// Serves a connection until the client or the worker closes it.
pub(crate) async fn serve(worker: Rc<Worker>, arrival: Arrival) {
    let slot = Rc::clone(&arrival.slot);
    let serving = pin!(identify_and_serve(&worker, arrival));
    if let Err(error) = slot.meter(serving).await {
        tracing::debug!(%error, "client connection failed");
    }
}

async fn identify_and_serve(worker: &Rc<Worker>, arrival: Arrival) -> io::Result<()> {
    let common = &worker.common;
    let mut stream = Peeked::new(Socket::new(arrival.stream, Arc::clone(&arrival.slot.close_state)));
    let mut address = arrival.peer.to_canonical();
    let mut trusted = common.trusted.as_slice();
    if common.proxy_protocol.iter().any(|peers| peers.contains(address)) {
        match Box::pin(first_bytes(
            worker,
            &arrival.entrance,
            proxy_protocol::read(&mut stream),
        ))
        .await?
        {
            Some(client) => address = client.to_canonical(),
            // The headers are those of an unknown client, not of the load balancer.
            None => trusted = &[],
        }
    }
    let mode = arrival.entrance.port.borrow().mode;
    let origin = Origin::new(address, mode == Mode::Tls, trusted);
    if !arrival.slot.admit(&origin) {
        return Ok(());
    }
    let client = Client {
        origin,
        entrance: arrival.entrance,
        tls: None,
        slot: arrival.slot,
        activity: Activity::default(),
        is_http2: false.into(),
    };
    match mode {
        Mode::Http => {
            let is_http2 = first_bytes(worker, &client.entrance, stream.is_http2()).await?;
            if is_http2 {
                Box::pin(serve_http2(worker, stream, Rc::new(client))).await
            } else {
                serve_http1(worker, stream, &Rc::new(client)).await
            }
        }
        Mode::Tls => Box::pin(serve_tls(worker, stream, client)).await,
        Mode::Tcp | Mode::Udp => {
            let port = client.entrance.port();
            let relay = Relay::new(worker, &client, &port, port.listener(""));
            Box::pin(relay.run(port, stream)).await
        }
    }
}

/// Chooses by the server name whether to pass TLS through, or to terminate it for requests or a relay.
async fn serve_tls(worker: &Rc<Worker>, mut stream: Peeked<Socket>, mut client: Client) -> io::Result<()> {
    let head_timeout = worker.common.limits.head_timeout;
    let (hello, length) = timeout(head_timeout, server_tls::read_hello(&mut stream)).await??;
    let name = hello
        .client_hello()
        .server_name()
        .unwrap_or_default()
        .to_ascii_lowercase();
    client.tls = Some(Box::new(TlsClient {
        server_name: name.clone(),
        ..TlsClient::default()
    }));
    let port = client.entrance.port();
    let (certificates, listener) = match port.responder(&name) {
        Some(Responder::Default(_, Some(certificate))) => (std::slice::from_ref(certificate), None),
        Some(Responder::Default(_, None)) => return Relay::new(worker, &client, &port, None).run(port, stream).await,
        Some(Responder::Gateway(listener)) => (listener.certificates.as_slice(), Some(listener)),
        // The clients of a TLSRoute expect an unknown name to close the connection.
        None if port.has_streams() => return Relay::new(worker, &client, &port, None).run(port, stream).await,
        None => (Default::default(), None),
    };
    let protocol = listener.map_or(ListenerProtocol::Https, |listener| listener.protocol);
    if protocol.is_stream() {
        let relay = Relay::new(worker, &client, &port, listener);
        if !protocol.terminates_tls() {
            return relay.run(port, stream).await;
        }
        relay.check()?;
    }
    let Some(certificate) = Certificate::choose(certificates, &name, hello.client_hello().signature_schemes()) else {
        return stream.write_all(UNRECOGNIZED_NAME).await;
    };
    stream.consume(length);
    client.slot.grow(TLS_BYTES);
    let stream = handshake(worker, (hello, stream), certificate, listener).await?;
    if protocol.is_stream() {
        return Relay::new(worker, &client, &port, listener)
            .run(port, Peeked::new(stream))
            .await;
    }
    let (_, session) = stream.get_ref();
    let is_http2 = session.alpn_protocol() == Some(b"h2");
    client.tls = Some(Box::new(TlsClient {
        server_name: name,
        chain: session.peer_certificates().unwrap_or_default().to_vec(),
        admitted_by: listener.and_then(|listener| listener.policy.clone()).into(),
    }));
    // A long connection must not keep old certificates in memory.
    drop(port);
    let mut stream = Peeked::new(stream);
    first_bytes(worker, &client.entrance, stream.fill()).await?;
    if is_http2 {
        serve_http2(worker, stream, Rc::new(client)).await
    } else {
        serve_http1(worker, stream, &Rc::new(client)).await
    }
}

async fn handshake(
    worker: &Worker,
    (hello, stream): (Accepted, Peeked<Socket>),
    certificate: &Certificate,
    listener: Option<&Listener>,
) -> io::Result<Box<TlsStream<Peeked<Socket>>>> {
    let policy = listener.and_then(|listener| listener.policy.as_deref());
    let mut config = policy.unwrap_or(&worker.common.any_client).config.clone();
    config.cert_resolver = Arc::new(SingleCertAndKey::from(Arc::clone(&certificate.key)));
    if listener.is_none_or(|listener| !listener.protocol.is_stream()) {
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    }
    let accepting = StartHandshake::from_parts(hello, stream).into_stream(Arc::new(config));
    Ok(Box::new(timeout(worker.common.limits.head_timeout, accepting).await??))
}

/// Waits for the client's first bytes. A client that connects while its listener closes is still served if it sends promptly.
async fn first_bytes<T>(
    worker: &Worker,
    entrance: &Entrance,
    read: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let shutdown_deadline = async {
        entrance.closing.cancelled().await;
        tokio::time::sleep(SHUTDOWN_READ_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        read = timeout(worker.common.limits.head_timeout, read) => read?,
        () = shutdown_deadline => Err(io::ErrorKind::TimedOut.into()),
    }
}

async fn serve_http1<T>(worker: &Worker, stream: T, client: &Rc<Client>) -> io::Result<()>
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let limits = &worker.common.limits;
    let deliveries = &Deliveries::new(client);
    let service = service_fn(|request: Request<Incoming>| {
        let (mut request, body) = request.into_parts();
        let is_last = is_last(&request.headers, &body);
        if is_last {
            client.slot.close_state.last_request();
        }
        async move {
            let response = request::handle(worker, deliveries.start(), &mut request, body).await;
            if is_last && response.body().body.is_buffered() {
                client.slot.close_state.last_response();
            }
            Ok::<Response<DeliveredBody>, Infallible>(response)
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
    let mut stalled = pin!(deliveries.end_unread(limits.send_timeout));
    // The connection is polled first, because hyper closes immediately if it has not read anything yet.
    tokio::select! {
        biased;
        result = connection.as_mut() => return result.map_err(io::Error::other),
        () = client.entrance.closing.cancelled() => connection.as_mut().graceful_shutdown(),
        error = stalled.as_mut() => return Err(error),
    }
    tokio::select! {
        biased;
        result = connection => result.map_err(io::Error::other),
        error = stalled => Err(error),
    }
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
    client.slot.grow(HTTP2_BYTES);
    client.is_http2.set(true);
    let deliveries = Rc::new(Deliveries::new(&client));
    let service = service_fn(|request: Request<Incoming>| {
        let worker = Rc::clone(worker);
        let delivery = deliveries.start();
        let (mut request, body) = request.into_parts();
        async move { Ok::<_, Infallible>(request::handle(&worker, delivery, &mut request, body).await) }
    });
    let mut connection = pin!(
        http2::Builder::new(StreamExecutor(Rc::clone(&deliveries)))
            .timer(TokioTimer::new())
            .max_concurrent_streams(limits.streams)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .max_header_list_size(u32::try_from(limits.head_bytes).unwrap_or(u32::MAX))
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .serve_connection(TokioIo::new(stream), service)
    );
    let activity = &client.activity;
    let mut stalled = pin!(deliveries.end_unread(limits.send_timeout));
    tokio::select! {
        biased;
        result = connection.as_mut() => return result.map_err(io::Error::other),
        () = client.entrance.closing.cancelled() => {}
        () = activity.until_idle(|| limits.head_timeout) => {}
        error = stalled.as_mut() => return Err(error),
    }
    // This completes only once the client has acknowledged it.
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        biased;
        result = connection => result.map_err(io::Error::other),
        () = activity.until_idle(|| limits.head_timeout + activity.read_time()) => Err(io::ErrorKind::TimedOut.into()),
        error = stalled => Err(error),
    }
}
