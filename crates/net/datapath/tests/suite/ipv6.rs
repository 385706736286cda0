//! Tests that dual-stack replicas and services are reachable over IPv6 as over IPv4. Needs root.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use gantry_model::assignment::FrontendAssignment;
use gantry_model::spec::{PortMode, Protocol};
use gantry_netplan::mapped_ipv6;

use crate::lab::{
    self, Lab, NETWORK, OUTSIDE, Replica, eventually, port, request_tcp, request_udp, service, underlay_ipv6, vip,
};

const PUBLISHED: u16 = 8080;

fn web(endpoints: &[&Replica]) -> FrontendAssignment {
    let mut web = service(1, "web", endpoints);
    web.networks.values_mut().for_each(|network| network.ipv6 = true);
    web.ports = vec![
        port(PUBLISHED, Protocol::Tcp, PortMode::Ingress),
        port(PUBLISHED, Protocol::Udp, PortMode::Ingress),
    ];
    web
}

fn at(address: Ipv4Addr) -> SocketAddr {
    SocketAddr::from((mapped_ipv6(address), 80))
}

/// Waits for a response or a refusal. These tests check where packets go, which a busy machine does not change.
fn response<T>(request: impl Fn() -> io::Result<T>) -> io::Result<T> {
    lab::repeat_after_timeouts(request, |error| error.kind() == io::ErrorKind::TimedOut)
}

#[test]
fn replicas_and_vips_are_reachable_from_every_node() {
    let mut lab = Lab::start(2);
    lab.enable_ipv6();
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    lab.publish(&web(&[&two]));
    for client in [&first, &two] {
        for to in [at(two.address), at(vip(1))] {
            let answer = response(|| client.run(move || request_tcp(to))).expect("TCP responds");
            assert_eq!(answer.0, two.name);
            // A replica that reaches itself through a VIP sees the gateway as the client.
            if client.id != two.id {
                assert_eq!(answer.1, IpAddr::V6(mapped_ipv6(client.address)));
            }
            response(|| client.run(move || request_udp(to))).expect("UDP responds");
        }
    }
    let to = at(vip(1));
    let own = response(|| lab.nodes[0].machine.run(move || request_tcp(to)));
    assert_eq!(own.expect("the node gets a response").0, two.name);
}

#[test]
fn a_small_underlay_mtu_leaves_the_tunnel_its_ipv6() {
    let mut lab = Lab::start(2);
    for node in &lab.nodes {
        node.machine.ip("link set eth0 mtu 1280");
    }
    lab.enable_ipv6();
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    lab.publish(&web(&[&two]));
    let to = at(two.address);
    let answer = response(|| first.run(move || request_tcp(to))).expect("the other node's replica responds");
    assert_eq!(answer.0, two.name);
}

#[test]
fn published_ports_and_egress_work_over_ipv6() {
    let mut lab = Lab::start(2);
    lab.enable_ipv6();
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    lab.publish(&web(&[&two]));
    for node in &lab.nodes {
        let to = SocketAddr::from((underlay_ipv6(node.address), PUBLISHED));
        let answer = response(|| lab.outside.run(move || request_tcp(to))).expect("TCP responds");
        assert_eq!(answer.0, two.name);
        response(|| lab.outside.run(move || request_udp(to))).expect("UDP responds");
    }
    let listen = SocketAddr::from((underlay_ipv6(OUTSIDE), 9000));
    let listener = lab.outside.run(move || tokio::net::TcpListener::bind(listen));
    let listener = listener.expect("bind an external listener");
    let from = std::thread::scope(|scope| {
        let accepted = scope.spawn(|| lab.outside.run(move || async move { listener.accept().await }));
        let connected = first.run(move || async move { tokio::net::TcpStream::connect(listen).await.map(|_| ()) });
        connected.expect("the external host is reachable");
        accepted
            .join()
            .expect("the server ran")
            .expect("a connection arrived")
            .1
    });
    assert_eq!(from.ip(), IpAddr::V6(underlay_ipv6(lab.nodes[0].address)));
}

#[test]
fn client_address_is_preserved_through_any_node() {
    let mut lab = Lab::start(3);
    lab.enable_ipv6();
    let two = lab.nodes[1].replica(21);
    let neighbour = lab.nodes[1].replica(22);
    lab.publish(&web(&[&two]));
    lab.connect_tunnels();
    let _repairing: Vec<_> = lab.nodes.iter().map(lab::Node::repair_drift).collect();
    let published = |node: &lab::Node| SocketAddr::from((underlay_ipv6(node.address), PUBLISHED));
    let is_seen = |to| {
        let answers = [
            lab.outside.run(move || request_tcp(to)),
            lab.outside.run(move || request_udp(to)),
        ];
        answers
            .into_iter()
            .all(|answer| answer.is_ok_and(|(_, seen)| seen == underlay_ipv6(OUTSIDE)))
    };
    for to in lab.nodes.iter().map(published) {
        eventually("the client's address is preserved", || is_seen(to));
        let exchange = move || lab::exchange(to, 50_000);
        lab.outside.run(exchange).expect("large packets arrive");
        for node in &lab.nodes {
            eventually("a node gets a response", || {
                node.machine.run(move || request_tcp(to)).is_ok()
            });
            node.machine.run(exchange).expect("a node can be a client");
        }
        neighbour.run(exchange).expect("a replica can be a client");
    }
    for tamper in [
        "-6 rule del priority 7602",
        &format!("-6 route del default table {}", u32::from(lab.nodes[0].network.gateway)),
    ] {
        lab.nodes[1].machine.ip(tamper);
        eventually(tamper, || lab.nodes.iter().map(published).all(is_seen));
    }
}

