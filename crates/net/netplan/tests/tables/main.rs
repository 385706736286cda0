//! Example-based tests of the rules, names and warnings that services produce.

mod demand;
mod dns;
mod failover;
mod families;
mod pods;
mod stable;
mod trials;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use gantry_model::assignment::{Endpoint, FrontendAssignment, NodeAssignment};
use gantry_model::container::AttachedContainer;
use gantry_model::net::LinkName;
use gantry_model::object::{ServiceNetwork, Slot};
use gantry_model::spec::{EndpointMode, PolicyPeer, PolicyRule, PortMode, PortSpec, Protocol};
use gantry_model::{Name, NodeId, ReplicaId, ServiceId, TunnelKey};
use gantry_netplan::{
    Command, Key, LocalReplica, NodeNetwork, Peer, TunnelLinks, Warning, diff, render_allow_lists, render_commands,
    render_nft, render_tunnels,
};

const LOCAL: NodeId = NodeId(1);
const REMOTE: NodeId = NodeId(2);

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

fn network() -> NodeNetwork {
    NodeNetwork::new(&NodeAssignment {
        id: LOCAL,
        name: "one".to_string(),
        subnet: "10.128.1.0/24".parse().expect("a network"),
        replica_pools: vec!["10.128.0.0/10".parse().expect("a network")],
        service_pools: vec!["10.192.0.0/16".parse().expect("a network")],
        allowed_addresses: Vec::new(),
        dns_rules: Vec::new(),
        signature_rules: Vec::new(),
        isolated: Default::default(),
        encryption: Default::default(),
        key_epoch: Default::default(),
        labels: BTreeMap::new(),
        attached: Default::default(),
        user_defined: Default::default(),
        static_addresses: Default::default(),
        refused_addresses: Default::default(),
        volume_moves: Vec::new(),
        recovery: None,
        unverified_volumes: Vec::new(),
        sleeping_volumes: Default::default(),
        is_ingress_draining: false,
        csi: None,
        images_to_prepare: Vec::new(),
        internal: Default::default(),
    })
}

fn endpoint(node: NodeId, host: u8) -> Endpoint {
    Endpoint {
        earlier_ports: Default::default(),
        replica: ReplicaId(u64::from(host)),
        node,
        address: Ipv4Addr::new(10, 128, node.0 as u8, host),
        slot: Slot::Index(u32::from(host)),
    }
}

fn service(id: u64, namespace: &str, text: &str, networks: &[&str]) -> FrontendAssignment {
    let attached = |(index, network): (usize, &&str)| {
        let vip = Some(Ipv4Addr::new(10, 192, index as u8, id as u8));
        let names = vec![text.to_string(), "alias".to_string()];
        (
            network.to_string(),
            ServiceNetwork {
                vip,
                names,
                ..ServiceNetwork::default()
            },
        )
    };
    FrontendAssignment {
        id: ServiceId(id),
        namespace: name(namespace),
        name: name(text),
        endpoint_mode: EndpointMode::Vip,
        balance: Default::default(),
        traffic: Default::default(),
        networks: networks.iter().enumerate().map(attached).collect(),
        ports: Vec::new(),
        endpoints: vec![endpoint(LOCAL, 2), endpoint(REMOTE, 3)],
        members: BTreeMap::new(),
        ingress: None,
        vip_ports: Vec::new(),
        has_selector: false,
        target_overrides: Vec::new(),
        external_name: None,
        policies: Vec::new(),
        node_access: Default::default(),
        one_off_of: None,
        floating: None,
        trial_split: None,
        only_slot_address: None,
        roles: None,
        lost: Vec::new(),
        stable_replicas: Vec::new(),
        demand: None,
        hosts: Vec::new(),
    }
}

fn port(published: u16, mode: PortMode) -> PortSpec {
    PortSpec {
        target: 80,
        published: Some(published),
        published_last: None,
        protocol: Protocol::Tcp,
        mode,
        host_ip: None,
        interface: None,
        name: None,
    }
}

fn rules_of(network: &NodeNetwork, table: &str) -> String {
    render_nft(&network.plan(), table)
}

