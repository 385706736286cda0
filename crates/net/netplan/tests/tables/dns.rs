//! Name resolution.

use super::*;

#[test]
fn names_resolve_by_network() {
    let web = Ipv4Addr::new(10, 192, 0, 7);
    let tasks = [[1, 2], [2, 3]].map(|[node, host]| Ipv4Addr::new(10, 128, node, host));
    let (mut network, client) = with_client(network(), "shop", &["front"]);
    network.add_service(service(7, "shop", "web", &["front"]));
    network.add_service(service(8, "shop", "db", &["back"]));
    let zone = network.plan().zone;
    let cases: [(&str, Option<&[Ipv4Addr]>); 9] = [
        ("web", Some(&[web])),
        ("WEB.", Some(&[web])),
        ("alias", Some(&[web])),
        ("web.shop", Some(&[web])),
        ("tasks.web", Some(&tasks)),
        ("tasks.web.shop", Some(&tasks)),
        ("db", None),
        ("db.shop", None),
        ("web.bank", None),
    ];
    for (name, expected) in cases {
        assert_eq!(zone.lookup(client, name).as_deref(), expected, "{name}");
    }
    assert_eq!(
        zone.lookup(Ipv4Addr::new(10, 128, 1, 51), "web"),
        None,
        "the client is not a replica"
    );
}

#[test]
fn slot_srv_and_reverse_names_resolve_only_on_shared_networks() {
    let (mut network, client) = with_client(network(), "shop", &["front"]);
    let mut web = service(7, "shop", "web", &["front"]);
    web.ports = vec![PortSpec {
        name: Some("http".to_string()),
        ..port(8080, PortMode::Ingress)
    }];
    network.add_service(web);
    network.add_service(service(8, "shop", "db", &["back"]));
    let mut third = service(9, "shop", "third", &["front"]);
    third.endpoints = vec![Endpoint {
        address: Ipv4Addr::new(10, 128, 3, 9),
        ..endpoint(REMOTE, 9)
    }];
    third.members = BTreeMap::from([("back".to_string(), vec![Ipv4Addr::new(10, 128, 3, 9)])]);
    network.add_service(third);
    let zone = network.plan().zone;
    let [here, there] = [[1, 2], [2, 3]].map(|[node, host]| Ipv4Addr::new(10, 128, node, host));
    let slots: [(&str, Option<&[Ipv4Addr]>); 7] = [
        ("web.2", Some(&[here])),
        ("WEB.3.shop.", Some(&[there])),
        ("alias.3", Some(&[there])),
        ("web.4", Some(&[])),
        ("web.x", None),
        ("db.2", None),
        ("tasks.third", Some(&[])),
    ];
    for (name, expected) in slots {
        assert_eq!(zone.lookup(client, name).as_deref(), expected, "{name}");
    }
    for (name, expected) in [
        ("_http._tcp.web", Some(2)),
        ("_80._tcp.web.shop", Some(2)),
        ("_81._tcp.web", Some(0)),
        ("_http._udp.web", Some(0)),
        ("_http._tcp.db", None),
        ("_http.web", None),
    ] {
        let srv_targets = zone.srv_targets(client, name);
        assert_eq!(srv_targets.as_ref().map(Vec::len), expected, "{name}");
        let first = srv_targets.into_iter().flatten().next();
        assert!(
            first.is_none_or(|target| (target.name.as_str(), target.address, target.port) == ("web.2.shop", here, 80))
        );
    }
    for (address, expected) in [
        (Ipv4Addr::new(10, 192, 0, 7), Some("web.shop")),
        (here, Some("web.2.shop")),
        (Ipv4Addr::new(10, 192, 0, 8), None),
        (Ipv4Addr::new(10, 128, 3, 9), None),
    ] {
        assert_eq!(zone.reverse_lookup(client, address).as_deref(), expected, "{address}");
    }
    assert_eq!(
        zone.reverse_lookup(Ipv4Addr::new(10, 128, 1, 51), here),
        None,
        "the client is not a replica"
    );
}

