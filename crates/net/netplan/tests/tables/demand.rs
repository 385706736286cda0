//! The rules of sleeping services, and the clients that may wake them.

use std::net::SocketAddr;

use gantry_model::assignment::ReplicaPolicy;
use gantry_model::demand::DemandPolicy;
use gantry_model::resource::Isolation;
use gantry_netplan::{Attempt, ClientKind};

use super::*;

fn db(is_asleep: bool, has_endpoints: bool) -> FrontendAssignment {
    let mut db = service(7, "shop", "db", &["back"]);
    db.ports = vec![port(8080, PortMode::Ingress)];
    db.endpoints.retain(|_| has_endpoints);
    db.demand = Some(Box::new(DemandPolicy {
        counts_connections: true,
        can_sleep: true,
        is_asleep,
        ..DemandPolicy::default()
    }));
    db
}

fn network_with(frontend: FrontendAssignment) -> NodeNetwork {
    let mut network = network();
    network.add_service(frontend);
    network
}

#[test]
fn sleeping_and_waking_change_only_elements() {
    let states = [(false, true), (true, true), (true, false), (false, false)];
    for (from, to) in states.iter().flat_map(|from| states.map(|to| (*from, to))) {
        let before = network_with(db(from.0, from.1));
        let after = network_with(db(to.0, to.1));
        let plan = after.plan_after(&before, &before.plan());
        assert_eq!(plan, after.plan());
        let change = diff(&before.plan(), &plan);
        let text = render_commands(&change.commands, "t");
        // The load balancer shares its chain for two targets among all ports.
        let is_expected = |line: &str| line.contains(" element ") || line.contains(" ports_2");
        assert!(text.lines().all(is_expected), "{text}");
        assert_eq!(change.endpoints_removed.is_empty(), !from.1 || to.1);
        let rules = render_nft(&plan, "t");
        for element in ["10.192.0.7 : goto hold_vip", "tcp . 8080 : goto hold_port"] {
            assert_eq!(rules.contains(element), to != (false, true), "{to:?}: {rules}");
        }
        assert_eq!(plan.demand.needs_count_after(&before.plan().demand), to.0 && !from.0);
    }
}

#[test]
fn sleeping_services_share_their_chains_and_keep_their_names() {
    let mut many = network_with(db(true, false));
    let first_plan = many.plan();
    for id in 8..200 {
        let mut other = service(id, "shop", &format!("db{id}"), &["back"]);
        other.endpoints.clear();
        other.demand = db(true, false).demand;
        many.add_service(other);
    }
    let text = render_commands(&diff(&first_plan, &many.plan()).commands, "t");
    assert!(text.lines().all(|line| line.starts_with("add element ")), "{text}");
    assert!(
        first_plan
            .zone
            .names
            .contains_key(&("back".to_string(), "db".to_string()))
    );
    assert!(!rules_of(&network(), "t").contains("limit rate"));
}

/// Returns a network with `db` asleep, and a replica of `app` at 10.128.1.9.
fn with_client(namespace: &str, on: &str) -> NodeNetwork {
    let mut network = network_with(db(true, false));
    let mut app = service(8, namespace, "app", &[on]);
    app.endpoints = vec![endpoint(LOCAL, 9)];
    let replica = LocalReplica {
        stable_addresses: Vec::new(),
        address: app.endpoints[0].address,
        namespace: name(namespace),
        networks: [on.to_string()].into(),
        links: BTreeMap::new(),
        ipv6: false,
        dns: Vec::new(),
    };
    network.add_service(app);
    network.replicas.insert(ReplicaId(9), replica);
    network
}

fn edit(network: &mut NodeNetwork, id: u64, change: impl FnOnce(&mut FrontendAssignment)) {
    change(Arc::make_mut(
        network.services.get_mut(&ServiceId(id)).expect("the service exists"),
    ));
}

/// Returns whether the replica may wake `db` by its virtual IP and its published port, and whether an external client may.
fn may_wake(network: &NodeNetwork) -> [bool; 3] {
    let plan = network.plan();
    [
        ("gv9", "10.128.1.9:1", "10.192.0.7:80"),
        ("gv9", "10.128.1.9:1", "192.168.0.1:8080"),
        ("eth0", "192.0.2.7:1", "192.168.0.1:8080"),
    ]
    .map(|(link, source, destination)| {
        let address = |text: &str| text.parse::<SocketAddr>().expect("an address");
        let attempt = Attempt {
            protocol: Protocol::Tcp,
            source: address(source),
            destination: address(destination),
            link: link.parse().ok(),
        };
        let (frontend, _, kind) = plan.demand.frontend_woken_by(&attempt).expect("db holds it");
        assert_eq!(frontend, ServiceId(7));
        matches!(kind, ClientKind::Local | ClientKind::External)
    })
}

fn rules(peer: &str, port: &str) -> Vec<PolicyRule> {
    vec![PolicyRule {
        from: vec![PolicyPeer::parse(peer, &name("shop")).expect("a peer")],
        ports: vec![port.parse().expect("a port")],
    }]
}

#[test]
fn networks_and_namespaces_limit_who_wakes_a_service() {
    assert_eq!(may_wake(&with_client("shop", "back")), [true, true, true]);
    assert_eq!(may_wake(&with_client("shop", "front")), [false, true, true]);
    for (isolated, expected) in [("shop", [false, true, true]), ("other", [false, false, true])] {
        let mut network = with_client("other", "back");
        network.isolated = Arc::new([(name(isolated), Isolation::default())].into());
        assert_eq!(may_wake(&network), expected, "{isolated}");
    }
    let mut network = with_client("shop", "front");
    network.internal.insert(name("front"));
    assert_eq!(may_wake(&network), [false, false, true]);
    let mut network = with_client("shop", "back");
    edit(&mut network, 7, |db| {
        db.members.insert("back".to_string(), vec![endpoint(LOCAL, 9).address]);
    });
    assert_eq!(may_wake(&network), [false, false, true], "its own replica");
}

#[test]
fn policies_limit_who_wakes_a_service() {
    for (id, ingress, egress, expected) in [
        (7, vec![rules("app", "80")], vec![], [true, true, false]),
        (7, vec![rules("app", "81")], vec![], [false, false, false]),
        (7, vec![rules("192.0.2.0/24", "80")], vec![], [false, false, true]),
        (8, vec![], vec![rules("db", "80")], [true, true, true]),
        (8, vec![], vec![rules("cache", "80")], [false, false, true]),
    ] {
        let mut network = with_client("shop", "back");
        let policy = ReplicaPolicy {
            ingress,
            egress,
            ..ReplicaPolicy::default()
        };
        edit(&mut network, id, |service| service.policies = vec![policy.clone()]);
        assert_eq!(may_wake(&network), expected, "{policy:?}");
    }
    let mut network = with_client("shop", "back");
    edit(&mut network, 7, |db| {
        db.networks
            .values_mut()
            .for_each(|back| back.policy = Some(rules("cache", "80")));
    });
    assert_eq!(may_wake(&network), [false, true, true]);
}