#[test]
fn the_gateway_is_the_first_usable_address() {
    assert_eq!(network().plan().gateway.address, Ipv4Addr::new(10, 128, 1, 1));
}

#[test]
fn selector_maps_ports_and_adds_no_members() {
    let mut workload = service(7, "shop", "web", &["back"]);
    workload.endpoint_mode = EndpointMode::None;
    workload.networks.values_mut().for_each(|network| network.vip = None);
    let mut frontend = service(8, "shop", "web", &["back"]);
    frontend.has_selector = true;
    frontend.vip_ports = vec![gantry_model::spec::PortMapping {
        name: None,
        protocol: Protocol::Tcp,
        port: 80,
        target: 8080,
        target_name: None,
    }];
    let mut before = network();
    before.add_service(workload);
    before.add_service(frontend.clone());
    let plan = before.plan();
    let rules = render_nft(&plan, "t");
    assert!(
        rules.contains("10.192.0.8 . tcp . 80 . 1 : 10.128.2.3 . 8080"),
        "{rules}"
    );
    assert_eq!(plan.ruleset.lb_table.iter().count(), 1, "other ports are rejected");
    assert_eq!(
        plan.zone.names[&("back".to_string(), "web".to_string())].len(),
        1,
        "only the frontend has the name"
    );

    let mut after = before.clone();
    frontend.endpoints.push(endpoint(REMOTE, 9));
    after.add_service(frontend);
    let changed = after.plan_after(&before, &plan);
    assert_eq!(changed, after.plan());
    assert_eq!(changed.ruleset.sets, plan.ruleset.sets);
    assert!(changed.zone.owners.get(endpoint(REMOTE, 9).address).is_none());
}

#[test]
fn a_policy_admits_the_one_off_commands_of_its_peers() {
    let mut db = service(7, "shop", "db", &["back"]);
    let from = vec![PolicyPeer::parse("app", &name("shop")).expect("a peer")];
    let ports = Vec::new();
    db.policies = vec![gantry_model::assignment::ReplicaPolicy {
        ingress: vec![vec![PolicyRule { from, ports }]],
        ..Default::default()
    }];
    let mut network = network();
    network.add_service(db);
    for (id, namespace, of) in [(8, "shop", "app"), (9, "shop", "web"), (10, "blog", "app")] {
        let mut job = service(id, namespace, &format!("{of}-run"), &["back"]);
        job.one_off_of = Some(name(of));
        job.endpoints = vec![endpoint(REMOTE, id as u8)];
        network.add_service(job);
    }
    assert_eq!(
        policy_peers(&network.plan()),
        [Key::Address(endpoint(REMOTE, 8).address)]
    );
}

/// Returns the elements of all sets of peers.
fn policy_peers(plan: &gantry_netplan::Plan) -> Vec<Key> {
    let sets = plan.ruleset.sets.iter().filter(|(name, _)| name.starts_with("peers_"));
    sets.flat_map(|(_, set)| set.elements.keys().copied()).collect()
}

#[test]
fn vip_targets_every_ready_replica() {
    let mut network = network();
    network.add_service(service(7, "shop", "web", &["back", "front"]));
    let rules = rules_of(&network, "t");
    let expected = [
        "add element ip t vips { 10.192.0.7 : goto vips_2, 10.192.1.7 : goto vips_2 }",
        "add element ip t vips_to { 10.192.0.7 . 0 : 10.128.1.2, 10.192.0.7 . 1 : 10.128.2.3, 10.192.1.7 . 0 : 10.128.1.2, ",
        // The second rule is the fallback for a packet that picked a bucket that has since been removed.
        "add rule ip t vips_2 dnat ip to ip daddr . numgen random mod 2 map @vips_to\n\
         add rule ip t vips_2 dnat ip to ip daddr . numgen random mod 1 map @vips_to\n",
    ];
    for line in expected {
        assert!(rules.contains(line), "{line}\nis not in\n{rules}");
    }
}

