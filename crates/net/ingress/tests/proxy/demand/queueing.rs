//! The limit per replica, and the queue for the excess.

use std::collections::BTreeSet;
use std::io::Read;

use bytes::Bytes;
use gantry_model::DurationMs;
use gantry_model::demand::DemandPolicy;
use http_body_util::Empty;
use hyper::Request;
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::fixture::{Fixture, Received, status};
use crate::rig::{AccessLog, Client, asleep, header, limited, until};

fn assert_shed(client: &mut Client, log: &AccessLog, reason: &str) {
    let response = client.response(false).expect("a response");
    assert_eq!(response.status, 503);
    log.until_contains(reason);
    assert_eq!(header(&response.head, "retry-after").as_deref(), Some("1"));
}

#[test]
fn the_excess_waits_in_order_across_tables_and_new_replicas_drain_it() {
    let log = AccessLog::new();
    let fixture = Fixture::new(|config| {
        config.workers = 4;
        config.access_log = Some(log.path());
    });
    let policy = Some(DemandPolicy {
        queue_size: 8,
        ..limited(1)
    });
    fixture.apply(&[1], policy);
    let mut clients = vec![fixture.get("/0")];
    let mut request = fixture.next();
    clients.extend((1..=8).map(|number| fixture.enqueue(&format!("GET /{number}"), "\r\n")));
    assert_shed(&mut fixture.get("/9"), &log, "too many requests wait for a replica");
    for number in 1..=4 {
        fixture.apply(&[], policy);
        fixture.apply(&[1], policy);
        assert_eq!(fixture.flow().active, 1);
        request.respond(200);
        request = fixture.next();
        assert_eq!(request.path, format!("/{number}"));
    }

    fixture.apply(&[1, 2, 3], policy);
    let mut drained = [fixture.next(), fixture.next()];
    drained.sort_by(|a, b| a.path.cmp(&b.path));
    assert_eq!(drained.each_ref().map(|request| request.path.as_str()), ["/5", "/6"]);
    assert_eq!(drained[0].replica + drained[1].replica, 5);
    let flow = fixture.flow();
    assert_eq!((flow.arrived, flow.completed, flow.active, flow.waiting), (10, 4, 3, 2));

    fixture.apply(&[1, 2, 3], None);
    for request in drained.into_iter().chain([request, fixture.next(), fixture.next()]) {
        request.respond(200);
    }
    assert!(clients.iter_mut().all(|client| status(client) == 200));
    let report = fixture.report();
    assert_eq!((report.requests, report.shed, report.unserved), (10, 1, 0));
}

#[test]
fn only_the_timeouts_of_the_queue_and_of_the_whole_request_end_a_wait() {
    let log = AccessLog::new();
    let mut fixture = Fixture::new(|config| config.access_log = Some(log.path()));
    let short = DurationMs::secs(2);
    fixture.apply(&[1], Some(limited(1)));
    let _first = fixture.get("/");
    let first = fixture.next();
    fixture.rule.request_timeout = Some(DurationMs(50));
    fixture.apply(&[1], Some(limited(1)));
    assert_eq!(status(&mut fixture.get("/")), 504);

    fixture.rule.request_timeout = None;
    fixture.rule.timeout = short;
    fixture.rule.backend_timeout = Some(short);
    let mut waiting_policy = limited(1);
    waiting_policy.is_asleep = true;
    waiting_policy.queue_timeout = DurationMs::secs(3);
    fixture.add_other(Some(waiting_policy));
    fixture.apply(&[1], Some(limited(1)));
    let mut patient = fixture.enqueue("GET /patient", "\r\n");
    // This takes longer than the timeouts of the first rule.
    let mut other = fixture.rig.client();
    other.send("GET / HTTP/1.1\r\nhost: other\r\n\r\n");
    assert_shed(&mut other, &log, "timed out waiting for a replica");
    first.respond(200);
    fixture.next().respond(200);
    assert_eq!(status(&mut patient), 200);
}

