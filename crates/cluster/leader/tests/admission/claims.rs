//! Exclusive claims under concurrent admission and rollback.

use gantry_env::Env;
use gantry_leader::dispatch::{EndpointStatus, Overlaps};
use gantry_leader::{Clocks, Controller, VolatileState, admission};
use gantry_model::object::{NodeFacts, RolloutState};
use gantry_model::spec::{Application, FailureAction, HostPattern, IngressRule, PathPattern, ServiceSpec};
use gantry_model::{DurationMs, ReplicaId};
use gantry_reconcile::{NoAcks, View, reconcile};
use gantry_state::{Outcome, PreconditionFailure, Transaction};
use serde_json::{Value, json};

use super::{Cluster, application, spec};

fn with(field: &str, value: Value) -> ServiceSpec {
    let mut spec = serde_json::to_value(spec()).expect("a spec serializes");
    spec[field] = value;
    serde_json::from_value(spec).expect("a valid spec")
}

/// Returns a cluster with the first of two such services, and the transaction that was concurrently admitted for the
/// second.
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
fn later_of_two_conflicting_claims_is_rejected() {
    for spec in [
        with(
            "ports",
            json!([{ "target": 80, "published": 8080, "protocol": "tcp", "mode": "ingress" }]),
        ),
        with("ports", json!([{ "target": 80, "protocol": "tcp", "mode": "ingress" }])),
        with("ports", json!([{ "target": 80, "protocol": "tcp", "mode": "host" }])),
        with(
            "networks",
            json!({ "a": { "network": "a", "ipv4_address": "172.28.0.10" } }),
        ),
        with(
            "networks",
            json!({ "a": { "network": "a", "ipv6_address": "fd00::10" } }),
        ),
    ] {
        let (mut cluster, mut second) = race(&spec);
        let (outcome, _) = cluster.state.apply(cluster.state.revision() + 1, 1, &second);
        assert!(
            matches!(outcome, Outcome::Rejected(PreconditionFailure::Claimed(_))),
            "{outcome:?} of {spec:?}"
        );
        second.require.clear();
        cluster.commit(&second);
        let found = cluster.state.claim_violations(&cluster.service("two"));
        assert_eq!(
            found.len(),
            1,
            "without the precondition, the invariant detects the conflict: {spec:?}"
        );
    }
}

#[test]
fn concurrent_vip_allocations_do_not_conflict() {
    let (mut cluster, second) = race(&with("networks", json!({ "a": { "network": "a" } })));
    cluster.commit(&second);
    assert_ne!(
        cluster.service("one").networks["a"].vip,
        cluster.service("two").networks["a"].vip
    );
}

/// Specs that each claim something else. The last one's ingress rule is exclusive only between namespaces.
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
        spec.template.containers[0].spec.read_only = true;
    }
    specs
}

/// A service that was updated from `former` to a revision whose first replica has failed.
fn failing_after(former: &ServiceSpec) -> Cluster {
    let mut cluster = Cluster::new();
    fail_after(&mut cluster, "one", former);
    cluster
}

fn fail_after(cluster: &mut Cluster, service: &str, former: &ServiceSpec) {
    cluster.apply(&application(&[(service, former.clone())]));
    let mut next = spec();
    next.update.batches_mut().failure_action = FailureAction::Rollback;
    cluster.apply(&application(&[(service, next)]));
    cluster.edit(service, |service| {
        service.rollout.as_mut().expect("a rollout").failed.push(ReplicaId(1));
    });
}

fn control(cluster: &mut Cluster) {
    let view = View {
        state: &cluster.state,
        now: cluster.env.now(),
        acks: &NoAcks,
    };
    let plan = reconcile(&view, cluster.service("one").id, &mut || ReplicaId(2));
    let mut transaction = Transaction::new(view.now, plan.ops);
    transaction.require = plan.require;
    cluster.commit(&transaction);
}

#[test]
fn automatic_rollback_restores_claims() {
    for former in claiming() {
        let mut never_left = Cluster::new();
        never_left.apply(&application(&[("one", former.clone())]));
        let mut cluster = failing_after(&former);
        control(&mut cluster);
        let back = cluster.service("one");
        let was = never_left.service("one");
        assert_eq!(
            (back.spec, back.networks, back.ports),
            (was.spec, was.networks, was.ports)
        );
    }
}

#[test]
fn rollback_does_not_take_another_services_claim() {
    for former in claiming().into_iter().take(2) {
        let mut cluster = failing_after(&former);
        cluster.apply(&application(&[("two", former)]));
        let refused = admission::rollback(&cluster.state, &cluster.env, &cluster.service("one"), 1);
        assert!(refused.is_err_and(|error| error.reason.contains("shop/two")));
        control(&mut cluster);
        let rollout = cluster.rollout("one");
        assert_eq!((rollout.state, rollout.to), (RolloutState::Paused, 2));
        let message = rollout.message;
        assert!(
            message.contains("cannot roll back to revision 1") && message.contains("shop/two"),
            "{message}"
        );
    }
}

