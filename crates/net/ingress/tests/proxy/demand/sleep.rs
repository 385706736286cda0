//! Requests for a service that is asleep, and what keeps a service awake.

use std::io::Read;
use std::net::TcpListener;
use std::time::Duration;

use gantry_model::demand::Flow;
use gantry_model::spec::{ForwardAuth, Mirror, Redirect};
use gantry_model::{DurationMs, ServiceId};

use super::fixture::{Fixture, status};
use crate::rig::{address, asleep, awake, header, until};

const PROBE: &str = "user-agent: Prometheus/3.1.0\r\n\r\n";
const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\n\r\n";

#[test]
fn a_request_wakes_the_service_and_waits_until_it_is_served() {
    let fixture = Fixture::new(|_| {});
    let rig = &fixture.rig;
    // The last replica is still listed.
    fixture.apply(&[1], Some(asleep()));
    assert!(!rig.needs_wake_up());
    let mut client = fixture.send("POST /", "content-length: 2\r\n\r\nab");
    rig.until_wake_up();
    assert!(rig.needs_wake_up(), "until the demand is taken");
    let held = Flow {
        arrived: 1,
        waiting: 1,
        ..Flow::default()
    };
    assert_eq!(fixture.flow(), held);
    fixture.apply(&[], Some(awake()));
    assert_eq!(fixture.flow(), held);
    assert!(!rig.needs_wake_up());

    fixture.apply(&[2], Some(awake()));
    let request = fixture.next();
    assert_eq!((request.replica, request.body.as_slice()), (2, &b"ab"[..]));
    request.respond(200);
    assert_eq!(status(&mut client), 200);
    let flow = fixture.flow();
    assert_eq!((flow.arrived, flow.completed, flow.active, flow.waiting), (1, 1, 0, 0));
    assert!(rig.ingress.take_demand().is_empty());
}

#[test]
fn a_request_waits_for_a_primary_and_is_no_demand() {
    let fixture = Fixture::new(|_| {});
    let apply = |replicas: &[u64]| {
        let mut service = fixture.service(replicas, None);
        service.roles = Some(Box::default());
        fixture.rig.apply(&[service]);
    };
    apply(&[]);
    let mut client = fixture.get("/");
    fixture.rig.until_wake_up();
    assert!(fixture.rig.ingress.take_demand().is_empty());
    apply(&[2]);
    fixture.next().respond(200);
    assert_eq!(status(&mut client), 200);
}

#[test]
fn open_streams_count_while_they_last_even_if_they_are_older_than_the_policy() {
    let fixture = Fixture::new(|_| {});
    fixture.apply(&[1], None);
    let mut events = fixture.get("/events");
    let mut stream = fixture.next();
    stream.write("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n");
    fixture.apply(&[1], Some(asleep()));
    assert_eq!(fixture.flow().active, 1);

    let mut websocket = fixture.enqueue("GET /socket", UPGRADE);
    fixture.apply(&[1], Some(awake()));
    let mut upgraded = fixture.next();
    upgraded.write(&format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}"));
    assert_eq!(status(&mut websocket), 101);
    let before = fixture.flow().busy_ms;
    until("their time counts", || fixture.flow().busy_ms > before + 20);
    assert_eq!((fixture.flow().active, fixture.flow().completed), (2, 0));

    stream.write("0\r\n\r\n");
    assert_eq!(status(&mut events), 200);
    drop((websocket, upgraded));
    until("both have ended", || fixture.flow().active == 0);
    assert_eq!(fixture.flow().completed, 2);
}

#[test]
fn a_refused_request_goes_back_to_waiting() {
    let fixture = Fixture::new(|_| {});
    // Replica 4 is stopping.
    fixture.apply(&[4], Some(awake()));
    let mut client = fixture.enqueue("POST /", "content-length: 2\r\n\r\nab");
    fixture.apply(&[], Some(asleep()));
    fixture.rig.until_wake_up();
    fixture.apply(&[1], Some(awake()));
    fixture.next().respond(200);
    assert_eq!(status(&mut client), 200);

    // Replica 4 does not listen yet.
    fixture.apply(&[4], Some(awake()));
    let mut client = fixture.enqueue("GET /", "\r\n");
    fixture.serve(4, TcpListener::bind((address(4), fixture.port)).expect("a port"));
    fixture.next().respond(200);
    assert_eq!(status(&mut client), 200);
    assert_eq!(fixture.flow().arrived, 2);

    let mut impatient = awake();
    impatient.queue_timeout = DurationMs(100);
    fixture.apply(&[5], Some(impatient));
    assert_eq!(status(&mut fixture.get("/")), 503);
}

