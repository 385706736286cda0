//! Tests how a node handles faults and interference from its host, the network and other replicas. Needs root.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::process::{Command, Stdio};

use gantry_model::NodeId;
use gantry_model::spec::{PortMode, Protocol};
use gantry_netplan::{Peer, Warning, mapped_ipv6};

use crate::lab::{self, Lab, Node, OUTSIDE, Replica, eventually, port, request_tcp, service, underlay_address};

const PUBLISHED: u16 = 8080;

fn publish(lab: &mut Lab, replica: &Replica) {
    let mut web = service(1, "web", &[replica]);
    web.ports = vec![port(PUBLISHED, Protocol::Tcp, PortMode::Ingress)];
    web.node_access.loopback_ports = [PUBLISHED].into();
    lab.publish(&web);
}

fn reaches(client: &Replica, server: &Replica) -> bool {
    let to = SocketAddr::from((server.address, 80));
    client
        .run(move || request_tcp(to))
        .is_ok_and(|(name, _)| name == server.name)
}

/// Returns whether an external client reaches a node's published port with its source address preserved.
fn is_served(lab: &Lab, number: u8) -> bool {
    let to = SocketAddr::from((underlay_address(number), PUBLISHED));
    lab.outside
        .run(move || request_tcp(to))
        .is_ok_and(|(_, seen)| seen == OUTSIDE)
}

#[test]
fn nftables_firewall_accepts_replicas_but_keeps_explicit_denies() {
    let mut lab = Lab::start(2);
    lab.enable_ipv6();
    let first = lab.nodes[0].replica(11);
    let banned = lab.nodes[0].replica(12);
    let two = lab.nodes[1].replica(21);
    publish(&mut lab, &two);
    let repairing: Vec<_> = lab.nodes.iter().map(Node::repair_drift).collect();
    let node = &lab.nodes[1];
    let listed = || node.machine.command("nft list table inet host");
    let names = SocketAddr::from((node.network.gateway, 53));
    let _server = node.machine.run(move || tokio::net::TcpListener::bind(names));
    // The second iteration simulates a firewall reload, which keeps only the firewall's own rules.
    for (policy, last) in [("drop", "counter"), ("accept", "counter reject")] {
        node.machine.command(&format!(
            "nft add table inet host ; delete table inet host ; table inet host {{ \
             chain in {{ type filter hook input priority 0 ; policy {policy} ; ct state established accept ; {last} ; }} ; \
             chain through {{ type filter hook forward priority 0 ; policy {policy} ; ip saddr {} reject ; {last} ; }} ; }}",
            banned.address
        ));
        eventually("traffic passes the firewall", || reaches(&first, &two));
        assert!(!reaches(&banned, &two), "{}", listed());
        let connected = two.run(move || async move {
            tokio::time::timeout(lab::RESPONSE_TIMEOUT, tokio::net::TcpStream::connect(names)).await
        });
        assert!(
            matches!(connected, Ok(Ok(_))),
            "the DNS server is reachable: {}",
            listed()
        );
    }
    eventually("the firewall report", || {
        node.apply().firewall.chains == ["inet host in", "inet host through"]
    });
    let rules = node.apply().firewall.blocking_rules.concat();
    let hint = rules.split('`').nth(1).expect("closed ports come with a hint");
    node.machine.command(&hint.replace("NODES", "10.77.0.0/24"));
    eventually("no blocking rules", || node.apply().firewall.blocking_rules.is_empty());
    eventually("traffic passes the tunnel", || is_served(&lab, 1));
    let to = SocketAddr::from((mapped_ipv6(two.address), 80));
    first.run(move || request_tcp(to)).expect("IPv6 passes");
    assert_eq!(listed().matches("gantry: ").count(), 12, "{}", listed());
    drop(repairing);
    node.teardown();
    assert!(
        !listed().contains("gantry") && listed().contains("reject"),
        "{}",
        listed()
    );
}

