//! TCP, TLS and UDP routes.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, UdpSocket};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use gantry_model::ServiceId;
use gantry_model::demand::{DemandPolicy, Flow};
use gantry_model::resource::ListenerProtocol::{Https, Tcp, TlsPassthrough, TlsTerminate, Udp};
use gantry_model::spec::{IngressTls, Protocol, WeightedBackend};
use rustls::{ServerConnection, StreamOwned};
use socket2::SockRef;

use super::fixture::{Fixture, connect, get, serve};
use super::pki::{Authority, Identity};
use crate::rig::{TIMEOUT, address, asleep, awake, replicas, until};

/// Speaks first, and answers only after the client's EOF.
fn converse(greeting: u8, mut stream: impl Read + Write) -> io::Result<()> {
    stream.write_all(&[greeting])?;
    stream.flush()?;
    let mut received = Vec::new();
    stream.read_to_end(&mut received)?;
    stream.write_all(&received)?;
    stream.flush()
}

/// Returns the greeting, or `-` if the connection is closed.
fn greeting(stream: &mut impl Read) -> char {
    let mut byte = [0];
    stream.read_exact(&mut byte).map_or('-', |()| char::from(byte[0]))
}

fn tcp_backend(fixture: &mut Fixture, greeting: u8, weight: u32) -> WeightedBackend {
    let port = serve(1, move |stream| converse(greeting, stream));
    WeightedBackend {
        weight,
        ..fixture.backend(&[1], port)
    }
}

fn tls_backend(fixture: &mut Fixture, identity: &Identity, authority: &Authority) -> WeightedBackend {
    let config = identity.server(authority);
    let port = serve(1, move |stream| {
        let session = ServerConnection::new(Arc::clone(&config)).expect("a session");
        converse(b'p', StreamOwned::new(session, stream))
    });
    fixture.backend(&[1], port)
}

#[test]
fn connections_follow_the_weights_and_an_invalid_backend_rejects_its_share() {
    let mut fixture = Fixture::new(|config| config.workers = 1);
    fixture.listen(5432, Tcp, "*");
    let backends = vec![
        tcp_backend(&mut fixture, b'a', 3),
        tcp_backend(&mut fixture, b'b', 1),
        tcp_backend(&mut fixture, b'c', 0),
        WeightedBackend::invalid(1),
    ];
    fixture.route("*", backends);
    fixture.apply();
    let mut greetings: Vec<char> = (0..10).map(|_| greeting(&mut fixture.connect(5432))).collect();
    greetings.sort_unstable();
    assert_eq!(String::from_iter(greetings), "--aaaaaabb");
}

#[test]
fn connections_count_as_requests_in_the_share_of_their_client() {
    let mut fixture = Fixture::new(|config| config.limits.request_bytes = 1 << 20);
    fixture.listen(5432, Tcp, "*");
    let backend = tcp_backend(&mut fixture, b'a', 1);
    fixture.route("*", vec![backend]);
    fixture.apply();
    let mut open = Vec::new();
    let mut greetings = String::new();
    for _ in 0..6 {
        let mut stream = fixture.connect(5432);
        greetings.push(greeting(&mut stream));
        open.push(stream);
    }
    assert_eq!(greetings, "aaaa--");
    drop(open);
    until("the share is free again", || {
        greeting(&mut fixture.connect(5432)) == 'a'
    });
}

#[test]
fn a_connection_outlives_its_route_ends_by_halves_and_is_logged() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("access.log");
    let mut fixture = Fixture::new(|config| config.access_log = Some(path.clone()));
    fixture.listen(5432, Tcp, "*");
    let backend = tcp_backend(&mut fixture, b'a', 1);
    fixture.route("*", vec![backend]);
    fixture.apply();
    let mut open = fixture.connect(5432);
    assert_eq!(greeting(&mut open), 'a');
    fixture.frontends[0].endpoints.clear();
    fixture.apply();
    assert_eq!(greeting(&mut fixture.connect(5432)), '-', "the replica is removed");
    fixture.gateway.listeners.clear();
    fixture.apply();

    let sent = vec![7; 1 << 20];
    open.write_all(&sent).expect("an upload");
    open.shutdown(Shutdown::Write).expect("a half-close");
    let mut received = Vec::new();
    open.read_to_end(&mut received).expect("a download");
    assert!(received == sent);
    let log = || std::fs::read_to_string(&path).expect("a log");
    until("both are logged", || log().matches('\n').count() == 2);
    for part in [
        r#""port":5432,"gateway":"shop/edge","scheme":"tcp","host":"","bytes":1048577,"received_bytes":1048576"#,
        r#""service":"shop/backend-1","replica":null,"error":"no replica is ready""#,
    ] {
        assert!(log().contains(part), "{}", log());
    }
}