#[test]
fn what_a_rule_rejects_redirects_or_mirrors_wakes_nothing() {
    let mut fixture = Fixture::new(|_| {});
    fixture.rule.protections.allow = vec!["192.0.2.0/24".parse().expect("a network")];
    fixture.apply(&[], Some(asleep()));
    assert_eq!(status(&mut fixture.get("/")), 403);
    assert_eq!(status(&mut fixture.send("GET /", PROBE)), 403);
    fixture.rule.protections.allow.clear();
    fixture.rule.filters.redirect = Some(Redirect::with_status(302));
    fixture.apply(&[], Some(asleep()));
    assert_eq!(status(&mut fixture.get("/")), 302);

    fixture.rule.filters.redirect = None;
    fixture.rule.filters.mirrors = vec![Mirror::all(fixture.add_other(Some(asleep())))];
    fixture.apply(&[1], None);
    let mut client = fixture.get("/");
    let request = fixture.next();
    assert_eq!(request.replica, 1);
    request.respond(200);
    assert_eq!(status(&mut client), 200);
    fixture.apply(&[], Some(asleep()));
    assert!(!fixture.rig.needs_wake_up());
    assert!(fixture.rig.ingress.take_demand().is_empty());
}

#[test]
fn an_authentication_service_is_woken_first_and_is_never_answered_for() {
    let mut fixture = Fixture::new(|_| {});
    fixture.rule.protections.forward = Some(ForwardAuth {
        url: "http://other/verify".to_string(),
        backend: Some(fixture.add_other(Some(asleep()))),
        ..ForwardAuth::default()
    });
    fixture.apply(&[], Some(asleep()));
    let mut client = fixture.send("GET /", PROBE);
    fixture.rig.until_wake_up();
    let woken = Vec::from_iter(fixture.rig.ingress.take_demand().into_keys());
    assert_eq!(woken, [ServiceId(2)]);
    fixture.add_other(Some(awake()));
    fixture.apply(&[], Some(asleep()));
    fixture.next().respond(401);
    assert_eq!(status(&mut client), 401);

    let mut client = fixture.get("/");
    fixture.next().respond(403);
    assert_eq!(status(&mut client), 403);
    assert!(!fixture.rig.needs_wake_up());
    assert!(fixture.flow().is_idle());
}

#[test]
fn health_checks_and_scrapes_are_no_demand() {
    let fixture = Fixture::new(|_| {});
    fixture.apply(&[], Some(asleep()));
    for agent in [
        "kube-probe/1.34",
        "Prometheus/3.1.0",
        "Mozilla/5.0+(compatible; UptimeRobot/2.0; http://www.uptimerobot.com/)",
    ] {
        let response = fixture
            .send("GET /", &format!("user-agent: {agent}\r\n\r\n"))
            .response(false);
        let response = response.expect("a response");
        assert_eq!((response.status, response.body.as_str()), (200, ""));
        let headers = ["x-gantry-asleep", "content-type", "cache-control"].map(|name| header(&response.head, name));
        assert_eq!(
            headers.map(Option::unwrap_or_default),
            ["true", "text/plain; version=0.0.4", "no-store"]
        );
    }
    // A service that is awake must answer for itself, also if that takes a while.
    fixture.apply(&[], Some(awake()));
    let mut client = fixture.send("GET /", PROBE);
    fixture.apply(&[1], Some(awake()));
    let request = fixture.next();
    assert!(!fixture.rig.needs_wake_up());
    assert!(fixture.flow().is_idle());
    request.respond(500);
    assert_eq!(status(&mut client), 500);
    assert!(fixture.flow().is_idle());

    fixture.apply(&[], Some(asleep()));
    let _post = fixture.enqueue("POST /", PROBE);
}

#[test]
fn a_replaced_ingress_serves_a_waiting_request_after_the_wake_up() {
    let fixture = Fixture::new(|_| {});
    fixture.apply(&[], Some(asleep()));
    let mut client = fixture.enqueue("GET /", "\r\n");
    fixture.rig.runtime.block_on(fixture.rig.ingress.drain(Duration::ZERO));
    fixture.apply(&[], Some(awake()));
    fixture.apply(&[2], Some(awake()));
    fixture.next().respond(200);
    assert_eq!(status(&mut client), 200);
}

#[test]
fn a_stopped_ingress_does_not_keep_requests_that_it_cannot_serve() {
    let fixture = Fixture::new(|_| {});
    fixture.apply(&[], Some(asleep()));
    let mut client = fixture.enqueue("GET /", "\r\n");
    fixture.rig.runtime.block_on(fixture.rig.ingress.drain(Duration::ZERO));
    // The workers have begun to drain once they have applied this.
    fixture.apply(&[], Some(asleep()));
    fixture.rig.ingress.end_updates();
    assert_eq!(status(&mut client), 503);
    assert_eq!(client.reader.read(&mut [0]).ok(), Some(0));
}
