//! Tests that conntrack entries which outlive their replica do not misdirect new connections. Needs root.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use gantry_model::spec::{PortMode, Protocol};

use crate::lab::{
    self, Lab, OUTSIDE, RESPONSE_TIMEOUT, Replica, eventually, port, request_udp_from, service, underlay_address, vip,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::time::timeout;

const PUBLISHED: u16 = 8080;
/// Port on which a test runs a custom server in a replica.
const CUSTOM_PORT: u16 = 81;
/// The client's source port, which is reused.
const PORT: u16 = 40_001;

/// Cases: the node of the first replica (the client enters through node 0), and whether tunnels preserve the client's
/// address.
const CASES: [(usize, bool); 3] = [(0, false), (1, false), (1, true)];

/// Timeout for drift detection, which the kernel reports immediately.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects from the fixed source port to the published port of node 1.
async fn connect() -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(SocketAddr::from((OUTSIDE, PORT)))?;
    let to = SocketAddr::from((underlay_address(1), PUBLISHED));
    timeout(RESPONSE_TIMEOUT, socket.connect(to)).await?
}

/// Reads the first bytes from the stream.
async fn read(stream: &mut TcpStream) -> io::Result<String> {
    let mut buffer = [0; 64];
    let length = timeout(RESPONSE_TIMEOUT, stream.read(&mut buffer)).await??;
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

fn publish(lab: &mut Lab, target: u16, replica: &Replica) {
    let mut web = service(1, "web", &[replica]);
    web.ports = vec![port(PUBLISHED, Protocol::Tcp, PortMode::Ingress)];
    web.ports[0].target = target;
    lab.publish(&web);
}

/// Deletes the replica's link, as happens when its last process exits.
fn delete_link(lab: &Lab, node: usize, replica: &Replica) {
    let link = format!("gv{}", replica.id);
    let machine = &lab.nodes[node].machine;
    machine.ip(&format!("link del {link}"));
    eventually("the link is deleted", || !machine.ip("link").contains(&link));
}

fn assert_served_by(lab: &Lab, replica: &Replica) {
    let answer = lab.outside.run(|| async { read(&mut connect().await?).await });
    let answer = answer.expect("the port forwards to a live replica");
    assert!(answer.starts_with(&replica.name), "{answer}");
}

#[test]
fn reused_source_port_reaches_a_live_replica_after_reset() {
    for (node, by_tunnel) in CASES {
        let mut lab = Lab::start(2);
        if by_tunnel {
            lab.connect_tunnels();
        }
        let old = lab.nodes[node].replica(11);
        let new = lab.nodes[1].replica(21);
        publish(&mut lab, CUSTOM_PORT, &old);
        let (ready, listens) = std::sync::mpsc::channel();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                old.run(move || async move {
                    let listener = TcpListener::bind(("0.0.0.0", CUSTOM_PORT))
                        .await
                        .expect("the port is free");
                    ready.send(()).expect("the test waits");
                    let (stream, _) = listener.accept().await.expect("a client connects");
                    stream.set_zero_linger().expect("set SO_LINGER");
                });
            });
            listens.recv().expect("the server is listening");
            let end = lab.outside.run(|| async { read(&mut connect().await?).await });
            let end = end.expect_err("the server resets the connection");
            assert_eq!(end.kind(), io::ErrorKind::ConnectionReset);
        });
        publish(&mut lab, 80, &new);
        delete_link(&lab, node, &old);
        assert_served_by(&lab, &new);
    }
}

#[test]
fn connection_to_vanished_replica_is_reset_and_its_port_is_reusable() {
    for (node, by_tunnel) in CASES {
        let mut lab = Lab::start(2);
        if by_tunnel {
            lab.connect_tunnels();
        }
        let old = lab.nodes[node].replica(11);
        let new = lab.nodes[1].replica(21);
        publish(&mut lab, 80, &old);
        let mut stream = lab.outside.run(|| async {
            let mut stream = connect().await?;
            let first = read(&mut stream).await?;
            io::Result::Ok((stream.into_std()?, first))
        });
        let (held, first) = stream.as_mut().expect("the replica responds");
        assert!(first.starts_with(&old.name), "{first}");
        publish(&mut lab, 80, &new);
        delete_link(&lab, node, &old);
        io::Write::write_all(held, b"?").expect("the packet is sent");
        held.set_nonblocking(false).expect("set blocking mode");
        held.set_read_timeout(Some(RESPONSE_TIMEOUT))
            .expect("set the read timeout");
        let end = io::Read::read(held, &mut [0; 8]).expect_err("the replica is gone");
        assert_eq!(end.kind(), io::ErrorKind::ConnectionReset);
        assert_served_by(&lab, &new);
    }
}

