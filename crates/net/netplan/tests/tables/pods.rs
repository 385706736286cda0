//! The names, named ports, policies and API address of the pod network.

use gantry_model::assignment::{ReplicaHost, ReplicaPolicy, TargetOverride};
use gantry_model::cluster_network::{API_ADDRESS, DNS_ADDRESS, POD_NETWORK};
use gantry_model::spec::PortMapping;
use gantry_netplan::{SrvTarget, ZoneRecord};

use super::*;

/// A frontend whose port 80 leads to the port named `http`: 8080 in the local endpoint, and 9090 in the remote one.
fn frontend(id: u64, namespace: &str, text: &str) -> FrontendAssignment {
    let mut frontend = service(id, namespace, text, &[POD_NETWORK]);
    frontend.has_selector = true;
    frontend.vip_ports = vec![PortMapping {
        name: Some("web".to_string()),
        protocol: Protocol::Tcp,
        port: 80,
        target: 8080,
        target_name: Some("http".to_string()),
    }];
    frontend.target_overrides = vec![TargetOverride {
        replica: ReplicaId(3),
        protocol: Protocol::Tcp,
        name: "http".to_string(),
        port: Some(9090),
    }];
    frontend
}

#[test]
fn cluster_names_resolve_for_pods_of_every_namespace() {
    let (mut network, client) = with_client(network(), "bank", &[POD_NETWORK]);
    let local = endpoint(LOCAL, 2);
    let remote = endpoint(REMOTE, 3);
    let mut db = frontend(8, "shop", "db");
    let mut alias = frontend(9, "shop", "pay");
    db.endpoint_mode = EndpointMode::Dnsrr;
    db.hosts = vec![ReplicaHost {
        replica: local.replica,
        address: local.address,
        slot: local.slot,
        hostname: Some("db-0".to_string()),
    }];
    alias.external_name = Some("example.com".to_string());
    [frontend(7, "shop", "web"), db, alias]
        .into_iter()
        .for_each(|service| network.add_service(service));
    let zone = network.plan().zone;
    let target = |name: &str, address, port| SrvTarget {
        name: format!("{name}.shop.svc.cluster.local"),
        address,
        port,
    };
    let vip = Ipv4Addr::new(10, 192, 0, 7);
    let headless = vec![
        target("db-0.db", local.address, 8080),
        target("10-128-2-3.db", remote.address, 9090),
    ];
    for (name, expected) in [
        ("WEB.shop.svc", ZoneRecord::Addresses(vec![vip])),
        (
            "db.shop.svc",
            ZoneRecord::Addresses(vec![local.address, remote.address]),
        ),
        ("db-0.db.shop.svc", ZoneRecord::Addresses(vec![local.address])),
        ("10-128-2-3.db.shop.svc", ZoneRecord::Addresses(vec![remote.address])),
        ("_web._tcp.web.shop.svc", ZoneRecord::Srv(vec![target("web", vip, 80)])),
        ("_web._tcp.db.shop.svc", ZoneRecord::Srv(headless.clone())),
        ("pay.shop.svc", ZoneRecord::Alias("example.com".to_string())),
        ("kubernetes.default.svc", ZoneRecord::Addresses(vec![API_ADDRESS])),
        ("kube-dns.kube-system.svc", ZoneRecord::Addresses(vec![DNS_ADDRESS])),
        ("db-1.db.shop.svc", ZoneRecord::Missing),
        ("web.bank.svc", ZoneRecord::Missing),
    ] {
        assert_eq!(
            zone.resolve(client, &format!("{name}.cluster.local.")),
            Some(expected),
            "{name}"
        );
    }
    assert_eq!(
        zone.reverse_lookup(client, vip).as_deref(),
        Some("web.shop.svc.cluster.local")
    );
    let all_ports = |name: &str| zone.all_srv_targets(client, &format!("{name}.shop.svc.cluster.local."));
    assert_eq!(
        all_ports("db"),
        Some(ZoneRecord::Srv(headless.into_iter().rev().collect()))
    );
    assert_eq!(all_ports("web"), Some(ZoneRecord::Srv(vec![target("web", vip, 80)])));
    assert_eq!(all_ports("db-0.db"), None);
}

#[test]
fn pods_that_share_the_address_of_their_node_keep_their_hostnames() {
    let (mut network, client) = with_client(network(), "bank", &[POD_NETWORK]);
    let local = endpoint(LOCAL, 2);
    let names = ["db-0", "witness-0"];
    let host = |name: &str| ReplicaHost {
        replica: local.replica,
        address: local.address,
        slot: local.slot,
        hostname: Some(name.to_string()),
    };
    let mut db = frontend(8, "shop", "db");
    db.hosts = names.map(host).to_vec();
    network.add_service(db);
    let zone = network.plan().zone;
    for name in names {
        let record = zone.resolve(client, &format!("{name}.db.shop.svc.cluster.local"));
        assert_eq!(record, Some(ZoneRecord::Addresses(vec![local.address])), "{name}");
    }
}

