//! Cluster connectivity: per-namespace, shared and internal networks, policies, published ports and client address
//! preservation. Uses real containers on two nodes; every pair of services is probed from and to both nodes, by address
//! and by name.

use std::collections::BTreeMap;

use gantry_tests::{Cluster, ClusterSpec, Lab, until};
use serde_json::Value;

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 20,
};

/// Port of a web server outside of the cluster.
const OUTSIDE_PORT: u16 = 9000;

const BASE: &str = r#"
x-base: &base
  image: busybox:v1
  command:
    - sh
    - -c
    - |
      mkdir -p /tmp/cgi-bin && printf '#!/bin/sh\necho; echo $$REMOTE_ADDR' > /tmp/cgi-bin/client && chmod +x /tmp/cgi-bin/client
      echo $NAME > /tmp/index.html; exec httpd -f -p 80 -h /tmp
  stop_grace_period: 0s
  healthcheck: { test: ["CMD", "test", "-e", "/tmp/index.html"], interval: 5s, start_period: 20s, start_interval: 100ms }
  deploy: { mode: global }
"#;

const SHOP: &str = r#"
name: shop
services:
  web: { <<: *base, environment: { NAME: web }, networks: [front], ports: ["8080:80"] }
  api: { <<: *base, environment: { NAME: api }, networks: { front: , back: { aliases: [backend] } }, x-gantry: ${POLICY} }
  db: { <<: *base, environment: { NAME: db }, networks: [back] }
  seller: { <<: *base, environment: { NAME: seller }, networks: [partners] }
networks:
  front:
  back: { internal: true }
  partners: { external: true, name: partners }
"#;

const BANK: &str = r#"
name: bank
services:
  teller: { <<: *base, environment: { NAME: teller } }
  buyer: { <<: *base, environment: { NAME: buyer }, networks: [partners] }
networks:
  partners: { external: true, name: partners }
"#;

/// Pairs of services that share a network. Each service also reaches itself.
const SHARED: [(&str, &str); 3] = [("web", "api"), ("api", "db"), ("seller", "buyer")];
const SERVICES: [&str; 6] = ["web", "api", "db", "seller", "teller", "buyer"];

const SINGLE_SERVICE: &str = r#"
name: alone
services:
  web: { <<: *base, environment: { NAME: web }, ports: ["8080:80"] }
"#;

/// An attachable network with static addresses, and a service on the host network.
const TOWN: &str = r#"
name: town
services:
  web: { <<: *base, environment: { NAME: web }, networks: { square: { ipv4_address: 172.28.0.10 } } }
  clerk: { <<: *base, environment: { NAME: clerk }, networks: [office] }
  porter: { <<: *base, environment: { NAME: porter }, network_mode: host }
networks:
  square: { attachable: true, ipam: { config: [{ subnet: 172.28.0.0/24 }] } }
  office:
"#;

type Replicas = BTreeMap<&'static str, Vec<Value>>;

/// The command of a standalone container that responds with `guest`.
const SERVE: &str = "echo guest > /tmp/index.html; exec httpd -f -p 80 -h /tmp";

fn start(shape: ClusterSpec) -> Cluster {
    let cluster = Cluster::start(shape);
    cluster.import_busybox(&["busybox:v1"]);
    cluster
}