#[test]
fn a_connection_avoids_a_dead_replica_passes_on_a_reset_and_obeys_address_lists() {
    let (ends, ended) = mpsc::channel();
    let port = serve(1, move |stream| {
        let end = converse(b'a', stream).map_err(|error| error.kind());
        ends.send(end).map_err(io::Error::other)
    });
    let mut fixture = Fixture::new(|_| {});
    fixture.listen(5432, Tcp, "*");
    let backend = fixture.backend(&[200, 1], port);
    fixture.route("*", vec![backend]);
    fixture.apply();
    for _ in 0..4 {
        let mut stream = fixture.connect(5432);
        assert_eq!(greeting(&mut stream), 'a');
        SockRef::from(&stream)
            .set_linger(Some(Duration::ZERO))
            .expect("an option");
        drop(stream);
        assert_eq!(ended.recv_timeout(TIMEOUT), Ok(Err(io::ErrorKind::ConnectionReset)));
    }
    fixture.routes[0].rules[0].protections.allow = vec!["192.0.2.0/24".parse().expect("a network")];
    fixture.apply();
    assert_eq!(greeting(&mut fixture.connect(5432)), '-');
}

#[test]
fn passthrough_termination_and_https_share_a_port() {
    let (port, _replicas) = replicas(1);
    let own = Authority::new("gateway");
    let other = Authority::new("backend");
    let mut fixture = Fixture::new(|_| {});
    fixture.listen(443, TlsPassthrough, "**.through.test");
    let backend = tls_backend(&mut fixture, &other.issue(&["a.through.test"]), &other);
    fixture.route("a.through.test", vec![backend]);
    fixture.listen_with(443, TlsTerminate, "end.test", &[&own.issue(&["end.test"])]);
    let backend = tcp_backend(&mut fixture, b't', 1);
    fixture.route("end.test", vec![backend]);
    fixture.listen_with(443, Https, "web.test", &[&own.issue(&["web.test"])]);
    let backend = fixture.backend(&[1], port);
    fixture.route("*", vec![backend]);
    assert!(fixture.apply().is_empty());

    for (authority, name, expected) in [(&other, "a.through.test", 'p'), (&own, "end.test", 't')] {
        let mut stream = authority.connect(fixture.connect(443), name, None).expect(name);
        assert_eq!(greeting(&mut stream), expected);
        stream.write_all(b"x").expect("an upload");
        stream.conn.send_close_notify();
        stream.flush().expect("a half-close");
        assert_eq!(greeting(&mut stream), 'x');
    }
    let mut web = own
        .connect(fixture.connect(443), "web.test", None)
        .expect("a handshake");
    assert_eq!(get(&mut web, "web.test").expect("a response").0, 200);
    assert_eq!(get(&mut web, "a.through.test").expect("a response").0, 421);
    for name in ["b.through.test", "unknown.test"] {
        let error = own.connect(fixture.connect(443), name, None).expect_err(name);
        let closed = [io::ErrorKind::UnexpectedEof, io::ErrorKind::ConnectionReset];
        assert!(closed.contains(&error.kind()), "{name}: {error}");
    }
}

#[test]
fn the_default_https_port_passes_a_host_through_beside_a_wildcard_certificate() {
    let (port, _replicas) = replicas(1);
    let own = Authority::new("ingress");
    let other = Authority::new("backend");
    let mut fixture = Fixture::new(|_| {});
    fixture.listen(443, Https, "*");
    let backend = tls_backend(&mut fixture, &other.issue(&["db.shop.test"]), &other);
    fixture.route("db.shop.test", vec![backend]).is_stream = true;
    let backend = fixture.backend(&[1], port);
    let secret = fixture.secret(&own.issue(&["*.shop.test"]).0);
    fixture.route("*.shop.test", vec![backend]).tls = Some(IngressTls::from_secret(secret));
    for route in &mut fixture.routes {
        route.attachments.clear();
    }
    fixture.apply();
    let to = fixture.rig.https();
    let mut passed = other.connect(connect(to), "db.shop.test", None).expect("a handshake");
    assert_eq!(greeting(&mut passed), 'p');
    let mut web = own.connect(connect(to), "www.shop.test", None).expect("a handshake");
    assert_eq!(get(&mut web, "www.shop.test").expect("a response").0, 200);
    assert_eq!(get(&mut web, "db.shop.test").expect("a response").0, 421);
}

/// Returns a backend that answers with its replica and the datagram's source.
fn udp_backend(fixture: &mut Fixture, replica: u64) -> WeightedBackend {
    let socket = UdpSocket::bind((address(replica), 0)).expect("a port");
    let port = socket.local_addr().expect("bound").port();
    std::thread::spawn(move || {
        while let Ok((_, from)) = socket.recv_from(&mut [0; 16]) {
            socket
                .send_to(format!("{replica} {from}").as_bytes(), from)
                .expect("a reply");
        }
    });
    fixture.backend(&[replica], port)
}

/// Returns a socket that receives only replies from the listener's address.
fn udp_client(to: SocketAddr) -> UdpSocket {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    socket.connect(to).expect("an address");
    socket
}

