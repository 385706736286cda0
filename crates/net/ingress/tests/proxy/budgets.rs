//! The budgets of clients and namespaces, and the deadline of responses that are not read.

use std::io::{BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use gantry_ingress::Limits;
use gantry_model::ServiceId;
use gantry_model::assignment::FrontendAssignment;
use gantry_model::spec::{IngressRule, UpstreamProtocol};
use socket2::{Domain, Socket, Type};

use super::rig::{Client, Rig, TIMEOUT, address, only, read_head, replicas, rule, service, until};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

const OPEN_RESPONSE: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
const UPGRADE: &str = "GET /switch HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
const NEVER: Duration = Duration::from_secs(3600);

/// An HTTP/2 client that takes one byte of each response, unless it sends a window update.
struct Http2(TcpStream);

impl Http2 {
    fn connect(rig: &Rig, client: u8) -> Self {
        let mut connection = Self(connect_from(rig, client));
        let preface = connection.0.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        preface.expect("a connection");
        connection.send((SETTINGS, 0, 0), &[0, 4, 0, 0, 0, 1]);
        connection
    }

    fn send(&mut self, head: (u8, u8, u32), payload: &[u8]) {
        self.0.write_all(&frame(head, payload)).expect("the connection is open");
    }

    /// Waits until the ingress has read everything that has been sent. Returns `false` if it has closed the connection.
    fn is_open(&mut self) -> bool {
        self.0.write_all(&frame((PING, 0, 0), &[0; 8])).is_ok() && self.try_next(PING).is_ok()
    }

    /// Requests `/` of a host whose name is one letter.
    fn get(&mut self, stream: u32, host: u8) {
        self.send(
            (HEADERS, END_STREAM | END_HEADERS, stream),
            &[0x82, 0x86, 0x84, 1, 1, host],
        );
    }

    /// Skips to the next frame of a kind, and returns its flags, stream and payload.
    fn next(&mut self, kind: u8) -> (u8, u32, Vec<u8>) {
        self.try_next(kind).expect("a frame")
    }

    fn try_next(&mut self, kind: u8) -> std::io::Result<(u8, u32, Vec<u8>)> {
        loop {
            let mut head = [0; 9];
            self.0.read_exact(&mut head)?;
            let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
            self.0.read_exact(&mut payload)?;
            if head[3] == kind {
                return Ok((
                    head[4],
                    u32::from_be_bytes([head[5], head[6], head[7], head[8]]),
                    payload,
                ));
            }
        }
    }

    /// Leaves responses unread until a request is refused, and returns their number. Only a refusal has no body.
    fn fill(&mut self, host: u8) -> u32 {
        let refused = (0..200).find(|count| {
            self.get(2 * count + 1, host);
            self.next(HEADERS).0 & END_STREAM != 0
        });
        refused.expect("a request is refused")
    }
}

fn frame((kind, flags, stream): (u8, u8, u32), payload: &[u8]) -> Vec<u8> {
    let [high, low] = u16::try_from(payload.len()).expect("a short frame").to_be_bytes();
    [&[0, high, low, kind, flags][..], &stream.to_be_bytes(), payload].concat()
}

fn connect_from(rig: &Rig, client: u8) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    let local = SocketAddr::from((Ipv4Addr::new(127, 0, 2, client), 0));
    socket.bind(&local.into()).expect("a loopback address");
    socket.connect(&rig.http().into()).expect("the ingress listens");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    socket.set_tcp_nodelay(true).expect("an option");
    socket.into()
}

/// Opens an HTTP/1 connection and sends `text`.
fn send_from(rig: &Rig, client: u8, text: &str) -> Client {
    let mut client = Client {
        reader: BufReader::new(connect_from(rig, client)),
    };
    client.send(text);
    client
}

fn get(host: &str) -> String {
    format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n")
}

fn status(rig: &Rig, client: u8, host: &str) -> u16 {
    let response = send_from(rig, client, &get(host)).response(false);
    response.expect("a response").status
}

