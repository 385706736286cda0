//! The choice of a replica, and the requests whose clients leave.

use std::time::Duration;

use gantry_model::ReplicaId;
use gantry_model::assignment::TrafficSplit;
use gantry_model::spec::StickyCookie;

use super::fixture::{Fixture, status};
use crate::rig::{header, limited, until};

#[test]
fn an_abandoned_request_is_counted_and_logged() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("access.log");
    let fixture = Fixture::new(|config| config.access_log = Some(path.clone()));
    fixture.apply(&[1], None);
    let client = fixture.get("/");
    let _at_replica = fixture.next();
    drop(client);
    let log = || std::fs::read_to_string(&path).expect("a log");
    until("it is logged", || log().ends_with('\n'));
    assert!(
        log().contains(r#""status":499"#) && log().contains("shop/web"),
        "{}",
        log()
    );
    let report = fixture.report();
    assert_eq!((report.requests, report.abandoned, report.by_class), (1, 1, [0; 5]));
    assert!(fixture.rig.ingress.take_demand().is_empty(), "it has no policy");
}

#[test]
fn every_worker_prefers_the_replica_with_the_fewest_requests() {
    let fixture = Fixture::new(|config| config.workers = 4);
    fixture.apply(&[1, 2], None);
    let _open: Vec<_> = (0..2).map(|_| (fixture.get("/"), fixture.next())).collect();
    fixture.apply(&[1, 2, 3], None);
    for _ in 0..40 {
        let mut client = fixture.get("/");
        let request = fixture.next();
        assert_eq!(request.replica, 3);
        request.respond(200);
        assert_eq!(status(&mut client), 200);
    }
}

#[test]
fn a_replica_that_fails_at_once_gets_only_its_share() {
    for policy in [None, Some(limited(1))] {
        let fixture = Fixture::new(|config| {
            config.workers = 1;
            config.limits.failure_cooldown = Duration::from_secs(600);
        });
        fixture.apply(&[1, 2], policy);
        let mut open = Vec::new();
        let mut failed = 0;
        for _ in 0..20 {
            let waiting = fixture.flow().waiting;
            let mut client = fixture.get("/");
            let mut request = None;
            until("it waits or is forwarded", || {
                request = fixture.try_next();
                request.is_some() || fixture.flow().waiting > waiting
            });
            match request {
                Some(request) if request.replica == 2 => {
                    request.respond(500);
                    assert_eq!(status(&mut client), 500);
                    failed += 1;
                }
                request => open.push((client, request)),
            }
        }
        assert_eq!(failed, 10, "{policy:?}");
    }
}

#[test]
fn a_sticky_request_waits_for_its_replica_without_blocking_others() {
    let mut fixture = Fixture::new(|_| {});
    let cookie = serde_json::json!({ "name": "replica" });
    fixture.rule.sticky = Some(serde_json::from_value::<StickyCookie>(cookie).expect("a cookie"));
    fixture.apply(&[1, 2], Some(limited(1)));
    let cookie = format!("cookie: replica={}\r\n\r\n", ReplicaId(1));
    let _first = fixture.send("GET /first", &cookie);
    let first = fixture.next();
    let mut second = fixture.enqueue("GET /second", &cookie);
    let _third = fixture.get("/third");
    let third = fixture.next();
    assert_eq!((first.replica, third.replica, third.path.as_str()), (1, 2, "/third"));
    first.respond(200);
    let request = fixture.next();
    assert_eq!((request.replica, request.path.as_str()), (1, "/second"));
    request.respond(200);
    let response = second.response(false).expect("a response");
    assert_eq!(header(&response.head, "set-cookie"), None);
}

#[test]
fn a_canary_gets_its_percentage_while_the_others_are_full() {
    let fixture = Fixture::new(|config| config.workers = 1);
    let mut service = fixture.service(&[1, 2], Some(limited(2)));
    service.ingress.as_mut().expect("rules").split = Some(TrafficSplit {
        percent: 10,
        replicas: [ReplicaId(2)].into(),
        ..TrafficSplit::default()
    });
    fixture.rig.apply(&[service]);
    let _clients: Vec<_> = (0..10).map(|_| fixture.get("/")).collect();
    until("all have arrived", || fixture.flow().arrived == 10);
    let requests = [(); 3].map(|()| fixture.next());
    assert_eq!(requests.iter().filter(|request| request.replica == 2).count(), 1);
    fixture.until_waiting(7);
}
