//! Properties of any cluster and batch. `PROPTEST_CASES` sets the number of cases. Half of the batches consist of
//! Kubernetes pods, whose additional invariants are in `pods`.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::{Availability, Node, NodeStatus};
use gantry_model::spec::{
    Affinity, ConstraintKey, ConstraintOp, GenericResource, Mode, Preference, ServiceAffinity, ServiceAffinityRule,
    ServiceSpec, Strategy, Toleration,
};
use gantry_model::{ByteSize, MilliCpu, NodeId};
use gantry_scheduler::{Backlog, Decision, Request, SchedulerCache, Tenant, eligible};
use gantry_state::State;
use proptest::prelude::{Just, ProptestConfig, TestCaseError, prop_assert, prop_assert_eq, prop_oneof, proptest};
use proptest::strategy::Strategy as _;

use crate::pods;
use crate::support::{NOW, cache_for, host_port, labelled, name, put, request, spec, write};

fn any_node(number: u64) -> impl proptest::strategy::Strategy<Value = Node> {
    let size = (0u64..5, 0u64..5, 0u8..8, prop_oneof![Just("a"), Just("b")], 28u8..=30);
    size.prop_map(move |(cores, quarters, condition, zone, prefix)| {
        let mut node = labelled(number, "zone", zone);
        node.labels.insert("rack".to_string(), (cores % 2).to_string());
        node.facts.cpu = MilliCpu::cores(cores);
        node.facts.memory = ByteSize::mib(quarters * 256);
        node.subnet = gantry_model::net::Ipv4Net::new(node.subnet.base(), prefix);
        node.facts.generic.push(GenericResource {
            kind: "gpu".into(),
            value: quarters % 3,
        });
        match condition {
            0 => node.status = NodeStatus::Down,
            1 => node.availability = Availability::Drain,
            2 => node.availability = Availability::Pause,
            3 => drop(node.labels.insert("gantry.taint.repair".into(), "no_schedule".into())),
            _ => {}
        }
        node
    })
}

fn any_spec() -> impl proptest::strategy::Strategy<Value = ServiceSpec> {
    let size = (0u64..3, 0u64..3, 0u32..3, 0u8..4, 0u16..4, 0u8..6);
    let plain = size.prop_map(|(halves, sizes, most, zone, port, rare)| {
        let mut spec = spec();
        match rare {
            0 => spec.template.containers[0]
                .resources
                .generic_reservations
                .push(GenericResource {
                    kind: "gpu".into(),
                    value: 1,
                }),
            1 => spec.placement.tolerations.push(Toleration::default()),
            2 => spec.template.containers[0].resources.memory_limit = Some(ByteSize::mib(600)),
            _ => {}
        }
        spec.template.containers[0].resources.cpu_reservation = MilliCpu(halves * 500);
        spec.template.containers[0].resources.memory_reservation = ByteSize::mib(sizes * 128);
        spec.placement.max_replicas_per_node = most;
        let zone = ["node.labels.zone==a", "node.labels.zone!=a"].get(zone as usize);
        spec.placement
            .constraints
            .extend(zone.map(|text| text.parse().expect("a valid constraint")));
        spec.ports.extend((port > 1).then(|| host_port(8000 + port)));
        spec
    });
    let rules = (
        0u8..6,
        1u32..3,
        -2i32..3,
        0u8..8,
        proptest::option::of(prop_oneof![Just(Strategy::Spread), Just(Strategy::Binpack)]),
        0u32..30,
    );
    (plain, rules).prop_map(
        |(mut spec, (spread, max_skew, weight, affinity_index, strategy, replicas))| {
            let key = |text: &str| text.parse::<ConstraintKey>().expect("a valid attribute");
            let zone = key("node.labels.zone");
            spec.mode = Mode::Replicated { replicas };
            spec.placement.strategy = strategy;
            spec.placement.preferences = match spread {
                0 => vec![Preference::Spread(zone)],
                1 => vec![Preference::Even { by: zone, max_skew }],
                2 => vec![
                    Preference::Spread(zone),
                    Preference::Even {
                        by: key("node.labels.rack"),
                        max_skew,
                    },
                ],
                3 => vec![
                    Preference::Even { by: zone, max_skew },
                    Preference::Spread(key("node.hostname")),
                ],
                _ => Vec::new(),
            };
            if weight != 0 {
                spec.placement.affinities.push(Affinity {
                    constraint: "node.labels.zone==b".parse().expect("a valid constraint"),
                    weight,
                });
            }
            let rule = [
                ServiceAffinityRule::Affinity,
                ServiceAffinityRule::AntiAffinity,
                ServiceAffinityRule::Weight(10),
                ServiceAffinityRule::Weight(-10),
            ]
            .get(affinity_index as usize);
            spec.placement.service_affinity.extend(rule.map(|rule| ServiceAffinity {
                service: name("s1"),
                within: (weight > 0).then(|| key("node.labels.zone")),
                rule: *rule,
            }));
            spec
        },
    )
}

