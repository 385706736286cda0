//! Tests the addresses of gateways and floating addresses against the real kernel. Needs root.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;

use gantry_model::assignment::{Endpoint, FrontendAssignment};
use gantry_model::floating_pool::FloatingAddress;
use gantry_model::object::Slot;
use gantry_model::spec::{PortMapping, PortSpec, Protocol};
use gantry_model::{NodeId, ReplicaId};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;

use crate::lab::{
    Lab, OUTSIDE, eventually, request_tcp, request_udp, serve_tcp, serve_udp, service, underlay_address, vip,
};

const FLOATING: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);
const PORT: u16 = 22;
const TARGET: u16 = 61_000;

/// Lets the first `count` nodes serve a gateway, beside a host program on its port. Each responds with its number.
fn start_gateway(lab: &mut Lab, count: u8) -> FrontendAssignment {
    let mut gateway = service(1, "edge", &[]);
    gateway.has_selector = true;
    gateway.node_access.is_gateway = true;
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let mapping = PortMapping {
            name: None,
            protocol,
            port: PORT,
            target: TARGET,
            target_name: None,
        };
        gateway.ports.push(PortSpec {
            host_ip: Some(FLOATING.into()),
            ..mapping.published(PORT)
        });
        gateway.vip_ports.push(mapping);
    }
    for node in &mut lab.nodes {
        let is_ingress = |id: NodeId| id.0 <= u64::from(count);
        node.network.host.runs_ingress = is_ingress(node.id);
        for id in (1..=count).map(|number| NodeId(number.into())) {
            if let Some(peer) = node.network.peers.get_mut(&id) {
                peer.runs_ingress = true;
            }
        }
        if !is_ingress(node.id) {
            continue;
        }
        let address = node.network.gateway;
        let name = { node.id.0 }.to_string();
        gateway.endpoints.push(Endpoint {
            replica: ReplicaId(node.id.0),
            node: node.id,
            address,
            slot: Slot::Index(0),
            earlier_ports: None,
        });
        node.machine.run(move || async move {
            let tcp = TcpListener::bind((address, TARGET)).await.expect("the port is free");
            let udp = UdpSocket::bind((address, TARGET)).await.expect("the port is free");
            let host = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))
                .await
                .expect("the port is free");
            tokio::spawn(
                async move { tokio::join!(serve_tcp(tcp, &name), serve_udp(udp, &name), serve_tcp(host, "host")) },
            );
        });
    }
    gateway
}

fn floating(candidates: &[u64]) -> Option<Arc<FloatingAddress>> {
    Some(Arc::new(FloatingAddress {
        address: FLOATING,
        candidates: candidates.iter().copied().map(NodeId).collect(),
        key: "key".to_string(),
    }))
}

/// Starts the announcer of each node, and returns whether it holds the address.
fn announce(lab: &Lab) -> Vec<watch::Receiver<bool>> {
    let mut holders = Vec::new();
    for node in &lab.nodes {
        let (sender, receiver) = watch::channel(false);
        let announcer = node.datapath.floating_announcer();
        let id = node.id;
        let report = move |held: Vec<Ipv4Addr>| {
            sender.send_replace(held == [FLOATING]);
        };
        node.machine.spawn(move || announcer.run(id, || true, report));
        holders.push(receiver);
    }
    holders
}

#[test]
fn a_gateway_answers_every_node_and_replica_and_sees_their_addresses() {
    let mut lab = Lab::start(2);
    let mut gateway = start_gateway(&mut lab, 1);
    gateway.floating = floating(&[2]);
    lab.publish(&gateway);
    let to = SocketAddr::from((vip(1), PORT));
    let ask = move || async move { [request_tcp(to).await.expect("TCP"), request_udp(to).await.expect("UDP")] };
    let from = |client: Ipv4Addr| [(); 2].map(|()| ("1".to_string(), IpAddr::V4(client)));
    for (id, node) in (10..).zip(&mut lab.nodes) {
        let client = node.replica_on(id, "other", &["other_default"]);
        assert_eq!(client.run(ask), from(client.address));
        assert_eq!(node.machine.run(ask), from(node.network.gateway));
    }

    // The holder does not run the ingress.
    lab.connect_tunnels();
    let holders = announce(&lab);
    eventually("the candidate holds the address", || *holders[1].borrow());
    let outside = |address: Ipv4Addr, port: u16| lab.outside.run(move || request_tcp((address, port).into())).ok();
    assert_eq!(outside(FLOATING, PORT), Some(("1".to_string(), OUTSIDE.into())));
    assert_eq!(outside(FLOATING, PORT + 1), None);
    assert_eq!(
        outside(underlay_address(1), PORT),
        Some(("host".to_string(), OUTSIDE.into()))
    );
    let own = lab.nodes[0].network.gateway;
    lab.outside.ip(&format!("route add {own} via {}", underlay_address(1)));
    assert_eq!(outside(own, TARGET), None);

    // Without listeners, nothing answers.
    gateway.vip_ports.clear();
    gateway.ports.clear();
    lab.publish(&gateway);
    for node in &lab.nodes {
        assert!(node.machine.run(move || request_tcp(to)).is_err());
    }
}

#[test]
fn a_floating_address_moves_and_its_connections_stay() {
    let mut lab = Lab::start(2);
    let mut gateway = start_gateway(&mut lab, 2);
    gateway.floating = floating(&[1]);
    lab.publish(&gateway);
    let holders = announce(&lab);
    eventually("the first node holds the address", || *holders[0].borrow());
    let to = SocketAddr::from((FLOATING, PORT));
    let mut stream = lab
        .outside
        .run(move || async move { TcpStream::connect(to) })
        .expect("the gateway accepts");
    let expected = format!("1 {OUTSIDE}");
    let mut response = vec![0; expected.len()];
    stream.read_exact(&mut response).expect("the gateway greets");

    gateway.floating = floating(&[2]);
    lab.publish(&gateway);
    eventually("only the second node holds the address", || {
        !*holders[0].borrow() && *holders[1].borrow()
    });
    eventually("new connections reach it", || {
        lab.outside
            .run(move || request_tcp(to))
            .is_ok_and(|(name, _)| name == "2")
    });
    eventually("it knows its predecessor", || {
        lab.nodes[1]
            .machine
            .command("nft list tables")
            .contains("gantry_floating")
    });
    stream.write_all(b"?").expect("the connection is open");
    stream.read_exact(&mut response).expect("the first node responds");
    assert_eq!(response, expected.as_bytes());
}