#[test]
fn services_with_equal_replica_counts_share_a_chain() {
    let mut network = network();
    network.add_service(service(7, "shop", "web", &["front"]));
    let single = network.plan();
    network.add_service(service(8, "shop", "api", &["front"]));
    let change = diff(&single, &network.plan());
    let is_of_maps = |command: &Command| matches!(command, Command::AddElements(..) | Command::AddTargets(..));
    assert!(change.commands.iter().all(is_of_maps), "{:?}", change.commands);
}

#[test]
fn vip_without_ready_replicas_is_rejected() {
    let mut network = network();
    let mut web = service(7, "shop", "web", &["front"]);
    web.endpoints.clear();
    network.add_service(web);
    let plan = network.plan();
    assert_eq!(plan.ruleset.lb_table.iter().count(), 0);
    assert!(render_nft(&plan, "t").contains("add rule ip t forward ip daddr 10.192.0.0/16 goto refuse"));
}

#[test]
fn ports_are_open_closed_or_absent() {
    struct Case {
        what: &'static str,
        mode: PortMode,
        nodes: &'static [NodeId],
        open_to: &'static [NodeId],
        closed: bool,
    }
    let cases = [
        Case {
            what: "ingress with replicas everywhere",
            mode: PortMode::Ingress,
            nodes: &[LOCAL, REMOTE],
            open_to: &[LOCAL, REMOTE],
            closed: false,
        },
        Case {
            what: "ingress without replicas",
            mode: PortMode::Ingress,
            nodes: &[],
            open_to: &[],
            closed: true,
        },
        Case {
            what: "host mode uses only local replicas",
            mode: PortMode::Host,
            nodes: &[LOCAL, REMOTE],
            open_to: &[LOCAL],
            closed: false,
        },
        Case {
            what: "host mode without a local replica does not claim the port",
            mode: PortMode::Host,
            nodes: &[REMOTE],
            open_to: &[],
            closed: false,
        },
    ];
    for case in cases {
        let mut network = network();
        let mut web = service(7, "shop", "web", &[]);
        web.ports = vec![port(8080, case.mode)];
        web.endpoints = case.nodes.iter().map(|node| endpoint(*node, 9)).collect();
        network.add_service(web);
        let plan = network.plan();
        let key = Key::Port(Protocol::Tcp, 8080);
        let open: BTreeSet<Ipv4Addr> = case.open_to.iter().map(|node| endpoint(*node, 9).address).collect();
        assert_eq!(plan.endpoints(), open, "{}", case.what);
        assert_eq!(
            plan.ruleset.lb_table.get(key).is_some(),
            !open.is_empty(),
            "{}",
            case.what
        );
        assert_eq!(
            plan.ruleset.sets["closed"].elements.contains_key(&key),
            case.closed,
            "{}",
            case.what
        );
    }
}

#[test]
fn host_addresses_bind_ports() {
    let cases: [(IpAddr, Option<Key>, bool); 4] = [
        (IpAddr::from([0, 0, 0, 0]), Some(Key::Port(Protocol::Tcp, 8080)), true),
        (
            IpAddr::from([127, 0, 0, 1]),
            Some(Key::AddressPort(Ipv4Addr::LOCALHOST.into(), Protocol::Tcp, 8080)),
            true,
        ),
        (
            IpAddr::from([192, 0, 2, 1]),
            Some(Key::AddressPort([192, 0, 2, 1].into(), Protocol::Tcp, 8080)),
            false,
        ),
        (IpAddr::from([0u16; 8]), None, false),
    ];
    for (host_ip, expected, loopback) in cases {
        let mut network = network();
        let mut web = service(7, "shop", "web", &[]);
        web.ports = vec![PortSpec {
            host_ip: Some(host_ip),
            ..port(8080, PortMode::Ingress)
        }];
        web.node_access.loopback_ports = [8080].into();
        network.add_service(web);
        let plan = network.plan();
        let mut keys = plan.ruleset.lb_table.iter().map(|(key, _)| key);
        assert_eq!(keys.find(|key| !matches!(key, Key::Address(_))), expected, "{host_ip}");
        assert_eq!(plan.loopback_ports, loopback, "{host_ip}");
        let warned = plan
            .warnings
            .iter()
            .any(|warning| matches!(warning, Warning::HostAddress { .. }));
        assert_eq!(warned, expected.is_none(), "{host_ip}");
    }
}