pub fn any_batch() -> impl proptest::strategy::Strategy<Value = (Vec<Node>, Vec<Request>)> {
    let nodes = (any_node(1), any_node(2), any_node(3), any_node(4)).prop_map(|(a, b, c, d)| vec![a, b, c, d]);
    let specs = prop_oneof![
        proptest::collection::vec((any_spec(), 1u64..6), 1..4),
        proptest::collection::vec((pods::any_spec(), 1u64..6), 1..4),
    ];
    (nodes, specs).prop_map(|(nodes, specs)| {
        let mut requests = Vec::new();
        for (service, (spec, count)) in specs.iter().enumerate() {
            let service = service as u64 + 1;
            requests.extend((0..*count).map(|index| {
                let mut request = request(service * 10 + index, service, spec);
                request.service_name = name(&format!("s{service}"));
                request
            }));
        }
        (nodes, requests)
    })
}

fn shuffled(requests: &[Request], seed: u64) -> Vec<Request> {
    let mut keyed: Vec<(u64, Request)> = requests
        .iter()
        .map(|request| {
            (
                (request.replica.0 ^ seed).wrapping_mul(0x9E37_79B9_7F4A_7C15),
                request.clone(),
            )
        })
        .collect();
    keyed.sort_by_key(|(key, _)| *key);
    keyed.into_iter().map(|(_, request)| request).collect()
}

fn by_replica(decisions: Vec<Decision>) -> BTreeMap<u64, Decision> {
    decisions
        .into_iter()
        .map(|decision| (decision.replica.0, decision))
        .collect()
}

/// The resources allocated on one node.
#[derive(Default)]
struct Allocated {
    cpu: u64,
    memory: u64,
    gpus: u64,
    ports: BTreeSet<Option<u16>>,
    addresses: BTreeSet<std::net::Ipv4Addr>,
    of_service: BTreeMap<u64, u32>,
}

fn check_allocations(nodes: &[Node], requests: &[Request], decisions: &[Decision]) -> Result<(), TestCaseError> {
    let mut given: BTreeMap<NodeId, Allocated> = BTreeMap::new();
    for (request, decision) in requests.iter().zip(decisions) {
        prop_assert_eq!(request.replica, decision.replica);
        let Ok(placed) = &decision.result else { continue };
        let node = nodes
            .iter()
            .find(|node| node.id == placed.node)
            .expect("a node of the cluster");
        let on = given.entry(node.id).or_default();
        on.cpu += request.spec.template.containers[0].resources.cpu_reservation.0;
        on.memory += request.spec.template.containers[0].resources.memory_reservation.0;
        on.gpus += request.spec.reserved_generic().values().sum::<u64>();
        prop_assert!(on.gpus <= node.facts.generic[0].value, "devices are overcommitted");
        prop_assert!(node.taints().is_empty() || !request.spec.placement.tolerations.is_empty());
        *on.of_service.entry(request.service.0).or_default() += 1;
        for port in &request.spec.ports {
            prop_assert!(on.ports.insert(port.published), "a port is allocated twice");
        }
        prop_assert!(on.addresses.insert(placed.address), "an address is allocated twice");
        prop_assert!(node.is_schedulable() && node.subnet.contains(placed.address));
        for constraint in &request.spec.placement.constraints {
            let is_wanted = matches!(constraint.op, ConstraintOp::Equal | ConstraintOp::InExactly);
            prop_assert_eq!(node.labels["zone"] == "a", is_wanted);
        }
        let most = request.spec.placement.max_replicas_per_node;
        prop_assert!(most == 0 || on.of_service[&request.service.0] <= most);
        prop_assert!(
            on.cpu <= node.facts.cpu.0 && on.memory <= node.facts.memory.0,
            "the node is overcommitted"
        );
    }
    Ok(())
}

/// Checks required service affinity and anti-affinity.
fn check_affinity(nodes: &[Node], requests: &[Request], decisions: &[Decision]) -> Result<(), TestCaseError> {
    let placed = || {
        let both = requests.iter().zip(decisions);
        both.filter_map(|(request, decision)| Some((request, decision.result.as_ref().ok()?.node)))
    };
    let zone = |id: NodeId| nodes.iter().find(|node| node.id == id).map(|node| &node.labels["zone"]);
    for (request, here) in placed() {
        let rules = request.spec.placement.service_affinity.iter();
        for rule in rules
            .clone()
            .filter(|rule| rule.rule == ServiceAffinityRule::Affinity && rule.service != request.service_name)
        {
            let is_near = |there| here == there || (rule.within.is_some() && zone(here) == zone(there));
            let satisfied = placed().any(|(two, there)| two.service_name == rule.service && is_near(there));
            prop_assert!(
                satisfied,
                "{} violates its affinity to {}",
                request.service_name,
                rule.service
            );
        }
        for rule in rules.filter(|rule| rule.rule == ServiceAffinityRule::AntiAffinity) {
            for (_, there) in
                placed().filter(|(two, _)| two.service_name == rule.service && two.replica != request.replica)
            {
                let near = here == there || (rule.within.is_some() && zone(here) == zone(there));
                prop_assert!(
                    !near,
                    "{} violates its anti-affinity to {}",
                    request.service_name,
                    rule.service
                );
            }
        }
    }
    Ok(())
}