#[test]
fn external_names_require_a_non_internal_network() {
    for (networks, allows_external) in [(&["back"][..], false), (&["back", "front"], true), (&["front"], true)] {
        let (mut network, client) = with_client(network(), "shop", networks);
        let mut web = service(7, "shop", "web", &["back", "front"]);
        web.networks.get_mut("back").expect("service is attached").internal = true;
        network.add_service(web);
        let plan = network.plan();
        assert_eq!(plan.zone.allows_external(client), allows_external, "{networks:?}");
        let confined = plan.ruleset.sets["confined"]
            .elements
            .contains_key(&Key::Address(client));
        assert_eq!(confined, !allows_external, "{networks:?}");
        for (server, is_queried) in [("192.0.2.53", allows_external), ("127.0.0.1", true)] {
            network.replicas[&gantry_model::ReplicaId(50)].dns = vec![server.parse().expect("valid address")];
            assert_eq!(
                network.plan().zone.allows_external(client),
                is_queried,
                "{networks:?}: {server}"
            );
        }
    }
}

#[test]
fn dnsrr_returns_replica_addresses_even_if_empty() {
    let (mut network, client) = with_client(network(), "shop", &["front"]);
    let mut web = service(7, "shop", "web", &["front"]);
    web.endpoint_mode = EndpointMode::Dnsrr;
    network.add_service(web.clone());
    assert_eq!(
        network
            .plan()
            .zone
            .lookup(client, "web")
            .map(|addresses| addresses.len()),
        Some(2)
    );
    web.endpoints.clear();
    network.add_service(web);
    assert_eq!(network.plan().zone.lookup(client, "web"), Some(Vec::new()));
}

#[test]
fn own_namespace_wins_on_a_shared_network() {
    let shared = ["shared"];
    for (namespace, expected) in [("shop", vec![7]), ("bank", vec![8]), ("third", vec![7, 8])] {
        let (mut network, client) = with_client(network(), namespace, &shared);
        network.add_service(service(7, "shop", "web", &shared));
        network.add_service(service(8, "bank", "web", &shared));
        let expected: Vec<Ipv4Addr> = expected.into_iter().map(|id| Ipv4Addr::new(10, 192, 0, id)).collect();
        assert_eq!(network.plan().zone.lookup(client, "web"), Some(expected), "{namespace}");
    }
}

#[test]
fn own_namespace_wins_on_any_network() {
    let (mut network, client) = with_client(network(), "shop", &["a_shared", "shop_default"]);
    network.add_service(service(7, "shop", "web", &["shop_default"]));
    network.add_service(service(8, "bank", "web", &["a_shared"]));
    let zone = network.plan().zone;
    assert_eq!(zone.lookup(client, "web"), Some(vec![Ipv4Addr::new(10, 192, 0, 7)]));
    assert_eq!(
        zone.lookup(client, "web.bank"),
        Some(vec![Ipv4Addr::new(10, 192, 0, 8)])
    );
}

#[test]
fn replicas_resolve_before_they_are_ready() {
    let (mut network, client) = with_client(network(), "my-shop", &["front"]);
    let host = |last: u8, slot, hostname: &str| gantry_model::assignment::ReplicaHost {
        replica: ReplicaId(last.into()),
        address: Ipv4Addr::new(10, 128, 2, last),
        slot: Slot::Index(slot),
        hostname: Some(hostname.to_string()),
    };
    let mut ring = service(7, "my-shop", "a-ring", &["front"]);
    ring.endpoints = vec![endpoint(REMOTE, 3)];
    // The second one is about to replace the first.
    ring.hosts = vec![host(3, 3, "Three"), host(4, 3, "Three"), host(5, 5, "five")];
    ring.members = BTreeMap::from([(
        "front".to_string(),
        ring.hosts.iter().map(|host| host.address).collect(),
    )]);
    network.add_service(ring);
    let zone = network.plan().zone;
    let cases: [(&str, Option<&[u8]>); 10] = [
        ("a-ring.3", Some(&[3])),
        ("a-ring.5", Some(&[5])),
        ("three", Some(&[3])),
        ("five.", Some(&[5])),
        ("my-shop-a-ring-5", Some(&[5])),
        ("0000000000003", Some(&[3])),
        ("0000000000004", Some(&[4])),
        ("tasks.a-ring", Some(&[3])),
        ("all.tasks.a-ring", Some(&[3, 4, 5])),
        ("other-a-ring-5", None),
    ];
    for (name, expected) in cases {
        let found = zone.lookup(client, name);
        let found: Option<Vec<u8>> = found.map(|all| all.iter().map(|address| address.octets()[3]).collect());
        assert_eq!(found.as_deref(), expected, "{name}");
    }
}

