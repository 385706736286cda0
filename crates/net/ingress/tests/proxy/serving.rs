//! Ordinary requests: routing, what the replica receives, and what the client gets back.

use gantry_model::spec::{Redirect, Scheme, StickyCookie};
use gantry_model::{ByteSize, DurationMs, ServiceId};

use super::rig::{Client, Rig, header, replicas, rule, service, until};

#[test]
fn requests_are_routed_by_host_and_path() {
    let (port, _replicas) = replicas(2);
    let rig = Rig::new(|_| {});
    let mut api = service(vec![rule("shop.example.com", "/api", port)], &[2]);
    api.id = ServiceId(2);
    api.name = "api".parse().expect("a name");
    rig.apply(&[service(vec![rule("*.example.com", "/", port)], &[1]), api]);
    for (host, path, expect) in [
        ("shop.example.com", "/", (200, "replica 1")),
        ("SHOP.example.com:80", "/api/x", (200, "replica 2")),
        ("shop.example.com", "/apis", (200, "replica 1")),
        ("shop.example.com", "/x/%2e%2e/api", (200, "replica 2")),
        ("other.org", "/", (404, "404 Not Found\n")),
    ] {
        let (status, body) = rig.get(host, path);
        assert_eq!((status, body.as_str()), expect, "{host}{path}");
    }
    let report = rig.report();
    assert_eq!(report.unrouted, 1);
    assert_eq!(report.routes.iter().map(|route| route.requests).sum::<u64>(), 4);
}

#[test]
fn replica_receives_request_with_forwarding_headers() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|config| {
        config.limits.idle_timeout = super::rig::TIMEOUT;
        config.limits.non_retryable_idle_max = super::rig::TIMEOUT;
    });
    rig.apply(&[service(vec![rule("*", "/", port)], &[1])]);
    let mut client = rig.client();
    let request = "POST /a/../b?q=%20 HTTP/1.1\r\nHost: shop:8080\r\nX-Forwarded-For: 6.6.6.6\r\nConnection: x-mine\r\n\
                   X-Mine: 1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n";
    let response = client.request(request).expect("a response");
    assert_eq!((response.status, response.body.as_str()), (200, "replica 1"));
    assert_eq!(
        header(&response.head, "keep-alive"),
        None,
        "hop-by-hop header was forwarded: {}",
        response.head
    );
    let seen = replicas[0].heads().remove(0);
    assert!(seen.starts_with("POST /b?q=%20 HTTP/1.1\r\n"), "{seen}");
    for (name, value) in [
        ("host", Some("shop:8080")),
        ("x-forwarded-for", Some("127.0.0.1")),
        ("x-forwarded-host", Some("shop:8080")),
        ("x-forwarded-proto", Some("http")),
        ("x-mine", None),
        ("connection", None),
    ] {
        assert_eq!(header(&seen, name).as_deref(), value, "{name} in {seen}");
    }
    assert!(seen.ends_with("abc"), "{seen}");
    let empty = client
        .request("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n")
        .expect("on the same connection");
    assert_eq!(empty.status, 200);
    assert_eq!(header(&replicas[0].heads()[1], "content-length").as_deref(), Some("0"));
    let head = client
        .request("HEAD / HTTP/1.1\r\nhost: a\r\n\r\n")
        .expect("on the same connection");
    assert_eq!(header(&head.head, "content-length").as_deref(), Some("9"));
    assert_eq!(
        replicas[0].seen.open.load(std::sync::atomic::Ordering::SeqCst),
        1,
        "one connection served all requests"
    );
}

