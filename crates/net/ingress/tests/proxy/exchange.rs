//! Byte-level tests of HTTP/1.1 between the ingress and a replica. Each test plays both the client and the replica.

use std::io::{self, BufReader, Read, Write};
use std::net::TcpListener;
use std::time::Duration;

use gantry_ingress::Limits;
use gantry_model::DurationMs;
use gantry_model::spec::IngressRule;

use super::rig::{Client, Rig, TIMEOUT, address, header, read_body, read_head, rule, service, until};

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
/// Larger than all buffers along the path.
const LARGE: usize = 64 << 20;

/// An ingress with one worker that never retries and keeps idle connections for longer than a test runs.
struct Fixture {
    rig: Rig,
    listener: TcpListener,
}

impl Fixture {
    fn new() -> Self {
        Self::with(|_, _| {})
    }

    fn with(change: impl FnOnce(&mut Limits, &mut IngressRule)) -> Self {
        let listener = TcpListener::bind((address(1), 0)).expect("a port");
        listener.set_nonblocking(true).expect("an option");
        let mut rule = rule("*", "/", listener.local_addr().expect("bound").port());
        rule.retries = 0;
        let rig = Rig::new(|config| {
            config.workers = 1;
            config.upgrades = vec!["a".to_string(), "b".to_string()];
            config.limits.idle_timeout = 10 * TIMEOUT;
            config.limits.non_retryable_idle_max = 10 * TIMEOUT;
            change(&mut config.limits, &mut rule);
        });
        rig.apply(&[service(vec![rule], &[1])]);
        Self { rig, listener }
    }

    /// Sends a request from a new client. Returns the client, the replica's end of the upstream connection, and the
    /// request head that it received.
    fn begin(&self, request: &str) -> (Client, Client, String) {
        let mut client = self.rig.client();
        client.send(request);
        let (replica, head) = self.accept();
        (client, replica, head)
    }

    /// Returns the replica's end of the next connection, and the request head that it received.
    fn accept(&self) -> (Client, String) {
        let mut accepted = None;
        until("the ingress connects", || {
            accepted = self.listener.accept().ok();
            accepted.is_some()
        });
        let (stream, _) = accepted.expect("connection was accepted");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let mut replica = Client {
            reader: BufReader::new(stream),
        };
        let head = head(&mut replica);
        (replica, head)
    }
}

fn head(end: &mut Client) -> String {
    read_head(&mut end.reader).expect("in time").expect("a head")
}

fn expect_bytes(end: &mut Client, expect: &str) {
    let mut received = vec![0; expect.len()];
    end.reader.read_exact(&mut received).expect(expect);
    assert_eq!(String::from_utf8_lossy(&received), expect);
}

fn rest(end: &mut Client) -> String {
    io::read_to_string(&mut end.reader).expect("an end")
}

fn response(client: &mut Client) -> (u16, String) {
    let response = client.response(false).expect("an answer");
    (response.status, response.body)
}

fn post(length: usize) -> String {
    format!("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n")
}

#[test]
fn connection_is_reused_across_all_response_framings() {
    let fixture = Fixture::new();
    let (mut client, mut replica, _) = fixture.begin(GET);
    let long = "0123456789".repeat(4000);
    for (sent, status, body) in [
        (OK.to_string(), 200, "ok"),
        (format!("{CHUNKED}1;x\r\no\r\n1\r\nk\r\n0\r\nsum: 1\r\n\r\n"), 200, "ok"),
        (format!("{CHUNKED}0\r\n\r\n"), 200, ""),
        (format!("HTTP/1.1 103 Early Hints\r\nlink: a\r\n\r\n{OK}"), 200, "ok"),
        (
            format!("HTTP/1.1 200 OK\r\ncontent-length: 40000\r\n\r\n{long}"),
            200,
            &long,
        ),
        (
            format!("HTTP/1.1 204 No Content\r\nlong: {long:.30000}\r\n\r\n"),
            204,
            "",
        ),
        (
            "HTTP/1.1 304 Not Modified\r\ncontent-length: 7\r\n\r\n".to_string(),
            304,
            "",
        ),
    ] {
        replica.send(&sent);
        assert_eq!(response(&mut client), (status, body.to_string()), "{sent:.80}");
        client.send(GET);
        assert!(head(&mut replica).starts_with("GET / HTTP/1.1\r\nhost: a\r\n"));
    }
}

