//! Networks and network policies.

use gantry_model::Name;
use gantry_model::spec::{Application, NetworkAttachment};

use super::common::{line, load_texts, load_with, options};

fn application(text: &str) -> Application {
    let loaded = load_texts(&[text]);
    let lines: Vec<String> = loaded.diagnostics.iter().map(line).collect();
    assert!(lines.is_empty(), "{lines:?}");
    loaded.application.expect("manifest is valid")
}

fn check(text: &str, expected: &[&str]) {
    let loaded = load_texts(&[text]);
    let lines: Vec<String> = loaded.diagnostics.iter().map(line).collect();
    assert_eq!(lines, expected, "in:\n{text}");
}

fn attachment<'a>(application: &'a Application, service: &str, network: &str) -> &'a NetworkAttachment {
    let name = |text: &str| Name::new(text).expect("a name");
    &application.services[&name(service)].networks[&name(network)]
}

#[test]
fn services_that_share_a_network_are_ordered_by_dependency_and_name() {
    let loaded = crate::common::load_texts(&["services:
  c: {image: x, network_mode: 'service:host'}
  a: {image: x, network_mode: 'service:host', depends_on: [c]}
  b: {image: x, network_mode: 'service:host'}
  host: {image: x}
"]);
    let application = loaded.application.unwrap();
    let containers = application.services["host"].template.containers.iter();
    let names: Vec<_> = containers.map(|container| container.name.as_str()).collect();
    assert_eq!(names, ["host", "b", "c", "a"]);
}

#[test]
fn network_settings_are_copied_to_each_attachment() {
    let application = application(
        "name: shop
services:
  api: {image: i, networks: {front: {aliases: [www]}, back: }}
  db:
    image: i
    networks: [back, partners]
    x-gantry: {policy: [{from: [api, bank/*, 192.0.2.0/24], ports: [5432, 8000-8010/udp]}]}
  shut: {image: i, x-gantry: {policy: []}}
networks:
  front:
  back: {internal: true, x-gantry: {policy: [{from: api}]}}
  partners: {external: true, name: all-partners}
",
    );
    let back = attachment(&application, "db", "back");
    assert!(back.internal && back.network == "shop_back");
    let policy = serde_json::to_string(&back.policy).expect("policy serializes");
    assert_eq!(policy, r#"[{"from":["shop/api"]}]"#);
    assert_eq!(attachment(&application, "api", "back").policy, back.policy);
    let front = attachment(&application, "api", "front");
    assert!(!front.internal && front.policy.is_none() && front.aliases == ["www"]);
    assert_eq!(attachment(&application, "db", "partners").network, "all-partners");
    assert_eq!(attachment(&application, "shut", "default").network, "shop_default");
    let policy = |service: &str| {
        let name = Name::new(service).expect("a name");
        serde_json::to_string(&application.services[&name].policy).expect("policy serializes")
    };
    let expected = r#"[{"from":["shop/api","bank/*","192.0.2.0/24"],"ports":["5432/tcp","8000-8010/udp"]}]"#;
    assert_eq!(policy("db"), expected);
    assert_eq!((policy("shut").as_str(), policy("api").as_str()), ("[]", "null"));
}

#[test]
fn invalid_policies_are_rejected() {
    check(
        "services: {a: {image: i, x-gantry: {policy: [{from: [a b], ports: [http]}]}}}",
        &[
            "error 1:54 services.a.x-gantry.policy[0].from[0]: invalid policy peer 'a b': expected SERVICE, \
             NAMESPACE/SERVICE, NAMESPACE/* or a CIDR such as 192.0.2.0/24",
            "error 1:68 services.a.x-gantry.policy[0].ports[0]: invalid policy port 'http': expected PORT or \
             FIRST-LAST, with the suffix /udp for UDP",
        ],
    );
    check(
        "services: {a: {image: i, x-gantry: {policy: all}}}",
        &[
            "error 1:45 services.a.x-gantry.policy: expected a list of rules, found a scalar (use `policy: [{from: \
             [SERVICE], ports: [PORT]}]`, or `policy: []` to deny all connections)",
        ],
    );
    check(
        "services: {a: {image: i, x-gantry: {policy: [{from: [], port: 80}]}}}",
        &[
            "error 1:47 services.a.x-gantry.policy[0].from: the list is empty (remove the key to allow all peers, or remove the rule)",
            "error 1:57 services.a.x-gantry.policy[0].port: unknown key 'port' (did you mean 'ports'?)",
        ],
    );
}

#[test]
fn static_addresses_are_read() {
    let text = "name: shop
services:
  db: {image: i, networks: {back: {ipv4_address: 172.28.0.10, ipv6_address: 'fd00:28::10'}}}
networks:
  back: {attachable: true, enable_ipv6: true, ipam: {config: [{subnet: 172.28.0.0/16}, {subnet: 'fd00:28::/64'}]}}
";
    let application = application(text);
    let back = attachment(&application, "db", "back");
    let given = (back.ipv4_address, back.subnet, back.ipv6_address);
    assert_eq!(
        given,
        (
            Some([172, 28, 0, 10].into()),
            "172.28.0.0/16".parse().ok(),
            "fd00:28::10".parse().ok()
        )
    );
    assert!(back.attachable);
}

#[test]
fn a_static_address_has_a_warning_unless_it_belongs_to_one_replica() {
    for (fields, kind) in [
        ("scale: 1", None),
        ("scale: 2", Some("a service with several replicas")),
        ("deploy: {mode: global}", Some("a global service")),
        ("x-gantry: {stateful: {}}", None),
    ] {
        let text = format!(
            "services: {{a: {{image: i, networks: {{n: {{ipv4_address: 172.28.0.9}}}}, {fields}}}}}
networks: {{n: {{ipam: {{config: [{{subnet: 172.28.0.0/16}}]}}}}}}"
        );
        let warning = kind.map(|kind| {
            format!(
                "warning 1:55 services.a.networks.n.ipv4_address: the address of {kind} is a balanced virtual IP: its \
                 replicas cannot bind it, and connect from other addresses"
            )
        });
        check(&text, warning.as_deref().as_slice());
    }
}

#[test]
fn a_subnet_names_the_services_that_get_no_address_from_it() {
    check(
        "networks: {n: {ipam: {config: [{subnet: 172.28.0.0/16}]}}}
services:
  a: {image: i, networks: {n: {ipv4_address: 172.28.0.9}}}
  b: {image: i, networks: [n]}
  c: {image: i, networks: [n]}
  d: {image: i}",
        &[
            "warning 1:41 networks.n.ipam.config[0].subnet: service 'b' and 1 more get their addresses from the \
             cluster's pools, not from this subnet (set 'ipv4_address' where the address matters)",
        ],
    );
}

#[test]
fn public_subnet_has_no_effect() {
    let text = "services: {a: {image: i, networks: [n]}}\nnetworks: {n: {ipam: {config: [{subnet: 8.8.8.0/24, gateway: 8.8.8.1}]}}}";
    check(
        text,
        &[
            "warning 2:41 networks.n.ipam.config[0].subnet: subnet '8.8.8.0/24' has no effect: it cannot hold service \
             addresses (use a private network with zero host bits, such as 172.28.0.0/16 or fd00:28::/64)",
            "warning 2:53 networks.n.ipam.config[0].gateway: 'gateway' has no effect: a replica's gateway is its node",
        ],
    );
}

#[test]
fn service_may_use_host_networking() {
    let service = |text: &str| {
        let application = application(text);
        application.services[&Name::new("a").expect("a name")].clone()
    };
    for (mode, host_network) in [("host", true), ("none", false)] {
        let found = service(&format!("services: {{a: {{image: i, network_mode: {mode}}}}}"));
        assert_eq!(
            (found.host_network, found.networks.is_empty()),
            (host_network, true),
            "{mode}"
        );
    }
}

#[test]
fn ports_are_bound_to_addresses_or_interfaces() {
    let ports = |port: &str| {
        let text = format!("services: {{a: {{image: i, ports: [{{target: 80, published: 80, {port}}}]}}}}");
        let loaded = load_texts(&[&text]);
        let lines: Vec<String> = loaded.diagnostics.iter().map(line).collect();
        let port = loaded.application.map(|application| {
            let service = application.services.into_values().next().expect("a service");
            service.ports[0].clone()
        });
        (port, lines.join("\n"))
    };
    let (port, diagnostics) = ports("x-gantry: {interface: eth1}");
    assert_eq!(diagnostics, "");
    let bound = port.and_then(|port| port.interface).map(|link| link.to_string());
    assert_eq!(bound.as_deref(), Some("eth1"));
    for (port, expected) in [
        ("x-gantry: {interface: 'eth 1'}", "invalid network interface name"),
        ("x-gantry: {interfaces: eth1}", "did you mean 'interface'?"),
        (
            "host_ip: 10.0.0.1, x-gantry: {interface: eth1}",
            "both an address and an interface",
        ),
        ("host_ip: 'fd00::1'", "service 'a' has no IPv6"),
    ] {
        let (_, diagnostics) = ports(port);
        assert!(diagnostics.contains(expected), "{port}: {diagnostics}");
    }
}

#[test]
fn container_name_is_an_alias_and_a_link_alias_stays_with_its_client() {
    let shop = application(
        "services:\n  db: {image: i, container_name: my-db}\n  web: {image: i, container_name: web, links: [db, 'db:sql']}\n",
    );
    let db = attachment(&shop, "db", "default");
    let web = attachment(&shop, "web", "default");
    assert_eq!(db.aliases, ["my-db"]);
    assert!(db.links.is_empty() && web.aliases.is_empty());
    let links: Vec<_> = web
        .links
        .iter()
        .map(|(alias, to)| (alias.as_str(), to.as_str()))
        .collect();
    assert_eq!(links, [("sql", "db")]);
}

const LEGACY: &str = "services:
  app: {image: i, environment: {URL: 'pg://ann@shop_db_1:5432/x'}, command: [get, shop_db_2, shop_db_3.sql, shop_named_1]}
  db: {image: i, networks: [default, back]}
  named: {image: i, container_name: box, environment: [A=shop_cache_1, B=shop_other_1, C=myshop_db_1]}
  cache: {image: i, networks: {default: {aliases: [shop_cache_1]}}}
networks: {back: }";

#[test]
fn compatibility_mode_adds_the_container_name_of_compose_1() {
    let mut options = options();
    options
        .environment
        .insert("COMPOSE_COMPATIBILITY".to_string(), "True".to_string());
    let loaded = load_with(&[LEGACY], &options);
    assert!(loaded.diagnostics.is_empty(), "{:?}", loaded.diagnostics);
    let shop = loaded.application.expect("manifest is valid");
    for (service, network, alias) in [
        ("db", "default", "shop_db_1"),
        ("db", "back", "shop_db_1"),
        ("named", "default", "box"),
        ("cache", "default", "shop_cache_1"),
    ] {
        assert_eq!(attachment(&shop, service, network).aliases, [alias]);
    }
}

#[test]
fn a_container_name_of_compose_1_has_a_warning_without_compatibility_mode() {
    let warnings = ["shop_db_1", "shop_db_2"].map(|name| {
        format!(
            "warning 2:3 services.app: '{name}' in its environment or command will not resolve (use 'db', or pass \
             --compatibility or set COMPOSE_COMPATIBILITY=true)"
        )
    });
    check(LEGACY, &warnings.each_ref().map(String::as_str));
}