#[test]
fn redirects_keep_the_path() {
    let (port, _replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    let mut secure = rule("secure.example.com", "/", port);
    secure.filters.requires_https = true;
    let mut away = rule("example.com", "/", port);
    away.filters.redirect = Some(Redirect {
        scheme: Some(Scheme::Https),
        host: Some("www.example.com".into()),
        ..Redirect::with_status(308)
    });
    rig.apply(&[service(vec![secure, away], &[1])]);
    for (host, location) in [
        ("secure.example.com:80", "https://secure.example.com/a?b"),
        ("example.com", "https://www.example.com/a?b"),
    ] {
        let response = rig
            .client()
            .request(&format!("GET /a?b HTTP/1.1\r\nhost: {host}\r\n\r\n"))
            .expect("a response");
        assert_eq!(
            (response.status, header(&response.head, "location").as_deref()),
            (308, Some(location))
        );
    }
}

#[test]
fn https_request_via_trusted_proxy_is_not_redirected() {
    let (port, _replicas) = replicas(1);
    let rig = Rig::new(|config| config.trusted = vec!["127.0.0.0/8".parse().expect("a network")]);
    let mut secure = rule("*", "/", port);
    secure.filters.requires_https = true;
    rig.apply(&[service(vec![secure], &[1])]);
    for (scheme, status) in [("https", 200), ("http", 308)] {
        let request = format!("GET / HTTP/1.1\r\nhost: a\r\nx-forwarded-proto: {scheme}\r\n\r\n");
        assert_eq!(
            rig.client().request(&request).map(|response| response.status),
            Some(status),
            "{scheme}"
        );
    }
}

#[test]
fn sticky_cookie_pins_the_replica() {
    let (port, _replicas) = replicas(3);
    let rig = Rig::new(|_| {});
    let mut sticky = rule("*", "/", port);
    sticky.sticky = Some(StickyCookie::named("stay"));
    rig.apply(&[service(vec![sticky.clone()], &[1, 2, 3])]);
    let first = rig
        .client()
        .request("GET / HTTP/1.1\r\nhost: a\r\n\r\n")
        .expect("a response");
    let cookie = header(&first.head, "set-cookie").expect("a cookie");
    assert!(cookie.contains("HttpOnly") && cookie.contains("Path=/"), "{cookie}");
    let pair = cookie.split(';').next().expect("a pair");
    for _ in 0..9 {
        let request = format!("GET / HTTP/1.1\r\nhost: a\r\ncookie: x=1; {pair}\r\n\r\n");
        let again = rig.client().request(&request).expect("a response");
        assert_eq!(again.body, first.body);
        assert_eq!(header(&again.head, "set-cookie"), None);
    }
    let gone: u64 = first.body.trim_start_matches("replica ").parse().expect("a number");
    let left: Vec<u64> = (1..=3).filter(|id| *id != gone).collect();
    rig.apply(&[service(vec![sticky], &left)]);
    let moved = rig
        .client()
        .request(&format!("GET / HTTP/1.1\r\nhost: a\r\ncookie: {pair}\r\n\r\n"))
        .expect("a response");
    assert_ne!(moved.body, first.body);
    assert!(
        header(&moved.head, "set-cookie").is_some(),
        "the cookie names the new replica"
    );
}

#[test]
fn connection_upgrade_is_proxied() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![rule("*", "/", port)], &[1])]);
    let mut client = rig.client();
    let request =
        "GET /switch HTTP/1.1\r\nhost: a\r\nconnection: Upgrade\r\nupgrade: websocket\r\nsec-websocket-key: x\r\n\r\n";
    let response = client.request(request).expect("a response");
    assert_eq!(
        (response.status, header(&response.head, "upgrade").as_deref()),
        (101, Some("websocket"))
    );
    assert_eq!(
        header(&replicas[0].heads()[0], "sec-websocket-key").as_deref(),
        Some("x")
    );
    for text in ["hello", "again"] {
        client.send(text);
        let mut echoed = [0; 5];
        std::io::Read::read_exact(&mut client.reader, &mut echoed).expect("an echo");
        assert_eq!(echoed, text.as_bytes());
    }
    drop(client);
    until("the upstream connection is closed too", || {
        replicas[0].seen.open.load(std::sync::atomic::Ordering::SeqCst) == 0
    });
    assert_eq!(rig.report().routes[0].upgrades, 1);
}

