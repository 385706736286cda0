//! Tests that connections to a sleeping service wait for it, and that they are counted. Needs root.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use gantry_model::assignment::FrontendAssignment;
use gantry_model::demand::{DemandPolicy, Flow};
use gantry_model::floating_pool::FloatingAddress;
use gantry_model::spec::{PortMode, PortSpec, Protocol};
use gantry_model::{DurationMs, ServiceId};
use gantry_netplan::mapped_ipv6;
use socket2::{Domain, Socket, Type};

use crate::lab::{
    EXCHANGE_TIMEOUT, Lab, Node, OUTSIDE, Replica, eventually, port, request_tcp, request_udp, service, underlay_ipv6,
    vip,
};

const PUBLISHED: u16 = 8080;
const FLOATING: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);

fn sleeper(id: u64, is_asleep: bool, endpoints: &[&Replica]) -> FrontendAssignment {
    let mut frontend = service(id, &format!("db{id}"), endpoints);
    let published = PUBLISHED + id as u16 - 1;
    frontend.networks.values_mut().for_each(|network| network.ipv6 = true);
    frontend.ports =
        Vec::from([Protocol::Tcp, Protocol::Udp].map(|protocol| port(published, protocol, PortMode::Ingress)));
    frontend.node_access.loopback_ports = [published].into();
    frontend.demand = Some(Box::new(DemandPolicy {
        counts_connections: true,
        can_sleep: true,
        is_asleep,
        max_concurrency: None,
        queue_size: 100,
        queue_timeout: DurationMs::secs(600),
    }));
    frontend
}

/// Returns a lab with a client on the first node and a server on the last.
fn start(nodes: u8) -> (Lab, Replica, Replica) {
    let mut lab = Lab::start(nodes);
    lab.enable_ipv6();
    let client = lab.nodes[0].replica(11);
    let server = lab.nodes[usize::from(nodes) - 1].replica(21);
    (lab, client, server)
}

fn take_of(node: &Node, id: u64) -> Flow {
    let demand = node.datapath.connection_demand();
    let flows = node.machine.run(move || async move { demand.take().await });
    assert_eq!(node.datapath.problems().firewall, Vec::<String>::new());
    flows.get(&ServiceId(id)).copied().unwrap_or_default()
}

fn take(node: &Node) -> Flow {
    take_of(node, 1)
}

/// Starts a connection whose SYN is sent only once, so that only a held packet can complete it.
async fn connect_once(to: SocketAddr) -> TcpStream {
    let stream = connect(to).await;
    let port = stream.local_addr().expect("the socket is bound").port();
    let rules = format!(
        "add table inet once; add chain inet once out {{ type filter hook output priority -400; }}; \
         add rule inet once out tcp sport {port} tcp flags == syn drop"
    );
    let status = std::process::Command::new("nft").arg(rules).status();
    assert!(status.expect("nft runs").success());
    stream
}

/// Starts a connection without waiting for it.
async fn connect(to: SocketAddr) -> TcpStream {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM.nonblocking(), None).expect("open a socket");
    let _ = socket.connect(&to.into());
    socket.into()
}

/// Sends `count` datagrams of one flow.
async fn send(to: SocketAddr, count: usize) -> UdpSocket {
    let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).expect("open a socket");
    socket.connect(to).expect("there is a route");
    socket.set_read_timeout(Some(EXCHANGE_TIMEOUT)).expect("set a timeout");
    for _ in 0..count {
        socket.send(b"?").expect("send a datagram");
    }
    socket
}