#[test]
fn first_service_wins_a_port_conflict() {
    let mut network = network();
    for (id, text, host) in [(7, "web", 2), (8, "api", 3)] {
        let mut service = service(id, "shop", text, &[]);
        service.endpoints = vec![endpoint(LOCAL, host)];
        service.ports = vec![port(8080, PortMode::Ingress)];
        network.add_service(service);
    }
    let plan = network.plan();
    let entry = plan.ruleset.lb_table.get(Key::Port(Protocol::Tcp, 8080));
    assert_eq!(
        entry.map(|entry| &entry.targets),
        Some(&vec![Ipv4Addr::new(10, 128, 1, 2)])
    );
    assert_eq!(
        plan.warnings.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["published port 8080->80/tcp of service shop/api is already taken by service shop/web: publish another port"]
    );
}

#[test]
fn removing_an_endpoint_changes_only_a_few_elements() {
    let mut before = network();
    before.add_service(service(7, "shop", "web", &["front"]));
    before.add_service(service(8, "shop", "api", &["front"]));
    let mut after = before.clone();
    let web = after.services.get_mut(&ServiceId(7)).expect("service exists");
    Arc::make_mut(web).endpoints.pop();
    // The other service still sends connections there.
    assert!(diff(&before.plan(), &after.plan()).endpoints_removed.is_empty());
    let api = after.services.get_mut(&ServiceId(8)).expect("service exists");
    Arc::make_mut(api).endpoints.pop();
    before.services.remove(&ServiceId(8));
    after.services.remove(&ServiceId(8));
    let change = diff(&before.plan(), &after.plan());
    assert_eq!(
        render_commands(&change.commands, "t"),
        "delete element ip t vips { 10.192.0.7 }\n\
         delete element ip t vips_to { 10.192.0.7 . 1 }\n\
         add element ip t vips { 10.192.0.7 : goto vips_1 }\n"
    );
    assert_eq!(change.endpoints_removed, BTreeSet::from([Ipv4Addr::new(10, 128, 2, 3)]));
    assert!(change.zone && !change.links);
}

#[test]
fn duplicate_subnets_get_one_route() {
    let mut network = network();
    let peer = |subnet: &str, host| Peer::new(subnet.parse().expect("a network"), IpAddr::from([192, 0, 2, host]));
    network.peers.insert(LOCAL, peer("10.128.1.0/24", 1));
    network.peers.insert(NodeId(2), peer("10.128.2.0/24", 2));
    network.peers.insert(NodeId(3), peer("10.128.2.0/24", 3));
    network.peers.insert(NodeId(4), peer("10.128.1.0/24", 4));
    let plan = network.plan();
    let routes: Vec<IpAddr> = plan.routes.into_values().collect();
    assert_eq!(routes, [IpAddr::from([192, 0, 2, 2])]);
    assert_eq!(plan.warnings.len(), 2, "nodes 3 and 4");
}

fn with_client(mut network: NodeNetwork, namespace: &str, networks: &[&str]) -> (NodeNetwork, Ipv4Addr) {
    let address = Ipv4Addr::new(10, 128, 1, 50);
    let client = LocalReplica {
        stable_addresses: Vec::new(),
        dns: Vec::new(),
        links: Default::default(),
        ipv6: false,
        address,
        namespace: name(namespace),
        networks: networks.iter().map(ToString::to_string).collect(),
    };
    network.replicas.insert(ReplicaId(50), client);
    (network, address)
}

#[test]
fn allow_list_update_only_adds_accepted_addresses() {
    let (mut network, _) = with_client(network(), "shop", &["shop_default"]);
    let mut web = service(7, "shop", "web", &["shop_default"]);
    web.networks.get_mut("shop_default").expect("attached").internal = true;
    network.services.insert(web.id, Arc::new(web));
    assert!(rules_of(&network, "now").contains("confined"));
    let added = render_allow_lists(&network.plan(), "now");
    assert!(
        added.contains("net_shop_default") && added.contains("10.128.2.3"),
        "{added}"
    );
    for refusing in ["confined", "policed", "chain", "delete", "flush"] {
        assert!(!added.contains(refusing), "{refusing}: {added}");
    }
}