#[test]
fn a_namespace_takes_no_name_outside_its_own_domain() {
    let (mut pods, client) = with_client(network(), "bank", &[POD_NETWORK]);
    for (id, namespace, text) in [
        (7, "com", "example"),
        (8, "evil", "example.com"),
        (9, "db.shop", "db-0"),
        (10, "Shop", "db"),
    ] {
        pods.add_service(frontend(id, namespace, text));
    }
    let zone = pods.plan().zone;
    for name in ["example", "example.com", "alias"] {
        assert_eq!(zone.resolve(client, name), None, "{name}");
    }
    for name in ["db-0.db.shop.svc.cluster.local", "db.shop.svc.cluster.local"] {
        assert_eq!(zone.resolve(client, name), Some(ZoneRecord::Missing), "{name}");
    }
    let (mut other, client) = with_client(network(), "com", &["com_default"]);
    other.add_service(frontend(7, "com", "example"));
    assert_eq!(other.plan().zone.resolve(client, "example.com.svc.cluster.local"), None);
}

#[test]
fn a_named_port_leads_to_each_endpoints_own_number() {
    let mut before = network();
    let mut web = frontend(7, "shop", "web");
    web.ports = vec![PortSpec {
        name: Some("web".to_string()),
        ..port(30080, PortMode::Ingress)
    }];
    before.add_service(web.clone());
    let rules = rules_of(&before, "t");
    for key in ["10.192.0.7 . tcp . 80", "tcp . 30080"] {
        for target in ["0 : 10.128.1.2 . 8080", "1 : 10.128.2.3 . 9090"] {
            assert!(rules.contains(&format!("{key} . {target}")), "{key} {target}: {rules}");
        }
    }
    let mut after = before.clone();
    web.endpoints.push(endpoint(REMOTE, 4));
    after.add_service(web.clone());
    assert_eq!(after.plan_after(&before, &before.plan()), after.plan());

    web.target_overrides[0].port = None;
    after.add_service(web);
    assert!(!after.plan().endpoints().contains(&endpoint(REMOTE, 3).address));
}

#[test]
fn pods_of_an_earlier_revision_keep_their_own_policy() {
    let mut network = network();
    let mut db = service(7, "shop", "db", &[POD_NETWORK]);
    let outside = PolicyRule {
        from: vec![PolicyPeer::Net("192.0.2.0/24".parse().expect("a network"))],
        ports: Vec::new(),
    };
    let local = endpoint(LOCAL, 2).address;
    let remote = endpoint(REMOTE, 3).address;
    db.policies = vec![
        ReplicaPolicy {
            egress: vec![vec![outside]],
            ..ReplicaPolicy::default()
        },
        ReplicaPolicy {
            addresses: vec![remote],
            ingress: vec![Vec::new()],
            ..ReplicaPolicy::default()
        },
    ];
    db.node_access.published_targets = ["80".parse().expect("a port")].into();
    network.add_service(db);
    let sets = network.plan().ruleset.sets;
    let keys = |set: &str| sets[set].elements.keys().copied().collect::<Vec<_>>();
    assert_eq!(
        [keys("limited"), keys("policed")],
        [[Key::Address(local)], [Key::Address(remote)]]
    );
    assert!(rules_of(&network, "t").contains("ip daddr 192.0.2.0/24 accept"));
}

#[test]
fn many_peers_share_one_set_that_follows_their_endpoints() {
    let peer = |id: u8, host: u8| {
        let mut peer = service(id.into(), "shop", &format!("web{id}"), &[POD_NETWORK]);
        peer.endpoints = vec![endpoint(REMOTE, host)];
        peer
    };
    let mut network = network();
    let mut db = service(7, "shop", "db", &[POD_NETWORK]);
    let mut rule = PolicyRule::default();
    for id in 10..20 {
        network.add_service(peer(id, id));
        let namespace = name("shop");
        let name = name(&format!("web{id}"));
        rule.from
            .push(PolicyPeer::Service(gantry_model::QualifiedName { namespace, name }));
    }
    db.policies = vec![ReplicaPolicy {
        ingress: vec![vec![rule]],
        ..ReplicaPolicy::default()
    }];
    network.add_service(db);
    assert_eq!(rules_of(&network, "t").matches("ip saddr @peers_").count(), 1);

    let before = network.clone();
    network.add_service(peer(10, 20));
    let plan = network.plan_after(&before, &before.plan());
    let expected: Vec<Key> = (11..=20)
        .map(|host| Key::Address(endpoint(REMOTE, host).address))
        .collect();
    assert_eq!(policy_peers(&plan), expected);
}

