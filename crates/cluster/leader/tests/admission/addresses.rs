//! The addresses of gateways, the floating pool, and the candidates for its addresses.

use std::net::{IpAddr, Ipv4Addr};

use gantry_leader::admission::policy::check_gateway_count;
use gantry_leader::admission::pools::PoolChanges;
use gantry_leader::admission::resources;
use gantry_leader::tasks::addresses::next_step;
use gantry_model::floating_pool::FloatingRange;
use gantry_model::object::{Availability, Node, NodeFacts};
use gantry_model::resource::{GatewaySpec, Listener, ListenerProtocol, Resource, Spec};
use gantry_model::{ApiError, ErrorCode, NodeId, ServiceId, Timestamp};
use gantry_state::{Object, Op, Transaction};
use serde_json::{from_value, json};

use super::{Cluster, name};

const NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const FIRST: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 200);
const SECOND: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 201);

fn gateway(own: &str, ports: &[u16], addresses: &[Ipv4Addr]) -> Resource {
    let listener = |port: &u16| Listener::new(format!("port-{port}"), *port, ListenerProtocol::Tcp);
    let spec = GatewaySpec {
        listeners: ports.iter().map(listener).collect(),
        addresses: addresses.to_vec(),
        allows_node_ports: true,
        ..GatewaySpec::default()
    };
    Resource::new(Some(name("shop")), name(own), Spec::Gateway(Box::new(spec)))
}

impl Cluster {
    fn with_ingress_node() -> Self {
        let mut cluster = Self::new();
        cluster.add_node(NodeFacts {
            ingress: vec![80, 443],
            routed_networks: vec!["192.0.2.0/24".parse().expect("a network")],
            ..NodeFacts::default()
        });
        cluster
    }

    fn add_gateway(&mut self, own: &str, ports: &[u16]) -> ServiceId {
        self.store(&gateway(own, ports, &[]), true)
            .expect("the gateway is valid")
    }

    fn change_floating_pool(&mut self, range: &str, is_added: bool) -> Result<(), ApiError> {
        let addresses = range.parse::<FloatingRange>().expect("a range").addresses();
        let mut changes = PoolChanges::default();
        match is_added {
            true => changes.add_floating.extend(addresses),
            false => changes.remove_floating.extend(addresses),
        }
        let mut record = self.state.cluster().expect("it is initialised").clone();
        changes.apply(&mut record.config, &self.state, &[])?;
        self.commit(&Transaction::new(Timestamp(1), vec![Op::put(Object::from(record))]));
        Ok(())
    }

    fn remove_gateway(&mut self, own: &str) {
        let deletion = resources::delete(&self.state, &self.env, &gateway(own, &[], &[]).key(), 0);
        self.commit(&deletion.expect("it exists").transaction);
    }

    fn grant_addresses(&mut self) {
        loop {
            let step = next_step(&self.state, Timestamp(1));
            if step.ops.is_empty() {
                return;
            }
            self.commit(&step);
        }
    }

    /// Returns a gateway's addresses, except its virtual IP.
    fn external_addresses(&self, id: ServiceId) -> Vec<IpAddr> {
        let mut addresses = self.state.gateway_addresses(id);
        addresses.pop().expect("a virtual IP");
        addresses
    }

    fn has_event(&self, text: &str) -> bool {
        self.state.events().any(|event| event.message.contains(text))
    }
}

#[test]
fn one_gateway_has_a_port_on_the_nodes_and_the_next_inherits_it() {
    let mut cluster = Cluster::with_ingress_node();
    let refused = cluster
        .store(&gateway("first", &[80], &[]), false)
        .expect_err("an editor");
    assert_eq!(refused.code, ErrorCode::Denied, "{refused}");
    let first = cluster.add_gateway("first", &[80]);
    let second = cluster.add_gateway("second", &[80, 8080]);
    assert_eq!(cluster.external_addresses(first), [NODE]);
    assert!(cluster.external_addresses(second).is_empty());
    assert!(cluster.has_event("port 80/tcp is already published by gateway shop/first"));
    let before = [first, second].map(|id| cluster.assigned(id));
    assert_ne!(before[0].networks, before[1].networks);
    assert_ne!(before[0].vip_ports[0].target, before[1].vip_ports[0].target);
    assert_eq!(before[1].endpoints[0].address, Ipv4Addr::new(10, 128, 1, 1));

    cluster.remove_gateway("first");
    cluster.grant_addresses();
    assert_eq!(cluster.external_addresses(second), [NODE]);

    // A further listener whose port is taken costs it nothing that it has.
    cluster.add_gateway("third", &[9000]);
    cluster.add_gateway("second", &[80, 8080, 9000]);
    let after = cluster.assigned(second);
    assert_eq!(
        (&after.networks, &after.vip_ports[..2]),
        (&before[1].networks, &before[1].vip_ports[..])
    );
    assert_eq!(after.ports.len(), 2);
    for port in &after.ports {
        assert_eq!(
            after.backends(port)[0].1,
            port.target,
            "each port leads to its own listener"
        );
    }
    assert_eq!(cluster.external_addresses(second), [NODE]);
}

