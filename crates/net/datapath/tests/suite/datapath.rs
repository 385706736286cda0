//! Tests the datapath against the real kernel, with network namespaces as hosts. Needs root.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gantry_datapath::NodeDatapath;
use gantry_model::ReplicaId;
use gantry_model::spec::{PortMode, PortSpec, Protocol};

use crate::lab::{
    self, Lab, NETWORK, OUTSIDE, REJECT_TIMEOUT, eventually, port, request_tcp, request_udp, request_udp_from, service,
    sorted_lines, timed, underlay_address, vip,
};
use tokio::net::UdpSocket;

/// Enough new connections that missing one of two endpoints is negligible (2⁻³⁹).
const BALANCED_TRIES: usize = 40;

/// Many rounds are needed, because a faulty update only affects packets that arrive in the microsecond when it takes
/// effect.
const ROUNDS: usize = 1_500;

fn at(address: Ipv4Addr, port: u16) -> SocketAddr {
    SocketAddr::from((address, port))
}

#[test]
fn replicas_on_different_nodes_connect_without_nat() {
    let mut lab = Lab::start(2);
    let first = lab.nodes[0].replica(11);
    let same = lab.nodes[0].replica(12);
    let other = lab.nodes[1].replica(21);
    for to in [&same, &other] {
        let address = at(to.address, 80);
        let answer = first.run(move || request_tcp(address)).expect("the replica responds");
        assert_eq!(answer, (to.name.clone(), IpAddr::V4(first.address)));
    }
}

#[test]
fn vip_is_balanced_over_all_endpoints_from_replicas_and_nodes() {
    let mut lab = Lab::start(2);
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    let client = lab.nodes[0].replica(12);
    lab.publish(&service(1, "web", &[&first, &two]));
    let to = at(vip(1), 80);
    let both = BTreeSet::from([first.name.clone(), two.name.clone()]);
    let ask = move || async move {
        let mut names = BTreeSet::new();
        for _ in 0..BALANCED_TRIES {
            names.insert(request_tcp(to).await.expect("TCP responds").0);
        }
        for _ in 0..BALANCED_TRIES {
            request_udp(to).await.expect("UDP responds");
        }
        names
    };
    assert_eq!(client.run(ask), both);
    assert_eq!(lab.nodes[0].machine.run(ask), both);
    let seen = client.run(move || request_tcp(to)).expect("the service responds").1;
    assert_eq!(seen, IpAddr::V4(client.address), "the client's address is preserved");
}

#[test]
fn sticky_service_picks_the_same_replica_on_every_node() {
    let mut lab = Lab::start(2);
    let replicas = [
        lab.nodes[0].replica(11),
        lab.nodes[0].replica(12),
        lab.nodes[1].replica(21),
    ];
    let mut web = service(1, "web", &replicas.each_ref());
    web.ports = vec![port(8080, Protocol::Tcp, PortMode::Ingress)];
    web.balance.sticky = true;
    lab.publish(&web);
    let names = lab.outside.run(|| async {
        let mut names = BTreeSet::new();
        for turn in 0..BALANCED_TRIES {
            let to = at(underlay_address(1 + turn as u8 % 2), 8080);
            names.insert(request_tcp(to).await.expect("the service responds").0);
        }
        names
    });
    assert_eq!(names.len(), 1, "{names:?}");
}

#[test]
fn replica_reaches_itself_through_its_vip() {
    let mut lab = Lab::start(1);
    let only = lab.nodes[0].replica(11);
    lab.publish(&service(1, "web", &[&only]));
    let answer = only
        .run(move || request_tcp(at(vip(1), 80)))
        .expect("the service responds");
    assert_eq!(answer.0, only.name);
}

