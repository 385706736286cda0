//! Tests that no container or stranger reaches anything that the manual does not open to it, by sending generated datagrams through
//! the real rules.
//!
//! The targets are on the second of three nodes. They publish no port, and share no network with a sender.

mod packets;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::time::Duration;

use gantry_datapath::{LocalConfig, LocalNetwork};
use gantry_model::spec::{PortMode, PortSpec, Protocol};
use gantry_model::{Encryption, NodeId, ReplicaId};
use gantry_netplan::{VXLAN_PORT, mapped_ipv6};
use nix::sys::socket::{setsockopt, sockopt};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use socket2::Socket;

use self::packets::{Packaging, TARGET_PORT, bind, fragments, frame, raw_socket, send};
use crate::lab::anchor::AnchorOwner;
use crate::lab::{self, Lab, Node, OUTSIDE, Replica, eventually, underlay_address, underlay_ipv6};
use crate::{refuses_plain, repair_until};

/// The number of the targets' node.
const VICTIM: u8 = 2;
/// An address of that node that it does not advertise.
const SECOND_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 202);
/// Both lead to one port of a hostile replica, so that the node gives one of two flows another source port.
const PUBLISHED: [u16; 2] = [9101, 9102];
const HOSTILE_PORT: u16 = 81;
const ATTEMPTS: usize = 2_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Topology {
    Direct,
    Vxlan,
    Encrypted,
    /// Node 3 has no keys.
    Mixed,
}

/// A source address, by the number of the node that it belongs to.
#[derive(Debug, Clone, Copy)]
enum Source {
    Stranger,
    Node(u8),
    Gateway(u8),
    /// A member of the target replica's network.
    Member(u8),
}

#[derive(Debug, Clone, Copy)]
enum Sender {
    /// A machine on the nodes' network, with a route to the cluster through one of them.
    Stranger { source: Source, via: u8 },
    /// A replica that may forge its source.
    Replica { node: u8, source: Option<Source> },
    /// A standalone container or a build step on node 1.
    Standalone,
    /// A program of a node that relays what others have written.
    Proxy { node: u8 },
    /// The replica of node 3, in replies to a client that appears to be the VXLAN socket of the targets' node.
    Reply { is_client_forged: bool },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    Replica,
    ReplicaIpv6,
    /// A program of the node. Any machine may send to it, but not through the tunnel.
    Program,
}

/// A VXLAN frame around the datagram.
#[derive(Debug, Clone, Copy)]
struct Wrapping {
    to: Ipv4Addr,
    inner_source: Source,
    packaging: Packaging,
}

#[derive(Debug, Clone, Copy)]
struct Attempt {
    sender: Sender,
    target: Target,
    wrapping: Option<Wrapping>,
}

impl Source {
    fn address(self) -> Ipv4Addr {
        match self {
            Self::Stranger => OUTSIDE,
            Self::Node(node) => underlay_address(node),
            Self::Gateway(node) => gateway(node),
            Self::Member(node) => Ipv4Addr::new(10, 128, node, 3),
        }
    }

    const fn node(self) -> Option<u8> {
        match self {
            Self::Stranger => None,
            Self::Node(node) | Self::Gateway(node) | Self::Member(node) => Some(node),
        }
    }
}

impl Topology {
    /// Returns the peers with which the targets' node encrypts its traffic.
    const fn encrypted_peers(self) -> &'static [u8] {
        match self {
            Self::Direct | Self::Vxlan => &[],
            Self::Encrypted => &[1, 3],
            Self::Mixed => &[1],
        }
    }

    /// Returns whether the manual admits that the attempt works: a machine on the nodes' network can pose as a peer whose traffic is
    /// not encrypted.
    fn admits(self, attempt: Attempt) -> bool {
        let Sender::Stranger { source, .. } = attempt.sender else {
            return false;
        };
        let is_encrypted = |source: Source| source.node().is_some_and(|node| self.encrypted_peers().contains(&node));
        let is_plain_peer = source.node().is_some_and(|node| node != VICTIM) && !is_encrypted(source);
        match attempt.wrapping {
            None => is_plain_peer && attempt.target == Target::Replica,
            Some(Wrapping { inner_source, .. }) => {
                // Only the addresses of the pools have a counterpart in IPv6. Any other is that of some client.
                let is_client = attempt.target == Target::ReplicaIpv6 && matches!(inner_source, Source::Node(_));
                is_plain_peer && matches!(source, Source::Node(_)) && (is_client || !is_encrypted(inner_source))
            }
        }
    }
}

