//! HTTP and HTTPS listeners, their certificates, and their changes.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use gantry_model::resource::ClientValidation;
use gantry_model::resource::ListenerProtocol::{Http, Https, Tcp};
use gantry_model::spec::{IngressTls, Protocol};

use super::fixture::{Fixture, connect, exchange, get};
use super::pki::Authority;
use crate::rig::{Client, header, replicas, until};

#[test]
fn the_server_name_selects_a_listener_and_its_best_certificate() {
    let (port, _replicas) = replicas(3);
    let authority = Authority::new("ca");
    let general = authority.issue(&["a.test", "b.test"]);
    let wildcard = authority.issue(&["*.shop.test"]);
    let exact = authority.issue(&["www.shop.test"]);
    let deep = authority.issue(&["x.y.shop.test"]);
    let api = authority.issue(&["api.shop.test"]);
    let mut fixture = Fixture::new(|_| {});
    for (replica, listener, route, identities) in [
        (1, "*", "a.test", vec![&general]),
        (2, "**.shop.test", "*", vec![&deep, &wildcard, &exact]),
        (3, "api.shop.test", "*", vec![&api]),
    ] {
        fixture.listen_with(443, Https, listener, &identities);
        let backend = fixture.backend(&[replica], port);
        fixture.route(route, vec![backend]);
    }
    assert!(fixture.apply().is_empty());
    for (name, identity, host, expected) in [
        ("a.test", &general, "a.test", "replica 1"),
        ("b.test", &general, "a.test", "replica 1"),
        ("a.test", &general, "b.test", "404"),
        ("a.test", &general, "api.shop.test", "421"),
        ("m.shop.test", &wildcard, "n.shop.test", "replica 2"),
        ("www.shop.test", &exact, "www.shop.test", "replica 2"),
        ("x.y.shop.test", &deep, "x.y.shop.test", "replica 2"),
        ("m.shop.test", &wildcard, "api.shop.test", "421"),
        ("api.shop.test", &api, "api.shop.test", "replica 3"),
        ("api.shop.test", &api, "b.test", "421"),
    ] {
        let mut stream = authority.connect(fixture.connect(443), name, None).expect(name);
        let presented = stream.conn.peer_certificates().expect("a chain");
        assert_eq!(presented, [identity.certificate()], "{name}");
        let (status, body) = get(&mut stream, host).expect("a response");
        let seen = if status == 200 { body } else { status.to_string() };
        assert_eq!(seen, expected, "{name} {host}");
    }
}

#[test]
fn changes_of_listeners_and_certificates_drop_no_request() {
    let (port, _replicas) = replicas(1);
    let authority = Authority::new("ca");
    let mut fixture = Fixture::new(|_| {});
    fixture.listen_with(443, Https, "*", &[&authority.issue(&["a.test"])]);
    let backend = fixture.backend(&[1], port);
    fixture.route("*", vec![backend.clone()]);
    fixture.apply();
    let to = fixture.socket(Protocol::Tcp, 443).expect("the port is bound");
    let handshake = || authority.connect(connect(to), "a.test", None).expect("a handshake");
    let is_done = AtomicBool::new(false);
    let rounds = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            let mut kept = handshake();
            while !is_done.load(SeqCst) {
                for stream in [&mut kept, &mut handshake()] {
                    assert_eq!(get(stream, "a.test").expect("a response").0, 200);
                }
                rounds.fetch_add(1, SeqCst);
            }
        });
        for round in 0..8 {
            // The listener for the exact host takes over the open connection, and gives it back.
            fixture.gateway.listeners.truncate(1);
            fixture.routes.truncate(1);
            let renewed = fixture.secret(&authority.issue(&["a.test"]).0);
            fixture.gateway.listeners[0].certificates = vec![IngressTls::from_secret(renewed)];
            if round % 2 == 0 {
                fixture.listen(8000 + round, Http, "*");
                fixture.listen_with(443, Https, "a.test", &[&authority.issue(&["a.test"])]);
                fixture.route("*", vec![backend.clone()]);
            }
            fixture.apply();
            let before = rounds.load(SeqCst);
            until("a request", || rounds.load(SeqCst) > before || load.is_finished());
        }
        is_done.store(true, SeqCst);
    });
}