#[test]
fn no_new_connection_fails_during_endpoint_churn() {
    let mut lab = Lab::start(2);
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    let three = lab.nodes[0].replica(13);
    let client = lab.nodes[0].replica(12);
    let mut web = service(1, "web", &[&first, &two]);
    web.ports = vec![port(8080, Protocol::Tcp, PortMode::Ingress)];
    lab.publish(&web);
    let stop = Arc::new(AtomicBool::new(false));
    let inside_stop = Arc::clone(&stop);
    let outside_stop = Arc::clone(&stop);
    let count = |to: SocketAddr, stop: Arc<AtomicBool>| async move {
        let mut connections = 0;
        while !stop.load(Ordering::Relaxed) {
            request_tcp(to).await?;
            connections += 1;
        }
        std::io::Result::Ok(connections)
    };
    std::thread::scope(|scope| {
        let inside = scope.spawn(|| client.run(move || count(at(vip(1), 80), inside_stop)));
        let outside = &lab.outside;
        let outside = scope.spawn(|| outside.run(move || count(at(underlay_address(1), 8080), outside_stop)));
        for round in 0..ROUNDS {
            let endpoints = [&first, &two, &three];
            let left = endpoints.iter().skip(round % 2).take(1 + round % 3);
            web.endpoints = left.map(|replica| replica.endpoint()).collect();
            let node = &mut lab.nodes[0];
            node.network.add_service(web.clone());
            if round % 50 == 4 {
                let datapath = Arc::clone(&node.datapath);
                let plan = node.plan();
                let reapplied = node.machine.run(move || async move { datapath.reapply(&plan).await });
                reapplied.expect("the plan is reapplied");
            } else {
                node.apply();
            }
        }
        stop.store(true, Ordering::Relaxed);
        for client in [inside, outside] {
            let connections = client.join().expect("the client ran").expect("no connection failed");
            assert!(connections > 30, "only {connections} connections were tried");
        }
    });
}

/// Simulates a restarted agent that applies its first assignment set during a rollout.
#[test]
fn no_new_connection_fails_during_full_table_replacement() {
    let mut lab = Lab::start(2);
    let replicas = [lab.nodes[0].replica(11), lab.nodes[1].replica(21)];
    let clients: Vec<_> = (12..16).map(|id| lab.nodes[0].replica(id)).collect();
    let mut web = service(1, "web", &[&replicas[0]]);
    lab.publish(&web);
    let stop = Arc::new(AtomicBool::new(false));
    std::thread::scope(|scope| {
        let running: Vec<_> = clients
            .iter()
            .map(|client| {
                let stop = Arc::clone(&stop);
                let ask = move || async move {
                    while !stop.load(Ordering::Relaxed) {
                        request_tcp(at(vip(1), 80)).await?;
                    }
                    std::io::Result::Ok(())
                };
                scope.spawn(move || client.run(ask))
            })
            .collect();
        for round in 1..=12 {
            web.endpoints = vec![replicas[round % 2].endpoint()];
            let node = &mut lab.nodes[0];
            node.network.add_service(web.clone());
            let datapath = Arc::clone(&node.datapath);
            let plan = node.plan();
            let replaced = node.machine.run(move || async move { datapath.reapply(&plan).await });
            replaced.expect("the plan is reapplied");
        }
        stop.store(true, Ordering::Relaxed);
        for client in running {
            client.join().expect("the client ran").expect("no connection failed");
        }
    });
}

#[test]
fn an_established_connection_survives_the_removal_of_its_endpoint() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut lab = Lab::start(1);
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[0].replica(12);
    let client = lab.nodes[0].replica(13);
    lab.publish(&service(1, "web", &[&first]));
    let (changed, wait) = tokio::sync::oneshot::channel::<()>();
    let (connected, ready) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let holder = scope.spawn(|| {
            client.run(move || async move {
                let mut stream = tokio::net::TcpStream::connect(at(vip(1), 80)).await?;
                let mut buffer = [0; 64];
                let first = stream.read(&mut buffer).await?;
                connected.send(()).expect("the test waits");
                wait.await.expect("the test signals");
                stream.write_all(b"?").await?;
                let second = stream.read(&mut buffer).await?;
                std::io::Result::Ok((first, second))
            })
        });
        ready.recv().expect("the client connects");
        lab.publish(&service(1, "web", &[&two]));
        changed.send(()).expect("the client waits");
        let (first, second) = holder.join().expect("the client ran").expect("the connection survived");
        assert!(first > 0 && second > 0);
    });
    let answer = client
        .run(move || request_tcp(at(vip(1), 80)))
        .expect("the service responds");
    assert_eq!(answer.0, two.name);
}