/// Returns a replica that leaves reading and responding to the test, and its port.
fn manual_replica() -> (TcpListener, u16) {
    let replica = TcpListener::bind((address(1), 0)).expect("a port");
    let port = replica.local_addr().expect("bound").port();
    (replica, port)
}

/// Returns a service in a namespace of its own.
fn tenant(id: u64, rules: Vec<IngressRule>) -> FrontendAssignment {
    let mut tenant = service(rules, &[1]);
    tenant.id = ServiceId(id);
    tenant.namespace = format!("team-{id}").parse().expect("a name");
    tenant
}

/// Returns an ingress with the hosts `a` and `b` in two namespaces.
fn start(port: u16, change: impl FnOnce(&mut Limits)) -> Rig {
    let rig = Rig::new(|config| {
        config.limits.connect_timeout = TIMEOUT;
        change(&mut config.limits);
    });
    rig.apply(&[
        tenant(1, vec![rule("a", "/", port)]),
        tenant(2, vec![rule("b", "/", port)]),
    ]);
    rig
}

fn respond(replica: &TcpListener, response: &str) -> TcpStream {
    let (mut stream, _) = replica.accept().expect("a connection");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    read_head(&mut BufReader::new(&stream))
        .expect("a request")
        .expect("a head");
    stream.write_all(response.as_bytes()).expect("a response");
    stream
}

#[test]
fn an_unread_response_is_ended_and_the_others_of_its_connection_continue() {
    const UNREAD: u32 = 5;
    let (replica, port) = manual_replica();
    let rig = start(port, |limits| limits.send_timeout = Duration::from_secs(3));
    let mut client = Http2::connect(&rig, 1);
    client.get(1, b'a');
    let mut idle = respond(&replica, OPEN_RESPONSE);
    client.get(3, b'a');
    let _slow = respond(&replica, &format!("{OPEN_RESPONSE}400\r\n{}", "x".repeat(1024)));
    client.get(UNREAD, b'a');
    let mut unread = respond(&replica, &format!("{OPEN_RESPONSE}6\r\nmarker\r\n"));
    unread
        .set_read_timeout(Some(Duration::from_millis(50)))
        .expect("a timeout");
    let is_ended = (0..400).any(|_| {
        client.send((WINDOW_UPDATE, 0, 3), &1_u32.to_be_bytes());
        matches!(unread.read(&mut [0]), Ok(0))
    });
    assert!(is_ended, "the replica is released");
    assert_eq!(client.next(RST_STREAM).1, UNREAD);

    idle.write_all(b"1\r\n!\r\n").expect("the stream is open");
    while client.next(DATA) != (0, 1, b"!".to_vec()) {}
    client.send((WINDOW_UPDATE, 0, 3), &1024_u32.to_be_bytes());
    while client.next(DATA).2.len() < 512 {}
}

#[test]
fn a_connection_is_reset_if_the_end_of_its_only_response_is_not_read() {
    let (port, _replicas) = replicas(1);
    let rig = start(port, |limits| {
        limits.send_timeout = Duration::from_millis(600);
        limits.head_timeout = NEVER;
    });
    let mut client = Http2::connect(&rig, 1);
    client.get(1, b'a');
    let ended = client.0.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    assert_eq!(ended, Err(std::io::ErrorKind::ConnectionReset));
}

#[test]
fn a_flood_is_confined_to_its_clients_and_its_namespace() {
    let (port, _replicas) = replicas(1);
    let rig = start(port, |limits| {
        limits.request_bytes = 8 << 20;
        limits.send_timeout = NEVER;
    });
    let mut floods = vec![Http2::connect(&rig, 1)];
    assert_eq!(floods[0].fill(b'a'), 32);
    assert_eq!([status(&rig, 1, "a"), status(&rig, 100, "a")], [429, 200]);
    for client in 2..=30 {
        let mut flood = Http2::connect(&rig, client);
        flood.fill(b'a');
        floods.push(flood);
    }
    assert_eq!([status(&rig, 100, "a"), status(&rig, 100, "b")], [503, 200]);
    assert!(Http2::connect(&rig, 31).fill(b'z') < 32, "a 404 counts too");
    drop(floods);
    until("the share is free again", || status(&rig, 1, "a") == 200);
}