#[test]
fn another_namespace_takes_neither_a_slot_nor_a_public_name() {
    let (mut network, client) = with_client(network(), "shop", &["common"]);
    let mut web = service(7, "shop", "web", &["common"]);
    web.endpoints = vec![endpoint(REMOTE, 3)];
    network.add_service(web);
    let mut other = service(8, "bank", "shop-web-3", &["common"]);
    other.endpoints = vec![endpoint(REMOTE, 4), endpoint(REMOTE, 5)];
    for (endpoint, hostname) in other.endpoints.iter().zip(["vault", "git.example.org"]) {
        other.hosts.push(gantry_model::assignment::ReplicaHost {
            replica: endpoint.replica,
            address: endpoint.address,
            slot: endpoint.slot,
            hostname: Some(hostname.to_string()),
        });
    }
    network.add_service(other);
    let zone = network.plan().zone;
    for (name, expected) in [("shop-web-3", Some(3)), ("vault", Some(4)), ("git.example.org", None)] {
        let expected = expected.map(|last| vec![Ipv4Addr::new(10, 128, 2, last)]);
        assert_eq!(zone.lookup(client, name), expected, "{name}");
    }
}

#[test]
fn link_alias_resolves_only_for_its_client() {
    let (mut network, client) = with_client(network(), "shop", &["front"]);
    network.add_service(service(7, "shop", "db", &["front"]));
    assert_eq!(network.plan().zone.lookup(client, "database"), None);
    let replica = &mut network.replicas[&gantry_model::ReplicaId(50)];
    replica.links.insert(name("Database"), name("db"));
    let found = network.plan().zone.lookup(client, "database");
    assert_eq!(found, Some(vec![Ipv4Addr::new(10, 192, 0, 7)]));
}

#[test]
fn a_container_may_list_more_servers_than_a_resolver_uses() {
    let container = gantry_model::spec::ContainerSpec {
        dns: (1..=4).map(|host| format!("192.0.2.{host}")).collect(),
        ..Default::default()
    };
    assert_eq!(gantry_netplan::dns_servers(&container).len(), 4);
}

#[test]
fn local_networks_are_isolated_and_their_containers_share_aliases() {
    let mut network = network();
    let address = |host| Ipv4Addr::new(10, 128, 1, host);
    for (key, host, is_internal) in [("_a", 240, false), ("_a", 241, false), ("_b", 242, true)] {
        let suffix = name("shop_default");
        let domain = gantry_netplan::LocalDomain {
            suffix,
            is_internal,
            subnets: Vec::new(),
        };
        network.local.insert(key.to_string(), domain);
        let container = AttachedContainer {
            static_address: None,
            name: name(&format!("web-{host}")),
            aliases: vec![name("web")],
            network: key.to_string(),
            address: address(host),
        };
        network.add_attached(ReplicaId(host.into()), &container);
    }
    let plan = network.plan();
    let lookup = |host, name| plan.zone.lookup(address(host), name);
    assert_eq!(lookup(240, "web"), Some(vec![address(240), address(241)]));
    assert_eq!(lookup(240, "web-241.shop_default"), Some(vec![address(241)]));
    assert_eq!(lookup(242, "web-241"), None);
    assert_eq!(plan.ruleset.sets["net__a"].elements.len(), 2);
    let is_confined = |host| plan.zone.clients[&address(host)].confined;
    assert_eq!([is_confined(240), is_confined(242)], [false, true]);
}