#[test]
fn udp_flow_is_rebalanced_when_its_endpoint_is_removed() {
    let mut lab = Lab::start(1);
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[0].replica(12);
    let mut web = service(1, "web", &[&first]);
    web.ports = vec![port(5353, Protocol::Udp, PortMode::Ingress)];
    lab.publish(&web);
    let to = at(underlay_address(1), 5353);
    let socket = lab
        .outside
        .run(|| async { UdpSocket::bind("0.0.0.0:0").await.map(Arc::new) });
    let socket = socket.expect("bind a socket");
    for expected in [&first, &two] {
        web.endpoints = vec![expected.endpoint()];
        lab.publish(&web);
        let socket = Arc::clone(&socket);
        let answer = lab
            .outside
            .run(move || async move { request_udp_from(&socket, to).await });
        assert_eq!(answer.expect("the service responds").0, expected.name);
    }
}

#[test]
fn published_port_is_reachable_on_every_node_and_on_loopback() {
    let mut lab = Lab::start(2);
    let far = lab.nodes[1].replica(21);
    let client = lab.nodes[0].replica(12);
    let mut web = service(1, "web", &[&far]);
    web.ports = vec![
        port(8080, Protocol::Tcp, PortMode::Ingress),
        port(5353, Protocol::Udp, PortMode::Ingress),
        port(5000, Protocol::Tcp, PortMode::Ingress),
    ];
    web.node_access.loopback_ports = [8080, 5353].into();
    lab.publish(&web);
    for number in [1, 2] {
        let tcp = at(underlay_address(number), 8080);
        let udp = at(underlay_address(number), 5353);
        let answer = lab.outside.run(move || request_tcp(tcp)).expect("TCP from outside");
        assert_eq!(answer.0, far.name);
        assert_eq!(
            lab.outside.run(move || request_udp(udp)).expect("UDP from outside").0,
            far.name
        );
        assert_eq!(
            client.run(move || request_tcp(tcp)).expect("from a replica").0,
            far.name
        );
        let node = &lab.nodes[usize::from(number) - 1].machine;
        assert_eq!(node.run(move || request_tcp(tcp)).expect("from the node").0, far.name);
        let local = at(Ipv4Addr::LOCALHOST, 8080);
        assert_eq!(
            node.run(move || request_tcp(local)).expect("TCP at 127.0.0.1").0,
            far.name
        );
        let local = at(Ipv4Addr::LOCALHOST, 5353);
        assert_eq!(
            node.run(move || request_udp(local)).expect("UDP at 127.0.0.1").0,
            far.name
        );
        let request = |address| node.run(move || request_tcp(at(address, 5000)));
        request(underlay_address(number)).expect("the port is published");
        for address in [Ipv4Addr::LOCALHOST, Ipv4Addr::new(127, 0, 1, 1), Ipv4Addr::UNSPECIFIED] {
            let refused = request(address).expect_err("it is not a loopback port");
            assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        }
    }
}

#[test]
fn host_mode_and_host_ip_restrict_a_published_port() {
    let mut lab = Lab::start(2);
    let local = lab.nodes[0].replica(11);
    let remote = lab.nodes[1].replica(21);
    let mut web = service(1, "web", &[&local]);
    let mut bound = port(8081, Protocol::Tcp, PortMode::Ingress);
    bound.host_ip = Some(IpAddr::V4(Ipv4Addr::LOCALHOST));
    web.ports = vec![port(8080, Protocol::Tcp, PortMode::Host), bound];
    lab.publish(&web);
    let ask = |number, port| {
        let to = at(underlay_address(number), port);
        lab.outside.run(move || request_tcp(to))
    };
    let answer = ask(1, 8080).expect("the node with the replica responds");
    assert_eq!(answer, (local.name.clone(), IpAddr::V4(OUTSIDE)));
    for (number, port) in [(2, 8080), (1, 8081), (2, 8081)] {
        let refused = ask(number, port).expect_err("nothing listens there");
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    }
    let at_loopback = at(Ipv4Addr::LOCALHOST, 8081);
    for node in &lab.nodes {
        assert_eq!(
            node.machine
                .run(move || request_tcp(at_loopback))
                .expect("at loopback")
                .0,
            local.name
        );
    }
    drop(remote);
}