#[test]
fn scales_to_ten_thousand_services_of_ten_replicas() {
    let mut network = network();
    let client = Ipv4Addr::new(10, 128, 1, 2);
    let client_replica = LocalReplica {
        stable_addresses: Vec::new(),
        dns: Vec::new(),
        links: Default::default(),
        ipv6: false,
        address: client,
        namespace: name("shop"),
        networks: BTreeSet::from(["front".to_string()]),
    };
    network.replicas.insert(ReplicaId(1), client_replica);
    let pool = network.replica_pools[0];
    for id in 1..=10_000 {
        let mut web = service(id, "shop", &format!("web{id}"), &["front"]);
        let attached = web.networks.get_mut("front").expect("service is attached");
        attached.vip = network.service_pools[0].address(id + 1);
        let endpoint = web.endpoints[0].clone();
        web.endpoints = (0..10)
            .map(|index| Endpoint {
                replica: ReplicaId(id * 10 + index),
                address: pool.address(1024 + id * 10 + index).expect("the pool is large enough"),
                ..endpoint.clone()
            })
            .collect();
        network.add_service(web);
    }
    let plan = network.plan();
    assert_eq!(plan.endpoints().len(), 100_000);
    for id in [1, 5_000, 10_000] {
        let addresses = plan.zone.lookup(client, &format!("WEB{id}.shop."));
        assert_eq!(
            addresses,
            network.service_pools[0].address(id + 1).map(|vip| vec![vip]),
            "web{id}"
        );
        let tasks = plan.zone.lookup(client, &format!("tasks.web{id}")).unwrap_or_default();
        assert_eq!(tasks.len(), 10, "tasks.web{id}");
    }

    // Removing one endpoint changes a few elements, not ten thousand.
    let previous = network.clone();
    let before = plan;
    let changed = network.services.get_mut(&ServiceId(5_000)).expect("service exists");
    Arc::make_mut(changed).endpoints.pop();
    let after = network.plan_after(&previous, &before);
    assert_eq!(after, network.plan());
    let change = gantry_netplan::diff(&before, &after);
    let elements = change.commands.iter().map(|command| match command {
        Command::DeleteElements(_, keys) => keys.len(),
        Command::DeleteTargets(_, buckets) => buckets.len(),
        Command::AddElements(_, elements) => elements.len(),
        other => panic!("unexpected rule change: {other:?}"),
    });
    // The chain element (deleted and added), the last bucket, and the network membership.
    assert_eq!(elements.sum::<usize>(), 4, "{:?}", change.commands);
    assert_eq!(change.endpoints_removed.len(), 1);
}

