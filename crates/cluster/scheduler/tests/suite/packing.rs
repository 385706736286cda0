//! Scoring beside global services, on unequal nodes, without reservations and with devices.

use std::collections::BTreeSet;

use gantry_model::object::Node;
use gantry_model::spec::{GenericResource, Mode, ServiceSpec};
use gantry_model::{ByteSize, MilliCpu, NodeId};
use gantry_scheduler::{Decision, Request, SchedulerCache};

use crate::support::{NOW, cache_of, chosen, node, request, spec};

const GPU: &str = "nvidia.com/gpu";

/// A cluster to which services are deployed one after another.
struct Cluster {
    cache: SchedulerCache,
    services: u64,
}

impl Cluster {
    fn new(nodes: impl IntoIterator<Item = Node>) -> Self {
        Self {
            cache: cache_of(nodes.into_iter().collect()),
            services: 0,
        }
    }

    fn decide(&mut self, spec: &ServiceSpec, node: Option<NodeId>) -> Vec<Decision> {
        self.services += 1;
        let request = Request {
            node,
            ..request(self.services, self.services, spec)
        };
        self.cache.place(&[request], NOW)
    }

    fn deploy(&mut self, spec: &ServiceSpec) -> u64 {
        chosen(&self.decide(spec, None))[0]
    }

    fn deploy_on(&mut self, node: u64, spec: &ServiceSpec) {
        assert_eq!(chosen(&self.decide(spec, Some(NodeId(node)))), [node]);
    }

    /// Deploys equal services, and returns how many each node got.
    fn deploy_many<const NODES: usize>(&mut self, services: usize, spec: &ServiceSpec) -> [u32; NODES] {
        let mut counts = [0; NODES];
        for _ in 0..services {
            counts[self.deploy(spec) as usize - 1] += 1;
        }
        counts
    }

    /// Deploys services of varying shapes that need about four default nodes, and returns their nodes.
    fn deploy_mix(&mut self) -> Vec<u64> {
        let specs = (0..30).map(|index| reserving(100 + index * 370 % 800, 100 + index * 530 % 700));
        specs.map(|spec| self.deploy(&spec)).collect()
    }
}

fn sized(number: u64, cores: u64, gib: u64) -> Node {
    let mut node = node(number);
    node.facts.cpu = MilliCpu::cores(cores);
    node.facts.memory = ByteSize::mib(gib << 10);
    node
}

fn having(mut node: Node, kind: &str, value: u64) -> Node {
    node.facts.generic.push(GenericResource {
        kind: kind.into(),
        value,
    });
    node
}

fn unequal_nodes() -> [Node; 3] {
    [sized(1, 1, 1), sized(2, 4, 8), sized(3, 32, 128)]
}

fn reserving(milli: u64, mib: u64) -> ServiceSpec {
    let mut spec = spec();
    spec.template.containers[0].resources.cpu_reservation = MilliCpu(milli);
    spec.template.containers[0].resources.memory_reservation = ByteSize::mib(mib);
    spec
}

fn limited(memory: ByteSize) -> ServiceSpec {
    let mut spec = spec();
    spec.template.containers[0].resources.memory_limit = Some(memory);
    spec
}

fn with_gpus(mut spec: ServiceSpec, value: u64) -> ServiceSpec {
    let resources = &mut spec.template.containers[0].resources;
    resources.generic_reservations.push(GenericResource {
        kind: GPU.into(),
        value,
    });
    spec
}

#[test]
fn global_replicas_only_make_nodes_smaller() {
    let expected = Cluster::new((1..=12).map(node)).deploy_mix();
    assert!(BTreeSet::from_iter(&expected).len() <= 5, "{expected:?}");
    for mode in [Mode::Global, Mode::GlobalJob] {
        let mut cluster = Cluster::new((1..=12).map(|number| sized(number, 5, 7)));
        for number in 1..=12 {
            cluster.deploy_on(
                number,
                &ServiceSpec {
                    mode,
                    ..reserving(1000, 3072)
                },
            );
        }
        assert_eq!(cluster.deploy_mix(), expected, "{mode:?}");
    }
}

