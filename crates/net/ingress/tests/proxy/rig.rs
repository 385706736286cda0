//! The test rig: an ingress on loopback, scriptable replicas, and raw-socket clients.

use std::convert::Infallible;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use gantry_env::System;
use gantry_ingress::{Certificates, Config, Ingress, Limits, Report, SnapshotDelta, Table};
use gantry_model::assignment::{Endpoint, FrontendAssignment, FrontendIngress};
use gantry_model::demand::DemandPolicy;
use gantry_model::object::Slot;
use gantry_model::spec::IngressRule;
use gantry_model::{DurationMs, NodeId, ReplicaId, ServiceId};
use http_body_util::BodyExt as _;
use http_body_util::combinators::BoxBody;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::runtime::Runtime;

/// Timeout that is reached only if something hangs.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// The requests that a replica received and its number of open connections.
#[derive(Default)]
pub struct ReplicaLog {
    pub requests: Mutex<Vec<String>>,
    pub open: AtomicUsize,
    /// Number of upcoming requests to abort.
    pub aborts: AtomicUsize,
}

/// A replica on its own loopback address, at the port that all replicas share.
pub struct Replica {
    pub seen: Arc<ReplicaLog>,
}

impl Replica {
    pub fn count(&self) -> usize {
        self.seen.requests.lock().expect("lock is not poisoned").len()
    }

    pub fn heads(&self) -> Vec<String> {
        self.seen.requests.lock().expect("lock is not poisoned").clone()
    }
}

pub fn address(id: u64) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 1, u8::try_from(id).expect("few replicas"))
}

/// Starts replicas 1 to `count` on the same port.
pub fn replicas(count: u64) -> (u16, Vec<Replica>) {
    loop {
        let first = TcpListener::bind((address(1), 0)).expect("the loopback has ports");
        let port = first.local_addr().expect("bound").port();
        let others: io::Result<Vec<_>> = (2..=count).map(|id| TcpListener::bind((address(id), port))).collect();
        // The port may be taken on another address.
        let Ok(others) = others else { continue };
        let listeners = std::iter::once(first).chain(others);
        let replicas = (1..).zip(listeners).map(|(id, listener)| {
            let seen = Arc::new(ReplicaLog::default());
            let own = Arc::clone(&seen);
            std::thread::spawn(move || {
                for stream in listener.incoming() {
                    let Ok(stream) = stream else { return };
                    let seen = Arc::clone(&own);
                    std::thread::spawn(move || {
                        seen.open.fetch_add(1, Ordering::SeqCst);
                        // Errors only mean that the client disconnected.
                        let _ = serve(id, stream, &seen);
                        seen.open.fetch_sub(1, Ordering::SeqCst);
                    });
                }
            });
            Replica { seen }
        });
        return (port, replicas.collect());
    }
}

fn serve(id: u64, stream: TcpStream, seen: &ReplicaLog) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut writer = stream;
    loop {
        let Some(head) = read_head(&mut reader)? else {
            return Ok(());
        };
        let body = read_body(&mut reader, &head)?;
        let path = head.split(' ').nth(1).unwrap_or_default().to_string();
        seen.requests
            .lock()
            .expect("lock is not poisoned")
            .push(format!("{head}{}", String::from_utf8_lossy(&body)));
        let should_abort = seen.aborts.load(Ordering::SeqCst) > 0;
        if should_abort {
            seen.aborts.fetch_sub(1, Ordering::SeqCst);
            return Ok(());
        }
        match path.split_once('?').map_or(path.as_str(), |(path, _)| path) {
            "/slow" => std::thread::sleep(Duration::from_millis(700)),
            "/never" => std::thread::sleep(TIMEOUT),
            "/truncated" => {
                return writer.write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n");
            }
            "/switch" => {
                writer.write_all(
                    b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n",
                )?;
                let mut buffer = [0; 64];
                loop {
                    let count = reader.read(&mut buffer)?;
                    if count == 0 {
                        return Ok(());
                    }
                    writer.write_all(buffer.get(..count).unwrap_or_default())?;
                }
            }
            _ => {}
        }
        let text = format!("replica {id}");
        let status = if path == "/not-found" {
            "404 Not Found"
        } else {
            "200 OK"
        };
        let response = format!(
            "HTTP/1.1 {status}\r\ncontent-length: {}\r\nkeep-alive: timeout=5\r\nx-from: {id}\r\n\r\n{text}",
            text.len()
        );
        let without_body = response.len() - text.len();
        let sent = if head.starts_with("HEAD ") {
            response.get(..without_body)
        } else {
            Some(response.as_str())
        };
        writer.write_all(sent.unwrap_or_default().as_bytes())?;
        if path == "/close" {
            return Ok(());
        }
    }
}

