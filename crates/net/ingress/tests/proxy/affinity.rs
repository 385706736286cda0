//! Consistent hashing, and the attributes of the sticky cookie.

use gantry_model::spec::{HashSource, IngressRule};
use serde_json::{from_value, json};

use super::rig::{Rig, header, replicas, rule, service};

/// Returns the replica for each of 60 values of `KEY` in a request.
fn owners(rig: &Rig, target: &str, field: &str) -> Vec<String> {
    let mut client = rig.client();
    let request = format!("GET {target} HTTP/1.1\r\nhost: a\r\n{field}\r\n\r\n");
    let responses = (0..60).map(|key| client.request(&request.replace("KEY", &key.to_string())));
    responses.map(|response| response.expect("a response").body).collect()
}

fn hashed(source: HashSource, port: u16) -> IngressRule {
    IngressRule {
        hash_by: vec![source],
        ..rule("*", "/", port)
    }
}

#[test]
fn a_key_has_the_same_replica_on_every_node_until_that_is_gone() {
    let (port, _replicas) = replicas(3);
    let node = Rig::new(|_| {});
    let other_node = Rig::new(|_| {});
    for (source, target, field) in [
        (HashSource::Query("room".into()), "/?bedroom=1&room=KEY", "a: b"),
        (HashSource::Header("x-room".into()), "/", "X-Room: KEY"),
        (HashSource::Cookie("room".into()), "/", "cookie: a=b; room=KEY"),
        (HashSource::Path, "/KEY", "a: b"),
    ] {
        let rules = vec![hashed(source, port)];
        node.apply(&[service(rules.clone(), &[1, 2, 3])]);
        // Replica 4 refuses connections, and its keys go where they would without it.
        other_node.apply(&[service(rules.clone(), &[1, 2, 3, 4])]);
        let before = owners(&node, target, field);
        assert_eq!(owners(&other_node, target, field), before);
        assert!(
            (1..=3).all(|id| before.contains(&format!("replica {id}"))),
            "{before:?}"
        );
        node.apply(&[service(rules, &[1, 3])]);
        for (old, new) in before.iter().zip(&owners(&node, target, field)) {
            assert_eq!(old != new, old == "replica 2", "{target} {field}");
        }
    }
}

#[test]
fn only_requests_without_the_key_are_balanced() {
    let (port, _replicas) = replicas(2);
    let rig = Rig::new(|_| {});
    for (source, is_pinned) in [(HashSource::Client, true), (HashSource::Query("room".into()), false)] {
        rig.apply(&[service(vec![hashed(source, port)], &[1, 2])]);
        let found = owners(&rig, "/KEY", "a: b");
        assert_eq!(found.iter().all(|owner| *owner == found[0]), is_pinned, "{found:?}");
    }
}

#[test]
fn the_sticky_cookie_has_the_attributes_of_its_rule() {
    let (port, _replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    let embedded = json!({"domain": "a.test", "same_site": "none", "is_secure": true, "is_partitioned": true});
    for (attributes, expected) in [
        (json!({}), "Path=/; HttpOnly; SameSite=Lax"),
        (json!({"same_site": "omitted", "allows_scripts": true}), "Path=/"),
        (
            embedded,
            "Path=/; Domain=a.test; HttpOnly; SameSite=None; Secure; Partitioned",
        ),
    ] {
        let mut sticky = rule("*", "/", port);
        sticky.sticky = from_value(json!({"name": "stay", "attributes": attributes})).expect("a cookie");
        rig.apply(&[service(vec![sticky], &[1])]);
        let response = rig.client().request("GET / HTTP/1.1\r\nhost: a.test\r\n\r\n");
        let cookie = header(&response.expect("a response").head, "set-cookie").expect("a cookie");
        assert_eq!(cookie.split_once("; ").expect("attributes").1, expected);
    }
}
