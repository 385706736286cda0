//! Tests that repairs end: a check changes only what differs, whichever events were received or lost. Needs root.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::sync::Arc;

use gantry_datapath::{Drift, LocalConfig, LocalNetwork};
use gantry_model::spec::{PortMode, Protocol};
use gantry_model::{NodeId, ReplicaId};
use gantry_netplan::Peer;
use rtnetlink::sys::Socket;
use rtnetlink::sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use tokio::time::timeout;

use crate::lab::{
    self, Lab, Node, Replica, eventually, port, request_tcp, service, sorted_lines, underlay_address, vip,
};

const SERVICES: u16 = 200;
/// Rules per foreign transaction. Their events exceed the default socket buffer.
const FOREIGN_RULES: usize = 3_000;
/// The multicast groups of IPv4 and IPv6 routes (linux/rtnetlink.h).
const ROUTE_GROUPS: [u32; 2] = [7, 11];

/// Starts a dual-stack node whose tables were built incrementally. Its peer never replies, so that probes change nothing.
fn start_large_node() -> (Lab, Replica) {
    let mut lab = Lab::start(1);
    let subnet = "10.128.2.0/24".parse().expect("valid CIDR");
    let peer = Peer::new(subnet, IpAddr::V4(underlay_address(2)));
    lab.nodes[0].network.peers.insert(NodeId(2), peer);
    lab.enable_ipv6();
    let node = &mut lab.nodes[0];
    let replica = node.replica(11);
    for number in (1..=SERVICES).rev() {
        let mut web = service(number.into(), &format!("web{number}"), &[&replica]);
        web.ports = vec![port(8000 + number, Protocol::Tcp, PortMode::Ingress)];
        web.networks.values_mut().for_each(|network| network.ipv6 = true);
        node.network.add_service(web);
        if number % 100 == 1 {
            node.apply();
        }
    }
    (lab, replica)
}

/// Returns the ruleset generation, which every transaction increments.
fn generation(node: &Node) -> u32 {
    let read = node.machine.run(|| async {
        // The header of `NFT_MSG_GETGEN`, and an empty `nfgenmsg`.
        let mut request = [
            &20_u32.to_ne_bytes()[..],
            &0x0a10_u16.to_ne_bytes(),
            &1_u16.to_ne_bytes(),
        ]
        .concat();
        request.resize(20, 0);
        let socket = Socket::new(NETLINK_NETFILTER)?;
        socket.send(&request, 0)?;
        socket.recv_from_full()
    });
    let (response, _) = read.expect("the kernel responds");
    u32::from_be_bytes(
        *response[24..]
            .first_chunk()
            .expect("the first attribute is the generation"),
    )
}

/// Returns the sorted lines of the IPv4 and IPv6 tables, without the flow table, to which packets add elements.
fn rules(node: &Node) -> Vec<String> {
    let tables = ["ip gantry", "ip6 gantry", "ip gantry_tunnels", "ip6 gantry_tunnels"];
    let listings = tables.map(|table| node.machine.command(&format!("nft list table {table}")));
    sorted_lines(&listings.concat())
}

fn check_all(node: &Node) {
    let datapath = Arc::clone(&node.datapath);
    let plan = node.plan();
    let repaired = node
        .machine
        .run(move || async move { datapath.repair(&plan, Drift::ALL).await });
    repaired.expect("the check succeeds");
}

/// Waits until the watcher reports that the rules may have drifted.
fn wait_for_rule_event(node: &Node) {
    let datapath = Arc::clone(&node.datapath);
    let reported = node.machine.run(move || async move {
        let report = async { while !datapath.wait_for_drift().await.rules {} };
        timeout(lab::EXCHANGE_TIMEOUT, report).await
    });
    reported.expect("the watcher reports the change");
}

/// Asserts that a check commits no transaction and writes none of Gantry's routes.
fn assert_settled(node: &Node, when: &str) {
    let before = generation(node);
    let monitor = node.machine.run(|| async {
        let mut socket = Socket::new(NETLINK_ROUTE)?;
        socket.bind_auto()?;
        ROUTE_GROUPS
            .into_iter()
            .try_for_each(|group| socket.add_membership(group))?;
        socket.set_non_blocking(true).map(|()| socket)
    });
    let monitor = monitor.expect("the monitor opens");
    check_all(node);
    assert_eq!(generation(node), before, "rules were written {when}");
    while let Ok((event, _)) = monitor.recv_from_full() {
        let protocol = event[21];
        assert!(
            !(103..=106).contains(&protocol),
            "a route was written {when}: {event:?}"
        );
    }
}

/// Returns the number of netlink messages that the kernel has dropped.
fn dropped_events(node: &Node) -> u64 {
    let sockets = node.machine.command("cat /proc/net/netlink");
    let drops = sockets
        .lines()
        .filter_map(|line| line.split_whitespace().nth(8)?.parse::<u64>().ok());
    drops.sum()
}

