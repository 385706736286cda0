//! Tests the standalone container network against the real kernel. Needs root.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gantry_datapath::{Drift, LocalAttachment, LocalConfig, LocalNetwork, LocalPort};
use gantry_model::ReplicaId;
use gantry_model::spec::Protocol;

use crate::lab::anchor::AnchorOwner;
use crate::lab::{self, Lab, Node, OUTSIDE, Replica, request_tcp, request_udp, underlay_address};

fn at(address: Ipv4Addr, port: u16) -> SocketAddr {
    SocketAddr::from((address, port))
}

fn config(run_dir: &Path) -> LocalConfig {
    LocalConfig {
        link: "gantry0l".to_string(),
        table: "gantry_local".to_string(),
        run_dir: run_dir.to_path_buf(),
        pool: None,
        anchor_dir: None,
    }
}

/// The local network of a lab node.
struct Local<'a> {
    node: &'a Node,
    network: Arc<LocalNetwork>,
}

impl<'a> Local<'a> {
    fn open(node: &'a Node, run_dir: &Path) -> Self {
        let config = LocalConfig {
            anchor_dir: node.config.anchor_dir.clone(),
            ..config(run_dir)
        };
        let network = node.machine.run(move || async move { LocalNetwork::new(config) });
        Self {
            node,
            network: Arc::new(network.expect("the local network opens")),
        }
    }

    fn run<T, F>(&self, work: impl FnOnce(Arc<LocalNetwork>) -> F + Send + 'static) -> T
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
    {
        let network = Arc::clone(&self.network);
        self.node.machine.run(move || work(network))
    }

    fn attach(&self, id: u64) -> LocalAttachment {
        let attached = self.run(move |network| async move { network.attach(ReplicaId(id), &[]).await });
        attached.expect("attached")
    }

    fn container(&self, id: u64) -> Replica {
        let attached = self.attach(id);
        Replica::serve(self.node, ReplicaId(id), attached.address, attached.namespace)
    }

    fn publish(&self, ports: Vec<LocalPort>) {
        let done = self.run(move |network| async move { network.publish(&ports, &[]).await });
        done.expect("published");
    }

    fn unpublish(&self, ports: Vec<LocalPort>) {
        let done = self.run(move |network| async move { network.unpublish(&ports).await });
        done.expect("unpublished");
    }
}

fn port(published: u16, protocol: Protocol, to: Ipv4Addr) -> LocalPort {
    LocalPort {
        host_ip: None,
        published,
        protocol,
        to,
        target: 80,
    }
}

fn run_dir() -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let path = dir.path().join("local");
    (dir, path)
}

#[test]
fn containers_reach_each_other_and_external_hosts_but_not_replicas() {
    let mut lab = Lab::start(2);
    let here = lab.nodes[0].replica(11);
    let replica = lab.nodes[1].replica(21);
    lab.apply();
    let (_dir, run_dir) = run_dir();
    let local = Local::open(&lab.nodes[0], &run_dir);
    let first = local.container(901);
    let two = local.container(902);
    let answer = first.run({
        let to = at(two.address, 80);
        move || request_tcp(to)
    });
    assert_eq!(
        answer.expect("the other container responds"),
        (two.name.clone(), IpAddr::V4(first.address))
    );
    lab.outside.run(|| async {
        let listener = tokio::net::TcpListener::bind("0.0.0.0:90")
            .await
            .expect("the port is free");
        tokio::spawn(async move {
            while let Ok((mut stream, from)) = listener.accept().await {
                let answer = format!("outside {}", from.ip());
                let _ = tokio::io::AsyncWriteExt::write_all(&mut stream, answer.as_bytes()).await;
            }
        });
    });
    let seen = first.run(|| request_tcp(at(OUTSIDE, 90))).expect("masqueraded").1;
    assert_eq!(seen, IpAddr::V4(underlay_address(1)));
    let to = at(replica.address, 80);
    let refused = first
        .run(move || request_tcp(to))
        .expect_err("the container shares no network with replicas");
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    let to = at(first.address, 80);
    assert!(
        here.run(move || request_tcp(to)).is_err(),
        "replicas cannot reach the container"
    );
    // There is no ingress without a published port.
    lab.outside
        .ip(&format!("route add {}/32 via {}", first.address, underlay_address(1)));
    let direct = at(first.address, 80);
    assert!(
        lab.outside.run(move || request_tcp(direct)).is_err(),
        "an external client reached the container"
    );
}

