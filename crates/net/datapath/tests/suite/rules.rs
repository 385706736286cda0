//! Tests that incremental rule updates give the same result as a full replacement. Needs root.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use gantry_datapath::NodeDatapath;
use gantry_model::Name;
use gantry_model::object::ServiceNetwork;
use gantry_model::spec::{PortMode, Protocol};

use crate::lab::{self, Lab, port, request_tcp, service, sorted_lines, underlay_address, vip};

#[test]
fn apply_is_idempotent_and_a_new_agent_finds_its_replicas() {
    let mut lab = Lab::start(2);
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[1].replica(21);
    lab.publish(&service(1, "web", &[&two]));
    let node = &lab.nodes[0];
    assert!(!node.apply().changed);
    let rules = sorted_lines(&node.machine.command("nft list ruleset"));
    let links = node.machine.ip("-o link show");

    let config = node.config.clone();
    let fresh = node.machine.run(move || async move { NodeDatapath::new(config) });
    let fresh = Arc::new(fresh.expect("a new datapath opens"));
    let datapath = Arc::clone(&fresh);
    let plan = node.plan();
    let id = first.id;
    let address = first.address;
    let path = node.machine.run(move || async move {
        datapath.apply(&plan).await.expect("a new agent applies the plan");
        datapath
            .attach(id, address)
            .await
            .expect("a new agent attaches the replica again")
    });
    assert_eq!(path, first.path);
    assert_eq!(fresh.list().expect("list replicas"), [first.id]);
    assert_eq!(sorted_lines(&node.machine.command("nft list ruleset")), rules);
    assert_eq!(node.machine.ip("-o link show"), links);
    let to = SocketAddr::from((first.address, 80));
    assert_eq!(
        two.run(move || request_tcp(to)).expect("the replica still responds").0,
        first.name
    );
}

/// Small changes bypass `nft` and must produce the same rules.
#[test]
fn incremental_rules_equal_a_full_apply() {
    let mut lab = Lab::start(1);
    lab.enable_ipv6();
    let replicas = [11, 12, 13].map(|id| lab.nodes[0].replica(id));
    let mut web = service(1, "web", &[]);
    web.ports = vec![
        port(8080, Protocol::Tcp, PortMode::Ingress),
        port(8081, Protocol::Udp, PortMode::Ingress),
        port(8082, Protocol::Tcp, PortMode::Ingress),
        port(8083, Protocol::Tcp, PortMode::Ingress),
    ];
    web.ports[2].host_ip = Some(IpAddr::V4(underlay_address(1)));
    web.ports[3].interface = Some("eth0".parse().expect("valid name"));
    for network in web.networks.values_mut() {
        network.ipv6 = true;
    }
    for (count, sticky) in [
        (2, false),
        (3, false),
        (3, true),
        (2, true),
        (1, true),
        (0, true),
        (3, false),
    ] {
        web.balance.sticky = sticky;
        web.endpoints = replicas[..count].iter().map(lab::Replica::endpoint).collect();
        lab.publish(&web);
        let node = &lab.nodes[0];
        let rules = || {
            ["ip", "ip6"].map(|family| sorted_lines(&node.machine.command(&format!("nft list table {family} gantry"))))
        };
        let grown = rules();
        let datapath = Arc::clone(&node.datapath);
        let plan = node.plan();
        let again = node.machine.run(move || async move { datapath.reapply(&plan).await });
        again.expect("the plan is applied");
        assert_eq!(grown, rules(), "with {count} endpoints, sticky: {sticky}");
    }
}

