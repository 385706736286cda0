//! Tests what clients see of a new primary, a lost replica and a silent node. Needs root.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;

use gantry_model::ReplicaId;
use gantry_model::assignment::{FrontendAssignment, LostReplica, ReplicaHost};
use gantry_model::net::Ipv4Net;
use gantry_model::spec::{PortMode, Protocol};
use gantry_model::stable_address::{StableAddress, StableReplica};
use gantry_netplan::mapped_ipv6;
use socket2::{Domain, Socket, Type};

use crate::demand::connect_ipv6_tunnels;
use crate::lab::{EXCHANGE_TIMEOUT, Lab, NETWORK, Node, Replica, eventually, port, service, underlay_ipv6, vip};

const PUBLISHED: u16 = 8080;
/// The state of an established socket in `/proc/net/tcp6`.
const ESTABLISHED: &str = "01";
/// The end of a server's address there.
const PORT_80: &str = ":0050";

fn slot_address(id: ReplicaId) -> Ipv4Addr {
    Ipv4Addr::new(10, 192, 9, id.0 as u8)
}

fn host(replica: &Replica) -> ReplicaHost {
    ReplicaHost {
        replica: replica.id,
        address: replica.address,
        slot: replica.endpoint().slot,
        hostname: None,
    }
}

/// Attaches a replica whose interface has the address of its slot.
fn stable_replica(node: &mut Node, id: u64) -> Replica {
    let id = ReplicaId(id);
    let address = node.network.subnet.address(id.0).expect("the subnet is large enough");
    node.plan_replica(id, "shop", &[NETWORK], address);
    let planned = node.network.replicas.get_mut(&id).expect("it is planned");
    planned.stable_addresses = vec![StableAddress {
        address: slot_address(id),
        subnet: None,
        ipv6: None,
    }];
    node.apply();
    Replica::serve(node, id, address, node.attach(id, address))
}

/// Returns a dual-stack, stateful service with a published port.
fn db(endpoints: &[&Replica], others: &[&Replica]) -> FrontendAssignment {
    let mut db = service(1, "db", endpoints);
    db.networks.values_mut().for_each(|network| network.ipv6 = true);
    db.ports = vec![port(PUBLISHED, Protocol::Tcp, PortMode::Ingress)];
    db.node_access.loopback_ports = [PUBLISHED].into();
    db.hosts = others.iter().copied().map(host).collect();
    for replica in endpoints.iter().chain(others) {
        db.members.entry(NETWORK.to_string()).or_default().push(replica.address);
        db.stable_replicas.push(StableReplica {
            address: replica.address,
            slot_address: Some(slot_address(replica.id)),
            is_held: false,
        });
    }
    db
}

fn with_roles(mut db: FrontendAssignment) -> FrontendAssignment {
    db.roles = Some(Box::default());
    db
}

/// Starts a connection without waiting for it.
async fn connect(to: SocketAddr) -> TcpStream {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM.nonblocking(), None).expect("open a socket");
    let _ = socket.connect(&to.into());
    socket.into()
}

/// Only reads, and returns the name of the replica that has responded.
fn read(mut stream: &TcpStream) -> Result<String, ErrorKind> {
    stream.set_nonblocking(false).expect("make the socket block");
    stream.set_read_timeout(Some(EXCHANGE_TIMEOUT)).expect("set a timeout");
    let mut buffer = [0; 64];
    let length = stream.read(&mut buffer).map_err(|error| error.kind())?;
    let text = String::from_utf8_lossy(&buffer[..length]);
    Ok(text.split(' ').next().unwrap_or_default().to_string())
}

#[track_caller]
fn assert_all_read(streams: &[TcpStream], expected: &Result<String, ErrorKind>) {
    for (index, stream) in streams.iter().enumerate() {
        assert_eq!(&read(stream), expected, "connection {index}: {stream:?}");
    }
}

/// Connects each replica to an address in both families.
fn connect_replicas(clients: &[&Replica], address: Ipv4Addr) -> Vec<TcpStream> {
    let mut streams = Vec::new();
    for client in clients {
        for address in [IpAddr::V4(address), mapped_ipv6(address).into()] {
            streams.push(client.run(move || connect((address, 80).into())));
        }
    }
    streams
}

/// Connects to the service through a node, from that node itself and from outside.
fn connect_through(lab: &Lab, node: &Node) -> Vec<TcpStream> {
    let published = [IpAddr::V4(node.address), underlay_ipv6(node.address).into()];
    let published = published.map(|address| SocketAddr::new(address, PUBLISHED));
    let own: [SocketAddr; 4] = [
        (vip(1), 80).into(),
        (mapped_ipv6(vip(1)), 80).into(),
        (Ipv4Addr::LOCALHOST, PUBLISHED).into(),
        published[0],
    ];
    let mut streams = Vec::from(own.map(|to| node.machine.run(move || connect(to))));
    streams.extend(published.map(|to| lab.outside.run(move || connect(to))));
    streams
}

