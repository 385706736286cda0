//! Tests replica traffic under the host's firewall, and across its reload. Needs root.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use gantry_datapath::Drift;
use gantry_model::spec::{PortMode, Protocol};
use gantry_netplan::mapped_ipv6;

use crate::lab::anchor::AnchorOwner;
use crate::lab::{self, Lab, Machine, Node, OUTSIDE, Replica, eventually, port, request_tcp, service, underlay_ipv6};

const OPEN: u16 = 8080;
const DENIED: u16 = 8081;
/// A published port that the firewall allows for another client only.
const RESTRICTED: u16 = 8082;
const INGRESS: u16 = 80;

/// Returns a dual-stack lab with a client on the first node, and a published server on the second.
fn start() -> (Lab, Replica, Replica) {
    let mut lab = Lab::start(2);
    lab.enable_ipv6();
    let client = lab.nodes[0].replica(11);
    let server = lab.nodes[1].replica(21);
    let mut web = service(1, "web", &[&server]);
    web.networks.values_mut().for_each(|network| network.ipv6 = true);
    web.ports = Vec::from([OPEN, DENIED, RESTRICTED].map(|number| port(number, Protocol::Tcp, PortMode::Ingress)));
    lab.nodes[1].network.host.ingress_ports = [INGRESS].into();
    lab.publish(&web);
    (lab, client, server)
}

fn check_all(node: &Node) {
    let datapath = Arc::clone(&node.datapath);
    let plan = node.plan();
    let repaired = node
        .machine
        .run(move || async move { datapath.repair(&plan, Drift::ALL).await });
    repaired.expect("the check succeeds");
}

fn connect(machine: &Machine, to: SocketAddr) -> io::Result<TcpStream> {
    machine.run(move || async move { TcpStream::connect_timeout(&to, lab::RESPONSE_TIMEOUT) })
}

/// Waits until the external machine is accepted or refused at a port of the second node, in both families.
#[track_caller]
fn expect_outside(lab: &Lab, number: u16, expected: Result<(), ErrorKind>) {
    let address = lab.nodes[1].address;
    for address in [IpAddr::V4(address), underlay_ipv6(address).into()] {
        let to = SocketAddr::new(address, number);
        eventually(&format!("{expected:?} from {to}"), || {
            connect(&lab.outside, to).map(drop).map_err(|error| error.kind()) == expected
        });
    }
}

#[track_caller]
fn expect_replica(client: &Replica, server: &Replica, expected: Result<(), ErrorKind>) {
    for address in [IpAddr::V4(server.address), mapped_ipv6(server.address).into()] {
        let to = SocketAddr::new(address, 80);
        eventually(&format!("{expected:?} from {to}"), || {
            client
                .run(move || request_tcp(to))
                .map(drop)
                .map_err(|error| error.kind())
                == expected
        });
    }
}

fn check_iptables(backend: &str) {
    let (lab, client, server) = start();
    let node = &lab.nodes[1];
    let run = |arguments: &str| {
        let programs = ["iptables", "ip6tables"];
        let outputs = programs.map(|program| node.machine.command(&format!("{program}-{backend} -w {arguments}")));
        outputs.concat()
    };
    let listener = node.machine.run(|| async { TcpListener::bind(("::", INGRESS)) });
    let _ingress = listener.expect("the port is free");
    run("-A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT");
    run("-A INPUT -p ipv6-icmp -j ACCEPT");
    run("-A INPUT -p udp --dport 7602 -j ACCEPT");
    run(&format!("-A INPUT -p tcp --dport {DENIED} -j REJECT"));
    run(&format!("-A INPUT -i eth9 -p tcp --dport {RESTRICTED} -j ACCEPT"));
    run("-A INPUT -j REJECT");
    run("-A FORWARD -j REJECT");
    let repairing = node.repair_drift();
    expect_replica(&client, &server, Ok(()));
    for (number, expected) in [
        (OPEN, Ok(())),
        (INGRESS, Ok(())),
        (DENIED, Err(ErrorKind::ConnectionRefused)),
        (RESTRICTED, Err(ErrorKind::ConnectionRefused)),
    ] {
        expect_outside(&lab, number, expected);
    }

    // A deny that is appended holds although it follows the added rules at first.
    run("-P FORWARD DROP");
    run("-D FORWARD -j REJECT");
    run("-A FORWARD -p tcp --dport 80 -m conntrack ! --ctorigdstport 8080 -j REJECT --reject-with tcp-reset");
    expect_replica(&client, &server, Err(ErrorKind::ConnectionRefused));
    expect_outside(&lab, OPEN, Ok(()));

    // A reload removes the added rules. A connection waits until an agent restores them.
    drop(repairing);
    check_all(node);
    let published = SocketAddr::from((node.address, OPEN));
    let connected = lab.outside.run(move || async move { TcpStream::connect(published) });
    let stream = connected.expect("the port is open");
    let greeting = response(&stream).expect("the server responds");
    run("-F FORWARD");
    run("-A FORWARD -j REJECT");
    (&stream).write_all(b"?").expect("the connection is open");
    check_all(node);
    assert_eq!(response(&stream).expect("the connection has survived"), greeting);

    let handles = || node.machine.command("nft -a -s list table inet gantry_firewall") + &run("-S");
    let settled = handles();
    check_all(node);
    assert_eq!(handles(), settled);
    node.teardown();
    let left = run("-S") + &node.machine.command("nft list tables");
    assert!(!left.contains("gantry") && left.contains("REJECT"), "{left}");
}