/// A service that wakes up is usually the first on its network, and a run of `nft` would take longer than all other changes together.
#[test]
fn first_and_last_replica_of_a_network_need_no_nft() {
    let mut lab = Lab::start(1);
    let node = &mut lab.nodes[0];
    node.network
        .internal
        .insert(Name::new("blog_private").expect("valid name"));
    node.apply();
    let program = node.machine.command("which nft");
    let check = |node: &mut lab::Node, change: &dyn Fn(&mut lab::Node)| {
        node.machine.command(&format!("mount --bind /bin/false {program}"));
        change(node);
        node.machine.command(&format!("umount {program}"));
        let changed = node.machine.command("nft list table ip gantry");
        let datapath = Arc::clone(&node.datapath);
        let plan = node.plan();
        let again = node.machine.run(move || async move { datapath.reapply(&plan).await });
        again.expect("the plan is applied");
        let replaced = node.machine.command("nft list table ip gantry");
        assert_eq!(sorted_lines(&changed), sorted_lines(&replaced));
        assert_eq!(isolation_chains(&changed), isolation_chains(&replaced));
        isolation_chains(&changed).len()
    };
    let networks: [&[&str]; 3] = [&["blog_default"], &["blog_private"], &["blog_default", "blog_private"]];
    for (id, networks) in (1..).zip(networks) {
        let chains = check(node, &|node| drop(node.replica_on(id, "blog", networks)));
        assert_eq!(chains as u64, 3 * id, "egress, ingress and source");
    }
    let publish_on_loopback = |node: &mut lab::Node| {
        let mut web = service(1, "web", &[]);
        web.ports = vec![port(8080, Protocol::Tcp, PortMode::Ingress)];
        web.node_access.loopback_ports = [8080].into();
        node.network.add_service(web);
        node.apply();
    };
    check(node, &publish_on_loopback);
    let remove_all = |node: &mut lab::Node| {
        node.network.replicas.clear();
        node.apply();
    };
    assert_eq!(check(node, &remove_all), 0);
}

/// Returns the chains of the replicas in a listing, each with its rules in order.
fn isolation_chains(listing: &str) -> BTreeSet<&str> {
    let objects = listing.split("\n\t}").map(str::trim);
    objects.filter(|object| object.starts_with("chain isolate_")).collect()
}

/// `nft` 1.0.6 rejects rules that refer to an existing port map, which used to cause a table replacement every time.
#[test]
fn adding_a_service_does_not_replace_the_table() {
    let mut lab = Lab::start(1);
    let replicas = [11, 12, 13].map(|id| lab.nodes[0].replica(id));
    let mut web = service(1, "web", &[&replicas[0]]);
    web.ports = vec![port(8080, Protocol::Tcp, PortMode::Ingress)];
    lab.publish(&web);
    let handle = |lab: &Lab| {
        let listed = lab.nodes[0].machine.command("nft -a list table ip gantry");
        listed.lines().next().map(str::to_string)
    };
    let before = handle(&lab);
    // The network is new, and no other service has this many endpoints.
    let mut blog = service(2, "blog", &[&replicas[0], &replicas[1], &replicas[2]]);
    blog.namespace = Name::new("blog").expect("valid name");
    let network = ServiceNetwork {
        vip: Some(vip(2)),
        ..ServiceNetwork::default()
    };
    blog.networks = [("blog_default".to_string(), network)].into();
    blog.ports = vec![port(8081, Protocol::Tcp, PortMode::Ingress)];
    lab.publish(&blog);
    assert_eq!(handle(&lab), before, "the table was not replaced");
    for published in [8080, 8081] {
        let to = SocketAddr::from((underlay_address(1), published));
        lab.outside.run(move || request_tcp(to)).expect("both services respond");
    }
}

#[test]
fn flushed_rules_are_restored_by_the_next_change() {
    let mut lab = Lab::start(1);
    let first = lab.nodes[0].replica(11);
    let two = lab.nodes[0].replica(12);
    lab.publish(&service(1, "web", &[&first]));
    lab.nodes[0].machine.command("nft flush ruleset");
    lab.publish(&service(1, "web", &[&two]));
    let answer = first
        .run(move || request_tcp(SocketAddr::from((vip(1), 80))))
        .expect("the service responds");
    assert_eq!(answer.0, two.name);
}