/// Checks the maximum skew across the zones that have an eligible node.
fn check_skew(nodes: &[Node], requests: &[Request], decisions: &[Decision]) -> Result<(), TestCaseError> {
    for request in requests {
        let first = request.spec.placement.preferences.first();
        let Some(most) = first.and_then(Preference::max_skew) else {
            continue;
        };
        let usable =
            |node: &&Node| node.is_schedulable() && eligible(node, &request.spec, Tenant::SHARED, None).is_ok();
        let mut zones: BTreeMap<&str, u32> = BTreeMap::new();
        for node in nodes.iter().filter(usable) {
            let is_here = |(other, decision): &(&Request, &Decision)| {
                other.service == request.service && decision.result.as_ref().is_ok_and(|placed| placed.node == node.id)
            };
            *zones.entry(&node.labels["zone"]).or_default() +=
                requests.iter().zip(decisions).filter(is_here).count() as u32;
        }
        let least = zones.values().min().unwrap_or(&0);
        let greatest = zones.values().max().unwrap_or(&0);
        prop_assert!(greatest - least <= most, "{zones:?}");
    }
    Ok(())
}

/// Runs 500 cases unless `PROPTEST_CASES` is set, as it is by `tests/run long`.
pub fn config() -> ProptestConfig {
    ProptestConfig {
        cases: 500,
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn no_node_is_overcommitted((nodes, requests) in any_batch()) {
        let decisions = cache_for(&nodes, &requests).place(&requests, NOW);
        check_allocations(&nodes, &requests, &decisions)?;
        check_affinity(&nodes, &requests, &decisions)?;
        check_skew(&nodes, &requests, &decisions)?;
        pods::check(&nodes, &requests, &decisions)?;
    }

    #[test]
    fn decisions_are_independent_of_request_and_node_order((nodes, requests) in any_batch(), seed: u64) {
        let in_order = by_replica(cache_for(&nodes, &requests).place(&requests, NOW));
        // The cache indexes nodes in arrival order.
        let mut cache = cache_for(&[], &requests);
        let mut state = State::default();
        let mut late = nodes.clone();
        late.sort_by_key(|node| (node.id.0 ^ seed).wrapping_mul(0x9E37_79B9_7F4A_7C15));
        for node in late {
            write(&mut state, vec![put(node.into())]).iter().for_each(|change| cache.apply(change));
        }
        let mixed = by_replica(cache.place(&shuffled(&requests, seed), NOW));
        prop_assert_eq!(in_order, mixed);
    }

    #[test]
    fn queue_matches_full_scan((nodes, requests) in any_batch(), waiting in 0u32..3) {
        let backlog = requests.last().map(|last| Backlog::of(&last.spec, waiting * 50)).unwrap_or_default();
        let mut quick = cache_for(&nodes, &requests);
        let mut slow = cache_for(&nodes, &requests);
        prop_assert_eq!(quick.place_with_backlog(&requests, backlog, NOW), slow.place_by_scan(&requests, backlog, NOW));
        prop_assert!(quick == slow);
    }

    #[test]
    fn second_batch_sees_first_batch((nodes, requests) in any_batch(), at in 0usize..18) {
        let mut ordered = requests.clone();
        ordered.sort_by_key(|request| (request.service, request.replica));
        let mut cache = cache_for(&nodes, &requests);
        let (first, second) = ordered.split_at(at.min(ordered.len()));
        let mut decisions = cache.place(first, NOW);
        decisions.extend(cache.place(second, NOW));
        check_allocations(&nodes, &ordered, &decisions)?;
    }

    #[test]
    fn undo_restores_cache_and_failures_count_every_node((nodes, requests) in any_batch()) {
        let mut cache = cache_for(&nodes, &requests);
        let before: SchedulerCache = cache.clone();
        let decisions = cache.place(&requests, NOW);
        for decision in &decisions {
            if let Err(why) = &decision.result {
                let named: usize = why.rejections.iter().map(|rejection| rejection.count as usize).sum();
                prop_assert_eq!(named, nodes.len());
            }
        }
        cache.undo(&decisions);
        prop_assert!(cache == before);
    }
}