#[test]
fn rule_limits_are_enforced() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    let mut limited = rule("*", "/", port);
    limited.body_max = Some(ByteSize(4));
    rig.apply(&[service(vec![limited.clone()], &[1])]);
    let send = |request: &str| rig.client().request(request).map(|response| response.status);
    assert_eq!(
        send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\nabcde"),
        Some(413)
    );
    assert_eq!(replicas[0].count(), 0, "rejected by its content length");
    let chunked = "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n3\r\ndef\r\n0\r\n\r\n";
    assert_eq!(send(chunked), Some(413));
    assert_eq!(
        send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\n\r\nabcd"),
        Some(200)
    );
    limited.timeout = DurationMs(200);
    rig.apply(&[service(vec![limited], &[1])]);
    assert_eq!(send("GET /never HTTP/1.1\r\nhost: a\r\n\r\n"), Some(504));
}

#[test]
fn every_request_is_logged() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let path = dir.path().join("access.log");
    let (port, _replicas) = replicas(1);
    let rig = Rig::new(|config| config.access_log = Some(path.clone()));
    rig.apply(&[service(vec![rule("a", "/", port)], &[1])]);
    assert_eq!(rig.get("a", "/x?y").0, 200);
    assert_eq!(rig.get("b", "/").0, 404);
    let read = || std::fs::read_to_string(&path).unwrap_or_default();
    until("both lines are written", || read().lines().count() == 2);
    let lines: Vec<serde_json::Value> = read()
        .lines()
        .map(|line| serde_json::from_str(line).expect("a line of JSON"))
        .collect();
    let served = lines.iter().find(|line| line["status"] == 200).expect("a line");
    assert_eq!(
        (served["path"].as_str(), served["bytes"].as_u64()),
        (Some("/x?y"), Some(9))
    );
    assert_eq!(
        (served["service"].as_str(), served["client"].as_str()),
        (Some("shop/web"), Some("127.0.0.1"))
    );
    assert!(
        lines
            .iter()
            .any(|line| line["status"] == 404 && line["replica"].is_null())
    );
}

#[test]
fn nothing_listens_without_a_rule() {
    let (port, _replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[]);
    assert_eq!(rig.report().http, None);
    rig.apply(&[service(vec![rule("*", "/", port)], &[1])]);
    let address = rig.http();
    assert_eq!(rig.report().https, None, "no rule has a certificate");
    rig.apply(&[]);
    assert_eq!(rig.report().http, None);
    until("the socket is closed", || {
        std::net::TcpStream::connect(address).is_err()
    });
}

#[test]
fn drain_completes_in_flight_requests() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![rule("*", "/", port)], &[1])]);
    let address = rig.http();
    let mut idle = rig.client();
    assert_eq!(
        idle.request("GET / HTTP/1.1\r\nhost: a\r\n\r\n")
            .map(|response| response.status),
        Some(200)
    );
    let mut busy = Client::connect(address);
    busy.send("GET /slow HTTP/1.1\r\nhost: a\r\n\r\n");
    until("the request is in flight", || replicas[0].count() == 2);
    rig.runtime.block_on(rig.ingress.drain(super::rig::TIMEOUT));
    assert_eq!(busy.response(false).map(|response| response.status), Some(200));
    assert!(busy.is_closed() && idle.is_closed());
    assert!(
        std::net::TcpStream::connect(address).is_err(),
        "new connections are refused"
    );
}

#[test]
fn drain_serves_already_accepted_connections() {
    let (port, _replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![rule("*", "/", port)], &[1])]);
    let mut clients: Vec<_> = (0..20).map(|_| rig.client()).collect();
    until("all connections are accepted", || rig.report().connections == 20);
    std::thread::scope(|scope| {
        scope.spawn(|| rig.runtime.block_on(rig.ingress.drain(super::rig::TIMEOUT)));
        until("the listener is closed", || rig.report().http.is_none());
        for client in &mut clients {
            client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n");
        }
        for client in &mut clients {
            let response = client.response(false);
            assert_eq!(response.map(|response| response.status), Some(200));
        }
    });
}