#[test]
fn explicit_ipv6_host_ip_and_vip_are_honored() {
    let chosen: Ipv6Addr = "fd00:28::10".parse().expect("valid address");
    let mut lab = Lab::start(2);
    lab.enable_ipv6();
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    let mut web = web(&[&two]);
    web.ports.truncate(1);
    web.ports[0].host_ip = Some(underlay_ipv6(lab.nodes[0].address).into());
    web.networks
        .values_mut()
        .for_each(|network| network.vip_ipv6 = Some(chosen));
    lab.publish(&web);
    for (node, is_bound) in lab.nodes.iter().zip([true, false]) {
        let to = SocketAddr::from((underlay_ipv6(node.address), PUBLISHED));
        let answer = response(|| lab.outside.run(move || request_tcp(to)));
        assert_eq!(answer.is_ok(), is_bound, "{to}: {answer:?}");
        let ipv4 = SocketAddr::from((node.address, PUBLISHED));
        lab.outside
            .run(move || request_tcp(ipv4))
            .expect_err("the port is bound to IPv6 only");
    }
    let to = SocketAddr::from((chosen, 80));
    let answer = response(|| first.run(move || request_tcp(to))).expect("the service responds at its VIP");
    assert_eq!(answer.0, two.name);
}

#[test]
fn network_isolation_applies_to_ipv6() {
    let mut lab = Lab::start(2);
    lab.enable_ipv6();
    let outsider = lab.nodes[0].replica_on(13, "bank", &["bank_default"]);
    let two = lab.nodes[1].replica(21);
    let mut closed = web(&[&two]);
    closed.ports.clear();
    lab.publish(&closed);
    for to in [at(two.address), at(vip(1))] {
        let refused = outsider.run(move || request_tcp(to));
        assert!(refused.is_err(), "{to} is reachable from outside {NETWORK}");
    }
    let itself = at(outsider.address);
    let answer = response(|| outsider.run(move || request_tcp(itself)));
    assert_eq!(answer.expect("the replica has IPv6").0, outsider.name);
}

#[test]
fn accept_rules_are_added_to_a_default_drop_ip6tables_firewall() {
    let mut lab = Lab::start(2);
    let dropped = lab.nodes[0].machine.try_command("ip6tables -P FORWARD DROP");
    if !dropped.is_ok_and(|output| output.status.success()) {
        eprintln!("SKIP: this machine has no ip6tables");
        return;
    }
    lab.enable_ipv6();
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    lab.publish(&web(&[&two]));
    let node = &lab.nodes[0];
    let datapath = Arc::clone(&node.datapath);
    let plan = node.plan();
    let applied = node.machine.run(move || async move { datapath.reapply(&plan).await });
    assert_eq!(
        applied.expect("the plan is applied").firewall.chains,
        ["ip6tables FORWARD"]
    );
    let to = at(two.address);
    assert_eq!(
        response(|| first.run(move || request_tcp(to)))
            .expect("the replica responds")
            .0,
        two.name
    );
    node.teardown();
    let left = node.machine.command("ip6tables -S FORWARD");
    assert_eq!(left.trim(), "-P FORWARD DROP");
}

#[test]
fn external_ipv6_changes_are_repaired_automatically() {
    let mut lab = Lab::start(2);
    lab.enable_ipv6();
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    lab.publish(&web(&[&two]));
    let node = &lab.nodes[0];
    let gateway = mapped_ipv6(node.plan().gateway.address);
    let bridge = node.config.link.clone();
    for tamper in [
        format!("ip -6 addr del {gateway}/128 dev {bridge}"),
        format!("ip -6 route del {}/128", mapped_ipv6(first.address)),
    ] {
        let _repairing = node.repair_drift();
        node.machine.command(&tamper);
        eventually(&tamper, || {
            let addresses = node.machine.ip(&format!("-6 addr show dev {bridge}"));
            let mut targets = [at(two.address), at(vip(1))].into_iter();
            addresses.contains(&gateway.to_string()) && targets.all(|to| first.run(move || request_tcp(to)).is_ok())
        });
    }
}