fn response(mut stream: &TcpStream) -> Result<String, ErrorKind> {
    stream.set_nonblocking(false).expect("make the socket block");
    stream.set_read_timeout(Some(EXCHANGE_TIMEOUT)).expect("set a timeout");
    let mut buffer = [0; 64];
    let length = stream.read(&mut buffer).map_err(|error| error.kind())?;
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

/// `Lab::connect_tunnels` ends its repairs once the IPv4 rules are committed, and those for IPv6 follow them.
pub fn connect_ipv6_tunnels(lab: &Lab) {
    let _repairing: Vec<_> = lab.nodes.iter().map(Node::repair_drift).collect();
    for node in &lab.nodes {
        eventually("a node's tunnels carry IPv6", || {
            let set = node.machine.try_command("nft list set ip6 gantry_tunnels reached");
            String::from_utf8_lossy(&set.expect("nft runs").stdout).contains("elements")
        });
    }
}

fn at_vip(id: u64) -> SocketAddr {
    SocketAddr::from((vip(id), 80))
}

#[test]
fn held_packets_are_served_without_a_retransmission() {
    let (mut lab, client, server) = start(2);
    let with_floating = |mut frontend: FrontendAssignment| {
        let bound = frontend.ports.clone().into_iter().map(|port| PortSpec {
            host_ip: Some(FLOATING.into()),
            ..port
        });
        frontend.ports.extend(bound);
        frontend.floating = Some(Arc::new(FloatingAddress {
            address: FLOATING,
            candidates: Default::default(),
            key: "key".to_string(),
        }));
        frontend
    };
    lab.publish(&with_floating(sleeper(1, true, &[])));
    connect_ipv6_tunnels(&lab);
    let node = &lab.nodes[0];
    lab.outside.ip(&format!("route add {FLOATING} via {}", node.address));
    let both = |to: SocketAddr| async move { (connect_once(to).await, send(to, 2).await) };
    let mut clients = Vec::new();
    for (address, source) in [
        (IpAddr::V4(vip(1)), IpAddr::V4(client.address)),
        (mapped_ipv6(vip(1)).into(), mapped_ipv6(client.address).into()),
    ] {
        let to = SocketAddr::new(address, 80);
        clients.push((client.run(move || both(to)), Some(source)));
        clients.push((node.machine.run(move || both(to)), None));
    }
    for (address, source) in [
        (IpAddr::V4(node.address), IpAddr::V4(OUTSIDE)),
        (FLOATING.into(), OUTSIDE.into()),
        (underlay_ipv6(node.address).into(), underlay_ipv6(OUTSIDE).into()),
    ] {
        let to = SocketAddr::new(address, PUBLISHED);
        clients.push((lab.outside.run(move || both(to)), Some(source)));
    }
    for address in [node.address, Ipv4Addr::LOCALHOST] {
        clients.push((node.machine.run(move || both((address, PUBLISHED).into())), None));
    }
    let demand = node.datapath.connection_demand();
    node.machine.run(move || async move { demand.wait_for_held().await });
    let count = 2 * clients.len() as u32;
    let mut total = Flow::default();
    eventually("all connections wait", || {
        total.extend(&take(node));
        total.waiting == count
    });

    lab.nodes.reverse();
    lab.publish(&with_floating(sleeper(1, false, &[&server])));
    lab.nodes.reverse();
    for ((stream, socket), source) in &clients {
        let text = response(stream).unwrap_or_else(|error| panic!("{stream:?}: {error}"));
        assert!(source.is_none_or(|source| text == format!("r21 {source}")), "{text}");
        for _ in 0..2 {
            socket
                .recv(&mut [0; 64])
                .unwrap_or_else(|error| panic!("{socket:?}: {error}"));
        }
    }
    eventually("only the TCP connections are open", || {
        total.extend(&take(&lab.nodes[0]));
        (total.active, total.waiting) == (count / 2, 0)
    });
    assert_eq!(total.arrived, u64::from(count));
    assert!(take(&lab.nodes[1]).is_idle(), "only the entry node counts");
}

#[test]
fn falling_asleep_keeps_connections_and_reports_them_at_once() {
    let (mut lab, client, server) = start(1);
    lab.publish(&sleeper(1, false, &[&server]));
    assert!(take(&lab.nodes[0]).is_idle());
    let mut open = client.run(|| connect(at_vip(1)));
    response(&open).expect("the service responds");
    let flow = client.run(|| send(at_vip(1), 1));
    flow.recv(&mut [0; 64]).expect("the service responds");
    lab.publish(&sleeper(1, true, &[&server]));
    let seen = take(&lab.nodes[0]);
    assert!(seen.arrived == 2 && seen.active >= 1, "{seen:?}");
    let late = client.run(|| connect_once(at_vip(1)));
    eventually("the new connection waits", || take(&lab.nodes[0]).waiting == 1);
    open.write_all(b"?").expect("the connection is open");
    response(&open).expect("the service still responds");
    flow.send(b"?").expect("send a datagram");
    flow.recv(&mut [0; 64]).expect("the service still responds");
    lab.publish(&sleeper(1, false, &[&server]));
    response(&late).expect("the service responds");
}

#[test]
fn only_connections_through_the_service_count() {
    let (mut lab, client, server) = start(1);
    let sibling = lab.nodes[0].replica(22);
    let stranger = lab.nodes[0].replica_on(31, "other", &["other_default"]);
    lab.publish(&sleeper(1, false, &[&server, &sibling]));
    let node = &lab.nodes[0];
    take(node);
    let direct = SocketAddr::from((server.address, 80));
    let mut uncounted = vec![
        client.run(move || connect(direct)),
        node.machine.run(move || connect(direct)),
    ];
    uncounted.extend((0..8).map(|_| server.run(|| connect(at_vip(1)))));
    for stream in &uncounted {
        response(stream).expect("the replica responds");
    }
    assert!(stranger.run(|| request_tcp(at_vip(1))).is_err());
    assert_eq!(take(node), Flow::default());

    let published = SocketAddr::from((node.address, PUBLISHED));
    for _ in 0..3 {
        // A reset leaves no conntrack entry.
        let stream = lab.outside.run(move || connect(published));
        response(&stream).expect("the service responds");
        Socket::from(stream)
            .set_linger(Some(Duration::ZERO))
            .expect("set the option");
    }
    let to = SocketAddr::from((mapped_ipv6(vip(1)), 80));
    client.run(move || request_udp(to)).expect("the service responds");
    assert_eq!(take(node).arrived, 4);
    eventually("nothing is in use", || take(node).is_idle());

    let silent = client.run(|| connect(at_vip(1)));
    response(&silent).expect("the service responds");
    eventually("the silent connection counts", || take(node).active == 1);
    lab.nodes[0].network.replicas.remove(&client.id);
    lab.apply();
    eventually("its client is gone", || take(&lab.nodes[0]).is_idle());
    lab.nodes[0].plan_replica(
        gantry_model::ReplicaId(12),
        "shop",
        &[crate::lab::NETWORK],
        client.address,
    );
    lab.publish(&sleeper(1, true, &[&server, &sibling]));
    assert!(take(&lab.nodes[0]).is_idle(), "the address has a new owner");
}

#[test]
fn refused_clients_wake_nothing() {
    let mut lab = Lab::start(1);
    let stranger = lab.nodes[0].replica_on(31, "other", &["other_default"]);
    for command in [
        "add table inet host".to_string(),
        "add chain inet host in { type filter hook input priority 0 ; }".to_string(),
        format!("add rule inet host in ip saddr {OUTSIDE} tcp dport {PUBLISHED} drop"),
    ] {
        lab.nodes[0].machine.command(&format!("nft {command}"));
    }
    lab.nodes[0].restart();
    lab.publish(&sleeper(1, true, &[]));
    let node = &lab.nodes[0];
    lab.outside.ip(&format!("route add {} via {}", vip(1), node.address));
    let published = SocketAddr::from((node.address, PUBLISHED));
    for stream in [
        stranger.run(|| connect(at_vip(1))),
        lab.outside.run(|| connect(at_vip(1))),
        lab.outside.run(move || connect(published)),
    ] {
        let result = response(&stream);
        assert_eq!(
            result,
            Err(ErrorKind::ConnectionRefused),
            "{stream:?}, {:?}",
            take(node)
        );
    }
    assert_eq!(take(node), Flow::default());
}

/// The kernel assigns the process ID to one socket after another, and closing one can remove the queue of the next.
#[test]
fn the_queue_has_a_port_id_that_no_closed_socket_had() {
    let mut lab = Lab::start(1);
    lab.publish(&sleeper(1, true, &[]));
    let queues = lab.nodes[0].machine.command("cat /proc/net/netfilter/nfnetlink_queue");
    let port = queues.split_whitespace().nth(1).expect("a queue is bound");
    let port: u32 = port.parse().expect("the second column is the port ID");
    let is_assigned_by_kernel = port <= 1 << 22 || port.cast_signed() < 0;
    assert!(!is_assigned_by_kernel, "{queues}");
}

#[test]
fn a_flood_is_bounded_and_another_service_still_wakes() {
    let (mut lab, client, server) = start(1);
    lab.publish(&sleeper(1, true, &[]));
    lab.publish(&sleeper(2, true, &[]));
    let node = &lab.nodes[0];
    let published = SocketAddr::from((node.address, PUBLISHED));
    lab.outside.run(move || async move {
        for _ in 0..20_000 {
            connect(published).await;
        }
    });
    let other = client.run(|| connect_once(at_vip(2)));
    let mut flood = Flow::default();
    eventually("the queue is full", || {
        flood.extend(&take(node));
        flood.waiting == 100
    });
    assert!(flood.arrived < 20_000, "the kernel limits the rate: {flood:?}");
    eventually("the other connection waits", || take_of(node, 2).waiting == 1);
    lab.publish(&sleeper(2, false, &[&server]));
    response(&other).expect("the other service responds");
    assert_eq!(take(&lab.nodes[0]).waiting, 100);
}

#[test]
fn a_connection_is_refused_after_the_timeout() {
    let (mut lab, client, _server) = start(1);
    let mut frontend = sleeper(1, false, &[]);
    frontend.demand.as_mut().expect("it has a policy").queue_timeout = DurationMs(200);
    lab.publish(&frontend);
    let stream = client.run(|| connect(at_vip(1)));
    assert_eq!(response(&stream), Err(ErrorKind::ConnectionRefused));
    let flow = take(&lab.nodes[0]);
    assert_eq!((flow.arrived, flow.waiting), (1, 0));
}

#[test]
fn connections_outlast_a_restart_of_the_agent() {
    let (mut lab, client, server) = start(1);
    lab.publish(&sleeper(1, true, &[]));
    let published = SocketAddr::from((lab.nodes[0].address, PUBLISHED));
    let mut streams = vec![client.run(|| connect(at_vip(1)))];
    eventually("the connection waits", || take(&lab.nodes[0]).waiting == 1);
    lab.nodes[0].restart();
    eventually("the queue has disappeared with the agent", || {
        !lab.nodes[0].machine.command("nft list tables").contains("gantry_hold")
    });
    streams.push(lab.outside.run(move || connect(published)));
    streams.push(lab.nodes[0].machine.run(|| connect(at_vip(1))));
    lab.apply();
    eventually("the retransmissions wait", || take(&lab.nodes[0]).waiting == 3);
    lab.publish(&sleeper(1, false, &[&server]));
    for stream in &streams {
        response(stream).expect("the service responds");
    }
    // The sets that packets fill are no drift.
    let node = &lab.nodes[0];
    let header = || {
        node.machine
            .command("nft -a list table ip gantry")
            .lines()
            .next()
            .map(str::to_string)
    };
    let before = header();
    node.machine.command("nft add table ip foreign");
    let datapath = Arc::clone(&node.datapath);
    let plan = node.plan();
    let repair = move || async move { datapath.repair(&plan, gantry_datapath::Drift::ALL).await };
    node.machine.run(repair).expect("the check succeeds");
    assert_eq!(header(), before);
    node.teardown();
    assert!(!node.machine.command("nft list tables").contains("gantry"));
}
