//! Tests that published ports preserve the client's address through any node, and that replicas can connect over any
//! underlay. Needs root.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use gantry_model::spec::{PortMode, Protocol};
use gantry_netplan::mapped_ipv6;

use crate::lab::{
    self, Lab, OUTSIDE, RESPONSE_TIMEOUT, Replica, eventually, port, request_tcp, request_udp, service,
    underlay_address,
};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

const TCP: u16 = 8080;
const UDP: u16 = 5353;

fn publish(lab: &mut Lab, replica: &Replica) {
    let mut web = service(1, "web", &[replica]);
    web.ports = vec![
        port(TCP, Protocol::Tcp, PortMode::Ingress),
        port(UDP, Protocol::Udp, PortMode::Ingress),
    ];
    lab.publish(&web);
}

/// Returns the client address that the replica sees over TCP and UDP through a node's published ports.
fn seen_by(lab: &Lab, number: u8) -> io::Result<[IpAddr; 2]> {
    let to = |port| SocketAddr::from((underlay_address(number), port));
    let tcp = to(TCP);
    let udp = to(UDP);
    lab.outside
        .run(move || async move { Ok([request_tcp(tcp).await?.1, request_udp(udp).await?.1]) })
}

#[test]
fn client_address_is_preserved_through_any_node() {
    // All reverse path filter modes.
    for rp_filter in ["0", "1", "2"] {
        let mut lab = Lab::start(3);
        for node in &lab.nodes {
            node.machine
                .command(&format!("sysctl -w net.ipv4.conf.all.rp_filter={rp_filter}"));
        }
        let replica = lab.nodes[1].replica(21);
        publish(&mut lab, &replica);
        lab.connect_tunnels();
        for number in [1, 2, 3] {
            let seen = seen_by(&lab, number).expect("the port responds");
            assert_eq!(
                seen,
                [IpAddr::V4(OUTSIDE); 2],
                "via node {number}, rp_filter {rp_filter}"
            );
        }
    }
}

#[test]
fn client_can_use_one_source_port_through_all_nodes_at_once() {
    let mut lab = Lab::start(3);
    let replica = lab.nodes[1].replica(21);
    publish(&mut lab, &replica);
    lab.connect_tunnels();
    let connected = lab.outside.run(|| async {
        let mut held = Vec::new();
        for number in [1, 2, 3] {
            let socket = TcpSocket::new_v4()?;
            socket.set_reuseaddr(true)?;
            socket.bind(SocketAddr::from((OUTSIDE, 40_001)))?;
            let to = SocketAddr::from((underlay_address(number), TCP));
            let mut stream = timeout(RESPONSE_TIMEOUT, socket.connect(to)).await??;
            let mut answer = [0; 64];
            let length = timeout(RESPONSE_TIMEOUT, stream.read(&mut answer)).await??;
            held.push((stream, String::from_utf8_lossy(&answer[..length]).into_owned()));
        }
        io::Result::Ok(held.into_iter().map(|(_, answer)| answer).collect::<Vec<_>>())
    });
    let answer = format!("{} {OUTSIDE}", replica.name);
    assert_eq!(connected.expect("each connection gets a response"), vec![answer; 3]);
}

#[test]
fn published_port_works_while_a_firewall_blocks_the_tunnel() {
    let mut lab = Lab::start(2);
    let replica = lab.nodes[1].replica(21);
    publish(&mut lab, &replica);
    lab.connect_tunnels();
    let _repairing = lab.nodes[0].repair_drift();
    let firewalled = &lab.nodes[1].machine;
    firewalled.command("nft add table ip firewall");
    firewalled.command("nft add chain ip firewall in { type filter hook input priority 0 ; }");
    firewalled.command("nft add rule ip firewall in udp dport 7602 drop");
    eventually("the port responds again", || seen_by(&lab, 1).is_ok());
    assert_eq!(lab.nodes[0].reached(), 0);
    firewalled.command("nft delete table ip firewall");
    eventually("the client's address is preserved again", || {
        seen_by(&lab, 1).is_ok_and(|seen| seen == [IpAddr::V4(OUTSIDE); 2])
    });
}