#[test]
fn tunnels_cover_all_nodes_but_mark_only_reachable_ones() {
    let mut network = network();
    for (id, address) in [(2, "10.77.0.2"), (3, "10.77.0.3"), (4, "fd00::4")] {
        let subnet = format!("10.128.{id}.0/24").parse().expect("a network");
        let address = address.parse().expect("an address");
        network.peers.insert(NodeId(id), Peer::new(subnet, address));
    }
    let plan = network.plan();
    let gateways: Vec<Ipv4Addr> = plan.tunnel_ends().into_iter().map(|end| end.gateway).collect();
    assert_eq!(gateways, [2, 3, 4].map(|number| Ipv4Addr::new(10, 128, number, 1)));

    let reached = BTreeSet::from(["10.128.3.0/24".parse().expect("a network")]);
    let links = TunnelLinks {
        vxlan: "link".to_string(),
        wireguard: ["one", "two"].map(str::to_string),
    };
    let rules = render_tunnels(&plan, "t", &links, &reached);
    for line in [
        "add element ip t reached { 10.128.3.0/24 }\n",
        "add element ip t nodes { 10.77.0.2, 10.77.0.3, 10.128.2.1, 10.128.3.1, 10.128.4.1 }\n",
        "iifname \"link\" ip daddr != 10.128.1.1 ip saddr != @subnets ct original zone set",
        "add element ip t subnets { 10.128.1.0/24, 10.128.2.0/23, 10.128.4.0/24 }\n",
    ] {
        assert!(rules.contains(line), "{line}\nis not in\n{rules}");
    }
    assert!(!render_tunnels(&plan, "t", &links, &BTreeSet::new()).contains("add element ip t reached"));

    let large = "10.128.8.0/22".parse().expect("a network");
    let address = "10.77.0.5".parse().expect("an address");
    network.peers.insert(NodeId(5), Peer::new(large, address));
    let plan = network.plan();
    let rules = render_tunnels(&plan, "t", &links, &BTreeSet::from([large])) + &render_nft(&plan, "t");
    for line in [
        "add element ip t reached_22 { 10.128.8.0/22 }\n",
        "@reached_22 ip saddr != @subnets ip saddr != @nodes ct mark set @nh,128,32 & 0xfffffc00 | 0x1\n",
        "10.128.4.0, 10.128.8.0, 10.128.9.0, 10.128.10.0, 10.128.11.0 }",
    ] {
        assert!(rules.contains(line), "{line}\nis not in\n{rules}");
    }
}

/// Returns the target address of each of the 256 buckets.
fn buckets(rules: &str) -> Vec<String> {
    let rule = "add rule ip t vips_sticky dnat ip to ip daddr . jhash ip saddr mod 256";
    assert!(rules.contains(rule), "{rule}\nis not in\n{rules}");
    let line = rules
        .lines()
        .find_map(|line| line.strip_prefix("add element ip t vips_to { "));
    let targets = line
        .expect("a virtual address has targets")
        .trim_end_matches(" }")
        .split(", ");
    let of_bucket = |(number, target): (usize, &str)| {
        let address = target.strip_prefix(&format!("10.192.0.7 . {number} : "));
        address.expect("one target per bucket, in order").to_string()
    };
    targets.enumerate().map(of_bucket).collect()
}

#[test]
fn sticky_clients_keep_their_replica_when_others_change() {
    let mut network = network();
    let mut web = service(7, "shop", "web", &["front"]);
    web.balance.sticky = true;
    let mut with = |hosts: &[u8]| {
        web.endpoints = hosts.iter().map(|host| endpoint(LOCAL, *host)).collect();
        network.add_service(web.clone());
        buckets(&rules_of(&network, "t"))
    };
    let four = with(&[2, 3, 4, 5]);
    let three = with(&[2, 3, 5]);
    assert_eq!(four.len(), 256);
    for (before, after) in four.iter().zip(&three) {
        assert!(
            before == after || before == "10.128.1.4",
            "bucket moved from {before} to {after}"
        );
    }
    for host in [2, 3, 4, 5] {
        let has = four
            .iter()
            .filter(|address| **address == format!("10.128.1.{host}"))
            .count();
        assert!((32..=96).contains(&has), "replica {host} has {has} of 256 buckets");
    }
}

#[test]
fn local_replicas_are_preferred_when_configured() {
    let mut network = network();
    let mut web = service(7, "shop", "web", &["front"]);
    web.ports = vec![port(8080, PortMode::Ingress)];
    web.balance.near = true;
    network.add_service(web.clone());
    let rules = rules_of(&network, "t");
    assert!(
        rules.contains("10.192.0.7 . 0 : 10.128.1.2 }") && !rules.contains("10.128.2.3"),
        "{rules}"
    );
    web.endpoints.remove(0);
    network.add_service(web);
    assert!(
        rules_of(&network, "t").contains("10.192.0.7 . 0 : 10.128.2.3 }"),
        "falls back to remote replicas"
    );
}