#[test]
fn port_bound_to_an_interface_only_accepts_traffic_from_it() {
    let mut lab = Lab::start(1);
    let replica = lab.nodes[0].replica(11);
    let mut web = service(1, "web", &[&replica]);
    let bound = |published, link: &str| PortSpec {
        interface: Some(link.parse().expect("valid name")),
        ..port(published, Protocol::Tcp, PortMode::Ingress)
    };
    web.ports = vec![bound(8080, "eth0"), bound(8081, "eth1")];
    for is_ready in [true, false] {
        if !is_ready {
            web.endpoints.clear();
        }
        lab.publish(&web);
        for (published, is_bound) in [(8080, true), (8081, false)] {
            let to = at(underlay_address(1), published);
            let answer = lab.outside.run(move || request_tcp(to));
            assert_eq!(answer.is_ok(), is_bound && is_ready, "port {published}: {answer:?}");
        }
    }
}

#[test]
fn egress_traffic_is_masqueraded() {
    let mut lab = Lab::start(1);
    let inside = lab.nodes[0].replica(11);
    let listener = lab
        .outside
        .run(|| async { tokio::net::TcpListener::bind((OUTSIDE, 9000)).await });
    let listener = listener.expect("bind an external listener");
    let reached = std::thread::scope(|scope| {
        let outside = &lab.outside;
        let accepted = scope.spawn(move || outside.run(move || async move { listener.accept().await }));
        let connected = inside.run(|| async { tokio::net::TcpStream::connect((OUTSIDE, 9000)).await.map(|_| ()) });
        connected.expect("the external host is reachable");
        accepted
            .join()
            .expect("the server ran")
            .expect("a connection arrived")
            .1
    });
    assert_eq!(reached.ip(), IpAddr::V4(underlay_address(1)));
}

#[test]
fn clients_are_rejected_immediately_without_a_ready_endpoint() {
    let mut lab = Lab::start(1);
    let client = lab.nodes[0].replica(12);
    let mut web = service(1, "web", &[]);
    web.ports = vec![
        port(8080, Protocol::Tcp, PortMode::Ingress),
        port(5353, Protocol::Udp, PortMode::Ingress),
    ];
    lab.publish(&web);
    let refused = |result: (std::time::Duration, std::io::Result<(String, IpAddr)>), what: &str| {
        let (took, result) = result;
        assert_eq!(result.expect_err(what).kind(), ErrorKind::ConnectionRefused, "{what}");
        assert!(took < REJECT_TIMEOUT, "{what} took {took:?}");
    };
    for address in [vip(1), vip(200)] {
        refused(
            client.run(move || timed(request_tcp(at(address, 80)))),
            "TCP from a replica",
        );
        refused(
            client.run(move || timed(request_udp(at(address, 80)))),
            "UDP from a replica",
        );
        refused(
            lab.nodes[0].machine.run(move || timed(request_tcp(at(address, 80)))),
            "TCP from the node",
        );
    }
    let node = underlay_address(1);
    refused(
        lab.outside.run(move || timed(request_tcp(at(node, 8080)))),
        "TCP from outside",
    );
    refused(
        lab.outside.run(move || timed(request_udp(at(node, 5353)))),
        "UDP from outside",
    );
}

#[test]
fn attach_completes_a_partially_attached_replica() {
    let mut lab = Lab::start(1);
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[0].replica(12);
    let inside = |command: &'static str| {
        first.run(move || async move {
            let words: Vec<&str> = command.split(' ').collect();
            std::process::Command::new("ip")
                .args(&words)
                .status()
                .expect("ip runs")
                .success()
        })
    };
    assert!(inside("addr flush dev eth0") && inside("link set lo down"));
    lab.nodes[0].attach(first.id, first.address);
    let to = at(two.address, 80);
    assert_eq!(
        first.run(move || request_tcp(to)).expect("the replica is reattached").0,
        two.name
    );
}

#[test]
fn unreachable_node_is_reported_and_others_still_work() {
    let mut lab = Lab::start(2);
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    let stray = gantry_netplan::Peer::new(
        "10.128.9.0/24".parse().expect("valid CIDR"),
        "192.0.2.9".parse().expect("valid address"),
    );
    let node = &mut lab.nodes[0];
    node.network.peers.insert(gantry_model::NodeId(9), stray.clone());
    let report = node.apply();
    assert_eq!(
        report.unreachable.into_iter().collect::<Vec<_>>(),
        [(stray.subnet, stray.address)]
    );
    // The node becomes reachable later, and the next apply detects that automatically.
    node.machine.ip("addr add 192.0.2.1/24 dev eth0");
    assert!(node.apply().unreachable.is_empty());
    let to = at(two.address, 80);
    assert_eq!(
        first.run(move || request_tcp(to)).expect("the replica responds").0,
        two.name
    );
}

