//! Tests that traffic between nodes is encrypted when required. Needs root. If the kernel has WireGuard, as that of
//! `tests/vm/run` does, some tests use it on one end and the userspace implementation on the other.

mod lab;
mod members;

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::time::Duration;

use gantry_datapath::Drift;
use gantry_env::{Env, System};
use gantry_model::spec::{PortMode, Protocol};
use gantry_model::{Encryption, KeyEpoch, NodeId};
use lab::anchor::AnchorOwner;
use lab::{Lab, Node, OUTSIDE, Replica, eventually, port, request_tcp, service, underlay_address};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const PUBLISHED: u16 = 8080;
/// Interval between the packets that are counted.
const PACKET_INTERVAL: Duration = Duration::from_millis(5);

/// Sets a stop flag on drop, so that the client also stops if an assertion fails.
struct SetOnDrop(Arc<AtomicBool>);

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn no_plaintext_between_nodes_when_encryption_applies() {
    for (encryption, is_cross_subnet) in [(Encryption::CrossSubnet, true), (Encryption::Always, false)] {
        let mut lab = Lab::start(2);
        if is_cross_subnet {
            lab.insert_router();
        }
        for node in &mut lab.nodes {
            node.network.encryption = encryption;
        }
        lab.exchange_keys();
        lab.drop_plaintext();
        let first = lab.nodes[0].replica(11);
        let two = lab.nodes[1].replica(21);
        let mut web = service(1, "web", &[&two]);
        web.ports = vec![port(PUBLISHED, Protocol::Tcp, PortMode::Ingress)];
        lab.publish(&web);
        let _repairing: Vec<_> = lab.nodes.iter().map(Node::repair_drift).collect();
        let to = SocketAddr::from((two.address, 80));
        eventually("the replica on the other node responds", || {
            let answer = first.run(move || request_tcp(to));
            answer.is_ok_and(|(_, seen)| seen == IpAddr::V4(first.address))
        });
        let published = SocketAddr::from((underlay_address(1), PUBLISHED));
        eventually("the client's address is preserved", || {
            let answer = lab.outside.run(move || request_tcp(published));
            answer.is_ok_and(|(_, seen)| seen == IpAddr::V4(OUTSIDE))
        });
        let received = first.run(move || lab::exchange(to, 200_000));
        assert!(received.expect("large packets arrive") > 100_000);
    }
}

#[test]
fn the_default_encrypts_within_a_subnet_if_the_kernel_has_wireguard() {
    let mut lab = Lab::start(2);
    for node in &mut lab.nodes {
        node.network.encryption = Encryption::default();
    }
    lab.exchange_keys();
    let client = lab.nodes[0].replica(11);
    let server = lab.nodes[1].replica(21);
    let has_module = lab.outside.try_command("ip link add probe type wireguard");
    let has_module = has_module.expect("ip runs").status.success();
    if has_module {
        lab.drop_plaintext();
    }
    let _repairing: Vec<_> = lab.nodes.iter().map(Node::repair_drift).collect();
    let to = SocketAddr::from((server.address, 80));
    eventually("the other replica responds", || {
        client.run(move || request_tcp(to)).is_ok()
    });
    let unencrypted_paths = lab.nodes[0].datapath.problems().unencrypted_paths;
    assert_eq!(unencrypted_paths, usize::from(!has_module));
}

#[test]
fn a_node_has_the_same_keys_after_a_reboot() {
    let mut lab = Lab::start(1);
    lab.exchange_keys();
    let keys = lab.nodes[0].datapath.tunnels().keys;
    assert_ne!(keys[0], keys[1]);
    lab.nodes[0].teardown();
    lab.nodes[0].restart();
    lab.exchange_keys();
    assert_eq!(lab.nodes[0].datapath.tunnels().keys, keys);
}

#[test]
fn node_without_keys_is_unreachable_when_encryption_is_required() {
    let mut lab = Lab::start(2);
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    let to = SocketAddr::from((two.address, 80));
    first.run(move || request_tcp(to)).expect("the replica responds");
    lab.nodes[0].network.encryption = Encryption::Always;
    lab.nodes[0].apply();
    first.run(move || request_tcp(to)).expect_err("no plaintext is sent");
}

/// The tunnel daemon for the other tests. Exits when its node's directory is removed or the test process exits.
#[tokio::test]
#[ignore = "not a test: the other tests run it as their tunnel daemon"]
async fn tunnel_daemon() {
    let tests = gantry_sys::process::pidfd_open(nix::unistd::getppid()).expect("the test process is running");
    let tests = tokio::net::unix::pipe::Receiver::from_owned_fd_unchecked(tests).expect("a pidfd can be polled");
    tokio::select! {
        _ = gantry_datapath::run_tunnel_daemon(|| Ok(())) => {}
        _ = tests.readable() => {}
    }
}