#[test]
fn locality_prefers_node_then_zone_then_any() {
    let mut network = network();
    network.zone = Some("a".to_string());
    for (id, zone) in [(2, "b"), (3, "a")] {
        let mut peer = Peer::new(
            format!("10.128.{id}.0/24").parse().expect("a network"),
            IpAddr::from([192, 0, 2, id]),
        );
        peer.zone = Some(zone.to_string());
        network.peers.insert(NodeId(u64::from(id)), peer);
    }
    let mut web = service(7, "shop", "web", &["front"]);
    web.balance.near = true;
    web.endpoints = [1, 2, 3].map(|node| endpoint(NodeId(node), 9)).to_vec();
    for (near_zone, expected) in [(true, [1, 3, 2]), (false, [1, 2, 2])] {
        web.balance.near_zone = near_zone;
        let mut current = web.clone();
        for node in expected {
            network.add_service(current.clone());
            let endpoints = network.plan().endpoints();
            let first = Ipv4Addr::new(10, 128, node, 9);
            assert!(endpoints.contains(&first), "node {node} is next: {endpoints:?}");
            assert_eq!(endpoints.len(), if node == 2 { current.endpoints.len() } else { 1 });
            if current.endpoints.len() > 1 && node != 2 {
                current.endpoints.retain(|endpoint| endpoint.address != first);
            }
        }
    }
}

#[test]
fn ports_are_open_only_where_bound() {
    let link: LinkName = "eth1".parse().expect("a name");
    let address: IpAddr = "fd00::1".parse().expect("an address");
    let mut network = network();
    let mut web = service(7, "shop", "web", &["front"]);
    web.networks.get_mut("front").expect("service is attached").ipv6 = true;
    web.ports = vec![
        PortSpec {
            interface: Some(link),
            ..port(8080, PortMode::Ingress)
        },
        PortSpec {
            host_ip: Some(address),
            ..port(8081, PortMode::Ingress)
        },
        PortSpec {
            host_ip: Some([192, 0, 2, 1].into()),
            ..port(8082, PortMode::Ingress)
        },
    ];
    network.add_service(web.clone());
    let plan = network.plan();
    assert_eq!(plan.warnings, []);
    let by_link = Key::LinkPort(link, Protocol::Tcp, 8080);
    let keys = |ruleset: &gantry_netplan::Ruleset, open: bool| -> Vec<Key> {
        if open {
            let balanced = ruleset.lb_table.iter().map(|(key, _)| key);
            return balanced
                .filter(|key| !matches!(key, Key::Address(_) | Key::Ipv6(_)))
                .collect();
        }
        let closed = ["closed", "closed_at", "closed_by"].iter();
        closed
            .flat_map(|set| ruleset.sets[*set].elements.keys().copied())
            .collect()
    };
    let ipv4 = [Key::AddressPort([192, 0, 2, 1].into(), Protocol::Tcp, 8082), by_link];
    let ipv6 = [Key::AddressPort(address, Protocol::Tcp, 8081), by_link];
    assert_eq!(keys(&plan.ruleset, true), ipv4);
    assert_eq!(keys(&plan.ruleset_ipv6, true), ipv6);
    let rules = render_nft(&plan, "t");
    for line in [
        "add element ip t ports_by { \"eth1\" . tcp . 8080 : goto ports_by_2 }",
        "add element ip6 t ports_at { fd00::1 . tcp . 8081 : goto ports_at_2 }",
    ] {
        assert!(rules.contains(line), "{line}\nis not in\n{rules}");
    }
    web.endpoints.clear();
    network.add_service(web);
    let plan = network.plan();
    assert_eq!(
        (keys(&plan.ruleset, false), keys(&plan.ruleset, true)),
        (ipv4.to_vec(), vec![])
    );
}