#[test]
fn flow_table_survives_reapply_and_is_restored_after_deletion() {
    let lab = Lab::start(1);
    let node = &lab.nodes[0];
    let flows = format!("{}_flows", node.config.table);
    let handle = || {
        let listed = node.machine.command(&format!("nft -a list table ip {flows}"));
        listed.lines().next().map(str::to_string)
    };
    let first = handle();
    let datapath = node.datapath.clone();
    let plan = node.plan();
    let again = node.machine.run(move || async move { datapath.reapply(&plan).await });
    again.expect("the plan is reapplied");
    assert_eq!(handle(), first, "the table was not replaced");
    let tables = node.machine.command("nft list tables");
    assert!(!tables.contains("_next"), "the temporary table was removed: {tables}");

    node.machine.command(&format!("nft delete table ip {flows}"));
    let datapath = node.datapath.clone();
    let plan = node.plan();
    let repaired = node.machine.run(move || async move {
        let noticed = async {
            loop {
                let drift = datapath.wait_for_drift().await;
                if drift.rules {
                    return drift;
                }
            }
        };
        let drift = timeout(DETECTION_TIMEOUT, noticed).await;
        datapath.repair(&plan, drift.expect("the removal is detected")).await
    });
    repaired.expect("the plan is reapplied");
    assert_ne!(handle(), first, "the table was recreated");
}

#[test]
fn unreplied_client_reaches_another_endpoint_after_removal() {
    let mut lab = Lab::start(2);
    let old = lab.nodes[1].replica(21);
    let new = lab.nodes[0].replica(11);
    publish(&mut lab, 80, &old);
    lab.nodes[1].machine.ip("link set eth0 down");
    let error_kind = lab
        .outside
        .run(|| async { connect().await.err().map(|error| error.kind()) });
    assert_eq!(error_kind, Some(io::ErrorKind::TimedOut));
    publish(&mut lab, 80, &new);
    // Retry from the same port. Each attempt would refresh the stale conntrack entry.
    eventually("a response", || {
        let answer = lab.outside.run(|| async { read(&mut connect().await?).await });
        answer.is_ok_and(|answer| answer.starts_with(&new.name))
    });
}

#[test]
fn udp_flow_has_a_long_conntrack_timeout() {
    let mut lab = Lab::start(1);
    let replica = lab.nodes[0].replica(11);
    let mut web = service(1, "web", &[&replica]);
    web.ports = vec![port(PUBLISHED, Protocol::Udp, PortMode::Ingress)];
    lab.publish(&web);
    let to = SocketAddr::from((underlay_address(1), PUBLISHED));
    let socket = lab
        .outside
        .run(|| async { UdpSocket::bind("0.0.0.0:0").await.map(Arc::new) });
    let socket = socket.expect("bind a socket");
    // The kernel treats a UDP flow as a stream after two seconds of traffic.
    eventually("the conntrack timeout is several minutes", || {
        let socket = Arc::clone(&socket);
        let answer = lab
            .outside
            .run(move || async move { request_udp_from(&socket, to).await });
        assert_eq!(answer.expect("the service responds").0, replica.name);
        let entries = lab.nodes[0].machine.command("cat /proc/net/nf_conntrack");
        let entry = entries
            .lines()
            .find(|line| line.contains(" udp ") && line.contains(&format!("dport={PUBLISHED} ")));
        let seconds = entry.and_then(|entry| entry.split_whitespace().nth(4)?.parse::<u32>().ok());
        seconds.is_some_and(|seconds| seconds > 600)
    });
}

/// Swarm drops idle connections after 900 s.
#[test]
fn a_connection_may_be_idle_for_days() {
    let mut lab = Lab::start(1);
    let replica = lab.nodes[0].replica(11);
    publish(&mut lab, 80, &replica);
    let stream = lab.outside.run(|| async {
        let mut stream = connect().await?;
        read(&mut stream).await.map(|_| stream)
    });
    let entries = lab.nodes[0].machine.command("cat /proc/net/nf_conntrack");
    let open = entries.lines().filter(|line| line.contains("ESTABLISHED"));
    let seconds: Vec<u32> = open
        .filter_map(|line| line.split_whitespace().nth(4)?.parse().ok())
        .collect();
    assert!(seconds.iter().any(|seconds| *seconds > 400_000), "{entries}");
    drop(stream);
}

/// The kernel makes room for new connections by evicting unreplied entries.
#[test]
fn full_conntrack_table_does_not_block_new_clients() {
    const PORTS: u16 = 60_000;
    /// The kernel's default with 4 GiB of memory or more.
    const FLOWS_MAX: u32 = 262_144;
    let mut lab = Lab::start(1);
    let flooder = lab.nodes[0].replica(11);
    let server = lab.nodes[0].replica(12);
    publish(&mut lab, 80, &server);
    let max = std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_max");
    let max: u32 = max.expect("connections are tracked").trim().parse().expect("a number");
    if max > FLOWS_MAX {
        eprintln!("SKIP: the conntrack table has {max} entries and would take too long to fill");
        return;
    }
    // Longer than it takes to fill the table.
    let conntrack_timeouts = lab.nodes[0]
        .machine
        .run(|| async { std::fs::write("/proc/sys/net/netfilter/nf_conntrack_udp_timeout", "600") });
    conntrack_timeouts.expect("set the node's UDP timeout");
    flooder.run(move || async move {
        for _ in 0..=max / u32::from(PORTS) {
            let socket = std::net::UdpSocket::bind("0.0.0.0:0").expect("bind a socket");
            for port in 1..=PORTS {
                // Nothing listens on these ports.
                let _ = socket.send_to(b"?", (OUTSIDE, port));
            }
        }
    });
    let count = lab.nodes[0]
        .machine
        .command("cat /proc/sys/net/netfilter/nf_conntrack_count");
    let count: u32 = count.trim().parse().expect("a number");
    assert!(count > max / 10 * 9, "the table is full: {count} of {max}");
    let to = SocketAddr::from((underlay_address(1), PUBLISHED));
    for _ in 0..50 {
        lab.outside
            .run(move || lab::request_tcp(to))
            .expect("a new client connects");
    }
}