#[test]
fn tunnel_works_after_probes_have_arrived_before_the_rules() {
    let lab = Lab::start(2);
    lab.connect_tunnels();
    let sender = &lab.nodes[0];
    let receiver = &lab.nodes[1];
    let _repairing = sender.repair_drift();
    let table = format!("{}_tunnels", receiver.config.table);
    receiver.machine.command(&format!("nft flush chain ip {table} back"));
    receiver.machine.command("conntrack -F");
    eventually("replies bypass the tunnel", || sender.reached() == 0);
    let _repairing = receiver.repair_drift();
    eventually("the tunnel works again", || sender.reached() == 1);
}

#[test]
fn the_tunnel_of_a_joining_node_works_once_the_node_is_known() {
    let mut lab = Lab::start(3);
    let sender = lab.nodes[0].id;
    let peer = lab.nodes[1].network.peers.remove(&sender).expect("a peer");
    lab.nodes[1].apply();
    lab.nodes[1].machine.command("conntrack -F");
    let repairing = lab.nodes[0].repair_drift();
    eventually("only the third node replies", || lab.nodes[0].reached() == 1);
    let probes = lab.nodes[1].machine.command("conntrack -L -p icmp -s 10.128.1.1");
    assert!(!probes.contains("id=26484"), "no probe leaves the tunnel: {probes}");
    drop(repairing);
    lab.nodes[1].network.peers.insert(sender, peer);
    lab.nodes[1].apply();
    lab.connect_tunnels();
}

#[test]
fn the_entries_of_a_removed_node_are_deleted_also_after_a_restart() {
    let mut lab = Lab::start(4);
    lab.enable_ipv6();
    let replica = lab.nodes[3].replica(41);
    let mut web = service(1, "web", &[&replica]);
    web.networks.values_mut().for_each(|network| network.ipv6 = true);
    lab.publish(&web);
    for (peer, restarts) in [(1_u8, false), (2, true)] {
        let id = lab.nodes[usize::from(peer)].id;
        let node = &mut lab.nodes[0];
        assert_eq!(tunnel_entries(&node.machine, peer + 1), [true; 5]);
        if restarts {
            node.restart();
        }
        node.network.peers.remove(&id);
        node.apply();
        assert_eq!(tunnel_entries(&node.machine, peer + 1), [false; 5]);
        assert_eq!(tunnel_entries(&node.machine, 4), [true; 5]);
    }
}

/// Returns whether a machine has the routes, the neighbor entries and the FDB entry for the node with this number.
fn tunnel_entries(machine: &lab::Machine, number: u8) -> [bool; 5] {
    let gateway = Ipv4Addr::new(10, 128, number, 1);
    let mapped = mapped_ipv6(gateway);
    [
        ("ip route show table all", format!("default via {gateway} ")),
        ("ip -6 route show table all", format!("via {mapped} ")),
        ("ip neigh show nud permanent", format!("{gateway} ")),
        ("ip -6 neigh show nud permanent", format!("{mapped} ")),
        ("bridge fdb show", format!("02:42:0a:80:{number:02x}:01 ")),
    ]
    .map(|(command, entry)| machine.command(command).contains(&entry))
}

#[test]
fn a_cached_path_mtu_is_no_routed_network() {
    let lab = Lab::start(1);
    let node = &lab.nodes[0];
    lab.outside.command("sysctl -w net.ipv4.ip_forward=1");
    lab.outside.ip("route add 198.51.100.0/24 dev eth0 mtu 1200");
    node.machine.ip(&format!("route add 198.51.100.0/24 via {OUTSIDE}"));
    let socket = node.machine.run(|| async { std::net::UdpSocket::bind("0.0.0.0:0") });
    let socket = socket.expect("a socket");
    eventually("the kernel has cached the MTU", || {
        let _ = socket.send_to(&[0; 1250], "198.51.100.1:9");
        node.machine.ip("route show cache").contains("198.51.100.1")
    });
    let datapath = std::sync::Arc::clone(&node.datapath);
    let routed = node
        .machine
        .run(move || async move { datapath.routed_networks().await });
    let routed = gantry_model::pools::list(&routed.expect("the routes are listed"));
    assert!(
        routed.contains("198.51.100.0/24") && !routed.contains("198.51.100.1"),
        "{routed}"
    );
}

