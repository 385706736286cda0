//! Tests the policies of pods and namespaces against the real kernel. Needs root.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gantry_model::assignment::{FrontendAssignment, NodeAccess, ReplicaPolicy};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use crate::isolation::{reaches, rule};
use crate::lab::{
    Lab, Machine, OUTSIDE, Replica, eventually, request_tcp, service, underlay_address, underlay_ipv6, vip,
};

fn address_of(replica: &Replica) -> SocketAddr {
    SocketAddr::from((replica.address, 80))
}

#[test]
fn a_policy_exempts_only_the_own_node_and_the_ingress_nodes() {
    let mut lab = Lab::start(3);
    let server = lab.nodes[0].replica(11);
    let client = lab.nodes[1].replica(21);
    let ingress_node = lab.nodes[2].id;
    let peer = lab.nodes[0].network.peers.get_mut(&ingress_node);
    peer.expect("the peer exists").runs_ingress = true;
    lab.nodes[2].network.host.runs_ingress = true;
    let mut db = service(1, "db", &[&server]);
    db.policies = vec![ReplicaPolicy {
        ingress: vec![Vec::new()],
        ..ReplicaPolicy::default()
    }];
    let to = address_of(&server);
    for (is_routed, published, expected) in [
        (false, None, [true, false, false]),
        (false, Some("80"), [true, false, false]),
        (true, Some("80"), [true, false, true]),
        (true, Some("81"), [true, false, true]),
    ] {
        db.node_access = NodeAccess::default();
        db.node_access.is_routed = is_routed;
        db.node_access.published_targets = published.iter().map(|port| port.parse().expect("valid port")).collect();
        lab.publish(&db);
        let reached = [0, 1, 2].map(|index| lab.nodes[index].machine.run(move || request_tcp(to)).is_ok());
        assert_eq!(reached, expected, "{:?}", db.node_access);
        assert!(!reaches(&client, to));
    }

    // The ingress node does not lend its address to another node.
    db.node_access.published_targets.clear();
    lab.publish(&db);
    let to = SocketAddr::from((vip(1), 80));
    assert!(lab.nodes[2].machine.run(move || request_tcp(to)).is_ok());
    let machine = &lab.nodes[1].machine;
    machine.command("nft flush ruleset");
    machine.ip(&format!("route add {} via {}", vip(1), underlay_address(3)));
    assert!(machine.run(move || request_tcp(to)).is_err());
}

#[test]
fn changing_policies_drops_no_allowed_connection_and_admits_no_other() {
    let mut lab = Lab::start(1);
    let [server, friend, stranger] = [11, 12, 13].map(|id| lab.nodes[0].replica(id));
    let db = service(1, "db", &[&server]);
    let web = service(2, "web", &[&friend]);
    // Each round has other chains and sets, and every second one moves the pod to the entry of an earlier revision.
    let publish = |lab: &mut Lab, round: u16| {
        let other = format!("other{round}");
        let port = (1000 + round).to_string();
        let allowing = |peer: &str| {
            vec![vec![rule(
                &[peer, &other, "192.0.2.0/24", "192.0.2.7"],
                &["79-80", "80", &port],
            )]]
        };
        let mut policies = vec![ReplicaPolicy::default(); usize::from(round % 2)];
        policies.push(ReplicaPolicy {
            addresses: vec![server.address],
            ingress: allowing("web"),
            ..ReplicaPolicy::default()
        });
        lab.nodes[0]
            .network
            .add_service(FrontendAssignment { policies, ..db.clone() });
        lab.publish(&FrontendAssignment {
            policies: vec![ReplicaPolicy {
                egress: allowing("db"),
                ..ReplicaPolicy::default()
            }],
            ..web.clone()
        });
    };
    publish(&mut lab, 0);
    assert!(!reaches(&friend, address_of(&stranger)), "the egress policy applies");
    let handle = |lab: &Lab| {
        let listed = lab.nodes[0].machine.command("nft -a list table ip gantry");
        listed.lines().next().map(str::to_string)
    };
    let table = handle(&lab);
    let to = address_of(&server);
    let is_done = Arc::new(AtomicBool::new(false));
    // Counts the refused and the served connections.
    let connect = |client: &Replica| {
        let is_done = Arc::clone(&is_done);
        client.run(move || async move {
            let mut counts = [0; 2];
            for _ in (0..20_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                counts[usize::from(request_tcp(to).await.is_ok())] += 1;
            }
            counts
        })
    };
    std::thread::scope(|scope| {
        let allowed = scope.spawn(|| connect(&friend));
        let denied = scope.spawn(|| connect(&stranger));
        for round in 1..=20 {
            publish(&mut lab, round);
        }
        is_done.store(true, Ordering::Relaxed);
        let [refused, served] = allowed.join().expect("the client ends");
        assert!(
            refused == 0 && served > 0,
            "allowed: {refused} refused, {served} served"
        );
        let [refused, served] = denied.join().expect("the client ends");
        assert!(refused > 0 && served == 0, "denied: {refused} refused, {served} served");
    });
    assert_eq!(handle(&lab), table, "the table was not replaced");
}