fn query(client: &UdpSocket) -> String {
    let mut reply = [0; 64];
    client.send(b"?").expect("a query");
    let length = client.recv(&mut reply).expect("a reply");
    String::from_utf8_lossy(&reply[..length]).into_owned()
}

#[test]
fn udp_sessions_are_weighted_bounded_and_leave_a_removed_backend() {
    let mut fixture = Fixture::new(|config| config.limits.udp_sessions = 4);
    fixture.listen(53, Udp, "*");
    let mut backends = vec![udp_backend(&mut fixture, 1), udp_backend(&mut fixture, 2)];
    backends[0].weight = 3;
    fixture.route("*", backends);
    fixture.apply();
    let to = fixture.socket(Protocol::Udp, 53).expect("the port is bound");
    let clients: Vec<_> = (0..12).map(|_| udp_client(to)).collect();
    let session = query(&clients[0]);
    let mut first = usize::from(session.starts_with('1'));
    for client in &clients[1..] {
        first += usize::from(query(client).starts_with('1'));
        assert_eq!(query(&clients[0]), session, "an active session is kept");
    }
    assert_eq!(first, 9);
    until("the others are replaced", || fixture.rig.ingress.connections() == 4);

    fixture.routes[0].rules[0].backends = vec![udp_backend(&mut fixture, 3)];
    fixture.apply();
    assert!(query(&clients[0]).starts_with('3'));
}

#[test]
fn an_idle_udp_session_ends() {
    let mut fixture = Fixture::new(|config| config.limits.udp_timeout = Duration::from_millis(50));
    fixture.listen(53, Udp, "*");
    let replica = UdpSocket::bind((address(1), 0)).expect("a port");
    replica.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let backend = fixture.backend(&[1], replica.local_addr().expect("bound").port());
    fixture.route("*", vec![backend]);
    fixture.apply();
    let client = udp_client(fixture.socket(Protocol::Udp, 53).expect("the port is bound"));
    client.send(b"?").expect("a query");
    replica.recv(&mut [0]).expect("the query");
    until("the session ends", || fixture.rig.ingress.connections() == 0);
}

fn set_policy(fixture: &mut Fixture, policy: DemandPolicy) {
    fixture.frontends[0].demand = Some(Box::new(policy));
    fixture.apply();
}

fn take_flow(fixture: &Fixture) -> Flow {
    let mut flows = fixture.rig.ingress.take_demand();
    flows.remove(&ServiceId(1)).unwrap_or_default()
}

#[test]
fn a_connection_wakes_its_service_and_may_send_its_eof_while_it_waits() {
    let mut fixture = Fixture::new(|_| {});
    fixture.listen(5432, Tcp, "*");
    let backend = tcp_backend(&mut fixture, b'a', 1);
    fixture.route("*", vec![backend]);
    set_policy(&mut fixture, asleep());
    let mut open = fixture.connect(5432);
    let mut ended = fixture.connect(5432);
    ended.write_all(b"b").expect("an upload");
    ended.shutdown(Shutdown::Write).expect("a half-close");
    fixture.rig.until_wake_up();
    until("both wait", || take_flow(&fixture).waiting == 2);
    set_policy(&mut fixture, awake());
    assert_eq!(
        [greeting(&mut open), greeting(&mut ended), greeting(&mut ended)],
        ['a', 'a', 'b']
    );
    until("one is left", || take_flow(&fixture).active == 1);
    drop(open);
    until("none is left", || take_flow(&fixture).is_idle());
}

#[test]
fn a_passed_through_handshake_waits_for_a_wake_up() {
    let authority = Authority::new("backend");
    let mut fixture = Fixture::new(|_| {});
    fixture.listen(443, TlsPassthrough, "*");
    let backend = tls_backend(&mut fixture, &authority.issue(&["db.test"]), &authority);
    fixture.route("db.test", vec![backend]);
    set_policy(&mut fixture, asleep());
    let stream = fixture.connect(443);
    std::thread::scope(|scope| {
        let client = scope.spawn(|| greeting(&mut authority.connect(stream, "db.test", None).expect("a handshake")));
        fixture.rig.until_wake_up();
        assert_eq!(take_flow(&fixture).waiting, 1);
        set_policy(&mut fixture, awake());
        assert_eq!(client.join().expect("no panic"), 'p');
    });
}

#[test]
fn a_datagram_wakes_its_service_and_a_session_keeps_it_awake() {
    let mut fixture = Fixture::new(|_| {});
    fixture.listen(53, Udp, "*");
    let backend = udp_backend(&mut fixture, 1);
    fixture.route("*", vec![backend]);
    set_policy(&mut fixture, asleep());
    let client = udp_client(fixture.socket(Protocol::Udp, 53).expect("the port is bound"));
    client.send(b"?").expect("a query");
    fixture.rig.until_wake_up();
    assert_eq!(take_flow(&fixture).arrived, 1);
    set_policy(&mut fixture, awake());
    assert!(query(&client).starts_with('1'));
    assert_eq!(take_flow(&fixture).active, 1);
}