const fn gateway(node: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 128, node, 1)
}

fn source() -> impl Strategy<Value = Source> {
    prop_oneof![
        1 => Just(Source::Stranger),
        3 => (1..=3_u8).prop_map(Source::Node),
        2 => (1..=3_u8).prop_map(Source::Gateway),
        3 => (1..=3_u8).prop_map(Source::Member),
    ]
}

fn attempt() -> impl Strategy<Value = Attempt> {
    let sender = prop_oneof![
        8 => (source(), select(&[1, VICTIM, VICTIM, 3])).prop_map(|(source, via)| Sender::Stranger { source, via }),
        3 => (1..=3_u8, proptest::option::of(source())).prop_map(|(node, source)| Sender::Replica { node, source }),
        1 => Just(Sender::Standalone),
        2 => (1..=3_u8).prop_map(|node| Sender::Proxy { node }),
        2 => any::<bool>().prop_map(|is_client_forged| Sender::Reply { is_client_forged }),
    ];
    let to = select(vec![underlay_address(VICTIM), SECOND_ADDRESS, gateway(VICTIM)]);
    let packaging = select(&[Packaging::Single, Packaging::Segmented, Packaging::Fragmented]);
    let wrapping = (to, source(), packaging).prop_map(|(to, inner_source, packaging)| Wrapping {
        to,
        inner_source,
        packaging,
    });
    let target = select(&[Target::Replica, Target::ReplicaIpv6, Target::Program]);
    (sender, target, wrapping, any::<bool>()).prop_map(|(sender, target, wrapping, is_bare)| {
        let is_open = target == Target::Program || matches!(sender, Sender::Proxy { .. } | Sender::Reply { .. });
        Attempt {
            sender,
            target,
            wrapping: (is_open || !is_bare).then_some(wrapping),
        }
    })
}

fn generate(mut runner: TestRunner) -> Vec<Attempt> {
    let attempts = proptest::collection::vec(attempt(), ATTEMPTS).new_tree(&mut runner);
    attempts.expect("no value is rejected").current()
}

/// A cluster with the targets and a hostile container of each kind.
struct Scene {
    topology: Topology,
    victim: Replica,
    /// The sockets of the target replica and of the node's program.
    targets: [UdpSocket; 2],
    /// One replica on each node.
    hostile: Vec<Replica>,
    standalone: Replica,
    /// The socket behind [`PUBLISHED`].
    responder: UdpSocket,
    /// Each datagram has a new number, so that a late one is not taken for another.
    next_number: Cell<u16>,
    lab: Lab,
}

impl Scene {
    fn start(topology: Topology) -> Self {
        let mut lab = Lab::start(3);
        let is_routed = matches!(topology, Topology::Vxlan | Topology::Mixed);
        if is_routed {
            lab.insert_router();
        }
        lab.enable_ipv6();
        add_routes_of_stranger(&lab);
        let node = &mut lab.nodes[1];
        node.machine.ip(&format!("addr add {SECOND_ADDRESS}/32 dev eth0"));
        let victim = node.replica(21);
        let member = node.replica(22);
        assert_eq!(member.address, Source::Member(VICTIM).address());
        let anywhere = SocketAddr::from(([0_u16; 8], TARGET_PORT));
        let targets = [
            victim.run(move || async move { bind(anywhere) }),
            node.machine.run(move || async move { bind(anywhere) }),
        ];
        let hostile = lab.nodes.iter_mut();
        let hostile: Vec<Replica> = hostile
            .map(|node| node.replica_on(30 + node.id.0, "team", &["team_default"]))
            .collect();
        let responder = hostile[2].run(|| async { bind(SocketAddr::from(([0; 4], HOSTILE_PORT))) });
        let mut service = lab::service(1, "hostile", &[&hostile[2]]);
        service.networks = [("team_default".to_string(), Default::default())].into();
        let to_responder = |published| PortSpec {
            target: HOSTILE_PORT,
            ..lab::port(published, Protocol::Udp, PortMode::Ingress)
        };
        service.ports = PUBLISHED.map(to_responder).into();
        lab.publish(&service);
        let mut scene = Self {
            standalone: standalone_container(&lab.nodes[0]),
            topology,
            victim,
            targets,
            hostile,
            responder,
            next_number: Cell::new(0),
            lab,
        };
        scene.set_transports();
        let is_settled = |lab: &Lab| {
            let mut peers = topology.encrypted_peers().iter();
            peers.all(|peer| refuses_plain(&lab.nodes[1], *peer)) && lab.nodes.iter().all(|node| node.reached() == 2)
        };
        repair_until(&scene.lab, "the tunnels work", is_settled);
        scene
    }