/// Gives the machine the address, and answers there on ports 53 and 80.
fn serve_marker(machine: &Machine, address: IpAddr) {
    let options = if address.is_ipv6() { "nodad" } else { "" };
    machine.ip(&format!("addr add {address} dev eth0 {options}"));
    for port in [53, 80] {
        let listener = machine.run(move || TcpListener::bind((address, port)));
        let listener = listener.expect("the port is free");
        machine.spawn(move || async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.write_all(b"marker 192.0.2.1").await;
            }
        });
    }
}

#[test]
fn link_local_and_metadata_addresses_are_refused_unless_allowed_or_for_dns() {
    let mut lab = Lab::start(1);
    lab.enable_ipv6();
    let [allowed, other] = [11, 12].map(|id| lab.nodes[0].replica(id));
    let mut trusted = service(1, "trusted", &[&allowed]);
    trusted.networks.values_mut().for_each(|network| network.ipv6 = true);
    trusted.node_access.allows_link_local = true;
    lab.publish(&trusted);
    let node = &lab.nodes[0].machine;
    node.ip(&format!("route add default via {OUTSIDE}"));
    node.ip(&format!("-6 route add default via {}", underlay_ipv6(OUTSIDE)));
    for (machine, address) in [
        (&lab.outside, "169.254.169.254"),
        (&lab.outside, "100.100.100.200"),
        (&lab.outside, "fd00:ec2::254"),
        (node, "169.254.170.23"),
    ] {
        let address: IpAddr = address.parse().expect("valid address");
        serve_marker(machine, address);
        eventually("the allowed replica connects", || {
            allowed.run(move || request_tcp(SocketAddr::new(address, 80))).is_ok()
        });
        assert!(reaches(&other, SocketAddr::new(address, 53)), "DNS at {address}");
        assert!(!reaches(&other, SocketAddr::new(address, 80)), "{address}");
    }
}

#[test]
fn a_connection_must_match_the_required_rules_as_well() {
    let mut lab = Lab::start(1);
    let [server, first, second, third] = [11, 12, 13, 14].map(|id| lab.nodes[0].replica(id));
    let allowing = |clients: [&Replica; 2]| {
        let [left, right] = clients.map(|client| client.address.to_string());
        vec![vec![rule(&[left.as_str(), right.as_str()], &["80"])]]
    };
    let mut db = service(1, "db", &[&server]);
    db.policies = vec![ReplicaPolicy {
        ingress: allowing([&first, &second]),
        required_ingress: allowing([&second, &third]),
        ..ReplicaPolicy::default()
    }];
    lab.publish(&db);
    let reached = [&first, &second, &third].map(|client| reaches(client, address_of(&server)));
    assert_eq!(reached, [false, true, false]);
}