#[test]
fn iptables_nft_accepts_replicas_and_keeps_explicit_denies() {
    check_iptables("nft");
}

#[test]
fn iptables_legacy_accepts_replicas_and_keeps_explicit_denies() {
    check_iptables("legacy");
}

#[test]
fn a_failing_tool_is_reported_and_the_copied_denies_stay() {
    let (lab, _client, _server) = start();
    let node = &lab.nodes[1];
    for program in ["iptables-legacy", "ip6tables-legacy"] {
        node.machine
            .command(&format!("{program} -w -A INPUT -p tcp --dport {DENIED} -j REJECT"));
    }
    check_all(node);
    // The machine has its own mount namespace.
    let program = node.machine.command("which iptables-legacy-save");
    node.machine.command(&format!("mount --bind /bin/false {program}"));
    check_all(node);
    let reported = node.datapath.problems().firewall.concat();
    node.machine.command(&format!(
        "umount {}",
        std::fs::canonicalize(program.trim()).expect("installed").display()
    ));
    assert!(
        reported.contains("published ports keep its earlier rules"),
        "{reported}"
    );
    expect_outside(&lab, OPEN, Ok(()));
    expect_outside(&lab, DENIED, Err(ErrorKind::ConnectionRefused));
}

#[test]
fn nftables_input_rules_apply_to_published_ports() {
    let (lab, _client, _server) = start();
    let node = &lab.nodes[1];
    node.machine.command(&format!(
        "nft table inet host {{ set banned {{ type ipv4_addr ; }} ; set banned6 {{ type ipv6_addr ; }} ; \
         chain in {{ type filter hook input priority 0 ; policy drop ; ct state established,related accept ; \
         meta l4proto ipv6-icmp accept ; ip saddr @banned reject ; ip6 saddr @banned6 reject ; \
         ip daddr . tcp dport {{ {} . {DENIED} }} reject ; ip6 daddr {} tcp dport {{ 7, {DENIED} }} reject ; }} ; }}",
        node.address,
        underlay_ipv6(node.address)
    ));
    check_all(node);
    expect_outside(&lab, OPEN, Ok(()));
    expect_outside(&lab, DENIED, Err(ErrorKind::ConnectionRefused));
    node.machine.command(&format!(
        "nft add element inet host banned {{ {OUTSIDE} }} ; add element inet host banned6 {{ {} }}",
        underlay_ipv6(OUTSIDE)
    ));
    check_all(node);
    expect_outside(&lab, OPEN, Err(ErrorKind::ConnectionRefused));
}