#[test]
fn a_client_beyond_its_share_loses_its_unread_responses_early() {
    const SEND_TIMEOUT: Duration = Duration::from_secs(18);
    let (port, _replicas) = replicas(1);
    let rig = start(port, |limits| {
        limits.request_bytes = 16 << 20;
        limits.send_timeout = SEND_TIMEOUT;
    });
    let mut modest = Http2::connect(&rig, 1);
    modest.get(1, b'a');
    assert_eq!(modest.next(DATA).2, b"r");
    let mut flood = Http2::connect(&rig, 2);
    flood.fill(b'a');
    let ended = flood.0.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    assert_eq!(ended, Err(std::io::ErrorKind::ConnectionReset));
    // It has waited for longer, so the send timeout would have ended it first.
    modest.send((WINDOW_UPDATE, 0, 1), &100_u32.to_be_bytes());
    assert_eq!(modest.next(DATA).2, b"eplica 1");
}

#[test]
fn a_node_compiles_only_the_expressions_that_it_has_room_for() {
    let (port, _replicas) = replicas(1);
    let rig = Rig::new(|config| config.limits.expression_bytes = 2 << 20);
    let large = |id: u64| {
        let host = format!("large-{id}");
        let rules = (0..4).map(|number| rule(&host, &format!("~/{number}/[a-z]{{1,400}}"), port));
        tenant(id, rules.chain([rule(&host, "/", port)]).collect())
    };
    let small = tenant(9, vec![rule("small", "~/[a-z]+", port)]);
    rig.apply(&[large(1), large(2), large(3), large(4), large(5), small]);
    let statuses = [
        ("large-1", "/3/a"),
        ("large-5", "/3/a"),
        ("large-5", "/"),
        ("small", "/a"),
    ];
    assert_eq!(statuses.map(|(host, path)| rig.get(host, path).0), [200, 503, 200, 200]);
    let problems = rig.report().problems.join("\n");
    assert!(
        problems.contains("of team-5/web: its namespace has used up its share"),
        "{problems}"
    );

    rig.apply_delta(gantry_ingress::SnapshotDelta {
        removed_frontends: (1..=4).map(ServiceId).collect(),
        ..Default::default()
    });
    assert_eq!(rig.get("large-5", "/3/a").0, 200);
    assert_eq!(rig.report().problems, Vec::<String>::new());
}

#[test]
fn a_flood_of_connections_loses_its_oldest_idle_ones() {
    let (port, _replicas) = replicas(1);
    for (head_bytes, count, kept_max) in [(0, 200, 128), (60_000, 40, 20)] {
        let rig = start(port, |limits| {
            limits.idle_bytes = 2 << 20;
            limits.head_timeout = NEVER;
        });
        let mut modest = send_from(&rig, 1, "");
        let mut busy = send_from(&rig, 2, UPGRADE);
        assert_eq!(busy.response(false).expect("a response").status, 101);
        let unfinished = format!("GET / HTTP/1.1\r\ncookie: {}", "x".repeat(head_bytes));
        let flood: Vec<_> = (0..count).map(|_| send_from(&rig, 2, &unfinished)).collect();
        until("the flood is cut", || {
            rig.report().rejected_connections >= count - kept_max
        });
        assert_eq!(modest.request(&get("a")).expect("the oldest one stays").status, 200);
        busy.send("echo");
        busy.reader.read_exact(&mut [0; 4]).expect("it is not idle");
        until("a user behind the same address is served", || {
            send_from(&rig, 2, &get("a")).response(false).is_some()
        });
        drop(flood);
    }
}