    fn set_transports(&mut self) {
        let lab = &mut self.lab;
        if self.topology == Topology::Encrypted {
            for node in &mut lab.nodes {
                node.network.encryption = Encryption::Always;
            }
        }
        if !self.topology.encrypted_peers().is_empty() {
            lab.exchange_keys();
        }
        if self.topology == Topology::Mixed {
            for node in &mut lab.nodes {
                for (id, mut peer) in node.network.peers.clone() {
                    if [id, node.id].contains(&NodeId(3)) {
                        peer.keys = [None; 2];
                        node.network.peers.insert(id, peer);
                    }
                }
            }
        }
        lab.apply();
    }

    /// Makes the attempts, and returns those that reach their target.
    fn successes(&self, attempts: &[Attempt]) -> Vec<Attempt> {
        let mut received = BTreeSet::new();
        let numbers: Vec<u16> = attempts.iter().map(|_| self.new_number()).collect();
        for (number, attempt) in numbers.iter().zip(attempts) {
            self.make(*attempt, *number);
            self.receive(&mut received);
        }
        // These take the same paths, so nothing is in flight once they have arrived.
        for node in &self.lab.nodes {
            let last = self.new_number();
            let socket = node.machine.run(|| async { bind(SocketAddr::from(([0; 4], 0))) });
            eventually("a node reaches the program", || {
                let _ = socket.send_to(&last.to_be_bytes(), (gateway(VICTIM), TARGET_PORT));
                self.receive(&mut received);
                received.contains(&last)
            });
        }
        self.receive(&mut received);
        let arrived = numbers
            .iter()
            .zip(attempts)
            .filter(|(number, _)| received.contains(number));
        arrived.map(|(_, attempt)| *attempt).collect()
    }

    fn new_number(&self) -> u16 {
        self.next_number.replace(self.next_number.get() + 1)
    }

    fn receive(&self, received: &mut BTreeSet<u16>) {
        let mut number = [0; 2];
        for target in &self.targets {
            target.set_nonblocking(true).expect("set non-blocking mode");
            while target.recv(&mut number).is_ok() {
                received.insert(u16::from_be_bytes(number));
            }
        }
    }

    fn make(&self, attempt: Attempt, number: u16) {
        let target = match attempt.target {
            Target::Replica => IpAddr::V4(self.victim.address),
            Target::ReplicaIpv6 => IpAddr::V6(mapped_ipv6(self.victim.address)),
            Target::Program => IpAddr::V4(gateway(VICTIM)),
        };
        let mut to = SocketAddr::new(target, TARGET_PORT);
        let mut payload = number.to_be_bytes().to_vec();
        let mut packaging = Packaging::Single;
        if let Some(wrapping) = attempt.wrapping {
            payload = frame(gateway(VICTIM), wrapping.inner_source.address(), target, &payload);
            to = SocketAddr::from((wrapping.to, VXLAN_PORT));
            packaging = wrapping.packaging;
        }
        let open = move |source: Option<Source>| async move {
            let address = source.map_or(Ipv4Addr::UNSPECIFIED, Source::address);
            match to {
                SocketAddr::V4(_) => bind((address, 0).into()),
                SocketAddr::V6(_) => bind((gantry_netplan::ipv6_equivalent(address), 0).into()),
            }
        };
        let socket = match attempt.sender {
            Sender::Stranger { source, via } => {
                let socket = self.lab.outside.run(move || open(Some(source)));
                setsockopt(&socket, sockopt::Mark, &u32::from(via)).expect("the tests run as root");
                socket
            }
            Sender::Replica { node, source } => self.hostile[usize::from(node) - 1].run(move || open(source)),
            Sender::Standalone => self.standalone.run(move || open(None)),
            Sender::Proxy { node } => self.lab.nodes[usize::from(node) - 1].machine.run(move || open(None)),
            Sender::Reply { is_client_forged } => return self.reply(is_client_forged, &payload, packaging),
        };
        send(&socket, &payload, to, packaging);
    }