/// Reads the server's next response.
fn response(mut stream: &TcpStream) -> io::Result<String> {
    stream.set_read_timeout(Some(lab::EXCHANGE_TIMEOUT))?;
    let mut buffer = [0; 64];
    let length = stream.read(&mut buffer)?;
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

fn exchange(mut stream: &TcpStream) -> io::Result<String> {
    stream.write_all(b"?")?;
    response(stream)
}

#[test]
fn connections_survive_a_flush_that_no_agent_repairs() {
    let (mut lab, client, server) = start();
    let owners: Vec<AnchorOwner> = lab.nodes.iter_mut().map(AnchorOwner::start).collect();
    // A new agent uses the owner that its predecessor started.
    lab.nodes[1].restart();
    lab.nodes[1].apply();
    lab.connect_tunnels();
    // The plan is applied fully even if the last repair was interrupted.
    lab.nodes.iter().for_each(check_all);
    let mut streams = Vec::new();
    for node in lab.nodes.iter().rev() {
        for address in [IpAddr::V4(node.address), underlay_ipv6(node.address).into()] {
            let to = SocketAddr::new(address, OPEN);
            streams.push(lab.outside.run(move || async move { TcpStream::connect(to) }));
        }
    }
    streams.push(client.run(|| async { TcpStream::connect((lab::vip(1), 80)) }));
    let streams: Vec<TcpStream> = streams.into_iter().collect::<Result<_, _>>().expect("connected");
    let greetings: Vec<String> = streams.iter().map(response).collect::<Result<_, _>>().expect("greeted");
    assert_eq!(greetings[2], format!("r21 {OUTSIDE}"), "the connection is tunneled");

    for node in &lab.nodes {
        node.machine.command("nft flush ruleset");
        assert_eq!(node.machine.command("nft list tables"), "table inet gantry_anchor\n");
    }
    for (stream, greeting) in streams.iter().zip(&greetings) {
        assert_eq!(exchange(stream).as_ref().ok(), Some(greeting), "{stream:?}");
    }
    // A new client is not refused, so it connects once the rules are back.
    let node = &lab.nodes[1];
    let attempt = connect(&lab.outside, SocketAddr::from((node.address, OPEN)));
    assert_eq!(
        attempt.map(drop).map_err(|error| error.kind()),
        Err(ErrorKind::TimedOut)
    );
    // Nor can a replica connect while nothing checks its networks and policies.
    let to = SocketAddr::from((server.address, 80));
    let attempt = client.run(move || async move { TcpStream::connect_timeout(&to, lab::RESPONSE_TIMEOUT) });
    assert_eq!(
        attempt.map(drop).map_err(|error| error.kind()),
        Err(ErrorKind::TimedOut)
    );
    lab.nodes.iter().for_each(check_all);
    expect_replica(&client, &server, Ok(()));
    expect_outside(&lab, OPEN, Ok(()));
    for (stream, greeting) in streams.iter().zip(&greetings) {
        assert_eq!(exchange(stream).as_ref().ok(), Some(greeting), "{stream:?}");
    }

    // Without the anchor, a flush resets the connection.
    owners[1].stop();
    let has_anchor = || node.machine.command("nft list tables").contains("anchor");
    eventually("the table ends with its owner", || !has_anchor());
    node.machine.command("nft flush ruleset");
    assert_eq!(
        exchange(&streams[0]).map_err(|error| error.kind()),
        Err(ErrorKind::ConnectionReset)
    );
    eventually("a new owner", || {
        check_all(node);
        has_anchor()
    });
    node.teardown();
    assert_eq!(node.machine.command("nft list tables"), "");
}

#[test]
fn a_missing_anchor_is_reported_and_loaded_again() {
    let mut lab = Lab::start(1);
    let node = &mut lab.nodes[0];
    let has_anchor = |node: &Node| node.machine.command("nft list tables").contains("anchor");
    let is_reported = |node: &Node| {
        node.datapath
            .problems()
            .firewall
            .concat()
            .contains("lifts the isolation")
    };
    // A directory in place of the rules file makes the attempt fail.
    let obstacle = node.config.run_dir.with_file_name("anchor").join("rules.nft");
    std::fs::create_dir_all(&obstacle).unwrap();
    let owner = AnchorOwner::start(node);
    assert!(is_reported(node) && !has_anchor(node));
    std::fs::remove_dir(&obstacle).unwrap();
    check_all(node);
    assert!(!is_reported(node) && has_anchor(node));

    // An agent that reaches no server only resumes.
    owner.stop();
    eventually("the table ends with its owner", || !has_anchor(node));
    node.restart();
    eventually("a new owner", || {
        let datapath = Arc::clone(&node.datapath);
        let plan = node.plan();
        let resumed = node
            .machine
            .run(move || async move { datapath.resume(&plan, Drift::ALL).await });
        resumed.is_ok() && has_anchor(node)
    });
}
