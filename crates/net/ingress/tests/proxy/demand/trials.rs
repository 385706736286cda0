//! The share and the evidence of a revision on trial. Replica 1 is old.

use gantry_model::assignment::TrafficSplit;
use gantry_model::trial::{Evidence, SHARE_ALL, TrialStep};
use gantry_model::{ReplicaId, ServiceId};

use super::fixture::{Fixture, status};
use crate::rig::until;

/// Gives a held replica a share.
fn on_trial(replica: u64, share_ppm: u32) -> Fixture {
    let mut fixture = Fixture::new(|config| config.workers = 1);
    fixture.rule.sticky = serde_json::from_value(serde_json::json!({ "name": "replica" })).expect("a cookie");
    let mut service = fixture.service(&[1, replica], None);
    let split = TrafficSplit {
        replicas: vec![ReplicaId(replica)],
        held: service.endpoints.split_off(1),
        trial: Some(TrialStep {
            service: ServiceId(1),
            is_in_place: false,
            revision: 2,
            attempt: 0,
            share_ppm,
        }),
        ..TrafficSplit::default()
    };
    service.trial_split = Some(Box::new(split));
    fixture.rig.apply(&[service]);
    take(&fixture);
    fixture
}

fn take(fixture: &Fixture) -> Evidence {
    let mut evidence = fixture
        .rig
        .ingress
        .take_evidence()
        .remove(&ServiceId(1))
        .unwrap_or_default();
    assert!(evidence.len() <= 1);
    evidence.pop().unwrap_or_default()
}

#[test]
fn each_request_is_drawn_at_random_and_counts_for_its_revision() {
    let fixture = on_trial(2, SHARE_ALL / 2);
    let mut to_new = Vec::new();
    for _ in 0..100 {
        let mut client = fixture.get("/cart?token=secret");
        let request = fixture.next();
        let is_new = request.replica == 2;
        let code = if is_new { 500 } else { 404 };
        request.respond(code);
        assert_eq!(status(&mut client), code);
        let evidence = take(&fixture);
        let new = u32::from(is_new);
        let old = u32::from(!is_new);
        assert_eq!((evidence.new.failed, evidence.new.latencies.len()), (new, 0));
        assert_eq!(
            (evidence.old.succeeded, evidence.old.latencies.iter().sum()),
            (old, old)
        );
        assert_eq!(evidence.failing_paths, Vec::from_iter(is_new.then_some("/cart")));
        to_new.push(is_new);
    }
    let is_repeated = to_new.array_windows().any(|pair| *pair == [true, true]);
    assert!(is_repeated, "a counter would alternate");
    let count = to_new.iter().filter(|is_new| **is_new).count();
    assert!((20..=80).contains(&count), "{count}");
}

#[test]
fn a_revision_loses_its_share_while_no_agent_takes_the_evidence() {
    let fixture = on_trial(2, SHARE_ALL);
    let next_replica = || {
        let mut client = fixture.get("/");
        let request = fixture.next();
        let replica = request.replica;
        request.respond(200);
        assert_eq!(status(&mut client), 200);
        replica
    };
    until("the old revision gets the requests", || next_replica() == 1);
    take(&fixture);
    assert_eq!(next_replica(), 2);
}

#[test]
fn a_request_that_names_its_replica_is_no_evidence() {
    let fixture = on_trial(2, 1);
    let mut client = fixture.send("GET /", &format!("cookie: replica={}\r\n\r\n", ReplicaId(2)));
    let request = fixture.next();
    assert_eq!(request.replica, 2);
    request.respond(500);
    assert_eq!((status(&mut client), take(&fixture)), (500, Evidence::default()));
}

#[test]
fn a_refused_request_counts_as_a_failure_and_is_served_by_the_old_revision() {
    let fixture = on_trial(9, SHARE_ALL);
    let mut client = fixture.get("/");
    fixture.next().respond(200);
    assert_eq!(status(&mut client), 200);
    let evidence = take(&fixture);
    assert_eq!((evidence.new.failed, evidence.old.started), (1, 0));
}

#[test]
fn a_request_that_hangs_is_overdue_and_fails_when_its_client_gives_up() {
    let fixture = on_trial(2, SHARE_ALL);
    let client = fixture.get("/");
    let _at_replica = fixture.next();
    until("it is overdue", || take(&fixture).new.overdue == 1);
    drop(client);
    until("it has failed", || take(&fixture).new.failed == 1);
}

#[test]
fn a_trial_in_place_is_observed_without_steering_any_request() {
    let fixture = Fixture::new(|config| config.workers = 1);
    let mut service = fixture.service(&[1, 2], None);
    service.trial_split = Some(Box::new(TrafficSplit {
        replicas: vec![ReplicaId(2)],
        trial: Some(TrialStep {
            service: ServiceId(1),
            is_in_place: true,
            ..TrialStep::default()
        }),
        ..TrafficSplit::default()
    }));
    fixture.rig.apply(&[service]);
    let mut to_new = 0;
    for _ in 0..20 {
        let mut client = fixture.get("/");
        let request = fixture.next();
        to_new += u32::from(request.replica == 2);
        request.respond(200);
        assert_eq!(status(&mut client), 200);
    }
    let evidence = take(&fixture);
    assert!((5..=15).contains(&to_new), "{to_new} of 20");
    assert_eq!((evidence.new.started, evidence.old.started), (to_new, 20 - to_new));
}