/// Reads a head including the empty line. Returns `None` at EOF.
pub fn read_head(reader: &mut impl BufRead) -> io::Result<Option<String>> {
    let mut head = String::new();
    loop {
        let before = head.len();
        if reader.read_line(&mut head)? == 0 {
            return Ok(None);
        }
        if head.len() - before <= 2 {
            return Ok(Some(head));
        }
    }
}

pub fn header(head: &str, name: &str) -> Option<String> {
    let lines = head.lines().filter_map(|line| line.split_once(": "));
    let mut found = lines.filter(|(key, _)| key.eq_ignore_ascii_case(name));
    found.next().map(|(_, value)| value.to_string())
}

pub fn read_body(reader: &mut impl BufRead, head: &str) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    if header(head, "transfer-encoding").is_some() {
        loop {
            let mut line = String::new();
            reader.read_line(&mut line)?;
            let size = usize::from_str_radix(line.trim(), 16).map_err(io::Error::other)?;
            let mut chunk = vec![0; size + 2];
            reader.read_exact(&mut chunk)?;
            if size == 0 {
                return Ok(body);
            }
            body.extend_from_slice(chunk.get(..size).unwrap_or_default());
        }
    }
    let length = header(head, "content-length")
        .and_then(|length| length.parse().ok())
        .unwrap_or(0);
    body.resize(length, 0);
    reader.read_exact(&mut body)?;
    Ok(body)
}

/// A temporary access log.
pub struct AccessLog(tempfile::TempDir);

impl AccessLog {
    pub fn new() -> Self {
        Self(tempfile::tempdir().expect("a directory"))
    }

    pub fn path(&self) -> std::path::PathBuf {
        self.0.path().join("access.log")
    }

    pub fn until_contains(&self, text: &str) {
        until(text, || {
            std::fs::read_to_string(self.path()).is_ok_and(|log| log.contains(text))
        });
    }
}

/// The ingress under test.
pub struct Rig {
    pub runtime: Runtime,
    pub ingress: Ingress,
}

impl Rig {
    pub fn new(change: impl FnOnce(&mut Config)) -> Self {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut config = Config {
            http: Some(any),
            https: Some(any),
            workers: 2,
            limits: Limits::default(),
            ..Config::default()
        };
        change(&mut config);
        Self {
            runtime: Runtime::new().expect("a runtime"),
            ingress: Ingress::new(config, Arc::new(System)).expect("an ingress"),
        }
    }

    /// Replaces the whole configuration.
    pub fn apply(&self, services: &[FrontendAssignment]) {
        self.apply_delta(only(services));
    }

    pub fn apply_with(&self, services: &[FrontendAssignment], certificates: Certificates) {
        self.apply_table(self.ingress.table().updated(only(services)), certificates);
    }

    pub fn apply_delta(&self, delta: SnapshotDelta) {
        let table = self.ingress.table().updated(delta);
        let (certificates, _) = Certificates::default().updated(table.snapshot());
        self.apply_table(table, certificates);
    }

    fn apply_table(&self, table: Table, certificates: Certificates) {
        let applied = self.ingress.apply(table, certificates);
        self.runtime.block_on(applied).expect("workers are running");
    }

    pub fn report(&self) -> Report {
        self.ingress.report()
    }

    pub fn needs_wake_up(&self) -> bool {
        self.wait_for_demand(Duration::ZERO)
    }

    pub fn until_wake_up(&self) {
        assert!(self.wait_for_demand(TIMEOUT), "no request has asked for a wake-up");
    }

    fn wait_for_demand(&self, within: Duration) -> bool {
        let waiting = async { tokio::time::timeout(within, self.ingress.wait_for_demand()).await };
        self.runtime.block_on(waiting).is_ok()
    }

    pub fn http(&self) -> SocketAddr {
        self.report()
            .http
            .expect("HTTP listener is bound")
            .parse()
            .expect("an address")
    }

    pub fn https(&self) -> SocketAddr {
        self.report()
            .https
            .expect("HTTPS listener is bound")
            .parse()
            .expect("an address")
    }

    pub fn client(&self) -> Client {
        Client::connect(self.http())
    }