#[test]
fn unreserved_replicas_on_every_node_do_not_change_packing() {
    let mut cluster = Cluster::new((1..=12).map(node));
    assert_eq!(cluster.deploy_many(12, &spec()), [1; 12]);
    assert_eq!(cluster.deploy_mix(), Cluster::new((1..=12).map(node)).deploy_mix());
}

#[test]
fn nodes_with_unreserved_replicas_are_packed_before_empty_ones() {
    let mut cluster = Cluster::new((1..=4).map(node));
    for number in 2..=4 {
        cluster.deploy_on(number, &spec());
    }
    assert_eq!(cluster.deploy_many(3, &reserving(2100, 64)), [0, 1, 1, 1]);
}

#[test]
fn unreserved_replicas_follow_node_size() {
    let mut cluster = Cluster::new(unequal_nodes());
    assert_eq!(cluster.deploy_many(30, &spec()), [0, 1, 29]);
    assert_eq!(cluster.deploy_many(6, &limited(ByteSize::mib(4096))), [0, 0, 6]);
}

#[test]
fn limits_count_as_load() {
    let mut cpu_limited = spec();
    cpu_limited.template.containers[0].resources.cpu_limit = Some(MilliCpu::cores(3));
    for large in [limited(ByteSize::mib(3072)), cpu_limited] {
        let mut cluster = Cluster::new([node(1), node(2)]);
        cluster.deploy_on(1, &large);
        assert_eq!(cluster.deploy_many(6, &spec()), [0, 6]);
    }
}

#[test]
fn node_below_the_memory_limit_is_the_last_resort() {
    let mut cluster = Cluster::new([sized(1, 4, 3), sized(2, 4, 8)]);
    assert_eq!(cluster.deploy_many(6, &limited(ByteSize::mib(4096))), [0, 6]);
    assert_eq!(
        Cluster::new([node(1)]).deploy_many(3, &limited(ByteSize(u64::MAX))),
        [3]
    );
}

#[test]
fn unreserved_replicas_avoid_a_node_whose_memory_is_reserved() {
    let mut cluster = Cluster::new((1..=3).map(|number| sized(number, 8, 16)));
    cluster.deploy_on(1, &reserving(7000, 15 << 10));
    assert_eq!(cluster.deploy_many(9, &spec()), [0, 5, 4]);
}

#[test]
fn equal_nodes_are_ranked_by_replica_count_and_id() {
    let mut cluster = Cluster::new((1..=3).map(node));
    cluster.deploy_on(1, &reserving(4000, 3072));
    cluster.deploy_on(
        2,
        &ServiceSpec {
            mode: Mode::Global,
            ..reserving(500, 512)
        },
    );
    for index in 2..300 {
        assert_eq!(cluster.deploy(&spec()), index % 3 + 1);
    }
}

#[test]
fn replicas_of_one_service_spread_over_unequal_nodes() {
    let requests = [1, 2, 3].map(|replica| request(replica, 1, &spec()));
    assert_eq!(
        chosen(&cache_of(unequal_nodes().into()).place(&requests, NOW)),
        [3, 2, 1]
    );
}

#[test]
fn cpu_services_leave_the_gpu_node_alone() {
    let mut discovered = node(1);
    discovered.facts.devices = Some((0..4).map(|index| format!("{GPU}={index}")).collect());
    let mut declared = node(1);
    declared
        .labels
        .insert(format!("gantry.capacity.{GPU}"), "4".to_string());
    for gpu_node in [having(node(1), GPU, 4), discovered, declared] {
        let mut cluster = Cluster::new([gpu_node, node(2)]);
        let model = with_gpus(reserving(500, 512), 1);
        assert_eq!(cluster.deploy(&model), 1);
        assert_eq!(cluster.deploy_many(4, &reserving(800, 512)), [0, 4]);
        assert_eq!(cluster.deploy(&model), 1);
        assert_eq!(cluster.deploy(&reserving(3000, 512)), 1, "no other node fits");
    }
}