/// A rule with 32 addresses and 32 ports.
fn large_policy(first_port: u16) -> Vec<PolicyRule> {
    let peer = |host| PolicyPeer::parse(&format!("192.0.2.{host}"), &name("shop")).expect("a peer");
    let ports = (first_port..first_port + 32).map(|port| port.to_string().parse().expect("a port"));
    vec![PolicyRule {
        from: (0..32).map(peer).collect(),
        ports: ports.collect(),
    }]
}

#[test]
fn policies_cost_shared_rules_and_only_where_their_pods_are() {
    let count = |network: &NodeNetwork| rules_of(network, "t").matches("add rule").count();
    let added_rules = |workloads: u8, node: Option<NodeId>| {
        let mut network = network();
        let empty = count(&network);
        for id in 10..10 + workloads {
            let mut workload = service(id.into(), "shop", &format!("web{id}"), &[POD_NETWORK]);
            workload.networks.values_mut().for_each(|network| network.vip = None);
            workload.endpoints = Vec::from_iter(node.map(|node| endpoint(node, id)));
            workload.policies = vec![ReplicaPolicy {
                ingress: vec![large_policy(1000), large_policy(2000)],
                ..ReplicaPolicy::default()
            }];
            network.add_service(workload);
        }
        count(&network) - empty
    };
    assert_eq!(added_rules(8, None), 0);
    assert_eq!(added_rules(8, Some(REMOTE)), 0);
    // Each policy has a rule and a jump to it, and each workload three rules.
    assert_eq!(added_rules(1, Some(LOCAL)), 4 + 3);
    assert_eq!(added_rules(8, Some(LOCAL)), 4 + 8 * 3);
}

#[test]
fn a_local_virtual_ip_never_leaves_the_node_and_a_local_port_only_without_an_endpoint() {
    let mut web = service(7, "shop", "web", &[POD_NETWORK]);
    web.ports = vec![super::port(8080, gantry_model::spec::PortMode::Ingress)];
    web.traffic.is_internal_local = true;
    web.traffic.is_external_local = true;
    let targets = |web: &FrontendAssignment| {
        let mut network = network();
        network.add_service(web.clone());
        let table = network.plan().ruleset.lb_table;
        let keys = [Key::Address([10, 192, 0, 7].into()), Key::Port(Protocol::Tcp, 8080)];
        keys.map(|key| table.get(key).map(|entry| entry.targets.clone()))
    };
    let local = Some(vec![endpoint(LOCAL, 2).address]);
    assert_eq!(targets(&web), [local.clone(), local]);
    web.endpoints.remove(0);
    assert_eq!(targets(&web), [None, Some(vec![endpoint(REMOTE, 3).address])]);
    web.traffic.has_other_proxy = true;
    assert_eq!(targets(&web), [None, None]);
}

#[test]
fn a_host_port_leads_to_a_pod_that_is_not_ready() {
    let published = port(8080, PortMode::Host);
    let address = endpoint(LOCAL, 9).address;
    let mut web = service(7, "shop", "web", &[]);
    web.ports = vec![published.clone()];
    web.endpoints.clear();
    let mut network = network();
    network.held_ports.insert((web.id, published), address);
    network.add_service(web);
    assert_eq!(network.plan().endpoints(), [address].into());
}

#[test]
fn only_a_dual_stack_service_has_aaaa_records() {
    for resolves_to_ipv6 in [false, true] {
        let (mut network, client) = with_client(network(), "bank", &[POD_NETWORK]);
        let mut web = frontend(7, "shop", "web");
        web.networks.values_mut().for_each(|attached| attached.ipv6 = true);
        web.traffic.resolves_to_ipv6 = resolves_to_ipv6;
        network.add_service(web);
        let plan = network.plan();
        assert!(plan.has_ipv6(), "its node ports answer over IPv6 in any case");
        let addresses = plan.zone.lookup_ipv6(client, &[Ipv4Addr::new(10, 192, 0, 7)]);
        assert_eq!(addresses.len(), usize::from(resolves_to_ipv6));
        assert_eq!(
            plan.zone.is_single_stack("web-0.web.shop.svc.cluster.local."),
            !resolves_to_ipv6
        );
    }
}
