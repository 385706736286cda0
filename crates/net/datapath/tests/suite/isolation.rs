//! Tests isolation against the real kernel: networks, internal networks, policies and spoofed addresses. Needs root.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;

use gantry_datapath::{LocalConfig, LocalNetwork, LocalPort};
use gantry_model::assignment::FrontendAssignment;
use gantry_model::container::AttachedContainer;
use gantry_model::object::ServiceNetwork;
use gantry_model::spec::{PolicyPeer, PolicyRule, PortMode, Protocol};
use gantry_model::{Name, ReplicaId, ServiceId};

use crate::lab::{
    Lab, OUTSIDE, REJECT_TIMEOUT, RESPONSE_TIMEOUT, Replica, port, request_tcp, request_udp, service, timed,
    underlay_address, vip,
};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, sendto, socket};
use tokio::net::UdpSocket;

fn at(address: Ipv4Addr, port: u16) -> SocketAddr {
    SocketAddr::from((address, port))
}

/// Builds a service in `namespace` whose replicas are on all of the networks. Its VIPs are `vip(id)`, `vip(id + 1)` and
/// so on.
fn service_on(id: u64, namespace: &str, name: &str, networks: &[&str], replicas: &[&Replica]) -> FrontendAssignment {
    let mut frontend = service(id, name, replicas);
    frontend.namespace = Name::new(namespace).expect("valid name");
    let mut addresses: Vec<Ipv4Addr> = replicas.iter().map(|replica| replica.address).collect();
    addresses.sort_unstable();
    let attached = |(index, network): (usize, &&str)| {
        let vip = Some(vip(id + index as u64));
        let names = vec![name.to_string()];
        (
            network.to_string(),
            ServiceNetwork {
                vip,
                names,
                ..ServiceNetwork::default()
            },
        )
    };
    frontend.networks = networks.iter().enumerate().map(attached).collect();
    frontend.members = networks
        .iter()
        .map(|network| (network.to_string(), addresses.clone()))
        .collect();
    frontend
}

/// A service and its replicas, one on each node.
struct TestService {
    networks: &'static [&'static str],
    service: FrontendAssignment,
    replicas: [Replica; 2],
}