#[test]
fn a_request_whose_client_has_left_is_not_forwarded() {
    let fixture = Fixture::new(|_| {});
    fixture.apply(&[1], Some(limited(1)));
    let _first = fixture.get("/first");
    let first = fixture.next();
    let upload = format!("content-length: 30000\r\n\r\n{}", "x".repeat(30_000));
    for (request_line, rest) in [
        ("GET /plain", "\r\n"),
        ("GET /last", "connection: close\r\n\r\n"),
        ("GET /pipelined", "\r\nGET /next HTTP/1.1\r\nhost: web\r\n\r\n"),
        ("POST /small", "content-length: 2\r\n\r\nab"),
        ("POST /large", &upload),
    ] {
        drop(fixture.enqueue(request_line, rest));
        fixture.until_waiting(0);
    }
    let runtime = &fixture.rig.runtime;
    let mut http2 = runtime.block_on(async {
        let stream = tokio::net::TcpStream::connect(fixture.rig.http()).await;
        let stream = TokioIo::new(stream.expect("a connection"));
        let connected = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await;
        let (sender, connection) = connected.expect("a handshake");
        tokio::spawn(connection);
        sender
    });
    let request = Request::get("http://web/reset").body(Empty::<Bytes>::new());
    let response = runtime.spawn(http2.send_request(request.expect("a request")));
    fixture.until_waiting(1);
    response.abort();
    fixture.until_waiting(0);

    let _kept = fixture.enqueue("POST /kept", &upload);
    first.respond(200);
    let request = fixture.next();
    assert_eq!((request.path.as_str(), request.body.len()), ("/kept", 30_000));
    until("all are counted", || fixture.report().abandoned == 6);
    assert_eq!(fixture.flow().arrived, 8);
}

#[test]
fn an_abandoned_request_counts_against_the_limit_until_its_replica_is_done() {
    let fixture = Fixture::new(|_| {});
    fixture.apply(&[1], Some(limited(1)));
    let mut client = fixture.get("/");
    for is_answered in [true, false] {
        let mut request = fixture.next();
        drop(client);
        assert_eq!(request.stream.read(&mut [0]).ok(), Some(0), "the replica may cancel it");
        client = fixture.enqueue("GET /", "\r\n");
        assert_eq!(fixture.flow().active, 1);
        if is_answered {
            request.respond(200);
        }
    }
    fixture.next().respond(200);
    assert_eq!(status(&mut client), 200);
    let flow = fixture.flow();
    assert_eq!((flow.arrived, flow.completed, flow.active), (3, 2, 0));
}

#[test]
fn a_long_queue_leaves_memory_for_other_services_of_the_same_client() {
    const REQUESTS: u64 = 100;
    let mut fixture = Fixture::new(|config| config.limits.request_bytes = 16 << 20);
    fixture.add_other(Some(limited(1)));
    fixture.apply(&[1], Some(limited(1)));
    let _first = (fixture.get("/"), fixture.next());
    let mut clients = Vec::new();
    for sent in 1..=REQUESTS {
        clients.push(fixture.get("/"));
        until("it waits or is shed", || {
            u64::from(fixture.flow().waiting) + fixture.report().shed == sent
        });
    }
    assert!((20..50).contains(&fixture.flow().waiting), "{:?}", fixture.flow());

    let mut others = [(); 2].map(|()| fixture.rig.client());
    for other in &mut others {
        other.send("GET / HTTP/1.1\r\nhost: other\r\n\r\n");
    }
    for _ in &others {
        fixture.next().respond(200);
    }
    assert_eq!(others.each_mut().map(status), [200, 200]);
}

#[test]
fn the_limit_holds_and_no_request_is_lost_while_tables_change_under_load() {
    const CLIENTS: u64 = 12;
    const REQUESTS: u64 = 25;
    let fixture = Fixture::new(|config| config.workers = 4);
    fixture.apply(&[1], Some(limited(1)));
    let to = fixture.rig.http();
    let clients = Vec::from_iter((0..CLIENTS).map(|_| {
        std::thread::spawn(move || {
            let mut client = Client::connect(to);
            for _ in 0..REQUESTS {
                client.send("GET / HTTP/1.1\r\nhost: web\r\n\r\n");
                assert_eq!(status(&mut client), 200);
            }
        })
    }));
    let mut open: Vec<Received> = Vec::new();
    let mut answered = 0;
    while answered < CLIENTS * REQUESTS {
        if answered % 7 == 0 {
            fixture.apply(&[], Some(asleep()));
            fixture.apply(&[1, 2, 3][..=(answered % 3) as usize], Some(limited(1)));
        }
        if open.is_empty() {
            open.push(fixture.next());
        }
        open.extend(std::iter::from_fn(|| fixture.try_next()));
        let replicas = BTreeSet::from_iter(open.iter().map(|request| request.replica));
        assert_eq!(replicas.len(), open.len(), "a replica has two requests");
        open.remove(0).respond(200);
        answered += 1;
    }
    for client in clients {
        client.join().expect("every request is served");
    }
    let flow = fixture.flow();
    assert_eq!(
        (flow.arrived, flow.completed, flow.active, flow.waiting),
        (answered, answered, 0, 0)
    );
}