#[test]
fn static_vip_is_balanced_and_routed() {
    let static_vip = Ipv4Addr::new(172, 28, 0, 10);
    let static_vip_ipv6 = "fd00:28::10".parse().expect("an address");
    let (mut network, client) = with_client(network(), "shop", &["back"]);
    network.replicas.get_mut(&ReplicaId(50)).expect("replica exists").ipv6 = true;
    let before = network.plan();
    let mut db = service(7, "shop", "db", &["back"]);
    let attached = db.networks.get_mut("back").expect("service is attached");
    attached.vip = Some(static_vip);
    attached.vip_ipv6 = Some(static_vip_ipv6);
    attached.ipv6 = true;
    network.add_service(db.clone());
    let plan = network.plan();
    assert_eq!(plan.fixed, BTreeSet::from([static_vip]));
    assert!(diff(&before, &plan).links, "a route must be added");
    assert_eq!(plan.zone.lookup(client, "db"), Some(vec![static_vip]));
    assert_eq!(plan.zone.lookup_ipv6(client, &[static_vip]), [static_vip_ipv6]);
    let rules = render_nft(&plan, "t");
    for line in [
        "add element ip t vips { 172.28.0.10 : goto vips_2 }",
        "add element ip t fixed { 172.28.0.10 }",
        "fd00:28::10 : goto vips_2",
    ] {
        assert!(rules.contains(line), "{line}\nis not in\n{rules}");
    }
    db.endpoints.clear();
    network.add_service(db);
    let plan = network.plan();
    assert_eq!(plan.ruleset.lb_table.iter().count(), 0);
    assert!(
        plan.ruleset.sets["fixed"]
            .elements
            .contains_key(&Key::Address(static_vip)),
        "the address is rejected"
    );
}

#[test]
fn attached_containers_are_network_members_with_names() {
    let probe = |text: &str, host| AttachedContainer {
        static_address: None,
        name: name(text),
        aliases: vec![name(&format!("{text}-too"))],
        network: "shop_back".to_string(),
        address: Ipv4Addr::new(10, 128, host, 240),
    };
    let (mut network, client) = with_client(network(), "shop", &["shop_back"]);
    let without_services = network.clone();
    network.add_service(service(7, "shop", "db", &["shop_back"]));
    network.add_attached(ReplicaId(60), &probe("probe", 1));
    let mut peer = Peer::new(
        "10.128.2.0/24".parse().expect("a network"),
        IpAddr::from([192, 0, 2, 2]),
    );
    peer.attached = vec![probe("other", 2), probe("db", 3)];
    network.peers.insert(REMOTE, peer);
    let plan = network.plan();
    let members = &plan.ruleset.sets["net_shop_back"].elements;
    for node in [1, 2, 3] {
        let address = Ipv4Addr::new(10, 128, node, 240);
        assert!(members.contains_key(&Key::Address(address)), "{address}");
    }
    let at = |node| Some(vec![Ipv4Addr::new(10, 128, node, 240)]);
    for (name, expected) in [
        ("probe", at(1)),
        ("other.shop", at(2)),
        ("db", Some(vec![Ipv4Addr::new(10, 192, 0, 7)])),
    ] {
        assert_eq!(plan.zone.lookup(client, name), expected, "{name}");
    }
    let own = Ipv4Addr::new(10, 128, 1, 240);
    assert_eq!(
        plan.zone.lookup(own, "db"),
        plan.zone.lookup(client, "db"),
        "containers resolve names like replicas"
    );
    assert_eq!(plan.zone.reverse_lookup(client, own).as_deref(), Some("probe.shop"));
    let mut unknown = without_services;
    unknown.add_attached(ReplicaId(60), &probe("probe", 1));
    assert!(
        !unknown.replicas.contains_key(&ReplicaId(60)),
        "the network is unknown without a service"
    );
}

#[test]
fn key_epoch_or_key_change_triggers_link_update() {
    let mut network = network();
    let mut peer = Peer::new(
        "10.128.2.0/24".parse().expect("a network"),
        IpAddr::from([192, 0, 2, 2]),
    );
    peer.keys = [1, 2].map(|key| Some(TunnelKey([key; 32])));
    network.peers.insert(REMOTE, peer);
    let first = network.plan();
    assert_eq!(first.keys.len(), 1);
    network.key_epoch.number = 1;
    let second = network.plan();
    assert!(diff(&first, &second).links);
    assert_eq!((first.key_epoch.active(), second.key_epoch.active()), (0, 1));
    let peer = network.peers.get_mut(&REMOTE).expect("peer exists");
    peer.keys[0] = Some(TunnelKey([3; 32]));
    let change = diff(&second, &network.plan());
    assert!(change.links && change.routes_set.is_empty() && change.commands.is_empty());
}