#[test]
fn published_ports_work_until_unpublished_and_survive_agent_restart() {
    let lab = Lab::start(1);
    let node = &lab.nodes[0];
    let (_dir, run_dir) = run_dir();
    let local = Local::open(node, &run_dir);
    let web = local.container(901);
    let ports = vec![
        port(8080, Protocol::Tcp, web.address),
        port(8080, Protocol::Udp, web.address),
        LocalPort {
            host_ip: Some(Ipv4Addr::LOCALHOST),
            ..port(8081, Protocol::Tcp, web.address)
        },
    ];
    local.publish(ports.clone());
    let check = |what: &str| {
        let to = at(underlay_address(1), 8080);
        assert_eq!(
            lab.outside.run(move || request_tcp(to)).expect(what),
            (web.name.clone(), IpAddr::V4(OUTSIDE))
        );
        assert_eq!(lab.outside.run(move || request_udp(to)).expect(what).0, web.name);
        for port in [8080, 8081] {
            let to = at(Ipv4Addr::LOCALHOST, port);
            assert_eq!(
                node.machine.run(move || request_tcp(to)).expect(what).0,
                web.name,
                "{port}"
            );
        }
        let closed = at(underlay_address(1), 8081);
        let refused = lab
            .outside
            .run(move || request_tcp(closed))
            .expect_err("bound to loopback only");
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        assert_eq!(
            web.run(move || request_tcp(to))
                .expect("the container reaches itself")
                .0,
            web.name
        );
    };
    check("before the agent restart");
    let next = Local::open(node, &run_dir);
    next.network.adopt(web.id, web.address, ports.clone());
    next.run(|network| async move { network.ensure(&[]).await })
        .expect("adopted");
    check("after the agent restart");
    assert_eq!(next.attach(901).address, web.address, "the container keeps its address");
    assert_ne!(next.attach(902).address, web.address);
    next.unpublish(ports);
    let to = at(underlay_address(1), 8080);
    assert!(lab.outside.run(move || request_tcp(to)).is_err());
}

#[test]
fn externally_deleted_rules_are_restored() {
    let lab = Lab::start(1);
    let (_dir, run_dir) = run_dir();
    let local = Local::open(&lab.nodes[0], &run_dir);
    let web = local.container(901);
    local.publish(vec![port(8080, Protocol::Tcp, web.address)]);
    lab.nodes[0].machine.command("nft delete table ip gantry_local");
    local.publish(vec![port(8081, Protocol::Tcp, web.address)]);
    for port in [8080, 8081] {
        let to = at(underlay_address(1), port);
        assert_eq!(lab.outside.run(move || request_tcp(to)).expect("published").0, web.name);
    }
    lab.nodes[0].machine.command("nft delete table ip gantry_local");
    local
        .run(|network| async move { network.repair(Drift::ALL).await })
        .expect("repaired");
    let to = at(underlay_address(1), 8080);
    assert_eq!(lab.outside.run(move || request_tcp(to)).expect("published").0, web.name);
}

#[test]
fn repair_does_not_race_with_publish_and_unpublish() {
    let lab = Lab::start(1);
    let node = &lab.nodes[0];
    let (_dir, run_dir) = run_dir();
    let local = Local::open(node, &run_dir);
    let to = local.attach(901).address;
    let port = move |number| port(number, Protocol::Tcp, to);
    local.run(move |network| async move {
        let repair = async {
            for _ in 0..20 {
                let tamper = ["add", "chain", "ip", "gantry_local", "stray"];
                let tampered = tokio::process::Command::new("nft").args(tamper).status().await;
                assert!(tampered.expect("nft runs").success());
                network.repair(Drift::ALL).await.expect("repaired");
            }
        };
        // Each worker leaves every second port published.
        let worker = |first: u16| {
            let network = Arc::clone(&network);
            async move {
                for number in first..first + 40 {
                    network.publish(&[port(number)], &[]).await.expect("published");
                    if number % 2 == 1 {
                        network.unpublish(&[port(number)]).await.expect("unpublished");
                    }
                }
            }
        };
        tokio::join!(repair, worker(8000), worker(8100), worker(8200), worker(8300));
    });
    let rules = node.machine.command("nft list map ip gantry_local ports");
    let workers = [8000, 8100, 8200, 8300];
    for number in workers.into_iter().flat_map(|first| first..first + 40) {
        let is_published = rules.contains(&format!("tcp . {number} :"));
        assert_eq!(is_published, number % 2 == 0, "port {number} in {rules}");
    }
}

#[test]
fn pool_avoids_existing_routes_and_is_stable() {
    let lab = Lab::start(1);
    let node = &lab.nodes[0];
    node.machine.ip("route add 172.30.5.0/24 via 10.77.0.100");
    let (_dir, run_dir) = run_dir();
    let local = Local::open(node, &run_dir);
    let avoid = ["172.29.0.0/16".parse().expect("valid CIDR")];
    let gateway = local
        .run(move |network| async move { network.ensure(&avoid).await })
        .expect("ready");
    assert_eq!(gateway.address, Ipv4Addr::new(172, 28, 0, 1));
    node.machine.ip("route del 172.30.5.0/24");
    let next = Local::open(node, &run_dir);
    let gateway = next
        .run(|network| async move { network.ensure(&[]).await })
        .expect("ready");
    assert_eq!(
        gateway.address,
        Ipv4Addr::new(172, 28, 0, 1),
        "the previous agent's containers use this pool"
    );

    let (_other, other_dir) = self::run_dir();
    let mut config = config(&other_dir);
    config.link = "other0".to_string();
    config.pool = Some("172.28.0.0/20".parse().expect("valid CIDR"));
    let refused = node.machine.run(move || async move {
        LocalNetwork::new(config)
            .expect("the local network opens")
            .ensure(&[])
            .await
    });
    let text = refused.expect_err("the pool overlaps").to_string();
    assert!(
        text.contains("172.28.0.0/20") && text.contains("configure a different pool"),
        "{text}"
    );
}