/// Commits a large foreign transaction that ends with `last_command`, while the watcher cannot read its events.
fn overflow_event_socket(node: &Node, last_command: &str) {
    let file = tempfile::NamedTempFile::new().expect("create a temporary file");
    let foreign = "add rule ip foreign unused ip saddr 192.0.2.1 tcp dport 1 accept\n".repeat(FOREIGN_RULES);
    let text = format!("add table ip foreign\nadd chain ip foreign unused\n{foreign}{last_command}\n");
    std::fs::write(file.path(), text).expect("write the transaction");
    let before = dropped_events(node);
    // Blocks the node's only thread.
    let commit = move || async move { Command::new("nft").arg("-f").arg(file.path()).status() };
    assert!(node.machine.run(commit).expect("nft runs").success());
    assert!(dropped_events(node) > before, "no event was lost");
    wait_for_rule_event(node);
}

#[test]
fn each_change_is_repaired_once_and_lost_events_cause_no_repair() {
    let (lab, replica) = start_large_node();
    let node = &lab.nodes[0];
    let intact = rules(node);
    assert_settled(node, "without any change");

    overflow_event_socket(node, "");
    assert_settled(node, "after lost events");

    overflow_event_socket(node, "flush map ip6 gantry vips");
    assert_ne!(rules(node), intact);
    check_all(node);
    assert_eq!(rules(node), intact, "a change whose event was lost is repaired");

    for tamper in [
        "flush ruleset",
        "delete table ip gantry",
        "flush chain ip gantry_tunnels there",
    ] {
        node.machine.command(&format!("nft {tamper}"));
        wait_for_rule_event(node);
        check_all(node);
        assert_eq!(rules(node), intact, "{tamper}");
        // A foreign transaction forces a comparison of all tables.
        node.machine.command("nft add table ip other ; delete table ip other");
        assert_settled(node, &format!("after the repair of `{tamper}`"));
    }
    let service = SocketAddr::from((vip(1), 80));
    eventually("the service responds", || {
        replica.run(move || request_tcp(service)).is_ok()
    });
}

#[test]
fn repairs_that_keep_being_undone_are_reported() {
    let lab = Lab::start(1);
    let node = &lab.nodes[0];
    let mut repairs = 0;
    eventually("the conflict is reported", || {
        node.machine.command("nft delete table ip gantry");
        wait_for_rule_event(node);
        check_all(node);
        repairs += 1;
        node.datapath
            .problems()
            .firewall
            .concat()
            .contains("another program keeps modifying")
    });
    assert!(repairs > 1, "a single change is no conflict");
    node.machine.command("nft delete table ip gantry");
    let _repairing = node.repair_drift();
    eventually("the delayed repair", || {
        node.machine.command("nft list tables").contains("table ip gantry\n")
    });
}

#[test]
fn standalone_network_and_host_settings_are_repaired_once() {
    let mut lab = Lab::start(1);
    let replica = lab.nodes[0].replica(11);
    let node = &lab.nodes[0];
    let run_dir = tempfile::tempdir().expect("create a temporary directory");
    let config = LocalConfig {
        link: "gantry0l".to_string(),
        table: "gantry_local".to_string(),
        run_dir: run_dir.path().join("local"),
        pool: None,
        anchor_dir: None,
    };
    let container = ReplicaId(901);
    let (network, address) = node.machine.run(move || async move {
        let network = Arc::new(LocalNetwork::new(config).expect("the local network opens"));
        let attachment = network.attach(container, &[]).await.expect("attached");
        (network, attachment.address)
    });
    let check_both = || {
        let network = Arc::clone(&network);
        let repaired = node
            .machine
            .run(move || async move { network.repair(Drift::ALL).await });
        repaired.expect("the check succeeds");
        check_all(node);
    };
    let state = || {
        let commands = [
            "nft list table ip gantry_local",
            "ip -4 route",
            "ip -4 neigh show nud permanent",
            "sysctl net.ipv4.ip_forward",
        ];
        sorted_lines(&commands.map(|command| node.machine.command(command)).concat())
    };
    let intact = state();
    for tamper in [
        "nft flush chain ip gantry_local post_nat".to_string(),
        format!("ip route del {address}"),
        format!("ip neigh del {} dev gv{}", replica.address, replica.id),
        "sysctl -w net.ipv4.ip_forward=0".to_string(),
    ] {
        node.machine.command(&tamper);
        check_both();
        // A route is marked until the kernel has noticed the carrier of a new link.
        let without_marks = |lines: &[String]| lines.concat().replace(" linkdown", "");
        assert_eq!(without_marks(&state()), without_marks(&intact), "{tamper}");
        let repaired = generation(node);
        check_both();
        assert_eq!(generation(node), repaired, "{tamper}");
    }
}
