//! Applications that are admitted at the same time, each without knowing of the other.

use gantry_leader::admission;
use gantry_model::spec::{HostPattern, IngressRule, PathPattern, ServiceSpec};
use gantry_state::{Outcome, Refusal, Transaction};
use serde_json::{Value, json};

use super::{Cluster, application, spec};

fn with(field: &str, value: Value) -> ServiceSpec {
    let mut spec = serde_json::to_value(spec()).expect("a spec can be written");
    spec[field] = value;
    serde_json::from_value(spec).expect("a valid spec")
}

/// The cluster with the first of two such services, and what was decided about the second before.
fn race(spec: &ServiceSpec) -> (Cluster, Transaction) {
    let mut cluster = Cluster::new();
    let second = admission::apply(
        &cluster.state,
        &cluster.env,
        &application(&[("two", spec.clone())]),
        false,
    );
    cluster.apply(&application(&[("one", spec.clone())]));
    (cluster, second.expect("nothing is taken").transaction)
}

#[test]
fn of_two_that_want_the_same_the_later_one_is_refused() {
    for spec in [
        with(
            "ports",
            json!([{ "target": 80, "published": 8080, "protocol": "tcp", "mode": "ingress" }]),
        ),
        with("ports", json!([{ "target": 80, "protocol": "tcp", "mode": "ingress" }])),
        with(
            "networks",
            json!({ "a": { "network": "a", "ipv4_address": "172.28.0.10" } }),
        ),
        with(
            "networks",
            json!({ "a": { "network": "a", "ipv6_address": "fd00::10" } }),
        ),
        ServiceSpec {
            ingress: vec![IngressRule::new(
                HostPattern::Exact("shop.example".into()),
                PathPattern::all(),
                Some(80),
            )],
            ..spec()
        },
    ] {
        let (mut cluster, mut second) = race(&spec);
        let (outcome, _) = cluster.state.apply(cluster.state.revision() + 1, 1, &second);
        assert!(
            matches!(outcome, Outcome::Refused(Refusal::Claimed(_))),
            "{outcome:?} of {spec:?}"
        );
        second.require.clear();
        cluster.commit(&second);
        let found = cluster.state.contested(&cluster.service("two"));
        assert_eq!(
            found.len(),
            1,
            "the invariant sees what comes of it otherwise: {spec:?}"
        );
    }
}

#[test]
fn two_that_want_any_address_get_one_each_at_the_first_try() {
    let (mut cluster, second) = race(&with("networks", json!({ "a": { "network": "a" } })));
    cluster.commit(&second);
    assert_ne!(
        cluster.service("one").networks["a"].vip,
        cluster.service("two").networks["a"].vip
    );
}