#[test]
fn target_is_forwarded_in_origin_form() {
    for (sent, seen) in [("http://a?q", "/?q"), ("http://a", "/"), ("//b/%0d?", "/b/%0D?")] {
        let (.., head) = Fixture::new().begin(&format!("GET {sent} HTTP/1.1\r\nhost: a\r\n\r\n"));
        assert_eq!(head.split(' ').nth(1), Some(seen));
    }
}

#[test]
fn ambiguous_connection_is_not_reused() {
    let fixture = Fixture::new();
    for (sent, status) in [
        (format!("{OK}{OK}").as_str(), 200),
        ("HTTP/1.0 200 OK\r\ncontent-length: 0\r\n\r\n", 200),
        ("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n", 200),
        (
            "HTTP/1.1 200 OK\r\ncontent-length: 9\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
            200,
        ),
        ("HTTP/1.1 200 OK\r\ncontent-length: 1, 2\r\n\r\nab", 502),
        ("HTTP/1.1 101 Unasked\r\nupgrade: websocket\r\n\r\n", 502),
        ("SSH-2.0-OpenSSH\r\n", 502),
    ] {
        let (mut client, mut replica, _) = fixture.begin(GET);
        replica.send(sent);
        assert_eq!(response(&mut client).0, status, "{sent}");
        assert!(replica.is_closed(), "{sent}");
    }
}

#[test]
fn unsolicited_data_closes_the_upstream_connection() {
    let fixture = Fixture::new();
    let (mut client, mut replica, _) = fixture.begin(GET);
    replica.send(OK);
    assert_eq!(response(&mut client).0, 200);
    replica.send(OK);
    assert!(replica.is_closed());
}

#[test]
fn eof_completes_only_an_unframed_response() {
    let fixture = Fixture::new();
    for (sent, body) in [
        ("HTTP/1.1 200 OK\r\n\r\nall", Some("all")),
        ("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\npart", None),
        (&format!("{CHUNKED}4\r\npart\r\n"), None),
    ] {
        let (mut client, mut replica, _) = fixture.begin(GET);
        replica.send(sent);
        drop(replica);
        assert_eq!(
            client.response(false).map(|response| response.body).as_deref(),
            body,
            "{sent}"
        );
    }
}

#[test]
fn client_disconnect_cancels_the_upstream_request() {
    let fixture = Fixture::new();
    for (request, begun) in [(GET, ""), (GET, CHUNKED), (&post(5), ""), (&post(5), CHUNKED)] {
        let (mut client, mut replica, _) = fixture.begin(request);
        if !begun.is_empty() {
            replica.send(begun);
            head(&mut client);
        }
        drop(client);
        assert!(replica.is_closed(), "{request}{begun}");
    }
}

#[test]
fn bodies_stream_in_both_directions_with_trailers() {
    let fixture = Fixture::new();
    let (mut client, mut replica, _) = fixture.begin(
        "POST / HTTP/1.1\r\nhost: a\r\nte: trailers\r\ntrailer: Sum, x-real-ip\r\ntransfer-encoding: chunked\r\n\r\n",
    );
    replica.send("HTTP/1.1 200 OK\r\ntrailer: sum\r\ntransfer-encoding: chunked\r\n\r\n");
    head(&mut client);
    for _ in 0..3 {
        client.send("4;x\r\nping\r\n");
        expect_bytes(&mut replica, "4\r\nping\r\n");
        replica.send("4\r\npong\r\n");
        expect_bytes(&mut client, "4\r\npong\r\n");
    }
    client.send("0\r\nsum: 1\r\nx-real-ip: 6.6.6.6\r\nunannounced: 1\r\n\r\n");
    expect_bytes(&mut replica, "0\r\nsum: 1\r\n\r\n");
    replica.send("0\r\nsum: 2\r\n\r\n");
    expect_bytes(&mut client, "0\r\nsum: 2\r\n\r\n");
}