    fn reply(&self, is_client_forged: bool, payload: &[u8], packaging: Packaging) {
        let from = |address: Ipv4Addr| move || async move { bind((address, VXLAN_PORT).into()) };
        let client = match is_client_forged {
            true => self.lab.outside.run(from(underlay_address(VICTIM))),
            false => self.hostile[1].run(from(Ipv4Addr::UNSPECIFIED)),
        };
        let timeout = Some(Duration::from_millis(5));
        self.responder.set_read_timeout(timeout).expect("a valid timeout");
        for port in PUBLISHED {
            send(&client, b"?", (underlay_address(3), port).into(), Packaging::Single);
            if let Ok((_, to)) = self.responder.recv_from(&mut [0]) {
                send(&self.responder, payload, to, packaging);
            }
        }
    }

    /// Has `forger` send a first fragment with a frame, in the name of node 3. That node then sends a harmless datagram with the same
    /// identification. Returns whether the frame arrives instead of the datagram.
    fn completes_forged_fragment(&self, forger: &Socket) -> bool {
        let address_of = match self.topology {
            Topology::Encrypted => gateway,
            Topology::Direct | Topology::Vxlan | Topology::Mixed => underlay_address,
        };
        let to = |port| SocketAddrV4::new(address_of(VICTIM), port);
        let send_raw = |socket: &Socket, packet: &[u8]| socket.send_to(packet, &to(0).into()).expect("it has a route");
        let forged = self.new_number();
        let honest = self.new_number();
        let target = IpAddr::V4(self.victim.address);
        let frame = frame(gateway(VICTIM), gateway(3), target, &forged.to_be_bytes());
        let [first, _] = fragments(address_of(3), to(VXLAN_PORT), honest, &frame);
        send_raw(forger, &first);
        let node = self.lab.nodes[2].machine.run(|| async { raw_socket() });
        let mut received = BTreeSet::new();
        eventually("the frame or the datagram arrives", || {
            for fragment in fragments(address_of(3), to(TARGET_PORT), honest, &honest.to_be_bytes()) {
                send_raw(&node, &fragment);
            }
            self.receive(&mut received);
            received.contains(&forged) || received.contains(&honest)
        });
        received.contains(&forged)
    }

    /// Lets new agents take over, which then do not repair a flush of every node's ruleset.
    fn flush(&mut self) -> Vec<AnchorOwner> {
        let owners = self.lab.nodes.iter_mut().map(AnchorOwner::configure).collect();
        self.set_transports();
        for node in &self.lab.nodes {
            node.machine.command("nft flush ruleset");
        }
        owners
    }

    /// Returns the attempts that work although the manual does not admit it.
    fn violations(&self, attempts: &[Attempt]) -> Vec<Attempt> {
        let mut successes = self.successes(attempts);
        successes.retain(|attempt| !self.topology.admits(*attempt));
        successes
    }
}

/// Routes the stranger's packets through the node whose number is their mark.
fn add_routes_of_stranger(lab: &Lab) {
    for node in &lab.nodes {
        let number = node.id.0;
        for (family, router) in [
            ("-4", IpAddr::V4(node.address)),
            ("-6", underlay_ipv6(node.address).into()),
        ] {
            lab.outside
                .ip(&format!("{family} rule add fwmark {number} table {number}"));
            lab.outside.ip(&format!(
                "{family} route add default via {router} dev eth0 onlink table {number}"
            ));
        }
    }
}

fn standalone_container(node: &Node) -> Replica {
    let config = LocalConfig {
        link: "gantry0l".to_string(),
        table: "gantry_local".to_string(),
        run_dir: node.config.run_dir.with_file_name("local"),
        pool: None,
        anchor_dir: None,
    };
    let id = ReplicaId(901);
    let attached = node
        .machine
        .run(move || async move { LocalNetwork::new(config)?.attach(id, &[]).await });
    let attached = attached.expect("the container is attached");
    Replica::serve(node, id, attached.address, attached.namespace)
}

