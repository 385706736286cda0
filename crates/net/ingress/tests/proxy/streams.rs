//! Long streams outlast the timeouts that end stalled requests. Each test plays both ends, and waits for stalled requests to time out.

use std::convert::Infallible;
use std::io::{BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use gantry_ingress::{Certificates, Table};
use gantry_model::spec::{BODY_BUFFER_MEMORY, UpstreamProtocol};
use gantry_model::{DurationMs, ServiceId};
use hyper::body::{Body, Frame, Incoming};
use hyper::client::conn::http2::SendRequest;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use super::rig::{Client, Rig, TIMEOUT, address, asleep, awake, read_body, read_head, rule, service, until};

/// Every timeout of the ingress under test.
const LIMIT: DurationMs = DurationMs::secs(3);

const CHUNKED: &str = "transfer-encoding: chunked";
const OPEN_RESPONSE: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
const MESSAGE: &[u8] = b"\0\0\0\0\x02hi";

/// Returns an ingress with short timeouts, and the socket of its only replica.
fn start(protocol: UpstreamProtocol) -> (Rig, TcpListener) {
    let replica = TcpListener::bind((address(1), 0)).expect("a port");
    let rig = Rig::new(|config| {
        config.limits.head_timeout = LIMIT.to_std();
        config.limits.body_timeout = LIMIT.to_std();
        config.limits.send_timeout = LIMIT.to_std();
        config.limits.connect_timeout = TIMEOUT;
    });
    let mut route = rule("*", "/", replica.local_addr().expect("bound").port());
    route.backends[0].protocol = protocol;
    route.timeout = LIMIT;
    rig.apply(&[service(vec![route], &[1])]);
    (rig, replica)
}

/// Accepts a request, and responds before reading its body.
fn respond_early(replica: &TcpListener, response: &str) -> BufReader<TcpStream> {
    let (stream, _) = replica.accept().expect("a connection");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let mut reader = BufReader::new(stream);
    read_head(&mut reader).expect("a request").expect("a head");
    reader.get_mut().write_all(response.as_bytes()).expect("a response");
    reader
}

#[test]
fn an_upload_may_pause_while_its_response_streams() {
    const LARGE_BYTES: usize = 32 << 20;
    let (rig, replica) = start(UpstreamProtocol::Http);
    let open = |framing: &str, response: &str| {
        let mut client = rig.client();
        client.send(&format!("POST / HTTP/1.1\r\nhost: a\r\n{framing}\r\n\r\n"));
        let at_replica = respond_early(&replica, response);
        read_head(&mut client.reader).expect("a response").expect("a head");
        (client, at_replica)
    };
    let (mut idle, mut idle_replica) = open(CHUNKED, OPEN_RESPONSE);
    let (mut unread, mut unread_replica) = open(CHUNKED, OPEN_RESPONSE);
    let sending = std::thread::spawn(move || {
        unread.send(&format!("{LARGE_BYTES:x}\r\n{}\r\n0\r\n\r\n", "x".repeat(LARGE_BYTES)));
        unread
    });
    let (mut paused, mut paused_replica) = open("content-length: 4", OPEN_RESPONSE);
    let is_done = AtomicBool::new(false);
    let stalled = std::thread::scope(|scope| {
        scope.spawn(|| {
            // Bounded, so that a failure below does not hang the scope.
            let ticks = (0..3000).take_while(|_| !is_done.load(Ordering::Relaxed));
            for _ in ticks {
                paused_replica
                    .get_mut()
                    .write_all(b"1\r\nx\r\n")
                    .expect("the stream is open");
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        let complete = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
        let stalled = [("content-length: 4", OPEN_RESPONSE), (CHUNKED, complete)].map(|(framing, response)| {
            let (_client, mut at_replica) = open(framing, response);
            at_replica.read(&mut [0]).map_err(|error| error.kind())
        });
        is_done.store(true, Ordering::Relaxed);
        stalled
    });
    assert_eq!(stalled, [Ok(0), Ok(0)], "stalled uploads are ended");

    paused.send("rest");
    let rest = read_body(&mut paused_replica, "content-length: 4").expect("the upload continues");
    assert_eq!(rest, b"rest");
    idle.send("4\r\nrest\r\n0\r\n\r\n");
    assert_eq!(
        read_body(&mut idle_replica, CHUNKED).expect("the stream is open"),
        b"rest"
    );
    idle_replica
        .get_mut()
        .write_all(b"3\r\nend\r\n0\r\n\r\n")
        .expect("the stream is open");
    assert_eq!(read_body(&mut idle.reader, CHUNKED).expect("the response ends"), b"end");
    let large = read_body(&mut unread_replica, CHUNKED).expect("the upload continues");
    assert_eq!(large.len(), LARGE_BYTES);
    drop(sending.join());
}

#[test]
fn an_http2_connection_is_closed_only_without_requests() {
    /// The preface, and empty settings.
    const START: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    /// The headers of `GET http://a/`, which end stream 1.
    const GET: &[u8] = b"\0\0\x06\x01\x05\0\0\0\x01\x82\x86\x84\x01\x01a";
    let (rig, replica) = start(UpstreamProtocol::Http);
    let connect = |frames: &[u8]| -> Client {
        let mut client = rig.client();
        client.reader.get_mut().write_all(frames).expect("a connection");
        client
    };
    // Like a client that is far behind with reading, it acknowledges no ping.
    let slow = connect(&[START, GET].concat());
    let mut at_replica = respond_early(&replica, OPEN_RESPONSE);
    let closed = connect(START).reader.read_to_end(&mut Vec::new());
    closed.expect("the silent connection is closed");

    at_replica
        .get_mut()
        .write_all(b"6\r\nmarker\r\n")
        .expect("the stream is open");
    let mut received = Vec::new();
    let mut bytes = slow.reader.bytes();
    while !received.ends_with(b"marker") {
        received.push(bytes.next().expect("the connection is open").expect("a byte"));
    }
}

/// A body that lasts until its sender is dropped.
struct ChannelBody(mpsc::UnboundedReceiver<&'static [u8]>);

impl Body for ChannelBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let polled = self.0.poll_recv(context);
        polled.map(|data| data.map(|data| Ok(Frame::data(Bytes::from_static(data)))))
    }
}

/// A request's body at the replica, and the way to respond.
type Received = (Incoming, oneshot::Sender<ChannelBody>);

/// Both ends of a call whose response has not started.
struct Call {
    requests: mpsc::UnboundedSender<&'static [u8]>,
    response: JoinHandle<hyper::Result<Response<Incoming>>>,
    at_replica: Incoming,
    respond: oneshot::Sender<ChannelBody>,
}

async fn serve_http2(replica: TcpListener, calls: mpsc::UnboundedSender<Received>) {
    replica.set_nonblocking(true).expect("an option");
    let replica = tokio::net::TcpListener::from_std(replica).expect("a listener");
    while let Ok((stream, _)) = replica.accept().await {
        let calls = calls.clone();
        let handler = hyper::service::service_fn(move |request: Request<Incoming>| {
            let (respond, body) = oneshot::channel::<ChannelBody>();
            drop(calls.send((request.into_body(), respond)));
            async move { body.await.map(Response::new) }
        });
        let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(builder.serve_connection(TokioIo::new(stream), handler));
    }
}

/// Starts a call, and waits until its first bytes have reached the replica.
async fn call(
    client: &mut SendRequest<ChannelBody>,
    received: &mut mpsc::UnboundedReceiver<Received>,
    content_type: &str,
    first: &'static [u8],
) -> Call {
    let (requests, body) = mpsc::unbounded_channel();
    requests.send(first).expect("the body exists");
    let request = Request::post("http://a/pkg.Service/Method").header("content-type", content_type);
    let response = tokio::spawn(client.send_request(request.body(ChannelBody(body)).expect("a request")));
    let (mut at_replica, respond) = received.recv().await.expect("a call");
    assert_eq!(next_data(&mut at_replica).await, first);
    Call {
        requests,
        response,
        at_replica,
        respond,
    }
}

async fn next_data(body: &mut Incoming) -> Bytes {
    let frame = std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await;
    let frame = frame.expect("the stream is open").expect("the stream is not reset");
    frame.into_data().expect("data")
}

#[test]
fn idle_grpc_streams_outlast_timeouts_new_tables_and_a_drain() {
    let (rig, replica) = start(UpstreamProtocol::H2c);
    let (calls, mut received) = mpsc::unbounded_channel();
    rig.runtime.spawn(serve_http2(replica, calls));
    let scenario = async {
        let stream = tokio::net::TcpStream::connect(rig.http()).await.expect("a connection");
        let connected = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
        let (mut client, connection) = connected.expect("a handshake");
        tokio::spawn(connection);
        let mut upload = call(&mut client, &mut received, "application/grpc+proto", MESSAGE).await;
        let mut watch = call(&mut client, &mut received, "application/grpc", MESSAGE).await;
        let (events, body) = mpsc::unbounded_channel();
        assert!(watch.respond.send(ChannelBody(body)).is_ok());
        let mut watched = watch.response.await.expect("no panic").expect("a response").into_body();

        for (content_type, first, expected) in [
            ("application/grpc", &MESSAGE[..6], (200, Some(&b"4"[..]))),
            ("text/plain", MESSAGE, (408, None)),
        ] {
            let stalled = call(&mut client, &mut received, content_type, first).await;
            let response = stalled.response.await.expect("no panic").expect("a response");
            let code = response.headers().get("grpc-status").map(|code| code.as_bytes());
            assert_eq!((response.status().as_u16(), code), expected, "{content_type}");
        }
        // This is what a replaced ingress process does.
        rig.ingress.drain(Duration::ZERO).await;
        let applied = rig.ingress.apply(Table::default(), Certificates::default()).await;
        applied.expect("workers are running");

        events.send(MESSAGE).expect("the response is open");
        assert_eq!(next_data(&mut watched).await, MESSAGE);
        watch.requests.send(MESSAGE).expect("the request is open");
        assert_eq!(next_data(&mut watch.at_replica).await, MESSAGE);
        upload.requests.send(MESSAGE).expect("the request is open");
        assert_eq!(next_data(&mut upload.at_replica).await, MESSAGE);
        assert!(!upload.response.is_finished());
    };
    let finished = rig
        .runtime
        .block_on(async { tokio::time::timeout(3 * TIMEOUT, scenario).await });
    finished.expect("nothing hangs");
}

#[test]
fn a_grpc_call_waits_for_a_wake_up_and_completes_with_its_stream() {
    let (rig, replica) = start(UpstreamProtocol::H2c);
    let mut route = rule("*", "/", replica.local_addr().expect("bound").port());
    route.backends[0].protocol = UpstreamProtocol::H2c;
    // It must not apply to a gRPC call.
    route.body_buffer = Some(BODY_BUFFER_MEMORY);
    let mut frontend = service(vec![route], &[1]);
    frontend.demand = Some(Box::new(asleep()));
    rig.apply(std::slice::from_ref(&frontend));
    let (calls, mut received) = mpsc::unbounded_channel();
    rig.runtime.spawn(serve_http2(replica, calls));
    let to = rig.http();
    let started = rig.runtime.spawn(async move {
        let stream = tokio::net::TcpStream::connect(to).await.expect("a connection");
        let connected = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
        let (mut client, connection) = connected.expect("a handshake");
        tokio::spawn(connection);
        call(&mut client, &mut received, "application/grpc", MESSAGE).await
    });
    rig.until_wake_up();
    frontend.demand = Some(Box::new(awake()));
    rig.apply(&[frontend]);
    let started = rig.runtime.block_on(started).expect("no panic");
    let (events, body) = mpsc::unbounded_channel();
    assert!(started.respond.send(ChannelBody(body)).is_ok());
    let _response = rig.runtime.block_on(started.response).expect("no panic");
    let take_flow = || rig.ingress.take_demand().remove(&ServiceId(1)).unwrap_or_default();
    let flow = take_flow();
    assert_eq!((flow.arrived, flow.active, flow.completed), (1, 1, 0));
    drop(events);
    until("it completes", || take_flow().completed == 1);
}