#[test]
fn published_ports_do_not_expose_loopback_services() {
    let mut lab = Lab::start(2);
    let far = lab.nodes[1].replica(21);
    let mut web = service(1, "web", &[&far]);
    web.ports = vec![port(8080, Protocol::Tcp, PortMode::Ingress)];
    web.node_access.loopback_ports = [8080].into();
    lab.publish(&web);
    let own = lab.nodes[0]
        .machine
        .run(|| async { tokio::net::TcpListener::bind("127.0.0.1:9000").await });
    let own = own.expect("bind a loopback service");
    let gateway = underlay_address(1);
    lab.outside.ip("link set lo down");
    lab.outside.command("sysctl -w net.ipv4.conf.eth0.route_localnet=1");
    lab.outside.ip(&format!("route add 127.0.0.0/8 via {gateway} dev eth0"));
    let from = SocketAddr::from((OUTSIDE, 0));
    let reached = lab.outside.run(move || async move {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.bind(from)?;
        let connect = socket.connect(at(Ipv4Addr::LOCALHOST, 9000));
        tokio::time::timeout(REJECT_TIMEOUT, connect).await?.map(|_| ())
    });
    assert!(reached.is_err(), "a loopback service was reached from another machine");
    drop(own);
}

#[test]
fn accept_rules_are_added_to_a_default_drop_iptables_firewall() {
    let mut lab = Lab::start(2);
    let node = &mut lab.nodes[0];
    let available = node.machine.try_command("iptables -P FORWARD DROP");
    if !available.is_ok_and(|output| output.status.success()) {
        eprintln!("SKIP: this machine has no iptables");
        return;
    }
    node.machine.command("iptables -P INPUT DROP");
    node.machine.command("iptables -N DOCKER-USER");
    node.machine.command("iptables -I FORWARD -j DOCKER-USER");
    let datapath = Arc::clone(&node.datapath);
    let plan = node.plan();
    let report = node.machine.run(move || async move {
        datapath.reapply(&plan).await.expect("the plan is applied");
        datapath.reapply(&plan).await.expect("the plan is reapplied")
    });
    assert_eq!(report.firewall.chains, ["iptables FORWARD", "iptables INPUT"]);
    assert_eq!(node.machine.command("iptables -S DOCKER-USER"), "-N DOCKER-USER\n");
    let accepted = node.machine.command("iptables -S FORWARD");
    assert_eq!(accepted.matches("ACCEPT").count(), 4, "{accepted}");
    assert!(!accepted.contains("/10"), "only subnets are forwarded: {accepted}");
    let names = node.machine.command("iptables -S INPUT");
    assert_eq!(names.matches("--dport 53").count(), 2, "{names}");
    // Simulate a firewall reload, which keeps only the firewall's own rules.
    let node = &lab.nodes[0];
    let datapath = Arc::clone(&node.datapath);
    let plan = node.plan();
    node.machine.command("iptables -F FORWARD");
    node.machine.run(move || async move {
        let mut drift = datapath.wait_for_drift().await;
        while !drift.firewall {
            drift = datapath.wait_for_drift().await;
        }
        datapath.repair(&plan, drift).await.expect("repair succeeds");
    });
    let accepted = node.machine.command("iptables -S FORWARD");
    assert_eq!(accepted.matches("ACCEPT").count(), 4, "{accepted}");
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    let to = at(two.address, 80);
    assert_eq!(
        first.run(move || request_tcp(to)).expect("the replica responds").0,
        two.name
    );
    lab.nodes[0].teardown();
    for chain in ["FORWARD", "INPUT"] {
        let left = lab.nodes[0].machine.command(&format!("iptables -S {chain}"));
        assert_eq!(left.matches("ACCEPT").count(), 0, "{left}");
    }
}