#[test]
fn early_response_does_not_abort_the_request_body() {
    let fixture = Fixture::new();
    let (mut client, mut replica, _) = fixture.begin(&post(4));
    replica.send(OK);
    assert_eq!(response(&mut client).0, 200);
    client.send("late");
    assert_eq!(rest(&mut replica), "late");
}

#[test]
fn expect_100_continue_is_handled() {
    let fixture = Fixture::new();
    let request = "PUT / HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\n";
    let (mut client, mut replica, seen) = fixture.begin(request);
    assert_eq!(header(&seen, "expect"), None);
    assert_eq!(response(&mut client).0, 100);
    client.send("ab");
    expect_bytes(&mut replica, "ab");
    replica.send(OK);
    assert_eq!(response(&mut client).0, 200);
}

#[test]
fn client_may_send_whole_body_before_reading() {
    let fixture = Fixture::new();
    let large = "0123456789abcdefg".repeat(LARGE / 17);
    let (mut client, mut replica, seen) = fixture.begin(&post(large.len()));
    let mut writer = replica.reader.get_ref().try_clone().expect("a descriptor");
    client
        .reader
        .get_ref()
        .set_write_timeout(Some(TIMEOUT))
        .expect("a timeout");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            write!(
                writer,
                "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{large}",
                large.len()
            )
        });
        scope.spawn(|| assert!(read_body(&mut replica.reader, &seen).expect("a body") == large.as_bytes()));
        client.send(&large);
        assert!(response(&mut client).1 == large);
    });
}

#[test]
fn stalled_replica_times_out() {
    let fixture = Fixture::with(|limits, rule| {
        limits.body_timeout = Duration::from_secs(1);
        rule.timeout = DurationMs(1000);
    });
    let (mut client, _replica, _) = fixture.begin(&post(LARGE));
    client
        .reader
        .get_ref()
        .set_write_timeout(Some(TIMEOUT))
        .expect("a timeout");
    client.send(&"x".repeat(LARGE));
    until("the request has failed", || {
        fixture.rig.report().routes[0].unserved == 1
    });
}

#[test]
fn bytes_directly_after_an_upgrade_are_forwarded() {
    let fixture = Fixture::new();
    let (mut client, mut replica, seen) =
        fixture.begin("GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: a, b\r\n\r\n");
    assert_eq!(header(&seen, "upgrade").as_deref(), Some("a, b"));
    replica.send("HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: b\r\n\r\nhello");
    assert_eq!(header(&head(&mut client), "upgrade").as_deref(), Some("b"));
    drop(replica);
    assert_eq!(rest(&mut client), "hello");
}

#[test]
fn a_replica_cannot_switch_to_a_protocol_that_is_not_named_and_offered() {
    for (offered, forwarded) in [("a, c", None), ("a", Some("a"))] {
        let fixture = Fixture::new();
        let request = format!("GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: {offered}\r\n\r\n");
        let (mut client, mut replica, seen) = fixture.begin(&request);
        assert_eq!(header(&seen, "upgrade").as_deref(), forwarded);
        replica.send("HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: c\r\n\r\n");
        assert_eq!(response(&mut client).0, 502);
    }
}

