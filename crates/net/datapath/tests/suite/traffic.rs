//! Tests the traffic policies of frontends against the real kernel. Needs root.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use gantry_model::DurationMs;
use gantry_model::net::Ipv4Net;
use gantry_model::spec::{PortMapping, PortMode, Protocol};

use crate::lab::{Lab, OUTSIDE, Replica, eventually, port, request_tcp, service, underlay_address, vip};

const HTTP: PortMapping = PortMapping {
    name: None,
    protocol: Protocol::Tcp,
    port: 8080,
    target: 80,
    target_name: None,
};

/// Returns the names of the replicas that answer ten connections.
fn answering(client: &Replica, to: SocketAddr) -> BTreeSet<String> {
    client.run(move || async move {
        let mut names = BTreeSet::new();
        for _ in 0..10 {
            names.insert(request_tcp(to).await.expect("the service responds").0);
        }
        names
    })
}

#[test]
fn a_client_keeps_its_endpoint_until_that_is_removed_or_the_timeout_has_passed() {
    let mut lab = Lab::start(1);
    let [client, first, second, third] = [10, 11, 12, 13].map(|id| lab.nodes[0].replica(id));
    let to = SocketAddr::from((vip(1), HTTP.port));
    let publish = |lab: &mut Lab, endpoints: &[&Replica], timeout_s: u64| {
        let mut web = service(1, "web", endpoints);
        web.vip_ports = vec![HTTP];
        web.traffic.affinity_timeout = Some(DurationMs::secs(timeout_s));
        lab.publish(&web);
    };
    let only_second = BTreeSet::from([second.name.clone()]);
    publish(&mut lab, &[&second], 3600);
    assert_eq!(answering(&client, to), only_second);
    publish(&mut lab, &[&first, &second, &third], 3600);
    assert_eq!(answering(&client, to), only_second);

    let node = &lab.nodes[0];
    let datapath = Arc::clone(&node.datapath);
    let plan = node.plan();
    let replaced = node.machine.run(move || async move { datapath.reapply(&plan).await });
    replaced.expect("the table is replaced");
    let remembers_client = |lab: &Lab| {
        let listing = lab.nodes[0].machine.command("nft -n -s list table ip gantry");
        listing.contains(&format!("s\n\t\telements = {{ {} }}", client.address))
    };
    assert!(remembers_client(&lab));
    assert_eq!(answering(&client, to), only_second);

    publish(&mut lab, &[&first, &third], 3600);
    let successor = answering(&client, to);
    assert!(successor.len() == 1 && successor != only_second, "{successor:?}");
    publish(&mut lab, &[&first, &second, &third], 3600);
    assert_eq!(answering(&client, to), successor);

    publish(&mut lab, &[&first], 1);
    assert_eq!(answering(&client, to).len(), 1);
    eventually("the client is forgotten", || !remembers_client(&lab));
}

#[test]
fn an_external_address_answers_only_the_allowed_clients() {
    const EXTERNAL: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 9);
    let mut lab = Lab::start(1);
    let server = lab.nodes[0].replica(11);
    lab.outside
        .ip(&format!("route add {EXTERNAL} via {}", underlay_address(1)));
    let mut web = service(1, "web", &[&server]);
    web.vip_ports = vec![HTTP];
    web.ports = [HTTP.port, 30080]
        .map(|number| port(number, Protocol::Tcp, PortMode::Ingress))
        .into();
    web.traffic.external_addresses = [EXTERNAL].into();
    web.traffic.restricted_ports = [HTTP.port].into();
    for (allowed, is_reached) in [(OUTSIDE, true), (EXTERNAL, false)] {
        web.traffic.allowed_clients = vec![Ipv4Net::new(allowed, 32)];
        lab.publish(&web);
        let reaches = |to: SocketAddr| lab.outside.run(move || request_tcp(to)).is_ok();
        assert_eq!(reaches((EXTERNAL, HTTP.port).into()), is_reached);
        assert_eq!(reaches((underlay_address(1), HTTP.port).into()), is_reached);
        assert!(reaches((underlay_address(1), 30080).into()));
    }
}