/// Waits until each service has a ready replica on every node, and each node resolves and routes to the services.
fn until_serving(cluster: &Cluster, services: &[&'static str]) -> Replicas {
    let ready = |name: &&'static str| (*name, cluster.until_ready(name, SHAPE.agents));
    let replicas: Replicas = services.iter().map(ready).collect();
    for (name, clients) in &replicas {
        for client in clients {
            until_responses(cluster, client, &[*name], &[*name]);
        }
    }
    replicas
}

fn start_shop_and_bank() -> (Cluster, Replicas) {
    let cluster = start(SHAPE);
    let _ = cluster.gantry(&["network", "create", "partners"]).ok();
    apply(&cluster, "shop", SHOP, "{}");
    apply(&cluster, "bank", BANK, "{}");
    let replicas = until_serving(&cluster, &SERVICES);
    (cluster, replicas)
}

fn start_town() -> (Cluster, Replicas) {
    let cluster = start(SHAPE);
    apply(&cluster, "town", TOWN, "{}");
    let replicas = until_serving(&cluster, &["web", "clerk"]);
    (cluster, replicas)
}

#[test]
fn services_reach_only_those_on_a_shared_network() {
    let (cluster, replicas) = start_shop_and_bank();
    until_connectivity(&cluster, &replicas, &|from, to| {
        from == to || SHARED.contains(&(from, to)) || SHARED.contains(&(to, from))
    });
}

#[test]
fn policy_change_applies_to_running_replicas() {
    let (cluster, replicas) = start_shop_and_bank();
    until_responses(&cluster, &replicas["web"][0], &["api"], &["api"]);
    apply(&cluster, "shop", SHOP, "{ policy: [{ from: [db], ports: [80] }] }");
    until_connectivity(&cluster, &replicas, &|from, to| match (from, to) {
        ("db", "api") => true,
        (_, "api") => false,
        _ => from == to || SHARED.contains(&(from, to)) || SHARED.contains(&(to, from)),
    });
    let now = cluster.until_ready("api", SHAPE.agents);
    let ids = |list: &[Value]| list.iter().map(|replica| replica["id"].to_string()).collect::<Vec<_>>();
    assert_eq!(ids(&now), ids(&replicas["api"]), "a policy must not replace replicas");
}

#[test]
fn published_port_preserves_the_client_address() {
    assert_connected_with_client_addresses(&start(SHAPE));
}

#[test]
fn empty_node_gets_a_larger_subnet_for_more_replicas() {
    let cluster = start(SHAPE);
    until("the tunnel to the other node exists", || {
        let output = cluster.lab.exec("h3", &["ip", "link", "show", "gantry0t"]);
        (!output.out.is_empty()).then_some(()).ok_or(format!("{output:?}"))
    });
    cluster.process("agent", "h3").kill();
    cluster.start_agent_with("h3", &["--max-replicas", "1000"]);
    until("the other node routes the larger subnet", || {
        let routes = cluster.lab.exec("h2", &["ip", "route", "show", "10.128.8.0/21"]).out;
        (!routes.is_empty()).then_some(()).ok_or(routes)
    });
    assert_connected_with_client_addresses(&cluster);
}

/// All hosts are separated by a router that has no routes to replica addresses.
#[test]
fn nodes_work_across_subnets() {
    let lab = Lab::up_with(SHAPE.servers + SHAPE.agents, &["--routed"]);
    let cluster = Cluster::start_on(lab, SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    assert_connected_with_client_addresses(&cluster);
}

#[test]
fn static_address_is_reachable_only_on_its_network() {
    let (cluster, replicas) = start_town();
    let web = &replicas["web"];
    let clerk = &replicas["clerk"];
    for replica in web {
        until_responses(&cluster, replica, &["172.28.0.10", "web"], &["web", "web"]);
    }
    until_responses(&cluster, &clerk[0], &["172.28.0.10"], &[""]);
}

#[test]
fn host_mode_uses_the_addresses_and_links_of_the_node() {
    let (cluster, _) = start_town();
    let porters = cluster.until_ready("porter", SHAPE.agents);
    for node in &cluster.agents() {
        let url = format!("http://{}/", Lab::address(node));
        until(&format!("the service responds on {node} itself"), || {
            let output = cluster.lab.exec("h1", &["curl", "-s", "-m", "2", &url]);
            if output.out.trim() == "porter" {
                Ok(())
            } else {
                Err(format!("{output:?}"))
            }
        });
    }
    let links = exec(&cluster, &porters[0], "ls /sys/class/net");
    assert!(
        links.contains("gantry0"),
        "the container should see the node's links: {links}"
    );
}

#[test]
fn dropped_multicast_is_explained() {
    let (cluster, replicas) = start_town();
    let explain = |service: &str| cluster.gantry(&["explain", service]).ok();
    let _ = exec(&cluster, &replicas["web"][0], "ping -c 1 -W 1 224.0.0.1");
    let explained = until("the multicast is reported", || {
        let explained = explain("town/web");
        match explained.contains("has used multicast, which the cluster's network drops") {
            true => Ok(explained),
            false => Err(explained),
        }
    });
    assert!(
        explained.contains("tasks.web") && explained.contains("network_mode: host"),
        "{explained}"
    );
    let explained = explain("town/clerk");
    assert!(!explained.contains("multicast"), "{explained}");
}

#[test]
fn standalone_container_joins_only_an_attachable_network() {
    let (cluster, replicas) = start_town();
    let web = &replicas["web"];
    let clerk = &replicas["clerk"];
    let nodes = cluster.agents();
    let on_square = ["--network", "town_square"];
    let guest = [
        &["run", "-d", "--name", "guest", "-p", "8090:80"],
        &on_square[..],
        &["busybox:v1", "sh", "-c", SERVE],
    ];
    let _ = cluster.gantry_on(&nodes[0], &guest.concat()).ok();
    for replica in web {
        until_responses(&cluster, replica, &["guest", "guest.town"], &["guest", "guest"]);
    }
    until_responses(&cluster, &clerk[0], &["guest"], &[""]);
    let published = format!("http://{}:8090/", Lab::address(&nodes[0]));
    let output = cluster.lab.exec("h1", &["curl", "-s", "-m", "2", &published]).ok();
    assert_eq!(output.trim(), "guest", "via its published port");
    // From the other node, reach a service and a standalone container. The first node drops the new container's packets until
    // it learns of it, so the timeout allows for several retransmissions.
    let script = "timeout 20 wget -q -O - http://web/; timeout 20 wget -q -O - http://guest/";
    let visit = [&["run", "--rm"], &on_square[..], &["busybox:v1", "sh", "-c", script]];
    assert_eq!(cluster.gantry_on(&nodes[1], &visit.concat()).ok(), "web\nguest\n");

    let closed = ["run", "--rm", "--network", "town_office", "busybox:v1", "true"];
    let refused = cluster.gantry_on(&nodes[0], &closed);
    assert_ne!(refused.code, 0);
    assert!(refused.err.contains("attachable: true"), "{refused:?}");
    let _ = cluster.gantry_on(&nodes[0], &["rm", "-f", "guest"]).ok();
    until_responses(&cluster, &web[0], &["guest"], &[""]);
}

#[test]
fn running_container_is_connected_to_and_disconnected_from_networks() {
    let cluster = &start(ClusterSpec { agents: 1, ..SHAPE });
    let nodes = cluster.agents();
    let on_first_node = |arguments: &[&str]| cluster.gantry_on(&nodes[0], arguments);
    let network = |arguments: &[&str]| on_first_node(&[&["network"], arguments].concat()).ok();
    let start = |name: &str, options: &[&str]| {
        let serve = SERVE.replace("guest", name);
        let words = [
            &["run", "-d", "--name", name],
            options,
            &["busybox:v1", "sh", "-c", &serve],
        ];
        let _ = on_first_node(&words.concat()).ok();
    };
    let request = |from: &str, to: &str| {
        let words = ["exec", from, "timeout", "3", "wget", "-q", "-O", "-", to];
        on_first_node(&words).out.trim().to_string()
    };
    let replies = |from: &str, to: &str, expected: &str| {
        until(&format!("{from} gets '{expected}' from {to}"), || {
            match request(from, to) {
                output if output == expected => Ok(()),
                output => Err(output),
            }
        });
    };
    let _ = network(&["create", "yard"]);
    let _ = network(&["create", "--internal", "cellar"]);
    start("mover", &["-p", "8091:80"]);
    start("peer", &["--network", "yard"]);
    start("plain", &[]);
    let published = format!("http://{}:8091/", Lab::address(&nodes[0]));
    let published = || cluster.lab.exec("h1", &["curl", "-s", "-m", "2", &published]).out;
    until("the published port responds", || match published() {
        page if page == "mover\n" => Ok(()),
        page => Err(page),
    });
    assert_eq!(request("mover", "http://peer/"), "");

    let nowhere = on_first_node(&["network", "connect", "nowhere", "mover"]);
    assert!(nowhere.err.contains("network nowhere: not found"), "{nowhere:?}");
    let _ = network(&["connect", "--alias", "van", "yard", "mover"]);
    replies("mover", "http://peer/", "peer");
    replies("peer", "http://mover/", "mover");
    replies("peer", "http://van/", "mover");
    assert_eq!(published(), "mover\n");
    let shown = on_first_node(&["inspect", "mover"]).ok();
    let shown: Value = serde_json::from_str(&shown).expect("inspect prints JSON, like Docker");
    let networks = &shown[0]["NetworkSettings"]["Networks"];
    let address = |network: &str| networks[network]["IPAddress"].as_str().unwrap_or_default();
    assert!(
        !address("bridge").is_empty() && address("yard").starts_with("10."),
        "{networks}"
    );
    replies("plain", &format!("http://{}/", address("bridge")), "mover");
    assert_eq!(
        request("plain", &format!("http://{}/", address("yard"))),
        "",
        "the client is not on that network"
    );

    let _ = network(&["disconnect", "bridge", "mover"]);
    replies("peer", "http://mover/", "mover");
    assert_eq!(published(), "mover\n", "the published port still works");
    let _ = on_first_node(&["restart", "-t", "0", "mover"]).ok();
    replies("mover", "http://peer/", "peer");
    let server = serve_outside(cluster);
    let script = format!("nc -w 2 {server} {OUTSIDE_PORT} </dev/null >/dev/null 2>&1 && echo out");
    let outside = || on_first_node(&["exec", "mover", "sh", "-c", &script]);
    let seen = outside();
    assert_eq!(seen.out, "out\n", "{seen:?}");
    let _ = network(&["connect", "cellar", "mover"]);
    let _ = network(&["disconnect", "yard", "mover"]);
    // The container keeps its link, and the node updates its rules in the background.
    until("the container has no egress", || match outside() {
        seen if seen.out.is_empty() => Ok(()),
        seen => Err(format!("{seen:?}")),
    });
    replies("mover", "http://peer/", "");
    for name in ["mover", "peer", "plain"] {
        let _ = on_first_node(&["rm", "-f", name]).ok();
    }
}

#[test]
fn containers_communicate_on_user_defined_networks() {
    let (cluster, _) = start_town();
    let nodes = cluster.agents();
    let network = |arguments: &[&str]| cluster.gantry(&[&["network"], arguments].concat());
    assert_eq!(network(&["create", "yard"]).ok(), "yard\n");
    assert!(network(&["create", "yard"]).err.contains("already exists"));
    let server = [
        "run",
        "-d",
        "--name",
        "guest",
        "--network",
        "yard",
        "--network-alias",
        "host",
    ];
    let server = [&server[..], &["busybox:v1", "sh", "-c", SERVE]].concat();
    let _ = cluster.gantry_on(&nodes[0], &server).ok();
    let script = "timeout 5 wget -q -O - http://guest/; timeout 5 wget -q -O - http://host/; timeout 2 wget -q -O - http://web/ || echo unreachable";
    let visit = ["run", "--rm", "--network", "yard", "busybox:v1", "sh", "-c", script];
    until("a container on another node reaches it", || {
        let output = cluster.gantry_on(&nodes[1], &visit);
        if output.out == "guest\nguest\nunreachable\n" {
            Ok(())
        } else {
            Err(format!("{output:?}"))
        }
    });
    let listed = network(&["ls"]).ok();
    let yard = listed.lines().find(|line| line.starts_with("yard "));
    assert!(
        yard.is_some_and(|line| line.contains(&format!("{}/guest", nodes[0]))),
        "{listed}"
    );
    assert!(network(&["rm", "yard"]).err.contains("in use by"));
    assert!(
        network(&["rm", "town_square"])
            .err
            .contains("is managed by its services")
    );
    let _ = cluster.gantry_on(&nodes[0], &["rm", "-f", "guest"]).ok();
    until("the network is unused", || {
        let output = network(&["rm", "yard"]);
        if output.code == 0 { Ok(()) } else { Err(output.err) }
    });
}

#[test]
fn address_exhaustion_is_explained() {
    let shape = ClusterSpec { agents: 1, ..SHAPE };
    let cluster = Cluster::start_with(Lab::up(2), shape, &["--node-prefix", "29"]);
    cluster.import_busybox(&["busybox:v1"]);
    let crowd = "\nname: crowd\nservices:\n  web: { <<: *base, deploy: { replicas: 6 } }\n";
    apply(&cluster, "crowd", crowd, "{}");
    until("the reason and a hint are reported", || {
        let output = cluster.gantry(&["explain", "web"]).out;
        let is_explained = output.contains("no free address") && output.contains("--max-replicas");
        is_explained.then_some(()).ok_or(output)
    });
}

#[test]
fn deleted_nftables_table_is_restored() {
    assert_restored("nft delete table ip gantry", "nft list map ip gantry vips");
}

#[test]
fn deleted_route_is_restored() {
    assert_restored("ip route del $subnet", "ip route show $subnet | grep .");
}

#[test]
fn deleted_gateway_address_is_restored() {
    assert_restored(
        "ip addr del $gateway dev gantry0",
        "ip addr show dev gantry0 | grep -F $gateway",
    );
}

#[test]
fn deleted_link_is_restored() {
    assert_restored("ip link del gantry0", "ip link show gantry0 up | grep .");
}

/// Runs the script `remove` on a node, and waits until the script `check` succeeds and traffic flows again. In both,
/// `$gateway` is the node's gateway address and `$subnet` is the other node's subnet.
fn assert_restored(remove: &str, check: &str) {
    let cluster = start(SHAPE);
    apply(&cluster, "alone", SINGLE_SERVICE, "{}");
    let web = cluster.until_ready("web", SHAPE.agents);
    let addresses: Vec<&str> = web.iter().filter_map(|replica| replica["address"].as_str()).collect();
    until_responses(&cluster, &web[0], &addresses, &["web", "web"]);
    let node = cluster.host_of(&web[0]);
    let on_node = |line: &str| cluster.lab.exec(&node, &["sh", "-c", line]);
    let gateway = on_node("ip -4 -o addr show dev gantry0 | awk '{ print $4; exit }'").ok();
    let elsewhere = addresses[1].rsplit_once('.').expect("an address has dots").0;
    let variables = format!("gateway={}; subnet={elsewhere}.0/24", gateway.trim());
    let _ = on_node(&format!("{variables}; {remove}")).ok();
    until(&format!("the state removed by `{remove}` is restored"), || {
        let seen = on_node(&format!("{variables}; {check}"));
        if seen.code == 0 {
            Ok(())
        } else {
            Err(format!("{seen:?}"))
        }
    });
    until_responses(&cluster, &web[0], &addresses, &["web", "web"]);
    until_responses(&cluster, &web[0], &["web"], &["web"]);
}

/// Waits until the replica gets the expected responses from the targets.
fn until_responses(cluster: &Cluster, replica: &Value, targets: &[&str], expected: &[&str]) {
    let targets: Vec<String> = targets.iter().map(ToString::to_string).collect();
    until(&format!("{targets:?} respond with {expected:?}"), || {
        let replies = request(cluster, replica, &targets);
        if replies == expected {
            Ok(())
        } else {
            Err(format!("{replies:?}"))
        }
    });
}

fn apply(cluster: &Cluster, name: &str, manifest: &str, policy: &str) {
    let text = format!("{BASE}{manifest}")
        .replace("${POLICY}", policy)
        .replace("$NAME", "$$NAME");
    let path = cluster.manifest(&format!("{name}.yaml"), &text);
    let _ = cluster.gantry(&["apply", "-f", &path]).ok();
}

fn exec(cluster: &Cluster, replica: &Value, command: &str) -> String {
    let id = replica["id"].as_str().expect("a replica has an id");
    cluster.gantry(&["exec", id, "--", "sh", "-c", command]).out
}

/// Requests every target from inside the replica. Returns each response, empty if there was none.
fn request(cluster: &Cluster, replica: &Value, targets: &[String]) -> Vec<String> {
    let list = targets.join(" ");
    let probe = format!("for t in {list}; do echo \"$t=$(timeout 2 wget -q -O - http://$t/ 2>/dev/null)\"; done");
    let replies = exec(cluster, replica, &probe);
    replies
        .lines()
        .filter_map(|line| Some(line.split_once('=')?.1.to_string()))
        .collect()
}

/// Waits until connectivity between every pair of replicas matches `expected`.
fn until_connectivity(cluster: &Cluster, replicas: &Replicas, expected: &dyn Fn(&str, &str) -> bool) {
    for (from, clients) in replicas {
        for client in clients {
            let mut targets = Vec::new();
            let mut wanted = Vec::new();
            for (to, servers) in replicas {
                let addresses = servers.iter().filter_map(|server| server["address"].as_str());
                for target in addresses.chain([*to]) {
                    // Traffic to a replica's own address never leaves it.
                    let has_virtual_ip = client["extra"]["stable_addresses"].is_array();
                    let is_itself = client["address"].as_str() == Some(target) || (has_virtual_ip && target == *from);
                    let replies = is_itself || expected(from, to);
                    wanted.push(if replies { to.to_string() } else { String::new() });
                    targets.push(target.to_string());
                }
            }
            until(&format!("{from} reaches exactly the allowed services"), || {
                let replies = request(cluster, client, &targets);
                if replies == wanted {
                    return Ok(());
                }
                let pairs = targets.iter().zip(&wanted).zip(&replies);
                let mismatches = pairs.filter(|((_, wanted), reply)| wanted != reply);
                Err(format!("{:?}", mismatches.collect::<Vec<_>>()))
            });
        }
    }
}

#[test]
fn aliases_are_scoped_to_their_network() {
    let (cluster, replicas) = &start_shop_and_bank();
    until_responses(cluster, &replicas["db"][0], &["backend"], &["api"]);
    for from in ["web", "teller"] {
        let replies = request(cluster, &replicas[from][0], &["backend".to_string()]);
        assert_eq!(replies, [""], "{from} requests an alias on network back");
    }
}

/// Starts a web server on the server's host, which is not a node, and returns the host's address.
fn serve_outside(cluster: &Cluster) -> String {
    let port = OUTSIDE_PORT.to_string();
    let httpd = ["busybox", "httpd", "-f", "-p", &port, "-h", "/run/gantry"];
    let _ = cluster.lab.spawn("h1", "httpd.log", &httpd);
    let _ = until("the web server listens", || cluster.fetch("h1", OUTSIDE_PORT));
    Lab::address("h1")
}

#[test]
fn only_non_internal_networks_have_egress() {
    let (cluster, replicas) = &start_shop_and_bank();
    let server = serve_outside(cluster);
    for (from, has_egress) in [("web", true), ("api", true), ("db", false), ("teller", true)] {
        for replica in &replicas[from] {
            let output = exec(
                cluster,
                replica,
                &format!("nc -w 2 {server} {OUTSIDE_PORT} </dev/null >/dev/null 2>&1 && echo out"),
            );
            assert_eq!(output.trim() == "out", has_egress, "{from}: {output}");
        }
    }
}

#[test]
fn published_port_is_open_to_every_replica_that_can_reach_a_node() {
    let (cluster, replicas) = &start_shop_and_bank();
    let nodes: Vec<String> = cluster
        .agents()
        .iter()
        .map(|host| format!("{}:8080", Lab::address(host)))
        .collect();
    for from in ["teller", "buyer", "web"] {
        assert_eq!(
            request(cluster, &replicas[from][0], &nodes),
            ["web", "web"],
            "{from} requests the published port"
        );
    }
    assert_eq!(
        request(cluster, &replicas["db"][0], &nodes),
        ["", ""],
        "nodes are outside of an internal network"
    );
}

/// Deploys a service whose replicas must reach each other and see the address of an outside client. Each node balances
/// clients across the replicas on both nodes.
fn assert_connected_with_client_addresses(cluster: &Cluster) {
    apply(cluster, "alone", SINGLE_SERVICE, "{}");
    let replicas = Replicas::from([("web", cluster.until_ready("web", SHAPE.agents))]);
    until_connectivity(cluster, &replicas, &|_, _| true);
    for node in cluster.agents() {
        let url = format!("http://{}:8080/cgi-bin/client", Lab::address(&node));
        let probe = format!("for i in $(seq 20); do curl -s -m 2 {url}; done | sort | uniq");
        until(&format!("{node} preserves the client address"), || {
            let seen = cluster.lab.exec("h1", &["sh", "-c", &probe]);
            // The form in which a dual-stack server prints it.
            let only = format!("[::ffff:{}]", Lab::address("h1"));
            if seen.out.trim() == only {
                Ok(())
            } else {
                Err(format!("{seen:?}"))
            }
        });
    }
}
