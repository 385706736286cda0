//! What only one service can have: applications that are admitted at the same time, and services that go back to what they had.

use gantry_env::Env;
use gantry_leader::admission;
use gantry_model::ReplicaId;
use gantry_model::object::RolloutState;
use gantry_model::spec::{FailureAction, HostPattern, IngressRule, PathPattern, ServiceSpec};
use gantry_reconcile::{Unheard, View, reconcile};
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

/// Specs that differ in what only one service can have.
fn claiming() -> [ServiceSpec; 3] {
    let rule = IngressRule::new(HostPattern::Exact("shop.example".into()), PathPattern::all(), Some(80));
    let mut specs = [
        with(
            "ports",
            json!([{ "target": 80, "published": 8080, "protocol": "tcp", "mode": "ingress" }]),
        ),
        with(
            "networks",
            json!({ "a": { "network": "a", "ipv4_address": "172.28.0.10", "aliases": ["www"] } }),
        ),
        ServiceSpec {
            ingress: vec![rule],
            ..spec()
        },
    ];
    for spec in &mut specs {
        spec.container.read_only = true;
    }
    specs
}

/// A service that has left `former` for a revision whose first replica has failed.
fn failing_after(former: &ServiceSpec) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.apply(&application(&[("one", former.clone())]));
    let mut next = spec();
    next.update.failure_action = FailureAction::Rollback;
    cluster.apply(&application(&[("one", next)]));
    cluster.edit("one", |service| {
        service.rollout.as_mut().expect("a rollout").failed.push(ReplicaId(1));
    });
    cluster
}

fn control(cluster: &mut Cluster) {
    let view = View {
        state: &cluster.state,
        now: cluster.env.now(),
        acks: &Unheard,
    };
    let plan = reconcile(&view, cluster.service("one").id, &mut || ReplicaId(2));
    let mut transaction = Transaction::new(view.now, plan.ops);
    transaction.require = plan.require;
    cluster.commit(&transaction);
}

#[test]
fn a_rollout_that_goes_back_by_itself_is_reached_as_before() {
    for former in claiming() {
        let mut never_left = Cluster::new();
        never_left.apply(&application(&[("one", former.clone())]));
        let mut cluster = failing_after(&former);
        control(&mut cluster);
        let (back, was) = (cluster.service("one"), never_left.service("one"));
        assert_eq!(
            (back.spec, back.networks, back.ports),
            (was.spec, was.networks, was.ports)
        );
    }
}

#[test]
fn no_way_back_takes_what_another_service_has_by_now() {
    for former in claiming() {
        let mut cluster = failing_after(&former);
        cluster.apply(&application(&[("two", former)]));
        let refused = admission::rollback(&cluster.state, &cluster.env, &cluster.service("one"), 1);
        assert!(refused.is_err_and(|problem| problem.reason.contains("shop/two")));
        control(&mut cluster);
        let rollout = cluster.rollout("one");
        assert_eq!((rollout.state, rollout.to), (RolloutState::Paused, 2));
        let said = rollout.message;
        assert!(
            said.contains("no way back to revision 1") && said.contains("shop/two"),
            "{said}"
        );
    }
}

#[test]
fn a_person_goes_back_to_any_revision_that_is_kept() {
    let mut cluster = Cluster::new();
    for spec in claiming().into_iter().zip(["a", "b", "c"]).map(|(mut spec, step)| {
        spec.container.environment.insert("STEP".into(), Some(step.into()));
        spec
    }) {
        cluster.apply(&application(&[("one", spec)]));
    }
    let back = |to| admission::rollback(&cluster.state, &cluster.env, &cluster.service("one"), to);
    assert_eq!(back(7).expect_err("there are three").remedy, "kept revisions: 1, 2, 3");
    let decision = back(1).expect("it is kept");
    cluster.commit(&decision.transaction);
    let service = cluster.service("one");
    assert_eq!((service.revision, service.ports[0].published), (1, Some(8080)));
}