fn sides(lab: &mut Lab, layout: &[(&'static str, &'static [&'static str])]) -> Vec<TestService> {
    let mut sides = Vec::new();
    for (index, (namespace, networks)) in layout.iter().enumerate() {
        let id = 10 * (index as u64 + 1);
        let replicas = [0, 1].map(|node| lab.nodes[node].replica_on(id + node as u64, namespace, networks));
        let both: Vec<&Replica> = replicas.iter().collect();
        let service = service_on(id, namespace, &format!("s{id}"), networks, &both);
        sides.push(TestService {
            networks,
            service,
            replicas,
        });
    }
    for side in &sides {
        for node in &mut lab.nodes {
            node.network.add_service(side.service.clone());
        }
    }
    lab.apply();
    sides
}

/// Returns whether the client can connect. Asserts that a failure is an immediate rejection.
pub fn reaches(client: &Replica, to: SocketAddr) -> bool {
    let (took, answer) = client.run(move || timed(request_tcp(to)));
    match answer {
        Ok(_) => true,
        Err(error) => {
            assert_eq!(
                error.kind(),
                ErrorKind::ConnectionRefused,
                "{} to {to}: {error}",
                client.name
            );
            assert!(
                took < REJECT_TIMEOUT,
                "{} was refused by {to} after {took:?}",
                client.name
            );
            false
        }
    }
}

#[test]
fn replicas_connect_only_on_a_shared_network() {
    let mut lab = Lab::start(2);
    let layout: [(&str, &[&str]); 4] = [
        ("shop", &["shop_front"]),
        ("shop", &["shop_back", "shop_front"]),
        ("shop", &["shop_back"]),
        ("bank", &["bank_front"]),
    ];
    let sides = sides(&mut lab, &layout);
    for from in &sides {
        for to in &sides {
            let shared = from.networks.iter().any(|network| to.networks.contains(network));
            for client in &from.replicas {
                for server in &to.replicas {
                    let what = format!(
                        "{} ({:?}) to {} ({:?})",
                        client.name, from.networks, server.name, to.networks
                    );
                    assert_eq!(reaches(client, at(server.address, 80)), shared, "{what}");
                    let address = at(server.address, 80);
                    assert_eq!(client.run(move || request_udp(address)).is_ok(), shared, "UDP, {what}");
                }
                for index in 0..to.networks.len() as u64 {
                    let virtual_address = vip(to.service.id.0 + index);
                    assert_eq!(
                        reaches(client, at(virtual_address, 80)),
                        shared,
                        "{} through its VIP",
                        to.service.name
                    );
                }
            }
        }
    }
}

#[test]
fn server_node_enforces_isolation_independently() {
    let mut lab = Lab::start(2);
    let sides = sides(&mut lab, &[("shop", &["shop_front"]), ("bank", &["bank_front"])]);
    let client = &sides[0].replicas[0];
    let server = &sides[1].replicas[1];
    // Give the client's node wrong data, which lists the server as a network member.
    let mut stale_view = sides[0].service.clone();
    stale_view
        .members
        .entry("shop_front".to_string())
        .or_default()
        .push(server.address);
    let node = &mut lab.nodes[0];
    node.network.add_service(stale_view);
    node.apply();
    let to = at(server.address, 80);
    let error = client
        .run(move || request_tcp(to))
        .expect_err("the server's node drops the packet");
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
}

#[test]
fn replica_moved_to_another_network_gets_no_traffic_from_the_old_one() {
    let mut lab = Lab::start(1);
    let old = lab.nodes[0].replica_on(11, "shop", &["shop_front"]);
    let new = lab.nodes[0].replica_on(12, "shop", &["shop_back"]);
    let client = lab.nodes[0].replica_on(13, "shop", &["shop_front"]);
    let mut web = service_on(20, "shop", "web", &["shop_back", "shop_front"], &[&old, &new]);
    web.members = BTreeMap::from([
        ("shop_front".to_string(), vec![old.address]),
        ("shop_back".to_string(), vec![new.address]),
    ]);
    lab.publish(&web);
    for _ in 0..20 {
        let to = at(vip(21), 80);
        assert_eq!(
            client.run(move || request_tcp(to)).expect("the old replica responds").0,
            old.name
        );
    }
}

#[test]
fn static_vip_is_reachable_only_from_its_network() {
    let chosen = Ipv4Addr::new(172, 28, 0, 10);
    let mut lab = Lab::start(2);
    let mut sides = sides(&mut lab, &[("shop", &["shop_back"]), ("bank", &["bank_back"])]);
    let db = &mut sides[0].service;
    db.networks.get_mut("shop_back").expect("the service is attached").vip = Some(chosen);
    lab.publish(db);
    let to = at(chosen, 80);
    for (side, allowed) in [(&sides[0], true), (&sides[1], false)] {
        for client in &side.replicas {
            assert_eq!(reaches(client, to), allowed, "{} to {to}", client.name);
        }
    }
    for node in &lab.nodes {
        node.machine
            .run(move || request_tcp(to))
            .expect("the nodes can reach the VIP");
    }
    let without_endpoints = FrontendAssignment {
        endpoints: Vec::new(),
        ..sides[0].service.clone()
    };
    lab.publish(&without_endpoints);
    assert!(!reaches(&sides[0].replicas[0], to), "refused while no replica is ready");
    lab.publish(&FrontendAssignment {
        networks: Default::default(),
        ..without_endpoints
    });
    assert!(
        !lab.nodes[0].machine.ip("route show").contains("172.28"),
        "the VIP's route is removed"
    );
}

#[test]
fn attached_container_has_connectivity_across_nodes() {
    let mut lab = Lab::start(2);
    let sides = sides(&mut lab, &[("shop", &["shop_back"]), ("bank", &["bank_back"])]);
    let address = Ipv4Addr::new(10, 128, 1, 240);
    let probe = AttachedContainer {
        static_address: None,
        name: Name::new("probe").expect("valid name"),
        aliases: Vec::new(),
        network: "shop_back".to_string(),
        address,
    };
    let here = lab.nodes[0].id;
    let peer = lab.nodes[1].network.peers.get_mut(&here);
    peer.expect("the peer exists").attached = vec![probe.clone()];
    lab.nodes[0].network.add_attached(ReplicaId(90), &probe);
    lab.apply();
    let path = lab.nodes[0].attach(ReplicaId(90), address);
    let probe = Replica::serve(&lab.nodes[0], ReplicaId(90), address, path);
    for (side, allowed) in [(&sides[0], true), (&sides[1], false)] {
        for replica in &side.replicas {
            assert_eq!(reaches(&probe, at(replica.address, 80)), allowed, "to {}", replica.name);
            assert_eq!(reaches(replica, at(address, 80)), allowed, "from {}", replica.name);
        }
        assert_eq!(reaches(&probe, at(vip(side.service.id.0), 80)), allowed);
    }
}

/// A standalone container is on both the node's local network and a cluster network.
#[test]
fn a_container_is_on_two_networks_at_the_same_time() {
    let mut lab = Lab::start(2);
    let sides = sides(&mut lab, &[("shop", &["shop_back"])]);
    let id = ReplicaId(90);
    let address = Ipv4Addr::new(10, 128, 1, 240);
    let attached = AttachedContainer {
        static_address: None,
        name: Name::new("probe").expect("valid name"),
        aliases: Vec::new(),
        network: "shop_back".to_string(),
        address,
    };
    let here = lab.nodes[0].id;
    lab.nodes[0].network.add_attached(id, &attached);
    let peer = lab.nodes[1].network.peers.get_mut(&here);
    peer.expect("the peer exists").attached = vec![attached];
    lab.apply();
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let config = LocalConfig {
        link: "gantry0l".to_string(),
        table: "gantry_local".to_string(),
        run_dir: dir.path().to_path_buf(),
        pool: None,
        anchor_dir: None,
    };
    let node = &lab.nodes[0];
    let datapath = Arc::clone(&lab.nodes[0].datapath);
    let (local, local_attachment) = node.machine.run(move || async move {
        let local = Arc::new(LocalNetwork::new(config).expect("the local network opens"));
        let attached = local.attach(id, &[]).await.expect("attached");
        datapath.share_namespace(id, &attached.namespace).await.expect("shared");
        let _ = datapath
            .attach(id, address)
            .await
            .expect("attached to the cluster network");
        // Attach again, as a restarted agent does.
        let _ = datapath.attach(id, address).await.expect("attach is idempotent");
        let port = LocalPort {
            host_ip: None,
            published: 8090,
            protocol: Protocol::Tcp,
            to: attached.address,
            target: 80,
        };
        local.publish(&[port], &[]).await.expect("published");
        (local, attached)
    });
    let probe = Replica::serve(node, id, address, local_attachment.namespace.clone());
    let is_member = |expected: bool| {
        for replica in &sides[0].replicas {
            assert_eq!(
                reaches(&probe, at(replica.address, 80)),
                expected,
                "to {}",
                replica.name
            );
            assert_eq!(reaches(replica, at(address, 80)), expected, "from {}", replica.name);
        }
    };
    is_member(true);
    assert!(reaches(&probe, at(vip(sides[0].service.id.0), 80)));
    let published = at(underlay_address(1), 8090);
    let is_published = || lab.outside.run(move || request_tcp(published)).is_ok();
    assert!(
        is_published(),
        "replies leave through the link that the request arrived on"
    );
    // The same applies to a replica that connects through a published port.
    assert!(reaches(&sides[0].replicas[0], published));

    let datapath = Arc::clone(&lab.nodes[0].datapath);
    node.machine
        .run(move || async move { datapath.disconnect(id).await })
        .expect("disconnected from the cluster network");
    assert!(is_published());
    assert!(!reaches(&probe, at(sides[0].replicas[0].address, 80)));
    let datapath = Arc::clone(&lab.nodes[0].datapath);
    node.machine.run(move || async move {
        datapath
            .share_namespace(id, &local_attachment.namespace)
            .await
            .expect("shared");
        let _ = datapath.attach(id, address).await.expect("reattached");
        local.disconnect(id).await.expect("disconnected from the local network");
    });
    is_member(true);
    assert!(!is_published());
}

#[test]
fn published_ports_are_open_to_replicas_of_all_networks() {
    let mut lab = Lab::start(2);
    let mut sides = sides(&mut lab, &[("shop", &["shop_front"]), ("bank", &["bank_front"])]);
    let bank = &mut sides[1];
    let there = [(0, 8080), (1, 8081)].map(|(node, published)| {
        let mut frontend = bank.service.clone();
        frontend.id = ServiceId(u64::from(published));
        frontend.networks.clear();
        frontend.ports = vec![port(published, Protocol::Tcp, PortMode::Ingress)];
        frontend
            .endpoints
            .retain(|endpoint| endpoint.replica == bank.replicas[node].id);
        (frontend, published)
    });
    for (frontend, _) in &there {
        lab.publish(frontend);
    }
    for client in &sides[0].replicas {
        for number in [1, 2] {
            for (frontend, published) in &there {
                let what = format!("{} to port {published} of node {number}", client.name);
                let to = at(underlay_address(number), *published);
                let answer = client.run(move || request_tcp(to)).expect(&what);
                assert_eq!(
                    frontend.endpoints[0].replica.0,
                    answer.0[1..].parse::<u64>().expect("a number"),
                    "{what}"
                );
            }
        }
    }
}

#[test]
fn internal_network_has_no_egress() {
    let mut lab = Lab::start(2);
    let mut sides = sides(
        &mut lab,
        &[("shop", &["shop_back"]), ("shop", &["shop_back", "shop_front"])],
    );
    for side in &mut sides {
        let attached = side
            .service
            .networks
            .get_mut("shop_back")
            .expect("the service is attached");
        attached.internal = true;
        side.service.ports = vec![port(8000 + side.service.id.0 as u16, Protocol::Tcp, PortMode::Ingress)];
        lab.publish(&side.service);
    }
    let listener = lab
        .outside
        .run(|| async { tokio::net::TcpListener::bind((OUTSIDE, 9000)).await });
    let listener = listener.expect("the port is free");
    lab.outside.spawn(|| async move {
        loop {
            let Ok((mut stream, _)) = listener.accept().await else {
                continue;
            };
            let _ = tokio::io::AsyncWriteExt::write_all(&mut stream, b"out 192.0.2.1").await;
        }
    });
    let own = lab.nodes[0]
        .machine
        .run(|| async { tokio::net::TcpListener::bind("0.0.0.0:9001").await });
    let own = own.expect("bind a service on the node");
    let [confined, open] = [&sides[0].replicas[0], &sides[1].replicas[0]];
    assert!(
        reaches(open, at(OUTSIDE, 9000)),
        "the replica's other network has egress"
    );
    assert!(!reaches(confined, at(OUTSIDE, 9000)));
    let to_node = at(underlay_address(1), 9001);
    let connects =
        |client: &Replica| client.run(move || async move { tokio::net::TcpStream::connect(to_node).await.is_ok() });
    assert!(
        connects(open) && !connects(confined),
        "the node's services count as external"
    );
    assert!(
        reaches(confined, at(sides[1].replicas[1].address, 80)),
        "the internal network itself is reachable"
    );
    // The service's published port is reachable on both nodes.
    for number in [1, 2] {
        let to = at(underlay_address(number), 8010);
        let answer = lab.outside.run(move || request_tcp(to)).expect("ingress is allowed");
        assert!(sides[0].replicas.iter().any(|replica| replica.name == answer.0));
    }
    drop(own);
}

#[test]
fn replica_cannot_spoof_its_source_address() {
    let mut lab = Lab::start(1);
    let sender = lab.nodes[0].replica(11);
    let forged = lab.nodes[0].replica(12);
    let target = lab.nodes[0].replica(13);
    let listener = target
        .run(|| async { std::net::UdpSocket::bind("0.0.0.0:81") })
        .expect("the port is free");
    listener.set_nonblocking(true).expect("set non-blocking mode");
    let to = at(target.address, 81);
    let outside = Ipv4Addr::new(192, 0, 2, 7);
    let own = sender.address;
    let sent = [forged.address, lab.nodes[0].network.gateway, outside, own];
    sender.run(move || async move {
        for address in sent {
            // Root in the namespace can assign any address.
            if address != own {
                let added = std::process::Command::new("ip")
                    .args(["addr", "add", &format!("{address}/32"), "dev", "eth0"])
                    .status();
                assert!(added.expect("ip runs").success());
            }
            let socket = UdpSocket::bind((address, 0)).await.expect("bind the address");
            socket.send_to(b"?", to).await.expect("send the packet");
        }
    });
    // The legitimate packet was sent last.
    let from = target.run(move || async move {
        let socket = UdpSocket::from_std(listener).expect("register the socket");
        let mut buffer = [0; 4];
        let received = tokio::time::timeout(RESPONSE_TIMEOUT, socket.recv_from(&mut buffer)).await;
        received
            .expect("the legitimate packet arrives")
            .expect("receive a packet")
            .1
    });
    assert_eq!(from.ip(), IpAddr::V4(own));
}

/// One's complement of the one's complement sum (RFC 1071).
fn checksum(parts: &[&[u8]]) -> [u8; 2] {
    let words = parts.iter().flat_map(|part| part.chunks(2));
    let sum: u32 = words
        .map(|word| u32::from(word[0]) << 8 | u32::from(word.get(1).copied().unwrap_or(0)))
        .sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    let folded = (folded & 0xffff) + (folded >> 16);
    (!(folded as u16)).to_be_bytes()
}

fn hardware_address(address: Ipv4Addr) -> Vec<u8> {
    [&[0x02, 0x42][..], &address.octets()].concat()
}

fn frame(from: Ipv4Addr, to: &[u8; 6], kind: [u8; 2], payload: &[u8]) -> Vec<u8> {
    [to, hardware_address(from).as_slice(), &kind, payload].concat()
}

/// Builds a gratuitous ARP reply that maps `claimed` to the MAC address of `from` (RFC 826).
fn gratuitous_arp(from: Ipv4Addr, claimed: Ipv4Addr) -> Vec<u8> {
    let own = hardware_address(from);
    let fixed = [0, 1, 8, 0, 6, 4, 0, 2];
    let claimed = claimed.octets();
    let all = [0xff; 6];
    let answer = [&fixed[..], &own, &claimed, &all, &claimed].concat();
    frame(from, &all, [0x08, 0x06], &answer)
}

/// Builds a broadcast DHCP offer with `from` as the gateway (RFC 2131).
fn dhcp_offer(from: Ipv4Addr) -> Vec<u8> {
    let mut offer = vec![0; 236];
    offer[..4].copy_from_slice(&[2, 1, 6, 0]);
    offer[16..20].copy_from_slice(&[10, 66, 0, 2]);
    offer.extend_from_slice(&[99, 130, 83, 99, 53, 1, 2, 3, 4]);
    offer.extend_from_slice(&from.octets());
    offer.push(255);
    let length = (offer.len() as u16 + 8).to_be_bytes();
    let udp = [&[0, 67, 0, 68][..], &length, &[0, 0], &offer].concat();
    let length = (udp.len() as u16 + 20).to_be_bytes();
    let mut header = [
        &[0x45, 0][..],
        &length,
        &[0, 0, 0, 0, 64, 17, 0, 0],
        &from.octets(),
        &[255; 4],
    ]
    .concat();
    let sum = checksum(&[&header]);
    header[10..12].copy_from_slice(&sum);
    frame(from, &[0xff; 6], [0x08, 0x00], &[header, udp].concat())
}

/// Builds a router advertisement from `from` for a rogue prefix (RFC 4861, 4.2).
fn router_advertisement(from: Ipv4Addr) -> Vec<u8> {
    let source = [&[0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0][..], &from.octets()].concat();
    let all_nodes = [0xff, 0x02, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
    let mut advertisement = vec![134, 0, 0, 0, 64, 0, 0x07, 0x08, 0, 0, 0, 0, 0, 0, 0, 0];
    let lifetimes = [0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    advertisement.extend_from_slice(&[3, 4, 64, 0xc0]);
    advertisement.extend_from_slice(&lifetimes);
    advertisement.extend_from_slice(&[0xfd, 0x66, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    let length = (advertisement.len() as u16).to_be_bytes();
    let sum = checksum(&[&source, &all_nodes, &length, &[0, 58], &advertisement]);
    advertisement[2..4].copy_from_slice(&sum);
    let header = [&[0x60, 0, 0, 0][..], &length, &[58, 255], &source, &all_nodes].concat();
    frame(
        from,
        &[0x33, 0x33, 0, 0, 0, 1],
        [0x86, 0xdd],
        &[header, advertisement].concat(),
    )
}

/// Sends raw frames, as root in the namespace can.
fn send(from: &Replica, frames: Vec<Vec<u8>>) {
    from.run(move || async move {
        let link = nix::ifaddrs::getifaddrs()
            .expect("addresses can be listed")
            .filter(|interface| interface.interface_name == "eth0")
            .find_map(|interface| interface.address?.as_link_addr().copied())
            .expect("the replica has a link");
        let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::empty(), None).expect("open a raw socket");
        for frame in frames {
            let sent = sendto(socket.as_raw_fd(), &frame, &link, MsgFlags::empty());
            assert_eq!(sent.expect("send the frame"), frame.len());
        }
    });
}

#[test]
fn spoofed_frames_do_not_affect_the_node_or_other_replicas() {
    let mut lab = Lab::start(2);
    lab.enable_ipv6();
    let attacker = lab.nodes[0].replica(11);
    let client = lab.nodes[0].replica(12);
    let victim = lab.nodes[0].replica(13);
    let other = lab.nodes[1].replica(21);
    lab.publish(&service(1, "web", &[&victim]));
    let gateway = lab.nodes[0].network.gateway;
    let node = &lab.nodes[0].machine;
    let seen = || {
        let inside = client.run(|| async {
            let command = |line: &str| std::process::Command::new("ip").args(line.split(' ')).output();
            ["route show", "-6 route show", "addr show scope global"].map(|line| command(line).expect("ip runs").stdout)
        });
        let on_node = [
            "route show",
            "-6 route show",
            "addr show scope global",
            "neigh show nud permanent",
        ];
        (inside, on_node.map(|line| node.ip(line)))
    };
    let before = seen();
    let from = attacker.address;
    let mut frames: Vec<Vec<u8>> = [
        victim.address,
        client.address,
        other.address,
        gateway,
        vip(1),
        underlay_address(1),
    ]
    .map(|claimed| gratuitous_arp(from, claimed))
    .to_vec();
    frames.extend([dhcp_offer(from), router_advertisement(from)]);
    send(&attacker, frames);
    // This connection arrives after the spoofed frames, so they have been processed.
    assert!(reaches(&attacker, at(victim.address, 80)));
    for to in [victim.address, other.address, vip(1)] {
        let answer = client
            .run(move || request_tcp(at(to, 80)))
            .expect("the replica still responds");
        let expected = if to == other.address { &other.name } else { &victim.name };
        assert_eq!(&answer.0, expected, "{to}");
    }
    assert_eq!(seen(), before, "no route, address or neighbor entry changed");
}

pub fn rule(from: &[&str], ports: &[&str]) -> PolicyRule {
    let own = Name::new("shop").expect("valid name");
    PolicyRule {
        from: from
            .iter()
            .map(|text| PolicyPeer::parse(text, &own).expect("valid peer"))
            .collect(),
        ports: ports.iter().map(|text| text.parse().expect("valid port")).collect(),
    }
}

#[test]
fn service_policy_allows_only_listed_peers() {
    let mut lab = Lab::start(2);
    let layout: [(&str, &[&str]); 3] = [("shop", &["shared"]), ("shop", &["shared"]), ("bank", &["shared"])];
    let mut sides = sides(&mut lab, &layout);
    let mut db = sides.remove(0);
    db.service.ports = vec![port(8080, Protocol::Tcp, PortMode::Ingress)];
    db.service.node_access.published_targets = ["80".parse().expect("valid port")].into();
    let outside_only = format!("{OUTSIDE}");
    struct Case {
        policy: Option<Vec<PolicyRule>>,
        shop: bool,
        bank: bool,
        outside: bool,
    }
    let case = |policy, [shop, bank, outside]: [bool; 3]| Case {
        policy,
        shop,
        bank,
        outside,
    };
    let cases = [
        case(None, [true, true, true]),
        case(Some(vec![]), [false, false, false]),
        case(Some(vec![rule(&["s20"], &[])]), [true, false, false]),
        case(Some(vec![rule(&["s20"], &["81", "80/udp"])]), [false, false, false]),
        case(Some(vec![rule(&["bank/*"], &["79-81"])]), [false, true, false]),
        case(
            Some(vec![rule(&["unknown"], &[]), rule(&[&outside_only], &["80"])]),
            [false, false, true],
        ),
        case(Some(vec![rule(&[], &["80"])]), [true, true, true]),
    ];
    for Case {
        policy,
        shop,
        bank,
        outside,
    } in cases
    {
        db.service.policies = Vec::from_iter(policy.clone().map(|rules| gantry_model::assignment::ReplicaPolicy {
            ingress: vec![rules],
            ..Default::default()
        }));
        lab.publish(&db.service);
        for (side, allowed) in [(&sides[0], shop), (&sides[1], bank)] {
            for client in &side.replicas {
                for server in &db.replicas {
                    let what = format!("{} to {} under {policy:?}", client.name, server.name);
                    assert_eq!(reaches(client, at(server.address, 80)), allowed, "{what}");
                }
                assert_eq!(reaches(client, at(vip(db.service.id.0), 80)), allowed);
            }
            // A published port on the client's own node sees its address. Through another node, the client counts as
            // external.
            let is_open = policy.as_ref();
            let is_open = is_open.is_none_or(|rules| rules.iter().any(|rule| rule.from.is_empty()));
            for (client, own) in side.replicas.iter().zip([1, 2]) {
                for number in [1, 2] {
                    let expected = if number == own { allowed } else { is_open };
                    let what = format!("{} via node {number} under {policy:?}", client.name);
                    assert_eq!(reaches(client, at(underlay_address(number), 8080)), expected, "{what}");
                }
            }
        }
        for number in [1, 2] {
            let to = at(underlay_address(number), 8080);
            let answer = lab.outside.run(move || request_tcp(to));
            assert_eq!(
                answer.is_ok(),
                outside,
                "via node {number} under {policy:?}: {answer:?}"
            );
        }
    }
}

#[test]
fn network_policy_allows_only_listed_peers() {
    let mut lab = Lab::start(2);
    let layout: [(&str, &[&str]); 3] = [
        ("shop", &["shop_back", "shop_front"]),
        ("shop", &["shop_back"]),
        ("shop", &["shop_back", "shop_front"]),
    ];
    let mut sides = sides(&mut lab, &layout);
    for side in &mut sides {
        let attached = side
            .service
            .networks
            .get_mut("shop_back")
            .expect("the service is attached");
        attached.policy = Some(vec![rule(&["s10"], &["80"])]);
        lab.publish(&side.service);
    }
    let expected = [[true, true, true], [false, false, false], [true, false, true]];
    for (from, expected) in sides.iter().zip(expected) {
        for (to, allowed) in sides.iter().zip(expected) {
            for (client, server) in [(0, 1), (1, 0)] {
                let client = &from.replicas[client];
                let server = &to.replicas[server];
                let what = format!("{} to {}", client.name, server.name);
                assert_eq!(reaches(client, at(server.address, 80)), allowed, "{what}");
            }
        }
    }
}