/// Starts two nodes. The first uses userspace WireGuard regardless of kernel support.
fn mixed() -> Lab {
    let lab = Lab::start(2);
    for link in ["gantry0w", "gantry0x"] {
        let created = lab.nodes[0]
            .machine
            .run(move || async move { gantry_sys::tun::open(link).map(drop) });
        created.expect("the kernel has TUN");
    }
    lab
}

/// Enables encryption for all traffic between the lab's nodes.
fn encrypted(mut lab: Lab) -> Lab {
    for node in &mut lab.nodes {
        node.network.encryption = Encryption::Always;
    }
    lab.exchange_keys();
    lab
}

/// Returns the processes that have one of the node's TUN links open, by link name.
fn tunnel_daemons(node: &Node) -> BTreeMap<String, Pid> {
    let namespace = node
        .machine
        .run(|| async { fs::read_link("/proc/thread-self/ns/net").ok() });
    let processes = fs::read_dir("/proc").expect("read /proc").flatten();
    let here = processes.filter(|process| fs::read_link(process.path().join("ns/net")).ok() == namespace);
    here.filter_map(|process| {
        let mut open = fs::read_dir(process.path().join("fdinfo")).ok()?.flatten();
        let link = open.find_map(|file| {
            Some(
                fs::read_to_string(file.path())
                    .ok()?
                    .split_once("iff:")?
                    .1
                    .trim()
                    .to_string(),
            )
        })?;
        Some((link, Pid::from_raw(process.file_name().to_str()?.parse().ok()?)))
    })
    .collect()
}

#[test]
fn tunnel_daemon_outlives_agent_and_is_restarted_when_killed() {
    let mut lab = encrypted(mixed());
    lab.drop_plaintext();
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    let to = SocketAddr::from((two.address, 80));
    let expect_response = |when| eventually(when, || first.run(move || request_tcp(to)).is_ok());
    expect_response("a response");
    let tunnel_daemon = tunnel_daemons(&lab.nodes[0])["gantry0w"];
    lab.nodes[0].restart();
    expect_response("a response without an agent");
    lab.exchange_keys();
    let node = &lab.nodes[0];
    assert_eq!(
        tunnel_daemons(node)["gantry0w"],
        tunnel_daemon,
        "the next agent reuses the daemon"
    );
    let received = first.run(move || lab::exchange(to, 50_000));
    received.expect("large packets arrive");

    kill(tunnel_daemon, Signal::SIGKILL).expect("the daemon is running");
    eventually("the daemon exits", || !tunnel_daemons(node).contains_key("gantry0w"));
    let route = node.machine.ip(&format!("route get {}", two.address));
    assert!(
        route.contains("gantry0w"),
        "no plaintext is sent while the daemon is down: {route}"
    );
    // The other node gets no key update.
    let repairing = node.repair_drift();
    expect_response("a response through the next daemon");
    drop(repairing);

    let tunnel_daemon = tunnel_daemons(node)["gantry0w"];
    node.machine.ip("link del gantry0w");
    eventually("the daemon exits when its link is deleted", || {
        kill(tunnel_daemon, None).is_err()
    });
    node.teardown();
    assert_eq!(tunnel_daemons(node), BTreeMap::new());
}

#[test]
fn mtu_black_hole_is_detected_through_wireguard() {
    // The kernel pads packets to a multiple of 16 bytes.
    lab::assert_black_hole_is_detected(&mut encrypted(Lab::start(2)), 60..=75);
}

#[test]
fn no_plaintext_while_the_route_to_a_node_is_missing() {
    let mut lab = Lab::start(2);
    lab.insert_router();
    lab.exchange_keys();
    let two = lab.nodes[1].replica(21);
    let node = &lab.nodes[0];
    node.machine.ip("route del default");
    node.machine.ip("route del 10.128.2.0/24");
    let datapath = Arc::clone(&node.datapath);
    let plan = node.plan();
    let reapplied = node.machine.run(move || async move { datapath.reapply(&plan).await });
    reapplied.expect("the plan is applied");
    node.machine.ip("route add default via 10.77.0.254");
    let route = node.machine.ip(&format!("route get {}", two.address));
    assert!(route.contains("gantry0w"), "{route}");
}