/// Returns the remaining conntrack timeouts, in seconds, of closed connections to the published port on all nodes.
fn conntrack_timeouts(lab: &Lab) -> Vec<u32> {
    let entries = lab
        .nodes
        .iter()
        .map(|node| node.machine.command("cat /proc/net/nf_conntrack"));
    let entries: Vec<String> = entries.collect();
    let closed = entries
        .iter()
        .flat_map(|entries| entries.lines())
        .filter(|line| line.contains("TIME_WAIT") && line.contains(&format!("src={OUTSIDE} ")));
    closed
        .filter_map(|line| line.split_whitespace().nth(4)?.parse().ok())
        .collect()
}

#[test]
fn closed_connections_expire_quickly_on_every_node() {
    for (node, by_tunnel) in CASES {
        let mut lab = Lab::start(2);
        if by_tunnel {
            lab.connect_tunnels();
        }
        let replica = lab.nodes[node].replica(11);
        publish(&mut lab, 80, &replica);
        assert_served_by(&lab, &replica);
        let mut closed = Vec::new();
        eventually("the connection is closed", || {
            closed = conntrack_timeouts(&lab);
            !closed.is_empty()
        });
        // The short timeout applies if the client's address is preserved. Otherwise the client is masqueraded by the
        // node.
        let max = if node == 0 || by_tunnel { 10 } else { 120 };
        assert!(closed.iter().all(|seconds| *seconds <= max), "{closed:?}");
    }
}

/// A client whose SYN was lost retransmits after a second, by when its endpoint may have been removed.
#[test]
fn retransmitted_syn_is_rebalanced_after_endpoint_removal() {
    let mut lab = Lab::start(1);
    let unresponsive = lab.nodes[0].replica(11);
    let two = lab.nodes[0].replica(12);
    let client = lab.nodes[0].replica(13);
    // Drop inside the replica, after the node has tracked the packet.
    let nft = |line: &'static str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let done = unresponsive.run(move || async move { std::process::Command::new("nft").args(words).output() });
        let done = done.expect("nft is installed");
        assert!(done.status.success(), "{line}: {done:?}");
        String::from_utf8_lossy(&done.stdout).into_owned()
    };
    nft("add table ip deaf");
    nft("add chain ip deaf input { type filter hook input priority 0 ; }");
    nft("add rule ip deaf input tcp dport 80 counter drop");
    let has_dropped = |times: u32| nft("list table ip deaf").contains(&format!("counter packets {times} "));
    lab.publish(&service(1, "web", &[&unresponsive]));
    std::thread::scope(|scope| {
        let connecting = scope.spawn(|| {
            client.run(move || async move {
                let mut stream = TcpStream::connect((vip(1), 80)).await?;
                let mut answer = String::new();
                stream.shutdown().await?;
                stream.read_to_string(&mut answer).await?;
                io::Result::Ok(answer)
            })
        });
        eventually("the first packet is lost", || has_dropped(1));
        lab.publish(&service(1, "web", &[&two]));
        let answer = connecting
            .join()
            .expect("the client ran")
            .expect("the client gets a response");
        assert!(answer.starts_with(&two.name), "{answer}");
    });
    assert!(has_dropped(1), "the SYN was retransmitted to the removed endpoint");
}

#[test]
fn a_node_knows_which_of_its_replicas_have_had_a_client() {
    for (node, by_tunnel) in CASES {
        let mut lab = Lab::start(2);
        if by_tunnel {
            lab.connect_tunnels();
        }
        let used = lab.nodes[node].replica(21);
        let unused = lab.nodes[node].replica(22);
        publish(&mut lab, 80, &used);
        let has_clients = |replica: &Replica| {
            let datapath = Arc::clone(&lab.nodes[node].datapath);
            let address = replica.address;
            let query = move || async move { datapath.has_recent_clients(address).await };
            lab.nodes[node].machine.run(query).expect("the set is read")
        };
        assert!(!has_clients(&used));
        let answer = lab.outside.run(|| async { read(&mut connect().await?).await });
        assert!(answer.expect("the service responds").starts_with(&used.name));
        assert_eq!([has_clients(&used), has_clients(&unused)], [true, false]);
    }
}