#[test]
fn the_older_of_two_services_gets_a_match_until_it_is_deleted() {
    let [_, _, routed] = claiming();
    let mut cluster = Cluster::new();
    let elsewhere = Application {
        namespace: "bank".parse().expect("a name"),
        ..application(&[("web", routed.clone())])
    };
    let concurrent = admission::apply(&cluster.state, &cluster.env, &elsewhere, false).expect("nothing is taken");
    cluster.apply(&application(&[("old", routed.clone())]));
    let (outcome, _) = cluster
        .state
        .apply(cluster.state.revision() + 1, 1, &concurrent.transaction);
    assert!(matches!(outcome, Outcome::Rejected(PreconditionFailure::Claimed(_))));
    assert!(admission::apply(&cluster.state, &cluster.env, &elsewhere, false).is_err());

    cluster.env.advance(DurationMs::secs(1));
    let renamed = application(&[("new", routed)]);
    let decision = admission::apply(&cluster.state, &cluster.env, &renamed, false).expect("they may overlap");
    let expected = "the older service shop/old gets the requests for shop.example/";
    assert!(decision.warnings().concat().contains(expected));
    cluster.commit(&decision.transaction);
    let ids = ["old", "new"].map(|name| cluster.service(name).id);
    let reason = |cluster: &Cluster| {
        let newer = cluster.state.claimant(ids[1]).expect("it exists");
        EndpointStatus::of_rules(&mut Overlaps::of(&cluster.state), newer)
            .remove(0)
            .problem
    };
    assert_eq!(reason(&cluster).as_deref(), Some(expected));

    let pruned = admission::apply(&cluster.state, &cluster.env, &renamed, true).expect("it is valid");
    cluster.commit(&pruned.transaction);
    let served = ids.map(|id| cluster.assigned(id).ingress.unwrap_or_default().rules.len());
    assert_eq!((served, reason(&cluster)), ([0, 1], None));
}

#[test]
fn rollback_does_not_take_the_ingress_port() {
    let [published, _, routed] = claiming();
    let mut cluster = failing_after(&published);
    cluster.add_node(NodeFacts {
        ingress: vec![8080],
        ..NodeFacts::default()
    });
    cluster.apply(&application(&[("two", routed)]));
    control(&mut cluster);
    let rollout = cluster.rollout("one");
    assert_eq!((rollout.state, rollout.to), (RolloutState::Paused, 2));
    assert!(
        rollout.message.contains("serves the rules of service shop/two"),
        "{rollout:?}"
    );
}

/// Both find the claim free in the state that the pass reads.
#[test]
fn only_one_of_two_conflicting_rollbacks_succeeds_in_a_pass() {
    for former in claiming().into_iter().take(2) {
        let mut cluster = failing_after(&former);
        fail_after(&mut cluster, "two", &former);
        let mut controller = Controller::begin(1, cluster.state.clone());
        let now = cluster.env.now();
        let monotonic = DurationMs::ZERO;
        let mut ids = (10..).map(ReplicaId);
        let memory = VolatileState {
            applied: &|_| 0,
            lease_deadline: &|_| DurationMs::ZERO,
        };
        for _ in 0..10 {
            let mut id = |_| ids.next().expect("the iterator is infinite");
            let Some(transaction) = controller.propose(Clocks { now, monotonic }, memory, &mut id) else {
                break;
            };
            let (outcome, changes) = cluster.state.apply(cluster.state.revision() + 1, 1, &transaction);
            controller.changed(cluster.state.clone(), &changes);
            controller.proposed(Ok(outcome), monotonic);
        }
        let mut revisions = ["one", "two"].map(|name| cluster.service(name).revision);
        revisions.sort_unstable();
        assert_eq!(revisions, [1, 2], "{former:?}");
    }
}

#[test]
fn automatic_host_port_is_exclusive_and_stable() {
    let port = |target: u16, mode: &str| json!({ "target": target, "protocol": "tcp", "mode": mode });
    let on_host = with("ports", json!([port(80, "host"), port(81, "host")]));
    let mut cluster = Cluster::new();
    let numbers =
        |cluster: &Cluster, name| Vec::from_iter(cluster.service(name).ports.iter().filter_map(|port| port.published));
    cluster.apply(&application(&[("one", on_host.clone())]));
    cluster.apply(&application(&[("two", with("ports", json!([port(80, "ingress")])))]));
    cluster.apply(&application(&[("three", on_host.clone())]));
    let all = ["one", "two", "three"].map(|name| numbers(&cluster, name));
    assert_eq!(all.concat(), [30_000, 30_001, 30_002, 30_003, 30_004]);

    cluster.apply(&application(&[("one", spec())]));
    let mut changed = on_host;
    changed.template.containers[0].spec.read_only = true;
    cluster.apply(&application(&[("three", changed)]));
    assert_eq!(numbers(&cluster, "three"), all[2], "although lower ones are free");
    let back = admission::rollback(&cluster.state, &cluster.env, &cluster.service("three"), 1);
    cluster.commit(&back.expect("the revision is retained").transaction);
    assert_eq!(numbers(&cluster, "three"), all[2]);
}

#[test]
fn user_can_roll_back_to_any_retained_revision() {
    let mut cluster = Cluster::new();
    for spec in claiming().into_iter().zip(["a", "b", "c"]).map(|(mut spec, step)| {
        spec.template.containers[0]
            .spec
            .environment
            .insert("STEP".into(), Some(step.into()));
        spec
    }) {
        cluster.apply(&application(&[("one", spec)]));
    }
    let back = |to| admission::rollback(&cluster.state, &cluster.env, &cluster.service("one"), to);
    assert_eq!(
        back(7).expect_err("there are three").hint,
        "available revisions: 1, 2, 3"
    );
    let decision = back(1).expect("the revision is retained");
    cluster.commit(&decision.transaction);
    let service = cluster.service("one");
    assert_eq!((service.revision, service.ports[0].published), (1, Some(8080)));
}
