//! The assignments of a node in a cluster with many services.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use gantry_model::assignment::{Endpoint, FrontendAssignment, NodeAssignment};
use gantry_model::net::Ipv4Net;
use gantry_model::object::{ServiceNetwork, Slot};
use gantry_model::spec::EndpointMode;
use gantry_model::{Name, NodeId, ReplicaId, ServiceId};
use gantry_netplan::{LocalReplica, NodeNetwork, Peer};

/// Number of services that share a namespace and its network.
const SERVICES_PER_NAMESPACE: u32 = 5;
/// Number of local replicas. Each belongs to the first service of a namespace.
const LOCAL_REPLICAS: u32 = 20;
/// Number of additional local replicas that can be added.
pub const EXTRA_REPLICAS: u32 = 200;
/// Number of replica addresses in a node's subnet.
const ADDRESSES_PER_NODE: u32 = 250;

fn name(text: String) -> Name {
    Name::new(text).expect("valid name")
}

fn subnet(node: u32) -> Ipv4Net {
    Ipv4Net::new(
        Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 128, 0, 0)) + (node << 8)),
        24,
    )
}

fn network_of(service: u32) -> String {
    format!("n{}_default", service / SERVICES_PER_NAMESPACE)
}

/// Builds a service with `endpoints` endpoints, plus one if `has_grown` is set.
pub fn service(number: u32, endpoints: u32, has_grown: bool) -> FrontendAssignment {
    let endpoint = |index: u32| {
        let position = number * (endpoints + 1) + index;
        let node = 1 + position / ADDRESSES_PER_NODE;
        let host = 2 + position % ADDRESSES_PER_NODE;
        Endpoint {
            earlier_ports: Default::default(),
            replica: ReplicaId(u64::from(position)),
            node: NodeId(u64::from(node)),
            address: subnet(node)
                .address(u64::from(host))
                .expect("the subnet is large enough"),
            slot: Slot::Index(index + 1),
        }
    };
    let mut endpoints: Vec<Endpoint> = (0..endpoints + u32::from(has_grown)).map(endpoint).collect();
    endpoints.sort_by_key(|endpoint| endpoint.replica);
    let attached = ServiceNetwork {
        vip: Some(Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 192, 0, 1)) + number)),
        names: vec![format!("s{number}")],
        ..ServiceNetwork::default()
    };
    let mut members: Vec<Ipv4Addr> = endpoints.iter().map(|endpoint| endpoint.address).collect();
    members.sort_unstable();
    FrontendAssignment {
        id: ServiceId(u64::from(number) + 1),
        namespace: name(format!("n{}", number / SERVICES_PER_NAMESPACE)),
        name: name(format!("s{number}")),
        endpoint_mode: EndpointMode::Vip,
        balance: Default::default(),
        traffic: Default::default(),
        networks: [(network_of(number), attached)].into(),
        ports: Vec::new(),
        endpoints,
        members: BTreeMap::from([(network_of(number), members)]),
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

/// Builds a node that has routes to all endpoints.
pub fn node((services, endpoints): (u32, u32)) -> NodeNetwork {
    let nodes = 1 + services * (endpoints + 1) / ADDRESSES_PER_NODE;
    let own = nodes + 1;
    let mut network = NodeNetwork::new(&NodeAssignment {
        id: NodeId(u64::from(own)),
        name: "here".to_string(),
        subnet: subnet(own),
        replica_pools: vec!["10.128.0.0/10".parse().expect("valid CIDR")],
        service_pools: vec!["10.192.0.0/16".parse().expect("valid CIDR")],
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
    });
    for number in 1..=nodes {
        let address = IpAddr::V4(Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 77, 0, 0)) + number));
        let peer = Peer::new(subnet(number), address);
        network.peers.insert(NodeId(u64::from(number)), peer);
    }
    for number in 0..services {
        network.add_service(service(number, endpoints, false));
    }
    for index in 0..LOCAL_REPLICAS.min(services / SERVICES_PER_NAMESPACE) {
        let (id, replica) = replica(subnet(own), EXTRA_REPLICAS + index);
        network.replicas.insert(id, replica);
    }
    network
}

/// Builds a replica in the subnet `own` that belongs to the first service of a namespace.
pub fn replica(own: Ipv4Net, index: u32) -> (ReplicaId, LocalReplica) {
    let replica = LocalReplica {
        stable_addresses: Vec::new(),
        dns: Vec::new(),
        links: Default::default(),
        address: own.address(u64::from(index) + 2).expect("the subnet is large enough"),
        namespace: name(format!("n{index}")),
        networks: [network_of(index * SERVICES_PER_NAMESPACE)].into(),
        ipv6: false,
    };
    (ReplicaId(u64::MAX - u64::from(index)), replica)
}