#[test]
fn cpu_services_use_the_cpu_that_free_gpus_do_not_need() {
    let mut cluster = Cluster::new([having(sized(1, 8, 8), GPU, 4), having(sized(2, 16, 16), GPU, 4)]);
    let model = with_gpus(reserving(2000, 2048), 1);
    cluster.deploy_on(1, &model);
    assert_eq!(cluster.deploy_many(4, &reserving(2000, 2048)), [0, 4]);
    assert_eq!(cluster.deploy_many(7, &model), [3, 4]);
}

#[test]
fn small_gpu_replicas_leave_the_largest_node_free() {
    for small in [spec(), reserving(1000, 1024)] {
        let mut cluster = Cluster::new([
            having(sized(1, 64, 64), GPU, 8),
            having(sized(2, 32, 32), GPU, 8),
            having(sized(3, 64, 64), GPU, 2),
        ]);
        assert_eq!(cluster.deploy_many(5, &with_gpus(small, 1)), [0, 3, 2]);
        assert_eq!(cluster.deploy(&with_gpus(reserving(60_000, 1024), 8)), 1);
    }
}

#[test]
fn gpu_replica_avoids_free_devices_of_other_kinds() {
    let mut cluster = Cluster::new([having(having(node(1), GPU, 1), "fpga", 1), having(node(2), GPU, 4)]);
    assert_eq!(cluster.deploy(&with_gpus(reserving(100, 64), 1)), 2);
}

#[test]
fn resources_that_are_not_scarce_do_not_change_packing() {
    let expected = Cluster::new((1..=12).map(node)).deploy_mix();
    let nodes = (1..=12).map(|number| having(having(node(number), "disk", 100 - number), "kvm", 10));
    assert_eq!(Cluster::new(nodes).deploy_mix(), expected);
}

#[test]
fn explanation_names_the_rule() {
    for (first, spec, expected) in [
        (node(1), spec(), "chose the least loaded for its size"),
        (node(1), reserving(100, 64), "chose the best packed"),
        (
            having(node(1), GPU, 1),
            reserving(100, 64),
            "preferring to keep free devices usable",
        ),
    ] {
        let decision = Cluster::new([first, node(2)]).decide(&spec, None).remove(0);
        let summary = decision.result.expect("it fits").why.explain().summary;
        assert!(summary.ends_with(expected), "{summary}");
    }
}

fn costing(mut node: Node, cost: &str) -> Node {
    node.labels.insert("gantry.cost".to_string(), cost.to_string());
    node
}

#[test]
fn the_largest_node_is_opened_first_whatever_its_id() {
    let service = reserving(1000, 1024);
    let mut cluster = Cluster::new([sized(1, 2, 4), sized(2, 8, 16)]);
    assert_eq!(cluster.deploy_many(4, &service), [0, 4]);
    let mut cluster = Cluster::new([sized(1, 8, 16), sized(2, 2, 4)]);
    assert_eq!(cluster.deploy_many(4, &service), [4, 0]);
}

#[test]
fn the_lowest_cost_per_size_outweighs_the_size() {
    for (cost_of_large, expected) in [("40", [0, 2]), ("100", [2, 0])] {
        let nodes = [costing(sized(1, 2, 4), "10"), costing(sized(2, 8, 16), cost_of_large)];
        assert_eq!(Cluster::new(nodes).deploy_many(2, &reserving(1000, 1024)), expected);
    }
}

#[test]
fn the_last_node_that_fits_the_largest_replica_is_opened_last() {
    let mut cluster = Cluster::new([sized(1, 16, 32), sized(2, 16, 32), sized(3, 4, 8)]);
    let largest = reserving(16_000, 1024);
    assert_eq!(cluster.deploy(&largest), 1);
    assert_eq!(cluster.deploy_many(2, &reserving(1000, 1024)), [0, 0, 2]);
    assert_eq!(cluster.deploy(&largest), 2);
}

#[test]
fn the_fullest_node_wins_while_more_are_in_use_than_needed() {
    let mut cluster = Cluster::new([node(1), node(2)]);
    cluster.deploy_on(1, &reserving(2000, 100));
    cluster.deploy_on(2, &reserving(100, 1000));
    assert_eq!(cluster.deploy(&reserving(1000, 10)), 1);
}
