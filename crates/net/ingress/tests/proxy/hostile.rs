//! Malicious clients: their requests never reach a replica, and other clients are still served.

use std::time::Duration;

use super::rig::{Rig, replicas, rule, service, until};

/// Requests that different parsers may interpret differently, which enables request smuggling.
const AMBIGUOUS: &[(&str, &str)] = &[
    (
        "two lengths",
        "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\ncontent-length: 6\r\n\r\nabcde",
    ),
    (
        "a list of lengths",
        "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 5, 6\r\n\r\nabcde",
    ),
    (
        "a signed length",
        "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: +5\r\n\r\nabcde",
    ),
    (
        "a folded header",
        "GET / HTTP/1.1\r\nhost: a\r\nx: 1\r\n content-length: 5\r\n\r\n",
    ),
    (
        "a space before the colon",
        "POST / HTTP/1.1\r\nhost: a\r\ncontent-length : 5\r\n\r\nabcde",
    ),
    (
        "chunked, but not at the end",
        "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked, gzip\r\n\r\n0\r\n\r\n",
    ),
    (
        "an unknown coding",
        "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: xchunked\r\n\r\n0\r\n\r\n",
    ),
    (
        "chunks in HTTP/1.0",
        "POST / HTTP/1.0\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
    ),
    ("two hosts", "GET / HTTP/1.1\r\nhost: a\r\nhost: b\r\n\r\n"),
    ("no host", "GET / HTTP/1.1\r\n\r\n"),
    (
        "another host in the target",
        "GET http://b/ HTTP/1.1\r\nhost: a\r\n\r\n",
    ),
    ("a null in a header", "GET / HTTP/1.1\r\nhost: a\r\nx: \0\r\n\r\n"),
    (
        "a bare carriage return",
        "GET / HTTP/1.1\r\nhost: a\r\nx: 1\rcontent-length: 5\r\n\r\n",
    ),
    ("no version", "GET /\r\nhost: a\r\n\r\n"),
];

#[test]
fn ambiguous_requests_are_rejected() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![rule("*", "/", port)], &[1])]);
    for (case, request) in AMBIGUOUS {
        let mut client = rig.client();
        client.send(request);
        client.send("GET /smuggled HTTP/1.1\r\nhost: a\r\n\r\n");
        if let Some(response) = client.response(false) {
            assert!((400..500).contains(&response.status), "{case}: {}", response.head);
        }
    }
    assert_eq!(
        replicas[0].heads(),
        Vec::<String>::new(),
        "no request reached a replica"
    );
    assert_eq!(rig.get("a", "/").0, 200);
}

#[test]
fn request_framing_is_reserialized() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![rule("*", "/", port)], &[1])]);
    // With both a length and chunked encoding, the replica must see at most one request, with one framing.
    let mut client = rig.client();
    client.send(
        "POST /one HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\ntransfer-encoding: chunked\r\n\r\n5\r\nGET /\r\n0\r\n\r\n",
    );
    let _ = client.response(false);
    for head in replicas[0].heads() {
        assert!(head.starts_with("POST /one "), "{head}");
        let length = head.contains("content-length");
        let chunks = head.contains("transfer-encoding");
        assert!(length != chunks, "{head}");
    }
    // An invalid chunk closes the connection without a successful response.
    let mut client = rig.client();
    client.send("POST /two HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n\r\n");
    if let Some(response) = client.response(false) {
        assert!((400..500).contains(&response.status), "{}", response.head);
    }
    assert!(replicas[0].heads().iter().all(|head| !head.starts_with("POST /two")));
    assert_eq!(rig.get("a", "/").0, 200);
}

#[test]
fn slow_clients_time_out_without_blocking_others() {
    let (port, _replicas) = replicas(1);
    let rig = Rig::new(|config| {
        config.limits.head_timeout = Duration::from_secs(3);
        config.limits.body_timeout = Duration::from_secs(3);
    });
    rig.apply(&[service(vec![rule("*", "/", port)], &[1])]);
    let mut silent = rig.client();
    let mut idle = rig.client();
    assert!(idle.request("GET / HTTP/1.1\r\nhost: a\r\n\r\n").is_some());
    let mut first_byte = rig.client();
    first_byte.send("P");
    let mut half_a_head = rig.client();
    half_a_head.send("GET / HTTP/1.1\r\nhost: a\r\nx-");
    let mut half_a_body = rig.client();
    half_a_body.send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 10\r\n\r\nabc");
    assert_eq!(rig.get("a", "/").0, 200);
    assert!(silent.is_closed() && idle.is_closed() && first_byte.is_closed() && half_a_head.is_closed());
    assert_eq!(half_a_body.response(false).map(|response| response.status), Some(408));
    until("all connections are closed", || rig.report().connections == 0);
}

#[test]
fn heads_are_bounded() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![rule("*", "/", port)], &[1])]);
    let many = format!("GET / HTTP/1.1\r\nhost: a\r\n{}\r\n", "x: 1\r\n".repeat(100));
    let long = format!("GET / HTTP/1.1\r\nhost: a\r\nx: {}\r\n\r\n", "y".repeat(200_000));
    let path = format!("GET /{} HTTP/1.1\r\nhost: a\r\n\r\n", "z".repeat(200_000));
    for request in [many, long, path] {
        if let Some(response) = rig.client().request(&request) {
            assert!(matches!(response.status, 400 | 414 | 431), "{}", response.head);
        }
    }
    assert_eq!(replicas[0].count(), 0);
    assert_eq!(rig.get("a", "/").0, 200);
}

#[test]
fn per_client_connection_limit_is_enforced() {
    let (port, _replicas) = replicas(1);
    let rig = Rig::new(|config| {
        config.workers = 4;
        config.limits.connections_per_client = 3;
    });
    rig.apply(&[service(vec![rule("*", "/", port)], &[1])]);
    let mut held: Vec<_> = (0..3).map(|_| rig.client()).collect();
    for client in &mut held {
        assert!(client.request("GET / HTTP/1.1\r\nhost: a\r\n\r\n").is_some());
    }
    assert!(rig.client().is_closed());
    assert_eq!(rig.report().rejected_connections, 1);
    drop(held);
    until("all slots are released", || rig.report().connections == 0);
    assert_eq!(rig.get("a", "/").0, 200);
}