/// Follows the same steps as the leader (`gantry_leader::rotate_tunnels`).
#[test]
fn no_packet_is_lost_during_key_rotation() {
    let mut lab = encrypted(mixed());
    lab.drop_plaintext();
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    let to = SocketAddr::from((two.address, 80));
    eventually("the replica on the other node responds", || {
        first.run(move || request_tcp(to)).is_ok()
    });
    assert_no_loss(&first, to, || {
        let keys = |lab: &Lab| {
            lab.nodes
                .iter()
                .map(|node| node.datapath.tunnels().keys)
                .collect::<Vec<_>>()
        };
        for number in 0..3 {
            let before = keys(&lab);
            let epoch = |number, is_settled| KeyEpoch { number, is_settled };
            lab.nodes
                .iter_mut()
                .for_each(|node| node.network.key_epoch = epoch(number, true));
            lab.apply();
            lab.distribute_keys();
            eventually("each node reaches the other with its new key", || {
                lab.nodes.iter().for_each(|node| {
                    let datapath = Arc::clone(&node.datapath);
                    let plan = node.plan();
                    let applied = node.machine.run(move || async move { datapath.reapply(&plan).await });
                    applied.expect("the plan is applied");
                });
                let renewed = |node: &Node| node.datapath.tunnels().rotated_in == Some(number);
                lab.nodes.iter().all(renewed)
            });
            let active = epoch(number, true).active();
            let spare = epoch(number, true).spare();
            for (before, after) in before.iter().zip(keys(&lab)) {
                assert!(
                    before[active] == after[active] && before[spare] != after[spare],
                    "epoch {number}"
                );
            }
            for index in [0, 1] {
                // Switch one node at a time.
                lab.nodes[index].network.key_epoch = epoch(number + 1, false);
                lab.nodes[index].apply();
            }
        }
    });
}

/// Asserts that the client gets a response to every packet that it sends during `change`.
fn assert_no_loss(client: &Replica, to: SocketAddr, change: impl FnOnce()) {
    let stop = Arc::new(AtomicBool::new(false));
    let is_stopped = Arc::clone(&stop);
    std::thread::scope(|scope| {
        let stop = SetOnDrop(stop);
        let sender = scope.spawn(|| {
            client.run(move || async move {
                let mut lost = Vec::new();
                let mut ticks = tokio::time::interval(PACKET_INTERVAL);
                ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
                while !is_stopped.load(Ordering::Relaxed) {
                    // Leave some CPU for the nodes.
                    ticks.tick().await;
                    // One packet in each direction, without retransmission, so a late response is not a loss.
                    let socket = tokio::net::UdpSocket::bind("0.0.0.0:0").await.expect("a free port");
                    match tokio::time::timeout(lab::EXCHANGE_TIMEOUT, lab::exchange_udp(&socket, to)).await {
                        Ok(Ok(_)) => {}
                        failure => lost.push(format!("{failure:?}")),
                    }
                }
                lost
            })
        });
        change();
        drop(stop);
        let lost = sender.join().expect("the client ran");
        assert!(lost.is_empty(), "packets were lost: {lost:?}");
    });
}

fn repair(node: &Node, drift: Drift) {
    let datapath = Arc::clone(&node.datapath);
    let plan = node.plan();
    let repaired = node
        .machine
        .run(move || async move { datapath.repair(&plan, drift).await });
    repaired.expect("the repair succeeds");
}

/// Lets the nodes act on the results of their probes until the condition holds.
fn repair_until(lab: &Lab, what: &str, condition: impl Fn(&Lab) -> bool) {
    let drift = Drift {
        links: true,
        ..Drift::default()
    };
    eventually(what, || {
        lab.nodes.iter().for_each(|node| repair(node, drift));
        condition(lab)
    });
}

fn refuses_plain(node: &Node, peer: u8) -> bool {
    let refused = node.machine.command("nft list set ip gantry_tunnels encrypted_nodes");
    refused.contains(&format!("10.128.{peer}.1"))
}

fn sends_encrypted(node: &Node) -> bool {
    node.datapath.problems().unencrypted_paths == 0
}

#[test]
fn no_packet_is_lost_while_encryption_is_switched_on_and_off() {
    let mut lab = mixed();
    // These have their own copy of the filter.
    let _owners: Vec<AnchorOwner> = lab.nodes.iter_mut().map(AnchorOwner::start).collect();
    lab.exchange_keys();
    let client = lab.nodes[0].replica(11);
    let server = lab.nodes[1].replica(21);
    assert_no_loss(&client, SocketAddr::from((server.address, 80)), || {
        lab.nodes[0].network.encryption = Encryption::Always;
        repair_until(&lab, "the first node encrypts", |lab| sends_encrypted(&lab.nodes[0]));
        assert!(!refuses_plain(&lab.nodes[0], 2));
        // A new agent does not cut off a peer that still sends plain packets.
        lab.nodes[0].restart();
        lab.exchange_keys();
        repair_until(&lab, "the new agent has probed", |lab| {
            let anchor = lab.nodes[0]
                .machine
                .command("nft list set inet gantry_anchor plain_nodes");
            anchor.contains("10.77.0.2") && lab.nodes[0].reached() == 1
        });

        lab.nodes[1].network.encryption = Encryption::Always;
        repair_until(&lab, "both refuse plain packets", |lab| {
            refuses_plain(&lab.nodes[0], 2) && refuses_plain(&lab.nodes[1], 1)
        });

        lab.nodes[0].network.encryption = Encryption::Never;
        repair_until(&lab, "the first node accepts them", |lab| {
            !refuses_plain(&lab.nodes[0], 2)
        });
        assert!(sends_encrypted(&lab.nodes[0]), "the second node still demands it");
        lab.nodes[1].network.encryption = Encryption::Never;
        repair_until(&lab, "neither encrypts", |lab| !lab.nodes.iter().any(sends_encrypted));
    });
}