#[test]
fn a_detached_replica_leaves_nothing_behind() {
    let mut lab = Lab::start(1);
    let first = lab.nodes[0].replica(11);
    let id = first.id;
    let path = first.path.clone();
    drop(first);
    let node = &lab.nodes[0];
    let datapath = Arc::clone(&node.datapath);
    let gone = path.clone();
    let detached = node.machine.run(move || async move {
        datapath.detach(id).await.expect("detach succeeds");
        datapath.detach(id).await.expect("detach is idempotent");
        !gone.exists()
    });
    assert!(detached);
    assert_eq!(node.datapath.list().expect("list replicas"), []);
    eventually("the replica's link is deleted", || {
        !node.machine.ip("-o link show").contains("gv")
    });
}

#[test]
fn reused_address_works_immediately() {
    let mut lab = Lab::start(1);
    let client = lab.nodes[0].replica(12);
    let mut held = Vec::new();
    for id in 20..25 {
        let address = Ipv4Addr::new(10, 128, 1, 50);
        let node = &mut lab.nodes[0];
        node.plan_replica(ReplicaId(id), "shop", &[NETWORK], address);
        let path = node.attach(ReplicaId(id), address);
        let served = node.machine.inside(&path, || async {
            tokio::net::TcpListener::bind("0.0.0.0:80").await.is_ok()
        });
        assert!(served);
        let datapath = Arc::clone(&node.datapath);
        let to = at(address, 81);
        let (took, result) = client.run(move || timed(request_tcp(to)));
        assert_eq!(
            result.expect_err("nothing listens").kind(),
            ErrorKind::ConnectionRefused
        );
        assert!(took < REJECT_TIMEOUT, "replica {id} responded after {took:?}");
        // Hold the namespace open, like a process that is slow to exit.
        held.push(
            node.machine
                .run(move || async move { std::fs::File::open(path) })
                .expect("the namespace has a file"),
        );
        node.machine
            .run(move || async move { datapath.detach(ReplicaId(id)).await })
            .expect("detach succeeds");
    }
}

#[test]
fn teardown_leaves_no_trace() {
    let mut lab = Lab::start(2);
    let settings = "sysctl net.ipv4.conf.eth0.route_localnet";
    let before = lab.nodes[0].machine.command(settings);
    let routes = |lab: &Lab| lab.nodes[0].machine.ip("route show");
    let first = lab.nodes[0].replica(11);
    let mut web = service(1, "web", &[&first]);
    web.ports = vec![port(8080, Protocol::Tcp, PortMode::Ingress)];
    web.node_access.loopback_ports = [8080].into();
    lab.publish(&web);
    assert_ne!(
        lab.nodes[0].machine.command(settings),
        before,
        "the sysctl must change for this test to be meaningful"
    );
    drop(first);
    lab.nodes[0].teardown();
    let node = &lab.nodes[0];
    assert_eq!(node.machine.command("nft list ruleset"), "");
    assert_eq!(
        routes(&lab).trim(),
        "10.77.0.0/24 dev eth0 proto kernel scope link src 10.77.0.1"
    );
    assert_eq!(node.machine.command(settings), before);
    let run_dir = node.config.run_dir.clone();
    assert!(!run_dir.exists());
    let mounts = node
        .machine
        .run(|| async { std::fs::read_to_string("/proc/thread-self/mounts").expect("mounts") });
    assert!(!mounts.contains(&*run_dir.to_string_lossy()));
    eventually("the links are deleted", || {
        let links = node.machine.ip("-o link show");
        !links.contains("gv") && !links.contains("gantry")
    });
    node.teardown();
}

#[test]
fn replica_mtu_follows_the_underlay() {
    let mut lab = Lab::start(2);
    lab.nodes[0].machine.ip("link set eth0 mtu 1280");
    let datapath = Arc::clone(&lab.nodes[0].datapath);
    let plan = lab.nodes[0].plan();
    let reapplied = lab.nodes[0]
        .machine
        .run(move || async move { datapath.reapply(&plan).await });
    reapplied.expect("the plan is reapplied");
    let first = lab.nodes[0].replica(11);
    let link = first.run(|| async { std::process::Command::new("ip").args(["link", "show", "eth0"]).output() });
    let link = String::from_utf8(link.expect("ip runs").stdout).expect("valid UTF-8");
    assert!(link.contains("mtu 1280"), "{link}");
}

#[test]
fn attach_fails_before_the_first_apply() {
    let lab = Lab::start(1);
    let config = lab.nodes[0].config.clone();
    let refused = lab.nodes[0].machine.run(move || async move {
        let fresh = NodeDatapath::new(config).expect("the datapath opens");
        fresh.attach(ReplicaId(1), Ipv4Addr::new(10, 128, 1, 2)).await
    });
    assert!(matches!(refused, Err(gantry_datapath::NetworkError::NotApplied)));
}

