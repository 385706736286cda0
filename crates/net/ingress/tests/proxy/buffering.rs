//! Request bodies that are received before a replica is chosen.

use std::io::Write as _;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use gantry_model::ByteSize;
use gantry_model::spec::{BODY_BUFFER_MEMORY, IngressRule};
use http_body_util::{BodyExt as _, Full};
use hyper::Request;

use super::rig::{AccessLog, Client, Replica, Rig, header, replicas, rule, service, until};

const CHUNKED: &str = "transfer-encoding: chunked";

fn buffering(port: u16) -> IngressRule {
    IngressRule {
        body_buffer: Some(BODY_BUFFER_MEMORY),
        ..rule("*", "/", port)
    }
}

/// Returns a text with 8 bytes for each line, in which no line repeats.
fn numbered(lines: usize) -> String {
    let mut text = String::new();
    text.extend((0..lines).map(|line| format!("{line:07}\n")));
    text
}

fn chunked(body: &str) -> String {
    format!("{:x}\r\n{body}\r\n0\r\n\r\n", body.len())
}

/// Sends a head, and waits until the ingress asks for the body.
fn begin(rig: &Rig, framing: &str) -> Client {
    let mut client = rig.client();
    let head = format!("PUT / HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\n{framing}\r\n\r\n");
    assert_eq!(status(&mut client, &head), 100);
    client
}

fn status(client: &mut Client, bytes: &str) -> u16 {
    client.request(bytes).expect("a response").status
}

#[track_caller]
fn assert_received(replica: &Replica, sent: &str) {
    let request = replica.heads().pop().expect("a request");
    let (head, body) = request.split_once("\r\n\r\n").expect("a head");
    assert_eq!(header(head, "content-length"), Some(sent.len().to_string()), "{head}");
    assert_eq!(
        (header(head, "transfer-encoding"), header(head, "expect")),
        (None, None)
    );
    assert!(body == sent, "the body has changed");
}

#[test]
fn a_chunked_upload_arrives_with_its_length() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![buffering(port)], &[1])]);
    for body in [1, 8_192, 8_193, 300_001].map(numbered) {
        assert_eq!(status(&mut begin(&rig, CHUNKED), &chunked(&body)), 200);
        assert_received(&replicas[0], &body);
    }
    for (sent, body) in [("0\r\n\r\n", ""), ("1\r\na\r\n0\r\nx-sum: 1\r\n\r\n", "a")] {
        assert_eq!(status(&mut begin(&rig, CHUNKED), sent), 200);
        assert_received(&replicas[0], body);
    }
}

#[test]
fn a_buffered_upload_outlasts_its_replicas_and_obeys_the_new_rule() {
    let (port, replicas) = replicas(2);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![buffering(port)], &[1])]);
    let mut fitting = begin(&rig, CHUNKED);
    let mut too_large = begin(&rig, CHUNKED);
    let limited = IngressRule {
        body_max: Some(ByteSize(400_000)),
        ..rule("*", "/", port)
    };
    rig.apply(&[service(vec![limited], &[2])]);
    assert_eq!(status(&mut fitting, &chunked(&numbered(50_000))), 200);
    assert_eq!(status(&mut too_large, &chunked(&numbered(50_001))), 413);
    assert_received(&replicas[1], &numbered(50_000));
    assert_eq!((replicas[0].count(), replicas[1].count()), (0, 1));
}

#[test]
fn an_upload_of_unknown_length_is_refused_without_disk_space() {
    let (port, replicas) = replicas(1);
    let full = Rig::new(|config| config.limits.spool_bytes = 0);
    let missing = Rig::new(|config| config.spool_dir = Some("/dev/null".into()));
    for rig in [full, missing] {
        rig.apply(&[service(vec![buffering(port)], &[1])]);
        // The last byte exceeds the memory, so no input is unread when the connection closes.
        let refused = begin(&rig, CHUNKED).request(&format!("10001\r\n{}x", numbered(8_192)));
        let refused = refused.expect("a response");
        assert_eq!(refused.status, 503);
        assert!(header(&refused.head, "retry-after").is_some(), "{refused:?}");
        assert_eq!(status(&mut begin(&rig, CHUNKED), &chunked("small")), 200);
    }
    assert_eq!(replicas[0].count(), 2);
}

#[test]
fn an_upload_of_known_length_streams_beyond_its_share_of_the_disk() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|config| config.limits.spool_bytes = 1 << 20);
    rig.apply(&[service(vec![buffering(port)], &[1])]);
    let body = numbered(250_000);
    assert_eq!(status(&mut begin(&rig, "content-length: 2000000"), &body), 200);
    assert_received(&replicas[0], &body);
}

#[test]
fn a_replaced_ingress_forwards_an_upload_before_it_loses_its_routes() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![buffering(port)], &[1])]);
    let mut client = begin(&rig, "content-length: 4");
    client.send("ab");
    rig.runtime.block_on(rig.ingress.drain(Duration::from_millis(1)));
    until("the ingress connects", || {
        replicas[0].seen.open.load(Ordering::SeqCst) == 1
    });
    assert_eq!(status(&mut client, "cd"), 200);
    assert_received(&replicas[0], "abcd");
}

#[test]
fn no_header_stops_the_buffering() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![buffering(port)], &[1])]);
    let body = numbered(300_000);
    let mut client = begin(&rig, &format!("{CHUNKED}\r\nconnection: upgrade\r\nupgrade: websocket"));
    assert_eq!(status(&mut client, &chunked(&body)), 200);
    assert_received(&replicas[0], &body);
    let call = Request::post("http://a/").header("content-type", "application/grpc");
    let message = Full::new(Bytes::from_static(b"ab")).map_frame(std::convert::identity);
    rig.http2(call.body(message.boxed()).unwrap());
    assert_received(&replicas[0], "ab");
}

#[test]
fn an_http2_upload_arrives_with_its_length() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![buffering(port)], &[1])]);
    for body in [1, 300_001].map(numbered) {
        let known = Full::new(Bytes::from(body.clone()));
        // A mapped body has no size hint.
        let unknown = known.clone().map_frame(std::convert::identity);
        for sent in [known.boxed(), unknown.boxed()] {
            assert_eq!(rig.http2(Request::put("http://a/").body(sent).unwrap()).status(), 200);
            assert_received(&replicas[0], &body);
        }
    }
}

#[test]
fn an_http2_upload_that_is_reset_without_an_error_is_not_forwarded() {
    const START: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const POST: &[u8] = b"\0\0\x06\x01\x04\0\0\0\x01\x83\x86\x84\x01\x01a";
    const DATA: &[u8] = b"\0\0\x02\0\0\0\0\0\x01ab";
    const RESET: &[u8] = b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\0";
    let (port, replicas) = replicas(1);
    let log = AccessLog::new();
    let rig = Rig::new(|config| config.access_log = Some(log.path()));
    rig.apply(&[service(vec![buffering(port)], &[1])]);
    let mut client = rig.client();
    client
        .reader
        .get_mut()
        .write_all(&[START, POST, DATA, RESET].concat())
        .unwrap();
    log.until_contains("client aborted the request body");
    assert_eq!(replicas[0].count(), 0);
}