#[test]
fn detach_and_teardown_leave_nothing_behind() {
    let lab = Lab::start(1);
    let node = &lab.nodes[0];
    let before = (
        node.machine.ip("-o link"),
        node.machine.ip("-4 route show table all"),
        node.machine.command("nft list ruleset"),
    );
    let (_dir, run_dir) = run_dir();
    let local = Local::open(node, &run_dir);
    for round in 0..20 {
        let attached = local.attach(900 + round);
        assert!(attached.namespace.exists());
        let id = ReplicaId(900 + round);
        local
            .run(move |network| async move { network.detach(id) })
            .expect("detached");
        assert!(!attached.namespace.exists());
    }
    // Detach and immediately reattach, while the kernel is still destroying the previous namespace.
    for _ in 0..5 {
        let attached = local.attach(940);
        assert!(attached.namespace.exists());
        local
            .run(|network| async move { network.detach(ReplicaId(940)) })
            .expect("detached");
    }
    assert_eq!(local.network.list().expect("readable"), []);
    lab::eventually("the links are gone", || !node.machine.ip("-o link").contains(": gl"));
    let remaining = local.container(950);
    local.publish(vec![port(8080, Protocol::Tcp, remaining.address)]);
    drop(remaining);
    local
        .run(|network| async move { network.teardown().await })
        .expect("torn down");
    let after = (
        node.machine.ip("-o link"),
        node.machine.ip("-4 route show table all"),
        node.machine.command("nft list ruleset"),
    );
    assert_eq!(before, after);
    assert!(!run_dir.exists());
}

#[test]
fn a_flush_opens_neither_containers_nor_the_node() {
    let mut lab = Lab::start(1);
    let _owner = AnchorOwner::start(&mut lab.nodes[0]);
    let node = &lab.nodes[0];
    let (_dir, run_dir) = run_dir();
    let local = Local::open(node, &run_dir);
    let container = local.container(901);
    let neighbor = local.container(902);
    lab.outside
        .ip(&format!("route add {}/32 via {}", container.address, node.address));
    let closed_port = at(node.address, 81);
    let failure = || container.run(move || request_tcp(closed_port)).unwrap_err().kind();
    assert_eq!(failure(), ErrorKind::ConnectionRefused);

    node.machine.command("nft flush ruleset");
    assert_eq!(failure(), ErrorKind::TimedOut);
    let unpublished = at(container.address, 80);
    lab.outside.run(move || request_tcp(unpublished)).unwrap_err();
    neighbor.run(move || request_tcp(unpublished)).unwrap();
}

#[test]
fn a_flush_opens_no_container_on_a_node_without_a_cluster_network() {
    let mut lab = Lab::start(1);
    lab.nodes[0].teardown();
    let owner = AnchorOwner::configure(&mut lab.nodes[0]);
    let node = &lab.nodes[0];
    let ruleset = || node.machine.command("nft list ruleset");
    let (_dir, run_dir) = run_dir();
    let local = Local::open(node, &run_dir);
    let repair = || {
        local
            .run(|network| async move { network.repair(Drift::ALL).await })
            .unwrap()
    };
    repair();
    assert_eq!(ruleset(), "", "an unused network loads nothing");

    let container = local.container(901);
    lab.outside
        .ip(&format!("route add {}/32 via {}", container.address, node.address));
    local.publish(vec![port(8080, Protocol::Tcp, container.address)]);
    let published = at(node.address, 8080);
    lab.outside.run(move || request_tcp(published)).unwrap();
    let egress = container.run(|| request_tcp(at(OUTSIDE, 81)));
    assert_eq!(egress.unwrap_err().kind(), ErrorKind::ConnectionRefused);

    node.machine.command("nft flush ruleset");
    let unpublished = at(container.address, 80);
    lab.outside.run(move || request_tcp(unpublished)).unwrap_err();
    owner.stop();
    lab::eventually("the table ends with its owner", || ruleset().is_empty());
    lab.outside.run(move || request_tcp(unpublished)).unwrap();
    lab::eventually("a new owner", || {
        repair();
        ruleset().contains("gantry_anchor")
    });

    // The service network takes the table over, and keeps it when the local network is opened again.
    node.apply();
    Local::open(node, &run_dir).attach(901);
    assert!(ruleset().contains("chain isolate_in"));
}