/// Runs the command `tamper` while drift is being repaired, and waits until `is_healthy` returns true.
fn assert_repaired(node: &lab::Node, tamper: &str, is_healthy: impl FnMut() -> bool) {
    let _repairing = node.repair_drift();
    node.machine.command(tamper);
    eventually(tamper, is_healthy);
}

#[test]
fn external_changes_are_repaired_automatically() {
    let mut lab = Lab::start(2);
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    let mut web = service(1, "web", &[&two]);
    web.ports = vec![port(8080, Protocol::Tcp, PortMode::Ingress)];
    lab.publish(&web);
    let node = &lab.nodes[0];
    node.machine.command("nft add table ip foreign");
    node.machine.command("nft add chain ip foreign mine");
    node.machine.command("nft add rule ip foreign mine counter");
    node.machine.ip("route add 192.0.2.0/24 dev eth0");
    let gateway = node.plan().gateway.address;
    let table = node.config.table.clone();
    let rules = || {
        let listed = node
            .machine
            .try_command(&format!("nft list table ip {table}"))
            .expect("nft runs");
        sorted_lines(&String::from_utf8_lossy(&listed.stdout))
    };
    let link = format!("gv{}", first.id);
    let bridge = node.config.link.clone();
    for tamper in [
        format!("nft delete table ip {table}"),
        format!("nft flush table ip {table}"),
        format!("nft flush map ip {table} vips"),
        format!("nft add rule ip {table} forward drop"),
        "nft flush chain ip NAME post_nat".replace("NAME", &table),
        "ip route del 10.128.2.0/24".to_string(),
        format!("ip route del {}", first.address),
        format!("ip addr del {gateway}/32 dev {bridge}"),
        format!("ip link set {bridge} down"),
        format!("ip link del {bridge}"),
        format!("ip link set {link} down"),
        format!("ip link del {link}"),
    ] {
        let before = rules();
        assert_repaired(node, &tamper, || {
            let is_reachable = first.run(move || async move {
                let direct = request_tcp(at(vip(1), 80)).await.is_ok();
                direct && request_tcp(at(gateway, 8080)).await.is_ok()
            });
            is_reachable && rules() == before
        });
        node.machine.command("nft list chain ip foreign mine");
        assert!(node.machine.ip("route show 192.0.2.0/24").contains("eth0"), "{tamper}");
    }
}

#[test]
fn only_inbound_connections_are_counted() {
    let mut lab = Lab::start(2);
    let server = lab.nodes[0].replica(11);
    let client = lab.nodes[1].replica(21);
    let count = |id| {
        let datapath = Arc::clone(&lab.nodes[0].datapath);
        let counted = lab.nodes[0]
            .machine
            .run(move || async move { datapath.connections(id).await });
        counted.expect("the sock_diag query succeeds")
    };
    let ports = |id| {
        let datapath = Arc::clone(&lab.nodes[0].datapath);
        let ports = lab.nodes[0]
            .machine
            .run(move || async move { datapath.listening(id).await });
        ports.expect("the sock_diag query succeeds")
    };
    assert_eq!(count(ReplicaId(99)), None);
    let ports = ports(server.id).expect("the replica has a namespace");
    assert_eq!(
        (ports.reachable, ports.loopback),
        (BTreeSet::from([80]), BTreeSet::new())
    );
    assert_eq!(count(server.id).map(|count| count.open.len()), Some(0));

    let address = at(server.address, 80);
    let outward = at(client.address, 80);
    let held = client.run(move || async move { std::net::TcpStream::connect(address) });
    let own = server.run(move || async move { std::net::TcpStream::connect(outward) });
    let held = held.expect("the server accepts");
    let own = own.expect("the client accepts");
    eventually("the new connection is listed and counted", || {
        count(server.id).is_some_and(|count| {
            count.accepted > 0 && matches!(count.open[..], [connection] if connection.remote == client.address)
        })
    });
    drop(held);
    eventually("the closed connection is no longer counted", || {
        count(server.id).is_some_and(|count| count.open.is_empty())
    });
    drop(own);
}