fn open_connections(server: &Replica) -> usize {
    let table = server.run(|| async { std::fs::read_to_string("/proc/thread-self/net/tcp6") });
    let table = table.expect("the kernel lists the sockets");
    let sockets = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    sockets
        .filter(|fields| fields[1].ends_with(PORT_80) && fields[3] == ESTABLISHED)
        .count()
}

fn wait_for_silent_peers(node: &Node) -> BTreeSet<Ipv4Net> {
    let datapath = Arc::clone(&node.datapath);
    let known = node.network.silent_peers.clone();
    let changed =
        move || async move { tokio::time::timeout(EXCHANGE_TIMEOUT, datapath.wait_for_silent_peers(&known)).await };
    node.machine.run(changed).expect("the silent nodes change")
}

#[test]
fn a_switchover_holds_new_connections_and_resets_the_old_ones_at_both_ends() {
    let mut lab = Lab::start(2);
    lab.enable_ipv6();
    let remote = lab.nodes[0].replica(11);
    let new = stable_replica(&mut lab.nodes[0], 12);
    let local = lab.nodes[1].replica(21);
    let old = stable_replica(&mut lab.nodes[1], 22);
    lab.publish(&with_roles(db(&[&old], &[&new])));
    connect_ipv6_tunnels(&lab);
    let clients = [&remote, &local, &new, &old];
    let connect_all = |lab: &Lab| {
        let mut streams = connect_replicas(&clients, vip(1));
        streams.extend(lab.nodes.iter().flat_map(|node| connect_through(lab, node)));
        streams
    };
    let pooled = connect_all(&lab);
    let replication = connect_replicas(&[&new, &local], slot_address(old.id));
    assert_all_read(&pooled, &Ok(old.name.clone()));
    assert_all_read(&replication, &Ok(old.name.clone()));

    lab.publish(&with_roles(db(&[], &[&new, &old])));
    let waiting = connect_all(&lab);
    for node in &lab.nodes {
        let demand = node.datapath.connection_demand();
        let flows = node.machine.run(move || async move { demand.take().await });
        assert!(flows.is_empty(), "they are no demand: {flows:?}");
    }

    lab.publish(&with_roles(db(&[&new], &[&old])));
    assert_all_read(&waiting, &Ok(new.name.clone()));
    assert_all_read(&pooled, &Err(ErrorKind::ConnectionReset));
    eventually("only the connections to the slot are left", || {
        open_connections(&old) == replication.len()
    });
    for mut stream in replication.iter().chain(&waiting) {
        stream.write_all(b"?").expect("the connection is open");
    }
    assert_all_read(&replication, &Ok(old.name.clone()));
    assert_all_read(&waiting, &Ok(new.name.clone()));
}

#[test]
fn all_connections_to_a_replaced_replica_on_a_lost_node_are_reset() {
    let mut lab = Lab::start(2);
    lab.enable_ipv6();
    let plain = lab.nodes[0].replica(11);
    let stable = stable_replica(&mut lab.nodes[0], 12);
    let server = stable_replica(&mut lab.nodes[1], 22);
    lab.publish(&db(&[&server], &[]));
    connect_ipv6_tunnels(&lab);
    let mut streams = connect_through(&lab, &lab.nodes[0]);
    for address in [vip(1), slot_address(server.id), server.address] {
        streams.extend(connect_replicas(&[&plain, &stable], address));
    }
    assert_all_read(&streams, &Ok(server.name.clone()));

    lab.nodes[1].machine.ip("link set eth0 down");
    let mut lost = db(&[], &[&server]);
    let is_replaced = true;
    lost.lost = lost
        .hosts
        .drain(..)
        .map(|host| LostReplica { host, is_replaced })
        .collect();
    lab.nodes[0].network.add_service(lost);
    lab.nodes[0].apply();
    assert_all_read(&streams, &Err(ErrorKind::ConnectionReset));
}

#[test]
fn pending_connections_leave_a_silent_node_until_it_answers_again() {
    let mut lab = Lab::start(2);
    let client = lab.nodes[0].replica(11);
    let near = stable_replica(&mut lab.nodes[0], 12);
    let far = stable_replica(&mut lab.nodes[1], 22);
    lab.publish(&db(&[&near, &far], &[]));
    let cut =
        "nft add table inet cut ; add chain inet cut pre { type filter hook prerouting priority -500 ; policy drop ; }";
    lab.nodes[1].machine.command(cut);
    // One in a billion runs sends none of them to the other node.
    let pending: Vec<TcpStream> = (0..30).map(|_| client.run(|| connect((vip(1), 80).into()))).collect();

    let silent = wait_for_silent_peers(&lab.nodes[0]);
    assert_eq!(silent, [lab.nodes[1].network.subnet].into());
    lab.nodes[0].network.silent_peers = silent;
    lab.nodes[0].apply();
    assert_all_read(&pending, &Ok(near.name.clone()));

    lab.nodes[1].machine.command("nft delete table inet cut");
    assert!(wait_for_silent_peers(&lab.nodes[0]).is_empty());
}