#[test]
fn floating_addresses_go_to_those_that_wait_and_stay_with_them() {
    let mut cluster = Cluster::with_ingress_node();
    let early = cluster.add_gateway("early", &[80]);
    cluster
        .change_floating_pool("192.0.2.200-192.0.2.201", true)
        .expect("they are free");
    cluster.grant_addresses();
    let second = cluster.add_gateway("second", &[80]);
    let third = cluster.add_gateway("third", &[80]);
    assert_eq!(cluster.external_addresses(early), [FIRST]);
    assert_eq!(cluster.assigned(early).ports.len(), 2, "it keeps the nodes' port");
    assert_eq!(cluster.external_addresses(second), [SECOND]);
    assert!(cluster.has_event("the floating pool (192.0.2.200-192.0.2.201) is exhausted"));
    for (address, code) in [(FIRST, ErrorCode::Conflict), (NODE, ErrorCode::Invalid)] {
        let refused = cluster.store(&gateway("static", &[80], &[address]), true);
        assert_eq!(refused.expect_err("not available").code, code);
    }
    let refused = cluster.change_floating_pool("192.0.2.200", false).expect_err("in use");
    assert!(refused.reason.contains("gateway shop/early"), "{refused}");

    cluster.remove_gateway("early");
    cluster.add_gateway("second", &[80, 443]);
    cluster.grant_addresses();
    assert_eq!(cluster.external_addresses(second), [SECOND]);
    assert_eq!(cluster.external_addresses(third), [FIRST]);

    let internal = gateway("second", &[], &[Ipv4Addr::new(10, 96, 0, 9)]);
    cluster.store(&internal, true).expect("the virtual IP is free");
    cluster.grant_addresses();
    assert_eq!(cluster.state.gateway_addresses(second), [Ipv4Addr::new(10, 96, 0, 9)]);
}

#[test]
fn the_floating_pool_has_only_unused_addresses_of_a_nodes_network() {
    let mut cluster = Cluster::with_ingress_node();
    for (range, reason) in [
        ("192.0.2.1-192.0.2.9", "node alpha"),
        ("192.0.2.252/30", "broadcast address"),
        ("10.96.0.7", "service pool"),
        ("198.51.100.1", "not in a network of any node"),
        ("127.0.0.2", "loopback"),
    ] {
        let refused = cluster.change_floating_pool(range, true).expect_err(range);
        assert!(refused.reason.contains(reason), "{refused}");
    }
}

#[test]
fn a_holder_is_the_first_candidate_until_it_is_drained() {
    let mut cluster = Cluster::with_ingress_node();
    cluster.change_floating_pool("192.0.2.200", true).expect("it is free");
    let id = cluster.add_gateway("edge", &[80]);
    let first = cluster.state.node(NodeId(1)).expect("it has joined").clone();
    let mut store = |number: u8, edit: &dyn Fn(&mut Node)| {
        let mut node = Node {
            id: NodeId(number.into()),
            name: format!("n{number}"),
            address: format!("192.0.2.{number}:7601"),
            subnet: format!("10.128.{number}.0/24").parse().expect("a network"),
            ..first.clone()
        };
        edit(&mut node);
        cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(node)]));
        let floating = cluster.assigned(id).floating.expect("it has an address");
        floating.candidates.iter().map(|node| node.0).collect::<Vec<u64>>()
    };
    assert_eq!(store(2, &|node| node.facts.routed_networks.clear()), [1]);
    assert_eq!(store(2, &|node| node.facts.floating_addresses = vec![FIRST]), [2, 1]);
    let drain_holder = |node: &mut Node| {
        node.facts.floating_addresses = vec![FIRST];
        node.availability = Availability::Drain;
    };
    assert_eq!(store(2, &drain_holder), [1]);
    assert_eq!(
        store(2, &|node| node.availability = Availability::Drain),
        [1, 2],
        "it is a last resort"
    );
}

#[test]
fn the_users_of_a_namespace_take_only_its_share_of_each_pool() {
    let assert_exhausted = |result: Result<ServiceId, ApiError>, text: &str| {
        let error = result.expect_err(text);
        assert!(
            error.code == ErrorCode::Exhausted && error.reason.contains(text),
            "{error}"
        );
    };
    let mut cluster = Cluster::with_ingress_node();
    let wide = |number: u16, count: u16| {
        let first = 2000 + number * 256;
        gateway(&format!("wide{number}"), &Vec::from_iter(first..first + count), &[])
    };
    for number in 0..4 {
        cluster.store(&wide(number, 256), false).expect("within the share");
    }
    let refused = cluster.store(&wide(4, 111), false);
    assert_exhausted(refused, "1134 of the ports for gateways, and this would make 1135");
    cluster.store(&wide(4, 111), true).expect("a cluster admin may");
    cluster.store(&wide(4, 111), false).expect("it takes no more");

    let publishing = |qualified: &str, ports: std::ops::Range<u16>| {
        let port = |number| json!({"target": 80, "published": number, "protocol": "tcp", "mode": "ingress"});
        let mut frontend = super::frontends::frontend(qualified, ("app", "web"), None);
        let Spec::Frontend(spec) = &mut frontend.spec else {
            panic!("a frontend");
        };
        spec.published = from_value(ports.map(port).collect()).expect("valid ports");
        frontend
    };
    let refused = cluster.store(&publishing("shop/web", 30_000..30_693), false);
    assert_exhausted(refused, "692 of the ports that are assigned automatically");
    let other = publishing("other/web", 30_000..30_692);
    cluster.store(&other, false).expect("it has its own share");

    let mut cluster = Cluster::with_ingress_node();
    let range = format!("{FIRST}-{SECOND}");
    cluster.change_floating_pool(&range, true).expect("a valid pool");
    cluster.store(&gateway("first", &[8080], &[]), false).expect("half");
    let refused = cluster.store(&gateway("second", &[8080], &[]), false);
    assert_exhausted(refused, "1 of the floating addresses");
    let error = check_gateway_count(&cluster.state, &name("shop"), 1).expect_err("one of Kubernetes");
    assert!(error.reason.contains("would make 2"), "{error}");
}