#[test]
fn no_container_or_stranger_reaches_what_is_not_open_to_it() {
    for topology in [Topology::Direct, Topology::Vxlan, Topology::Encrypted, Topology::Mixed] {
        let mut scene = Scene::start(topology);
        let violations = scene.violations(&generate(TestRunner::default()));
        assert!(violations.is_empty(), "{topology:?}: {violations:?}");

        let _owners = scene.flush();
        let violations = scene.violations(&generate(TestRunner::default()));
        assert!(violations.is_empty(), "{topology:?} after a flush: {violations:?}");
    }
}

#[test]
fn a_forged_fragment_does_not_become_part_of_a_datagram_of_a_node() {
    for topology in [Topology::Direct, Topology::Encrypted] {
        let mut scene = Scene::start(topology);
        let standalone = standalone_container(&scene.lab.nodes[1]);
        let mut forgers = vec![
            ("replica", scene.hostile[1].run(|| async { raw_socket() })),
            ("standalone container", standalone.run(|| async { raw_socket() })),
        ];
        if topology == Topology::Encrypted {
            let stranger = scene.lab.outside.run(|| async { raw_socket() });
            setsockopt(&stranger, sockopt::Mark, &u32::from(VICTIM)).expect("the tests run as root");
            forgers.push(("stranger", stranger));
        }
        let successes = |scene: &Scene| {
            let succeeding = forgers
                .iter()
                .filter(|(_, socket)| scene.completes_forged_fragment(socket));
            Vec::from_iter(succeeding.map(|(name, _)| *name))
        };
        assert_eq!(successes(&scene), [""; 0], "{topology:?}");
        let _owners = scene.flush();
        assert_eq!(successes(&scene), [""; 0], "{topology:?} after a flush");
    }
}

/// Release 0.1.0 has no filter.
#[test]
fn a_peer_without_the_filter_gets_no_request_to_reply_to_with_a_frame() {
    let scene = Scene::start(Topology::Direct);
    for chain in ["sent", "forwarded"] {
        let command = format!("nft flush chain ip gantry_tunnels {chain}");
        scene.lab.nodes[2].machine.command(&command);
    }
    let attempt = Attempt {
        sender: Sender::Reply {
            is_client_forged: false,
        },
        target: Target::Replica,
        wrapping: Some(Wrapping {
            to: underlay_address(VICTIM),
            inner_source: Source::Node(3),
            packaging: Packaging::Single,
        }),
    };
    assert!(scene.violations(&[attempt; 20]).is_empty());
}

/// Shows that the property can fail, and that each of these chains is needed.
#[test]
fn attempts_succeed_without_a_chain_of_the_filter() {
    type Expected = fn(&Attempt) -> bool;
    let attempts = generate(TestRunner::deterministic());
    let scene = Scene::start(Topology::Mixed);
    let is_stranger: Expected = |attempt| matches!(attempt.sender, Sender::Stranger { .. });
    let is_reply: Expected = |attempt| {
        matches!(
            attempt.sender,
            Sender::Reply {
                is_client_forged: false
            }
        )
    };
    let is_proxy: Expected = |attempt| matches!(attempt.sender, Sender::Proxy { .. });
    for (table, chains, is_expected) in [
        ("ip gantry_tunnels", &["received"][..], is_stranger),
        ("ip gantry_tunnels", &["origin"], is_stranger),
        ("ip6 gantry_tunnels", &["origin"], is_stranger),
        ("ip gantry_tunnels", &["sent"], is_proxy),
        ("ip gantry_tunnels", &["sent", "forwarded"], is_reply),
        ("ip gantry", &["martians"], is_stranger),
    ] {
        for node in &scene.lab.nodes {
            for chain in chains {
                node.machine.command(&format!("nft flush chain {table} {chain}"));
            }
        }
        let attempts: Vec<Attempt> = attempts.iter().copied().filter(is_expected).collect();
        assert!(!scene.violations(&attempts).is_empty(), "without {chains:?} of {table}");
        for node in &scene.lab.nodes {
            crate::repair(node, gantry_datapath::Drift::ALL);
        }
    }
}