/// Connects to the published port of node 1 and reads the replica's greeting.
fn connect(lab: &Lab) -> std::net::TcpStream {
    let connected = lab.outside.run(|| async {
        let to = SocketAddr::from((underlay_address(1), TCP));
        let mut stream = timeout(RESPONSE_TIMEOUT, TcpStream::connect(to)).await??;
        timeout(RESPONSE_TIMEOUT, stream.read(&mut [0; 64])).await??;
        stream.into_std()
    });
    let stream = connected.expect("the port responds");
    stream.set_nonblocking(false).expect("set blocking mode");
    stream
        .set_read_timeout(Some(RESPONSE_TIMEOUT))
        .expect("set the read timeout");
    stream
}

/// Returns whether the peer still responds.
fn is_alive(mut stream: &std::net::TcpStream) -> bool {
    let probed = io::Write::write_all(&mut stream, b"?");
    probed.is_ok() && io::Read::read(&mut stream, &mut [0; 64]).is_ok_and(|length| length > 0)
}

#[test]
fn connection_keeps_its_path_when_tunnel_reachability_changes() {
    let mut lab = Lab::start(2);
    let replica = lab.nodes[1].replica(21);
    publish(&mut lab, &replica);
    let before_tunnels = connect(&lab);
    lab.connect_tunnels();
    assert!(is_alive(&before_tunnels), "after the tunnel became reachable");
    let by_tunnel = connect(&lab);
    assert_eq!(seen_by(&lab, 1).expect("the port responds"), [IpAddr::V4(OUTSIDE); 2]);

    // Drop only the reachability probes.
    let _repairing = lab.nodes[0].repair_drift();
    let probed = &lab.nodes[1].machine;
    probed.command("nft add table ip firewall");
    probed.command("nft add chain ip firewall in { type filter hook input priority 0 ; }");
    probed.command("nft add rule ip firewall in iifname gantry* ip daddr 10.128.0.0/10 drop");
    eventually("the tunnel counts as broken", || lab.nodes[0].reached() == 0);
    assert!(
        is_alive(&by_tunnel) && is_alive(&before_tunnels),
        "after the tunnel became unreachable"
    );
    assert!(seen_by(&lab, 1).is_ok(), "new connections bypass the tunnel");
}

#[test]
fn replicas_connect_over_an_underlay_that_filters_their_addresses() {
    for has_router in [false, true] {
        let mut lab = Lab::start(2);
        lab.filter_source_addresses();
        if has_router {
            lab.insert_router();
        }
        let first = lab.nodes[0].replica(11);
        let two = lab.nodes[1].replica(21);
        publish(&mut lab, &two);
        let _repairing: Vec<_> = lab.nodes.iter().map(lab::Node::repair_drift).collect();
        let to = SocketAddr::from((two.address, 80));
        let vip = SocketAddr::from((lab::vip(1), 80));
        eventually("the replica on the other node responds", || {
            first.run(move || request_tcp(to)).is_ok()
        });
        for to in [to, vip] {
            let seen = first.run(move || request_tcp(to)).expect("the replica responds").1;
            assert_eq!(seen, IpAddr::V4(first.address), "with a router: {has_router}");
        }
        let own = lab.nodes[0].machine.run(move || request_tcp(vip));
        assert_eq!(own.expect("the node gets a response").0, two.name);
        eventually("client addresses are preserved", || {
            seen_by(&lab, 1).is_ok_and(|seen| seen == [IpAddr::V4(OUTSIDE); 2])
        });
        // More than one packet in each direction.
        let received = first.run(move || lab::exchange(to, 200_000));
        assert!(received.expect("large packets arrive") > 100_000);
    }
}

#[test]
fn route_mtu_is_lowered_only_while_a_black_hole_exists() {
    let mut lab = Lab::start(3);
    // A filtering bridge leaves no room for a VLAN tag.
    lab::assert_black_hole_is_detected(&mut lab, 0..=4);
    let found = lab.nodes[0].mtu_to(2);
    lab.nodes[0].restart();
    let node = &lab.nodes[0];
    node.apply();
    assert_eq!(node.mtu_to(2), found, "the next agent keeps the path MTU");
    assert_eq!(node.mtu_to(3), None, "other paths are unaffected");
    let _repairing = node.repair_drift();
    lab.limit_mtu(&lab.nodes[1], 1600);
    eventually("the full MTU is restored", || node.mtu_to(2).is_none());
}

#[test]
fn mtu_black_hole_is_detected_through_vxlan() {
    let mut lab = Lab::start(2);
    lab.insert_router();
    lab::assert_black_hole_is_detected(&mut lab, 50..=50);
}
