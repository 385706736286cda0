//! Property tests of plans and changes: order independence, idempotence, and validity of transactions for the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use gantry_model::assignment::{
    Assignment, Endpoint, FrontendAssignment, NodeAccess, NodeAssignment, PeerAssignment, ReplicaPolicy,
};
use gantry_model::net::Ipv4Net;
use gantry_model::object::{ServiceNetwork, Slot};
use gantry_model::resource::TrafficPolicy;
use gantry_model::spec::{Balance, EndpointMode, PolicyPeer, PolicyRule, PortMode, PortSpec, Protocol};
use gantry_model::stable_address::StableReplica;
use gantry_model::{Name, NodeId, ReplicaId, ServiceId};
use gantry_netplan::{
    Command, Key, LbAlgorithm, LocalReplica, MatchKey, NodeNetwork, Plan, Rule, Ruleset, Target, Zone, diff,
    render_commands, render_nft,
};
use proptest::collection::{btree_map, btree_set, vec};
use proptest::prelude::*;

fn net(text: &str) -> Ipv4Net {
    text.parse().expect("a network")
}

fn node() -> Assignment {
    Assignment::Node(NodeAssignment {
        id: NodeId(1),
        name: "one".to_string(),
        subnet: net("10.128.1.0/24"),
        replica_pools: vec![net("10.128.0.0/10")],
        service_pools: vec![net("10.192.0.0/16")],
        allowed_addresses: Vec::new(),
        dns_rules: Vec::new(),
        signature_rules: Vec::new(),
        isolated: BTreeMap::from([(Name::new("ns0").expect("a name"), Default::default())]).into(),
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

fn peer(id: u64) -> Assignment {
    Assignment::Peer(PeerAssignment {
        id: NodeId(id),
        name: format!("node{id}"),
        subnet: net(&format!("10.128.{}.0/24", id % 5)),
        address: IpAddr::V4(Ipv4Addr::new(192, 0, 2, id as u8)),
        port: 7700,
        tunnel_key: None,
        second_tunnel_key: None,
        has_kernel_wireguard: false,
        runs_ingress: false,
        is_ingress_draining: false,
        zone: None,
        attached: Vec::new(),
    })
}

prop_compose! {
    fn arb_endpoint()(replica in 1u64..40, node in 1u64..4) -> Endpoint {
        let address = Ipv4Addr::new(10, 128, node as u8, replica as u8 + 1);
        let slot = Slot::Index(replica as u32);
        Endpoint { replica: ReplicaId(replica), node: NodeId(node), address, slot, earlier_ports: Default::default() }
    }
}

prop_compose! {
    fn arb_port()(
        target in 80u16..83,
        published in proptest::option::of(8000u16..8005),
        udp: bool,
        host: bool,
        host_ip in prop_oneof![
            Just(None),
            Just(Some(IpAddr::from([127, 0, 0, 1]))),
            Just(Some(IpAddr::from([0, 0, 0, 0]))),
            Just(Some(IpAddr::from([0u16; 8]))),
        ],
    ) -> PortSpec {
        PortSpec {
            target,
            published,
            published_last: None,
            protocol: if udp { Protocol::Udp } else { Protocol::Tcp },
            mode: if host { PortMode::Host } else { PortMode::Ingress },
            host_ip,
            interface: None,
            name: None,
        }
    }
}

prop_compose! {
    fn arb_pod_policy()(ingress in btree_set(0usize..3, 0..3), egress in btree_set(0usize..3, 0..2)) -> ReplicaPolicy {
        let list = |index: usize| {
            let peer = PolicyPeer::parse(["svc1", "ns1/svc2", "192.0.2.0/24"][index], &Name::new("ns0").expect("a name"));
            vec![PolicyRule { from: vec![peer.expect("a peer")], ports: Vec::new() }]
        };
        ReplicaPolicy {
            addresses: Vec::new(),
            required_ingress: egress.iter().copied().map(list).collect(),
            ingress: ingress.into_iter().map(list).collect(),
            egress: egress.into_iter().map(list).collect(),
        }
    }
}

prop_compose! {
    fn arb_traffic()(affinity in 0u64..3, is_restricted: bool, is_internal_local: bool) -> TrafficPolicy {
        TrafficPolicy {
            affinity_timeout: (affinity > 0).then(|| gantry_model::DurationMs::secs(affinity)),
            is_internal_local,
            restricted_ports: is_restricted.then_some(8000).into_iter().collect(),
            ..TrafficPolicy::default()
        }
    }
}

prop_compose! {
    fn arb_service()(
        id in 1u64..8,
        dnsrr: bool,
        sticky: bool,
        traffic in arb_traffic(),
        networks in btree_set(0u8..3, 0..3),
        internal in 0u8..12,
        policed in 0u8..24,
        policies in vec(arb_pod_policy(), 0..2),
        is_published: bool,
        ports in vec(arb_port(), 0..3),
        endpoints in btree_map(1u64..40, arb_endpoint(), 0..5),
    ) -> FrontendAssignment {
        let attached = |network: u8| {
            let vip = (!dnsrr).then(|| Ipv4Addr::new(10, 192, network, id as u8));
            let attached = ServiceNetwork {
                vip,
                names: vec![format!("alias{}", id % 2)],
                internal: internal == network,
                policy: (policed == network).then(Vec::new),
                ..ServiceNetwork::default()
            };
            (format!("net{network}"), attached)
        };
        FrontendAssignment {
            id: ServiceId(id),
            namespace: Name::new(format!("ns{}", id % 2)).expect("a name"),
            name: Name::new(format!("svc{}", id / 2)).expect("a name"),
            endpoint_mode: if dnsrr { EndpointMode::Dnsrr } else { EndpointMode::Vip },
            balance: Balance { sticky, ..Balance::default() },
            traffic: traffic.into(),
            networks: networks.into_iter().map(attached).collect(),
            ports,
            endpoints: endpoints.values().cloned().collect(),
            members: BTreeMap::new(),
            ingress: None,
            vip_ports: Vec::new(),
            has_selector: false,
            target_overrides: Vec::new(),
            external_name: None,
            policies,
            node_access: NodeAccess {
                published_targets: is_published.then(|| "80".parse().expect("a port")).into_iter().collect(),
                is_routed: sticky,
                allows_link_local: dnsrr,
                loopback_ports: [8000, 8001].into(),
                is_gateway: false,
            },
            one_off_of: None,
            floating: None,
            trial_split: None,
only_slot_address: None,
roles: None,
lost: Vec::new(),
            stable_replicas: stable_replicas(ServiceId(id), endpoints.values()),
            demand: None,
            hosts: Vec::new(),
        }
    }
}

/// Gives the replicas of every third service its virtual IP, and those of the next an address for each slot.
fn stable_replicas<'a>(service: ServiceId, endpoints: impl Iterator<Item = &'a Endpoint>) -> Vec<StableReplica> {
    let stable = endpoints.filter(|_| service.0 % 3 < 2).map(|endpoint| StableReplica {
        address: endpoint.address,
        is_held: false,
        slot_address: (service.0 % 3 == 1)
            .then(|| Ipv4Addr::new(10, 192, 100 + service.0 as u8, endpoint.address.octets()[3])),
    });
    stable.collect()
}

fn arb_items() -> impl Strategy<Value = Vec<Assignment>> {
    let services = vec(arb_service(), 0..6).prop_map(|services| {
        let unique: BTreeMap<ServiceId, FrontendAssignment> =
            services.into_iter().map(|service| (service.id, service)).collect();
        let items = unique
            .into_values()
            .map(|service| Assignment::Frontend(Arc::new(service)));
        items.collect::<Vec<_>>()
    });
    let peers = btree_set(1u64..12, 0..5).prop_map(|ids| ids.into_iter().map(peer).collect::<Vec<_>>());
    (services, peers).prop_map(|(services, peers)| [vec![node()], services, peers].concat())
}

fn plan(items: &[Assignment]) -> Plan {
    network(items).plan()
}

fn network(items: &[Assignment]) -> NodeNetwork {
    with_replicas(items, &[(1, BTreeSet::from([0])), (2, BTreeSet::from([0]))].into())
}

/// Local replicas and the networks of each.
type Replicas = BTreeMap<u8, BTreeSet<u8>>;

fn arb_replicas() -> impl Strategy<Value = Replicas> {
    btree_map(1u8..8, btree_set(0u8..3, 0..3), 0..7)
}

fn with_replicas(items: &[Assignment], replicas: &Replicas) -> NodeNetwork {
    let nodes = items.iter().find_map(|item| match item {
        Assignment::Node(node) => Some(node),
        _ => None,
    });
    let mut network = NodeNetwork::new(nodes.expect("items include the node"));
    for item in items {
        match item {
            Assignment::Replica(replica) => network.add_replica(replica),
            Assignment::Frontend(service) => network.add_service(Arc::clone(service)),
            Assignment::Peer(peer) => network.add_peer(peer),
            Assignment::Node(_) | Assignment::Data(_) | Assignment::Route(_) | Assignment::Gateway(_) => {}
        }
    }
    for (index, networks) in replicas {
        let replica = LocalReplica {
            stable_addresses: Vec::new(),
            dns: Vec::new(),
            links: Default::default(),
            ipv6: false,
            address: Ipv4Addr::new(10, 128, 1, index + 1),
            namespace: Name::new("ns0").expect("a name"),
            networks: networks.iter().map(|network| format!("net{network}")).collect(),
        };
        network.replicas.insert(ReplicaId(u64::from(*index)), replica);
    }
    network
}

/// Returns the items with the endpoints of some services replaced.
fn with_endpoints(items: &[Assignment], endpoints: &BTreeMap<ServiceId, Vec<Endpoint>>) -> Vec<Assignment> {
    let mut items = items.to_vec();
    for item in &mut items {
        if let Assignment::Frontend(service) = item
            && let Some(endpoints) = endpoints.get(&service.id)
        {
            let service = Arc::make_mut(service);
            service.endpoints.clone_from(endpoints);
            service.stable_replicas = stable_replicas(service.id, endpoints.iter());
        }
    }
    items
}

/// A model of the kernel's nftables state.
#[derive(Debug, Default, PartialEq, Eq)]
struct Kernel {
    chains: BTreeMap<String, (Option<&'static str>, Vec<Rule>)>,
    sets: BTreeMap<String, BTreeMap<(Key, Option<u32>), Value>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Value {
    None,
    Chain(String),
    Target(Target),
}

impl Kernel {
    fn of(ruleset: &Ruleset) -> Self {
        let mut kernel = Self::default();
        kernel.apply(&ruleset.commands_from(&Ruleset::default()));
        kernel
    }

    /// Applies a transaction as strictly as the kernel does.
    fn apply(&mut self, commands: &[Command]) {
        for command in commands {
            match command {
                Command::AddChain(name, hook) => {
                    let previous = self.chains.insert(name.clone(), (*hook, Vec::new()));
                    assert_eq!(previous, None, "{name} exists");
                }
                Command::AddSet(name, _) => {
                    let previous = self.sets.insert(name.clone(), BTreeMap::new());
                    assert_eq!(previous, None, "{name} exists");
                }
                Command::FlushChain(name) => self.chains.get_mut(name).expect("the chain exists").1.clear(),
                Command::DeleteElements(name, keys) => keys.iter().for_each(|key| self.delete(name, (*key, None))),
                Command::DeleteTargets(by, buckets) => {
                    let buckets = buckets.iter();
                    buckets.for_each(|(key, bucket)| self.delete(by.targets(), (*key, Some(*bucket))));
                }
                Command::AddElements(name, elements) => {
                    for (key, chain) in elements {
                        let exists = chain.as_ref().is_none_or(|chain| self.chains.contains_key(chain));
                        assert!(exists, "{key} refers to a missing chain");
                        let value = chain.clone().map_or(Value::None, Value::Chain);
                        self.add(name, (*key, None), value);
                    }
                }
                Command::AddTargets(by, targets) => {
                    for (key, bucket, target) in targets {
                        self.add(by.targets(), (*key, Some(*bucket)), Value::Target(*target));
                    }
                }
                Command::AddRules(name, rules) => {
                    let (_, present) = self.chains.get_mut(name).expect("the chain exists");
                    present.extend(rules.iter().cloned());
                }
                Command::DeleteChain(name) => {
                    let (_, rules) = self.chains.remove(name).expect("the chain exists");
                    assert!(rules.is_empty(), "{name} is deleted while it has rules");
                    let is_used = |value: &Value| matches!(value, Value::Chain(chain) if chain == name);
                    let mut values = self.sets.values().flat_map(BTreeMap::values);
                    assert!(!values.any(is_used), "{name} is deleted while in use");
                }
                Command::DeleteSet(name) => {
                    let set = self.sets.remove(name).expect("the set exists");
                    assert!(
                        set.values().all(|value| *value == Value::None),
                        "map {name} is not empty"
                    );
                }
            }
        }
    }

    fn delete(&mut self, set: &str, key: (Key, Option<u32>)) {
        let set = self.sets.get_mut(set).expect("the set exists");
        set.remove(&key).expect("the element exists");
    }

    fn add(&mut self, set: &str, key: (Key, Option<u32>), value: Value) {
        let set = self.sets.get_mut(set).expect("the set exists");
        assert_eq!(set.insert(key, value), None, "{key:?} exists");
    }

    /// Checks that every bucket of every load-balancer entry has a target.
    fn check_targets(&self) {
        for by in MatchKey::ALL {
            for ((key, _), value) in &self.sets[by.map()] {
                let Value::Chain(chain) = value else {
                    panic!("{key} has no chain")
                };
                let chain = match self.chains[chain].1.last() {
                    Some(Rule::Text(rule)) => rule.strip_prefix("goto ").expect("it ends in a shared chain"),
                    _ => chain.as_str(),
                };
                let buckets = match self.chains[chain].1.as_slice() {
                    [Rule::LoadBalance(lb_chain)] if lb_chain.match_key == by => match lb_chain.algorithm {
                        LbAlgorithm::Random(buckets) => buckets,
                        LbAlgorithm::SourceHash => LbAlgorithm::BUCKETS,
                    },
                    rules => panic!("{chain} holds {rules:?}"),
                };
                for bucket in 0..buckets {
                    assert!(
                        self.sets[by.targets()].contains_key(&(*key, Some(bucket))),
                        "{key} {bucket}"
                    );
                }
            }
        }
    }
}

/// Returns the chains that new elements refer to.
fn referenced_chains(command: &Command) -> Vec<&String> {
    match command {
        Command::AddElements(_, elements) => elements.iter().filter_map(|(_, chain)| chain.as_ref()).collect(),
        _ => Vec::new(),
    }
}

proptest! {
    #[test]
    fn plan_is_independent_of_item_order(
        (items, shuffled) in arb_items().prop_flat_map(|items| (Just(items.clone()), Just(items).prop_shuffle())),
    ) {
        let mut reversed = shuffled;
        for item in &mut reversed {
            if let Assignment::Frontend(service) = item {
                Arc::make_mut(service).endpoints.reverse();
            }
        }
        prop_assert_eq!(render_nft(&plan(&items), "t"), render_nft(&plan(&reversed), "t"));
        prop_assert_eq!(plan(&items), plan(&reversed));
    }

    #[test]
    fn diff_of_equal_plans_is_empty(items in arb_items()) {
        let plan = plan(&items);
        let change = diff(&plan, &plan);
        prop_assert!(change.is_empty());
        prop_assert_eq!(render_commands(&change.commands, "t"), "");
    }

    #[test]
    fn applying_a_diff_yields_the_new_plan(before in arb_items(), after in arb_items()) {
        let before = plan(&before);
        let after = plan(&after);
        let change = diff(&before, &after);
        let mut kernel = Kernel::of(&before.ruleset);
        kernel.check_targets();
        for transaction in change.transactions() {
            // A packet already in flight would see such a chain as empty.
            let led_to: BTreeSet<&String> = transaction.ipv4.iter().flat_map(referenced_chains).collect();
            for command in &transaction.ipv4 {
                if let Command::AddRules(chain, rules) = command
                    && (matches!(rules[..], [Rule::LoadBalance(_)])
                        || ["isolate_", "policy_", "traffic_"].iter().any(|prefix| chain.starts_with(prefix)) && !before.ruleset.chains.contains_key(chain))
                {
                    prop_assert!(!led_to.contains(chain), "{chain} is created in the same transaction as its references");
                }
            }
            kernel.apply(&transaction.ipv4);
        }
        prop_assert_eq!(kernel, Kernel::of(&after.ruleset));
        let mut routes = before.routes;
        routes.retain(|subnet, _| !change.routes_removed.contains(subnet));
        routes.extend(change.routes_set);
        prop_assert_eq!(routes, after.routes);
    }

    #[test]
    fn zone_deltas_reproduce_each_zone(steps in vec((arb_items(), arb_replicas()), 1..4)) {
        let mut served = Zone::default();
        for (items, replicas) in &steps {
            let zone = with_replicas(items, replicas).plan().zone;
            let delta = served.delta_to(&zone);
            prop_assert_eq!(delta.is_empty(), served == zone);
            let encoded = serde_json::to_vec(&delta).expect("encode the delta");
            served.apply(serde_json::from_slice(&encoded).expect("decode the delta"));
            prop_assert_eq!(&served, &zone);
            prop_assert!(served.delta_to(&zone).is_empty());
        }
    }

    #[test]
    fn incremental_plan_equals_full_plan(
        items in arb_items(),
        steps in vec((btree_map((1u64..8).prop_map(ServiceId), vec(arb_endpoint(), 0..5), 0..3), arb_replicas()), 1..4),
        other in arb_items(),
    ) {
        let mut items = items;
        let mut before = network(&items);
        let mut plan = before.plan();
        for (endpoints, replicas) in &steps {
            items = with_endpoints(&items, endpoints);
            let after = with_replicas(&items, replicas);
            plan = after.plan_after(&before, &plan);
            prop_assert_eq!(&plan, &after.plan());
            before = after;
        }
        if let Some(template) = before.replicas.values().next().cloned() {
            let mut after = before.clone();
            let address = Ipv4Addr::new(10, 128, 1, 20);
            after.replicas.insert(ReplicaId(19), LocalReplica { address, ..template });
            let grown = after.plan_after(&before, &plan);
            prop_assert_eq!(&grown, &after.plan());
            prop_assert_eq!(&before.plan_after(&after, &grown), &plan);
        }
        let after = network(&other);
        prop_assert_eq!(after.plan_after(&before, &plan), after.plan());
    }

    #[test]
    fn new_connections_go_to_ready_replicas_only(items in arb_items()) {
        let plan = plan(&items);
        let services = items.iter().filter_map(|item| match item {
            Assignment::Frontend(service) => Some(service),
            Assignment::Node(_) | Assignment::Replica(_) | Assignment::Peer(_) | Assignment::Data(_) | Assignment::Route(_) | Assignment::Gateway(_) => None,
        });
        let ready: BTreeSet<Ipv4Addr> =
            services.flat_map(|service| &service.endpoints).map(|endpoint| endpoint.address).collect();
        prop_assert!(plan.endpoints().is_subset(&ready));
        for (_, entry) in plan.ruleset.lb_table.iter() {
            prop_assert!(!entry.targets.is_empty() && entry.targets.is_sorted());
        }
    }
}
