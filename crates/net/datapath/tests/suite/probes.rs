//! Tests the probes of the data path. Needs root.

use std::io::ErrorKind;
use std::net::{SocketAddr, SocketAddrV4, TcpListener};

use gantry_datapath::{InboundTraffic, Probe, ProbeOutcome, ProbePath, ProbeScope};
use gantry_model::spec::{PortMode, PortSpec, Protocol};
use gantry_netplan::ProbeAddresses;

use crate::lab::{Lab, Node, Replica, eventually, port, request_tcp, service, underlay_address};

const PUBLISHED: u16 = 8080;
/// The container port of [`PUBLISHED`].
const TARGET: u16 = 81;
/// Stands for the port of an agent.
const AGENT: u16 = 7601;

/// Two nodes, of which the second has a replica with a published port.
struct Fixture {
    /// The replica's socket for the published port.
    application: TcpListener,
    replica: Replica,
    _agent: TcpListener,
    lab: Lab,
}

impl Fixture {
    fn start() -> Self {
        let mut lab = Lab::start(2);
        lab.enable_ipv6();
        let replica = lab.nodes[1].replica(21);
        let mut web = service(1, "web", &[&replica]);
        web.ports = vec![PortSpec {
            target: TARGET,
            ..port(PUBLISHED, Protocol::Tcp, PortMode::Ingress)
        }];
        lab.publish(&web);
        lab.nodes.iter().for_each(serve_dns);
        let listen = |port: u16| move || async move { TcpListener::bind(("0.0.0.0", port)).expect("the port is free") };
        let fixture = Self {
            application: replica.run(listen(TARGET)),
            replica,
            _agent: lab.nodes[1].machine.run(listen(AGENT)),
            lab,
        };
        // Starts the probe server of the second node.
        probe(&fixture.lab.nodes[1], ProbeScope::default());
        fixture
    }

    /// Sends every probe from the first node.
    fn probe_all(&self) -> Vec<Probe> {
        let scope = ProbeScope {
            peers: vec![self.lab.nodes[1].network.subnet],
            entry_points: vec![(SocketAddr::from((underlay_address(2), PUBLISHED)), AGENT)],
            is_thorough: true,
        };
        probe(&self.lab.nodes[0], scope)
    }

    fn until_all_pass(&self) {
        eventually("all probes pass", || {
            let probes = self.probe_all();
            // DNS over two protocols, two local paths and a remote replica in two families, and one each to a port and the outside.
            assert_eq!(probes.len(), 10, "{probes:?}");
            probes.iter().all(|probe| probe.outcome == ProbeOutcome::Passed)
        });
    }
}

/// Listens on the DNS port of a node, and echoes datagrams.
fn serve_dns(node: &Node) {
    let address = SocketAddr::from((node.network.gateway, 53));
    node.machine.spawn(move || async move {
        let _listener = TcpListener::bind(address).expect("the port is free");
        let socket = tokio::net::UdpSocket::bind(address).await.expect("the port is free");
        let mut buffer = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
            let _ = socket.send_to(&buffer[..length], client).await;
        }
    });
}

fn probe(node: &Node, scope: ProbeScope) -> Vec<Probe> {
    let prober = node.datapath.prober();
    let probes = node.machine.run(move || async move { prober.probe(&scope).await });
    probes.expect("the probes are sent")
}