#[test]
fn upgraded_connections_count_as_requests_and_a_trusted_proxy_has_no_share() {
    let (port, _replicas) = replicas(1);
    let rig = Rig::new(|config| {
        config.trusted = vec!["127.0.2.2/32".parse().expect("a network")];
        config.limits.connect_timeout = TIMEOUT;
        config.limits.request_bytes = 8 << 20;
        config.limits.connections_per_client = 40;
    });
    rig.apply(&[tenant(1, vec![rule("a", "/", port)])]);
    let mut open = Vec::new();
    for (client, count, next) in [(1, 32, 429), (2, 50, 200)] {
        for _ in 0..count {
            let mut upgraded = send_from(&rig, client, UPGRADE);
            assert_eq!(upgraded.response(false).expect("a response").status, 101);
            open.push(upgraded);
        }
        assert_eq!(status(&rig, client, "a"), next);
    }
    drop(open);
    until("the share is free again", || status(&rig, 1, "a") == 200);
}

#[test]
fn uploads_count_only_while_their_replica_does_not_read() {
    const STREAMS: [u32; 4] = [1, 3, 5, 7];
    let (port, _replicas) = replicas(1);
    let (_stalled, stalled_port) = manual_replica();
    let rig = start(port, |limits| limits.request_bytes = 16 << 20);
    // Unlike the kernel's buffers, the window of HTTP/2 lets little through.
    let mut stalled = rule("s", "/", stalled_port);
    stalled.backends[0].protocol = UpstreamProtocol::H2c;
    rig.apply(&[tenant(1, vec![rule("a", "/", port), stalled])]);
    let body = "x".repeat(8 << 20);
    let large = format!(
        "PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    assert_eq!(
        send_from(&rig, 1, &large).response(false).expect("a response").status,
        200
    );

    let mut floods: Vec<_> = (0..10).map(|_| Http2::connect(&rig, 1)).collect();
    for flood in &mut floods {
        flood.next(SETTINGS);
        flood.send((SETTINGS, ACK, 0), &[]);
        for stream in STREAMS {
            flood.send((HEADERS, END_HEADERS, stream), &[0x83, 0x86, 0x84, 1, 1, b's']);
        }
        assert!(flood.is_open());
    }
    assert_eq!(status(&rig, 1, "a"), 200, "idle streams have buffered nothing");
    let uploads = STREAMS
        .map(|stream| frame((DATA, 0, stream), &[0; 16_000]).repeat(15))
        .concat();
    for flood in &mut floods {
        // The second round trip lets the streams run.
        let _ = flood.0.write_all(&uploads).is_ok() && flood.is_open() && flood.is_open();
    }
    let kept = floods.iter_mut().map(Http2::is_open).filter(|is_open| *is_open).count();
    assert!((2..=5).contains(&kept), "{kept} connections with 1 MB each");
    assert_eq!([status(&rig, 1, "a"), status(&rig, 100, "a")], [429, 200]);
    drop(floods);
    until("the connections are gone", || rig.report().connections == 0);
    assert_eq!(Http2::connect(&rig, 1).fill(b'a'), 64, "the whole share is free");
}

#[test]
fn a_waiting_request_keeps_only_its_own_rule_and_that_counts_for_its_namespace() {
    let (port, _replicas) = replicas(1);
    let (stalled, stalled_port) = manual_replica();
    let rig = start(port, |limits| limits.request_bytes = 4 << 20);
    let mut waiting = Vec::new();
    let is_exhausted = (1..=30).any(|version| {
        let large = rule("s", &format!("~/{version}|/[a-z]{{0,400}}"), stalled_port);
        let delta = only(&[tenant(1, vec![rule("a", "/", port), large])]);
        let configuration = Arc::downgrade(&delta.frontends[0]);
        rig.apply_delta(delta);
        if status(&rig, 100, "a") == 503 {
            return true;
        }
        until("the ingress has forgotten that request", || {
            rig.report().connections == u64::from(version - 1)
        });
        let client = send_from(&rig, version, &get("s"));
        waiting.push((client, stalled.accept().expect("the request is forwarded")));
        rig.apply(&[tenant(2, vec![rule("b", "/", port)])]);
        assert_eq!(configuration.strong_count(), 0, "the replaced table is freed");
        assert_eq!(status(&rig, 100, "b"), 200);
        false
    });
    assert!(is_exhausted && waiting.len() > 1, "{} requests", waiting.len());
    drop(waiting);
    until("the share is free again", || status(&rig, 100, "a") == 200);
}
