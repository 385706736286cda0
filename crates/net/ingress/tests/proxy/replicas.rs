//! Client-visible behavior when replicas are added, removed, unreachable or failing.

use std::sync::atomic::Ordering::SeqCst;

use gantry_dialer::AddressPolicy;

use super::rig::{AccessLog, Rig, address, only, replicas, rule, service, until};

#[test]
fn removed_replica_receives_no_new_requests() {
    let (port, replicas) = replicas(2);
    let rig = Rig::new(|_| {});
    let all = || vec![rule("*", "/", port)];
    rig.apply(&[service(all(), &[1, 2])]);
    let mut clients: Vec<_> = (0..8).map(|_| rig.client()).collect();
    for client in &mut clients {
        for _ in 0..4 {
            assert!(
                client
                    .request("GET / HTTP/1.1\r\nhost: a\r\n\r\n")
                    .is_some_and(|response| response.status == 200)
            );
        }
    }
    assert!(replicas[0].count() > 0 && replicas[1].count() > 0);
    // One request is in flight on the replica being removed.
    rig.apply(&[service(all(), &[1])]);
    let before = replicas[0].count();
    let mut busy = rig.client();
    busy.send("GET /slow HTTP/1.1\r\nhost: a\r\n\r\n");
    until("the request is in flight", || replicas[0].count() == before + 1);
    rig.apply(&[service(all(), &[2])]);
    let left = replicas[0].count();
    for client in &mut clients {
        for _ in 0..4 {
            let response = client.request("GET / HTTP/1.1\r\nhost: a\r\n\r\n").expect("a response");
            assert_eq!((response.status, response.body.as_str()), (200, "replica 2"));
        }
    }
    assert_eq!(replicas[0].count(), left);
    assert_eq!(
        busy.response(false).map(|response| response.body),
        Some("replica 1".to_string()),
        "the in-flight request completes"
    );
    until("idle connections are closed", || {
        replicas[0].seen.open.load(SeqCst) == 0
    });
    rig.apply(&[service(all(), &[])]);
    let none = rig
        .client()
        .request("GET / HTTP/1.1\r\nhost: a\r\n\r\n")
        .expect("a response");
    assert_eq!((none.status, none.body.as_str()), (503, "503 Service Unavailable\n"));
}

#[test]
fn unreachable_replica_is_skipped() {
    let (port, replicas) = replicas(2);
    let rig = Rig::new(|_| {});
    // Replica 3 is not listening.
    rig.apply(&[service(vec![rule("*", "/", port)], &[1, 2, 3])]);
    for _ in 0..30 {
        assert_eq!(rig.get("a", "/").0, 200);
        let post = rig
            .client()
            .request("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nab")
            .expect("a response");
        assert_eq!(post.status, 200, "nothing was sent, so the request is retried");
    }
    let report = rig.report().routes.remove(0);
    assert!(
        report.retries >= 1 && report.retries < 20,
        "the replica is in cooldown: {report:?}"
    );
    assert_eq!(replicas[0].count() + replicas[1].count(), 60);
    rig.apply(&[service(vec![rule("*", "/", port)], &[3])]);
    assert_eq!(rig.get("a", "/").0, 502);
}

#[test]
fn only_idempotent_requests_are_retried_after_a_reset() {
    let (port, replicas) = replicas(2);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![rule("*", "/", port)], &[1, 2])]);
    replicas[0].seen.aborts.store(1, SeqCst);
    replicas[1].seen.aborts.store(1, SeqCst);
    assert_eq!(rig.get("a", "/").0, 200, "two resets, three attempts");
    let seen = |index: usize| replicas[index].count();
    until("both were tried", || seen(0) + seen(1) >= 2);
    for replica in &replicas {
        replica.seen.aborts.store(100, SeqCst);
    }
    let before = seen(0) + seen(1);
    let post = rig
        .client()
        .request("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nab")
        .expect("a response");
    assert_eq!(
        (post.status, seen(0) + seen(1)),
        (502, before + 1),
        "exactly one attempt"
    );
}

#[test]
fn closed_keep_alive_connection_is_not_an_error() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![rule("*", "/", port)], &[1])]);
    let mut client = rig.client();
    for _ in 0..50 {
        let closed = client
            .request("GET /close HTTP/1.1\r\nhost: a\r\n\r\n")
            .expect("a response");
        assert_eq!(closed.status, 200);
        // The ingress may or may not have noticed the close yet.
        let post = client
            .request("POST / HTTP/1.1\r\nhost: a\r\n\r\n")
            .expect("a response");
        assert!(matches!(post.status, 200 | 502), "{}", post.status);
        let get = client.request("GET / HTTP/1.1\r\nhost: a\r\n\r\n").expect("a response");
        assert_eq!(get.status, 200);
    }
    assert!(replicas[0].count() >= 100);
}

#[test]
fn an_external_name_leads_only_to_allowed_addresses() {
    let (port, _replicas) = replicas(1);
    let log = AccessLog::new();
    let rig = Rig::new(|config| config.access_log = Some(log.path()));
    let mut alias = service(vec![rule("*", "/", port)], &[]);
    alias.external_name = Some(address(1).to_string());
    let loopback = "127.0.0.0/8".parse().expect("a range");
    for (allowed, status, text) in [(None, 502, "Bad Gateway"), (Some(loopback), 200, "replica 1")] {
        let mut delta = only(std::slice::from_ref(&alias));
        delta.address_policy = Some(AddressPolicy {
            allowed: Vec::from_iter(allowed),
            ..AddressPolicy::default()
        });
        rig.apply_delta(delta);
        let response = rig.client().request("GET / HTTP/1.1\r\nhost: a\r\n\r\n");
        let response = response.expect("a response");
        assert!(
            response.status == status && response.body.contains(text),
            "{}",
            response.body
        );
    }
    log.until_contains("--allow-address");
}