#[test]
fn probes_pass_without_changing_the_node_or_reaching_an_application() {
    let fixture = Fixture::start();
    let node = &fixture.lab.nodes[0];
    fixture.until_all_pass();
    // Link indexes show whether a link was recreated.
    let state = || {
        let links = node.machine.ip("-o link show");
        let links = links
            .lines()
            .filter_map(|line| Some(line.split_once(" <")?.0.to_string()));
        (
            links.collect::<Vec<_>>(),
            node.machine.command("nft -s list table ip gantry"),
        )
    };
    let before = state();
    fixture.until_all_pass();
    assert_eq!(state(), before);

    fixture
        .application
        .set_nonblocking(true)
        .expect("set non-blocking mode");
    let accepted = fixture.application.accept().map(|(_, client)| client);
    assert_eq!(accepted.map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));

    for subnet in fixture.lab.nodes.iter().map(|node| node.network.subnet) {
        let server = SocketAddr::from((ProbeAddresses::of(subnet).server, 7606));
        eventually("a replica's connection to a probe server is refused", || {
            let result = fixture.replica.run(move || request_tcp(server));
            // On the replica's own node, its kernel takes the server's address for a broadcast address.
            let refusals = [ErrorKind::ConnectionRefused, ErrorKind::NetworkUnreachable];
            result.is_err_and(|error| refusals.contains(&error.kind()))
        });
    }

    node.machine.ip("link del gv-gantry0s");
    fixture.until_all_pass();
    node.teardown();
    assert!(!node.machine.ip("-o link show").contains("gv-"));
}

#[test]
fn blocked_probes_fail_and_name_the_rule() {
    let fixture = Fixture::start();
    let [first, second] = [&fixture.lab.nodes[0], &fixture.lab.nodes[1]];
    fixture.until_all_pass();
    first.machine.command(
        "nft table inet host { \
         chain in { type filter hook input priority 0 ; udp dport 53 drop ; } ; \
         chain through { type filter hook forward priority 0 ; ip saddr 10.128.0.0/16 reject ; } ; }",
    );
    second.machine.command(&format!(
        "nft table inet host {{ chain through {{ type filter hook forward priority 0 ; tcp dport {TARGET} drop ; }} ; }}"
    ));
    for probe in fixture.probe_all() {
        let rule = probe.rule.as_ref().map_or("", |rule| rule.rule.as_str());
        let (outcome, expected_rule) = match (probe.path, probe.protocol) {
            _ if probe.destination.is_ipv6() => (ProbeOutcome::Passed, ""),
            (ProbePath::Dns, Protocol::Tcp) => (ProbeOutcome::Passed, ""),
            (ProbePath::Dns, Protocol::Udp) => (ProbeOutcome::Failed, "udp dport 53 drop"),
            (ProbePath::EntryPoint, _) => (ProbeOutcome::Failed, ""),
            _ => (ProbeOutcome::Failed, "10.128.0.0/16 reject"),
        };
        assert!(probe.outcome == outcome && rule.contains(expected_rule), "{probe:?}");
    }

    let published = InboundTraffic::Published {
        protocol: Protocol::Tcp,
        port: PUBLISHED,
        target: SocketAddrV4::new(fixture.replica.address, TARGET),
    };
    let traffic = [
        published,
        InboundTraffic::Ingress(80),
        InboundTraffic::Replica(first.network.subnet),
    ];
    let prober = second.datapath.prober();
    let rules = second.machine.run(move || async move {
        prober
            .inbound_rules(underlay_address(1).into(), underlay_address(2).into(), &traffic)
            .await
    });
    let rules = rules.expect("the firewall is read");
    assert!(
        matches!(&rules[..], [Some(rule), None, None] if rule.rule.contains("tcp dport 81 drop")),
        "{rules:?}"
    );

    second.machine.command(
        "nft table inet host { chain in { type filter hook input priority 0 ; policy drop ; \
         ip saddr 192.0.2.0/24 tcp dport 80 accept ; } ; }",
    );
    let prober = second.datapath.prober();
    let rules = second.machine.run(move || async move {
        let traffic = [80, 443].map(InboundTraffic::Ingress);
        prober
            .inbound_rules(underlay_address(1).into(), underlay_address(2).into(), &traffic)
            .await
    });
    let rules = rules.expect("the firewall is read");
    assert!(
        matches!(&rules[..], [Some(http), Some(https)] if http.is_selective && !https.is_selective),
        "{rules:?}"
    );
}