#[test]
fn owned_firewall_table_is_reported_with_the_rules_it_needs() {
    let lab = Lab::start(1);
    let node = &lab.nodes[0];
    let _repairing = node.repair_drift();
    let owner = node.machine.run(|| async {
        Command::new("nft")
            .arg("-i")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
    });
    let mut owner = owner.expect("nft runs");
    let table = "table inet kept { flags owner; chain through { type filter hook forward priority 0; policy drop; }; }";
    writeln!(owner.stdin.as_ref().expect("stdin is piped"), "{table}").expect("nft reads");
    eventually("a blocking rule is reported", || {
        let problems = node.apply().firewall.blocking_rules.concat();
        problems.contains("chain inet kept through") && problems.contains("`ip saddr 10.128.1.0/24`")
    });
    owner.wait().expect("nft exits on EOF");
}

#[test]
fn lost_interface_affects_only_its_node_and_recovers() {
    let mut lab = Lab::start(3);
    let first = lab.nodes[0].replica(11);
    let same_node = lab.nodes[0].replica(12);
    let two = lab.nodes[1].replica(21);
    let three = lab.nodes[2].replica(31);
    publish(&mut lab, &two);
    lab.connect_tunnels();
    lab.nodes[0].machine.ip("link del eth0");
    let _repairing: Vec<_> = lab.nodes.iter().map(Node::repair_drift).collect();
    assert!(!reaches(&first, &two));
    assert!(reaches(&first, &same_node) && reaches(&three, &two) && is_served(&lab, 3));
    lab.plug(&lab.nodes[0]);
    let own = SocketAddr::from((Ipv4Addr::LOCALHOST, PUBLISHED));
    eventually("all paths work through the new interface", || {
        reaches(&first, &two) && is_served(&lab, 1) && lab.nodes[0].machine.run(move || request_tcp(own)).is_ok()
    });
}

#[test]
fn partition_between_two_nodes_does_not_affect_the_rest() {
    let mut lab = Lab::start(3);
    let [first, two, three] = [0, 1, 2].map(|index| lab.nodes[index].replica(11 + index as u64));
    publish(&mut lab, &two);
    lab.connect_tunnels();
    let _repairing: Vec<_> = lab.nodes.iter().map(Node::repair_drift).collect();
    let partitioned = &lab.nodes[1].machine;
    partitioned.command("nft table ip deaf { chain in { type filter hook prerouting priority -400 ; ip saddr { 10.77.0.1, 10.128.1.0/24 } drop ; } ; }");
    eventually("both nodes detect the partition", || {
        lab.nodes[..2].iter().all(|node| node.reached() == 1)
    });
    assert!(reaches(&first, &three) && reaches(&three, &two) && is_served(&lab, 3));
    partitioned.command("nft delete table ip deaf");
    eventually("the partition heals", || reaches(&first, &two) && is_served(&lab, 1));
}

#[test]
fn duplicate_address_does_not_hijack_traffic() {
    let mut lab = Lab::start(2);
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    let attacker = lab.nodes[1].replica(22);
    publish(&mut lab, &two);
    lab.connect_tunnels();
    // A host on the underlay and a replica both send from the duplicated address.
    for taken in [two.address, lab.nodes[1].network.gateway, lab::vip(1)] {
        let take = move || async move {
            Command::new("ip")
                .args(["addr", "add", &taken.to_string(), "dev", "eth0"])
                .status()?;
            Command::new("ip").args(["neigh", "flush", "all"]).status()?;
            UdpSocket::bind((taken, 0))?.send_to(b"?", (underlay_address(1), 9))
        };
        lab.outside.run(take).expect("send from the duplicated address");
        attacker.run(take).expect("send from the duplicated address");
    }
    // A node also joins with another node's subnet.
    let node = NodeId(9);
    let subnet = lab.nodes[1].network.subnet;
    lab.nodes[0]
        .network
        .peers
        .insert(node, Peer::new(subnet, OUTSIDE.into()));
    assert_eq!(lab.nodes[0].apply().warnings, [Warning::SubnetTaken { node, subnet }]);
    let vip = SocketAddr::from((lab::vip(1), 80));
    assert_eq!(
        first.run(move || request_tcp(vip)).expect("the service responds").0,
        two.name
    );
    assert!(reaches(&first, &two) && is_served(&lab, 1));
}