#[test]
fn a_removed_listener_completes_its_requests() {
    let (port, replicas) = replicas(1);
    let mut fixture = Fixture::new(|_| {});
    fixture.listen(80, Http, "*");
    let backend = fixture.backend(&[1], port);
    fixture.route("*", vec![backend]);
    fixture.apply();
    let mut client = Client::connect(fixture.socket(Protocol::Tcp, 80).expect("the port is bound"));
    client.send("GET /slow HTTP/1.1\r\nhost: a.test\r\n\r\n");
    until("the request arrives", || replicas[0].count() == 1);
    fixture.gateway.listeners.clear();
    fixture.apply();
    assert_eq!(fixture.socket(Protocol::Tcp, 80), None);
    assert_eq!(client.response(false).expect("a response").status, 200);
    assert!(client.is_closed());
}

#[test]
fn client_certificates_are_validated_also_on_open_connections() {
    let (port, _replicas) = replicas(1);
    let authority = Authority::new("ca");
    let clients = Authority::new("clients");
    let known = clients.issue(&["client.test"]);
    let unknown = authority.issue(&["client.test"]);
    let mut fixture = Fixture::new(|_| {});
    fixture.listen_with(443, Https, "*", &[&authority.issue(&["a.test"])]);
    let backend = fixture.backend(&[1], port);
    fixture.route("*", vec![backend]);
    let mut open = Vec::new();
    for (ca, allows_insecure_fallback, admitted, still_served) in [
        (clients.pem(), true, [true; 3], &[][..]),
        (clients.pem(), false, [true, false, false], &[200, 421, 421][..]),
        ("nonsense".to_string(), false, [false; 3], &[421][..]),
    ] {
        fixture.gateway.listeners[0].client_validation = Some(ClientValidation {
            ca,
            allows_insecure_fallback,
        });
        assert_eq!(fixture.apply().is_empty(), admitted[0]);
        let statuses = open
            .drain(..)
            .map(|mut stream| get(&mut stream, "a.test").expect("a response").0);
        assert_eq!(statuses.collect::<Vec<_>>(), still_served);
        for (identity, is_admitted) in [Some(&known), Some(&unknown), None].into_iter().zip(admitted) {
            // With TLS 1.3, a client learns of its rejection only when it reads.
            let stream = authority.connect(fixture.connect(443), "a.test", identity);
            let served = stream.and_then(|mut stream| Ok((get(&mut stream, "a.test")?.0, stream)));
            assert_eq!(served.as_ref().ok().map(|served| served.0), is_admitted.then_some(200));
            open.extend(served.map(|served| served.1));
        }
    }
}

#[test]
fn a_gateway_is_served_behind_the_default_rules_on_the_ports_of_the_node() {
    let (port, _replicas) = replicas(2);
    let mut fixture = Fixture::new(|config| config.https = None);
    // The default listener of the rig is configured with port 0.
    fixture.gateway.node_ports.insert(0);
    fixture.listen(0, Http, "*");
    let backend = fixture.backend(&[1], port);
    fixture.route("*", vec![backend]);
    fixture.apply();
    assert_eq!(fixture.rig.get("a.test", "/").1, "replica 1");

    let backend = fixture.backend(&[2], port);
    fixture.route("a.test", vec![backend]);
    fixture.routes[1].attachments.clear();
    fixture.apply();
    assert_eq!(fixture.rig.get("a.test", "/").1, "replica 2");
    assert_eq!(fixture.rig.get("b.test", "/").1, "replica 1");
    assert_eq!(
        get(&mut fixture.connect(0), "a.test").expect("a response").1,
        "replica 1"
    );

    fixture.gateway.listeners[0].protocol = Tcp;
    let problems = fixture.apply();
    assert!(
        problems.concat().contains("gateway shop/edge is not served"),
        "{problems:?}"
    );
    assert_eq!(fixture.rig.get("a.test", "/").1, "replica 2");
}