    /// Sends one request on a new HTTP/2 connection, and reads the whole response.
    pub fn http2(&self, request: Request<BoxBody<Bytes, Infallible>>) -> Response<Bytes> {
        let address = self.http();
        let exchange = Box::pin(async move {
            let stream = tokio::net::TcpStream::connect(address).await.expect("a connection");
            let connected = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
            let (mut sender, connection) = connected.expect("a handshake");
            tokio::spawn(connection);
            let (head, body) = sender.send_request(request).await.expect("a response").into_parts();
            Response::from_parts(head, body.collect().await.expect("a whole body").to_bytes())
        });
        let limited = async { tokio::time::timeout(TIMEOUT, exchange).await };
        self.runtime.block_on(limited).expect("a response in time")
    }

    /// Sends one request on a new connection.
    pub fn get(&self, host: &str, path: &str) -> (u16, String) {
        let response = self
            .client()
            .request(&format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n"));
        let response = response.expect("a response");
        (response.status, response.body)
    }
}

/// Returns the change that leaves only these services.
pub fn only(services: &[FrontendAssignment]) -> SnapshotDelta {
    SnapshotDelta {
        is_full: true,
        frontends: services.iter().cloned().map(Arc::new).collect(),
        ..SnapshotDelta::default()
    }
}

/// Returns a service with these rules and replicas.
pub fn service(rules: Vec<IngressRule>, replicas: &[u64]) -> FrontendAssignment {
    let endpoint = |id: &u64| Endpoint {
        earlier_ports: Default::default(),
        replica: ReplicaId(*id),
        node: NodeId(1),
        address: address(*id),
        slot: Slot::Index(1),
    };
    let mut service: FrontendAssignment = serde_json::from_value(serde_json::json!({
        "id": ServiceId(1), "namespace": "shop", "name": "web", "endpoint_mode": "vip",
    }))
    .expect("a service");
    service.endpoints = replicas.iter().map(endpoint).collect();
    service.ingress = Some(FrontendIngress {
        rules,
        ..FrontendIngress::default()
    });
    service
}

/// Returns the policy of a service with a limit per replica.
pub fn limited(max_concurrency: u32) -> DemandPolicy {
    DemandPolicy {
        max_concurrency: Some(max_concurrency),
        can_sleep: false,
        ..awake()
    }
}

/// Returns the policy of a service that can sleep.
pub fn awake() -> DemandPolicy {
    DemandPolicy {
        can_sleep: true,
        queue_size: 1024,
        queue_timeout: DurationMs::secs(600),
        ..DemandPolicy::default()
    }
}

pub fn asleep() -> DemandPolicy {
    DemandPolicy {
        is_asleep: true,
        ..awake()
    }
}

pub fn rule(host: &str, path: &str, port: u16) -> IngressRule {
    let host = host.parse().expect("a host");
    let path = path.parse().expect("a path");
    IngressRule::new(host, path, Some(port))
}

/// A client's connection.
pub struct Client {
    pub reader: BufReader<TcpStream>,
}

/// A parsed response.
#[derive(Debug)]
pub struct RawResponse {
    pub status: u16,
    pub head: String,
    pub body: String,
}

impl Client {
    pub fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).expect("the ingress listens");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        stream.set_nodelay(true).expect("an option");
        Self {
            reader: BufReader::new(stream),
        }
    }

    pub fn send(&mut self, bytes: &str) {
        // The server may already have rejected the request and closed the connection.
        let _ = self.reader.get_mut().write_all(bytes.as_bytes());
    }

    /// Sends a request and reads the response. Returns `None` if the connection closes instead.
    pub fn request(&mut self, request: &str) -> Option<RawResponse> {
        self.send(request);
        self.response(request.starts_with("HEAD"))
    }

    pub fn response(&mut self, is_head: bool) -> Option<RawResponse> {
        let head = match read_head(&mut self.reader) {
            Ok(head) => head?,
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
                panic!("timed out waiting for a response")
            }
            Err(_) => return None,
        };
        let status = head
            .split(' ')
            .nth(1)
            .and_then(|status| status.parse().ok())
            .expect("a status");
        let body = if is_head || status == 101 {
            Vec::new()
        } else {
            read_body(&mut self.reader, &head).ok()?
        };
        Some(RawResponse {
            status,
            head,
            body: String::from_utf8_lossy(&body).into_owned(),
        })
    }

    /// Returns whether the server closes the connection without sending more data.
    pub fn is_closed(&mut self) -> bool {
        let mut byte = [0];
        match self.reader.read(&mut byte) {
            Ok(count) => count == 0,
            Err(error) => !matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut),
        }
    }
}

/// Waits until a condition holds.
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let pause = Duration::from_millis(5);
    for _ in 0..TIMEOUT.as_millis() / pause.as_millis() {
        if holds() {
            return;
        }
        std::thread::sleep(pause);
    }
    panic!("timed out waiting for: {what}");
}