/// Nodes disagree for good if only one of them sees a router in between.
#[test]
fn a_joining_node_encrypts_if_its_peer_demands_it() {
    let mut lab = mixed();
    lab.exchange_keys();
    let client = lab.nodes[0].replica(11);
    let server = lab.nodes[1].replica(21);
    let node = &mut lab.nodes[0];
    node.network.encryption = Encryption::Always;
    let peer = node.network.peers.remove(&NodeId(2)).expect("a peer");
    node.apply();
    node.network.peers.insert(NodeId(2), peer);
    node.apply();
    assert!(refuses_plain(node, 2));
    let to = SocketAddr::from((server.address, 80));
    repair_until(&lab, "the replica responds", |_| {
        client.run(move || request_tcp(to)).is_ok()
    });
    assert!(sends_encrypted(&lab.nodes[1]));
}

/// Bytes per transfer, and number of transfers per path.
const BULK_BYTES: usize = 4 << 20;
const BULK_ROUNDS: usize = 9;

/// Accepts `BULK_ROUNDS` connections in sequence and discards their data.
async fn receive_bulk(at: SocketAddr, ready: Sender<()>) {
    let listener = TcpListener::bind(at).await.expect("bind the address");
    ready.send(()).expect("the test waits");
    for _ in 0..BULK_ROUNDS {
        let (mut stream, _) = listener.accept().await.expect("accept a connection");
        let taken = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
        assert_eq!(taken.expect("read the data"), BULK_BYTES as u64);
        stream.write_u8(1).await.expect("send the acknowledgement");
    }
}

/// Sends one transfer and returns its duration in microseconds.
async fn send_bulk(to: SocketAddr) -> u64 {
    let mut stream = TcpStream::connect(to).await.expect("the server is listening");
    let start = System.monotonic_us();
    stream.write_all(&vec![b'.'; BULK_BYTES]).await.expect("send the data");
    stream.shutdown().await.expect("shut down the write side");
    stream.read_u8().await.expect("all data arrived");
    System.monotonic_us() - start
}

/// Compares throughput between replicas on two nodes with that between the nodes themselves, over the same tunnel.
#[test]
#[ignore = "prints measurements: tests/vm/run gantry-datapath encryption --ignored throughput"]
fn replica_throughput_compared_to_tunnel() {
    let mut lab = encrypted(Lab::start(2));
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    let to = SocketAddr::from((two.address, 80));
    eventually("the replica on the other node responds", || {
        first.run(move || request_tcp(to)).is_ok()
    });
    let inside = SocketAddr::from((two.address, 9000));
    let bare = SocketAddr::from((lab.nodes[1].plan().gateway.address, 9000));
    let (ready, listens) = std::sync::mpsc::channel();
    let mut by_tunnel = Vec::new();
    let mut by_network = Vec::new();
    std::thread::scope(|scope| {
        let here = ready.clone();
        let there = ready;
        scope.spawn(|| two.run(move || receive_bulk(inside, here)));
        scope.spawn(|| lab.nodes[1].machine.run(move || receive_bulk(bare, there)));
        (0..2).for_each(|_| listens.recv().expect("both listen"));
        for _ in 0..BULK_ROUNDS {
            by_tunnel.push(lab.nodes[0].machine.run(move || send_bulk(bare)));
            by_network.push(first.run(move || send_bulk(inside)));
        }
    });
    by_tunnel.sort_unstable();
    by_network.sort_unstable();
    let rate = |took: &[u64]| BULK_BYTES as f64 / took[took.len() / 2] as f64;
    let tunnel = rate(&by_tunnel);
    let network = rate(&by_network);
    println!(
        "FIGURE encrypted: between nodes {tunnel:.1} MB/s, between replicas {network:.1} MB/s, {:.0} %",
        network / tunnel * 100.0
    );
}