#[test]
fn a_successor_serves_the_connections_that_wait_in_the_sockets_of_a_gateway() {
    let (port, _replicas) = replicas(1);
    let configured = || {
        let mut fixture = Fixture::new(|_| {});
        fixture.listen(80, Http, "*");
        let backend = fixture.backend(&[1], port);
        fixture.route("*", vec![backend]);
        fixture
    };
    let first = configured();
    first.apply();
    let to = first.socket(Protocol::Tcp, 80).expect("the port is bound");
    let mut second = configured();
    second.gateway.ports[0].target = to.port();
    second.rig.ingress.adopt(first.rig.ingress.sockets());
    first
        .rig
        .runtime
        .block_on(first.rig.ingress.drain(Duration::from_secs(20)));
    let mut waiting = connect(to);
    assert!(second.apply().is_empty());
    assert_eq!(get(&mut waiting, "a.test").expect("a response").0, 200);
}

#[test]
fn the_proxy_protocol_is_required_from_load_balancers_and_rejected_from_others() {
    const HEADER: &str = "PROXY TCP4 192.0.2.7 10.0.0.1 9 80\r\n";
    const REQUEST: &str = "GET / HTTP/1.1\r\nhost: a.test\r\nx-forwarded-for: 203.0.113.1\r\n\r\n";
    let (port, replicas) = replicas(1);
    let start = |balancers: &str| {
        let mut fixture = Fixture::new(|config| {
            config.proxy_protocol = vec![balancers.parse().expect("a network")];
            config.trusted = config.proxy_protocol.clone();
        });
        fixture.listen(80, Http, "*");
        let backend = fixture.backend(&[1], port);
        fixture.route("*", vec![backend]);
        fixture.apply();
        fixture
    };
    let status = |fixture: &Fixture, prefix: &str| {
        let response = exchange(&mut fixture.connect(80), &format!("{prefix}{REQUEST}"));
        response.ok().map(|(status, _)| status)
    };
    let behind = start("127.0.0.0/8");
    assert_eq!(status(&behind, HEADER), Some(200));
    assert_eq!(status(&behind, "PROXY UNKNOWN\r\n"), Some(200));
    assert_eq!(status(&behind, ""), None);
    assert_ne!(status(&start("192.0.2.0/24"), HEADER), Some(200));
    let heads = replicas[0].heads();
    let clients: Vec<_> = heads
        .iter()
        .filter_map(|head| header(head, "x-forwarded-for"))
        .collect();
    assert_eq!(clients, ["192.0.2.7", "127.0.0.1"]);
}

#[test]
fn a_gateway_does_not_answer_the_challenge_of_a_rule_that_it_does_not_serve() {
    const PATH: &str = "/.well-known/acme-challenge/token";
    let (port, _replicas) = replicas(1);
    let mut fixture = Fixture::new(|_| {});
    fixture.listen(80, Http, "bank.test");
    let backend = fixture.backend(&[1], port);
    fixture.route("bank.test", vec![backend]);
    let mut rival = crate::rig::service(vec![crate::rig::rule("bank.test", "/", port)], &[]);
    rival.id = gantry_model::ServiceId(50);
    let challenges = &mut rival.ingress.as_mut().expect("it has rules").challenges;
    challenges.insert("token".to_string(), "answer".to_string());
    fixture.frontends.push(rival);
    assert!(fixture.apply().is_empty());

    assert_eq!(fixture.rig.get("bank.test", PATH).1, "answer");
    let request = format!("GET {PATH} HTTP/1.1\r\nhost: bank.test\r\n\r\n");
    let (_, body) = exchange(&mut fixture.connect(80), &request).expect("a response");
    assert_eq!(body, "replica 1");
}