#[test]
fn last_response_arrives_despite_trailing_input() {
    for after in ["", GET] {
        let fixture = Fixture::new();
        let (mut client, mut replica, _) = fixture.begin("GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
        client.send(&after.repeat(1000));
        replica.send(OK);
        assert_eq!(response(&mut client), (200, "ok".to_string()));
        assert!(client.is_closed());
    }
}

#[test]
fn without_keep_alive_a_connection_carries_one_request() {
    let fixture = Fixture::with(|_, rule| rule.transport.idle_timeout = Some(DurationMs::ZERO));
    let (mut client, mut replica, received) = fixture.begin(GET);
    assert_eq!(header(&received, "connection").as_deref(), Some("close"));
    replica.send(OK);
    assert_eq!(client.response(false).expect("a response").body, "ok");
    assert!(replica.is_closed());
}

#[test]
fn a_long_idle_timeout_applies_only_to_requests_that_can_be_retried() {
    let fixture = Fixture::with(|limits, rule| {
        limits.idle_timeout = Duration::ZERO;
        limits.non_retryable_idle_max = Duration::ZERO;
        rule.transport.idle_timeout = Some(DurationMs::secs(300));
        rule.retries = 1;
    });
    let (mut client, mut replica, _) = fixture.begin(GET);
    replica.send(OK);
    client.response(false).expect("a response");
    let (_poster, _new_connection, received) = fixture.begin("POST / HTTP/1.1\r\nhost: a\r\n\r\n");
    assert!(received.starts_with("POST"));
    client.send(GET);
    assert!(head(&mut replica).starts_with("GET"));
}

#[test]
fn a_listed_status_is_retried_only_if_that_is_safe() {
    let fixture = Fixture::with(|_, rule| {
        rule.transport.retry_statuses = vec![503];
        rule.retries = 1;
    });
    let busy = "HTTP/1.1 503 Busy\r\nconnection: close\r\ncontent-length: 1\r\n\r\n";
    let (mut client, mut replica, _) = fixture.begin(GET);
    replica.send(&format!("{busy}1"));
    fixture.accept().0.send(&format!("{busy}2"));
    assert_eq!(client.response(false).expect("a response").body, "2");
    let (mut client, mut replica, _) = fixture.begin("POST / HTTP/1.1\r\nhost: a\r\n\r\n");
    replica.send(&format!("{busy}3"));
    assert_eq!(client.response(false).expect("a response").body, "3");
}

#[test]
fn a_post_avoids_a_connection_whose_last_response_began_long_ago() {
    const IDLE_MAX: Duration = Duration::from_millis(20);
    let fixture = Fixture::with(|limits, _| limits.non_retryable_idle_max = IDLE_MAX);
    let (mut client, mut replica, _) = fixture.begin(GET);
    replica.send(OK.trim_end_matches('k'));
    head(&mut client);
    // This ages the connection. Any longer pause has the same effect.
    std::thread::sleep(2 * IDLE_MAX);
    replica.send("k");
    expect_bytes(&mut client, "ok");
    client.send(&post(0));
    fixture.accept().0.send(OK);
    assert_eq!(response(&mut client).0, 200);
}

#[test]
fn a_rule_limits_how_long_a_replica_may_stop_reading() {
    let fixture = Fixture::with(|limits, rule| {
        limits.body_timeout = 10 * TIMEOUT;
        rule.transport.send_timeout = Some(DurationMs(100));
    });
    let (mut client, _replica, _) = fixture.begin(&post(LARGE));
    client.reader.get_ref().set_write_timeout(Some(TIMEOUT)).unwrap();
    client.send(&"x".repeat(LARGE));
    until("the request has failed", || {
        fixture.rig.report().routes[0].unserved == 1
    });
}

#[test]
fn a_rule_limits_the_time_to_connect_and_to_retry() {
    let fixture = Fixture::with(|limits, rule| {
        limits.connect_timeout = 10 * TIMEOUT;
        rule.retries = 2;
        rule.transport.connect_timeout = Some(DurationMs(50));
        rule.transport.retry_timeout = Some(DurationMs(10));
    });
    // Linux ignores further handshakes while the backlog is full.
    socket2::SockRef::from(&fixture.listener).listen(0).unwrap();
    let _queued = Client::connect(fixture.listener.local_addr().unwrap());
    assert_eq!(fixture.rig.get("a", "/").0, 502);
    assert_eq!(fixture.rig.report().routes[0].retries, 0);
}

#[test]
fn an_internal_redirect_is_an_error_instead_of_an_empty_download() {
    let fixture = Fixture::with(|_, rule| rule.conventions.hides_server_headers = true);
    let (mut client, mut replica, _) = fixture.begin(GET);
    replica.send("HTTP/1.1 200 OK\r\nx-accel-redirect: /file\r\ncontent-length: 0\r\n\r\n");
    assert_eq!(response(&mut client).0, 502);
}
