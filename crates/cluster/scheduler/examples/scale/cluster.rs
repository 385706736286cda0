//! Cluster and request fixtures.

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_model::net::Ipv4Net;
use gantry_model::object::{Availability, Node, NodeFacts, NodeStatus, Slot};
use gantry_model::spec::{
    Container, EndpointMode, Mode, Placement, Resources, RestartPolicy, ServiceSpec, UpdateConfig,
};
use gantry_model::{ByteSize, MilliCpu, Name, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_scheduler::{Request, SchedulerCache};
use gantry_state::{Op, State, Transaction};

use crate::mixes;

/// A seeded RNG: SplitMix64 (Steele, Lea, Flood 2014).
pub struct Rng(pub u64);

impl Rng {
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// Picks a value at random, by weight.
    pub fn pick<T: Copy>(&mut self, from: &[(u64, T)]) -> T {
        let total: u64 = from.iter().map(|(weight, _)| weight).sum();
        let mut at = self.next() % total;
        for (weight, value) in from {
            if at < *weight {
                return *value;
            }
            at -= weight;
        }
        unreachable!("the weights sum up to the total")
    }
}

/// Nodes of mixed sizes in three zones of ten racks.
pub fn random_cluster(count: u64, rng: &mut Rng) -> SchedulerCache {
    let nodes: Vec<Node> = (0..count)
        .map(|number| {
            let (cores, gib) = rng.pick(mixes::GOOGLE_MACHINES);
            let mut node = node(number + 1, MilliCpu::cores(cores), ByteSize::mib(gib << 10));
            let label = |key: &str, value: String| (key.to_string(), value);
            node.labels.extend([
                label("zone", format!("z{}", number % 3)),
                label("rack", format!("r{}", number % 30 / 3)),
                label("disk", rng.pick(&[(7, "ssd"), (3, "hdd")]).to_string()),
            ]);
            node
        })
        .collect();
    cache_of(nodes)
}

pub fn cache_of(nodes: Vec<Node>) -> SchedulerCache {
    let mut state = State::default();
    let ops = nodes.into_iter().map(Op::put);
    state.apply(1, 1, &Transaction::new(Timestamp(0), ops.collect()));
    SchedulerCache::from_state(&state)
}

pub fn node(number: u64, cpu: MilliCpu, memory: ByteSize) -> Node {
    let pool: Ipv4Net = "10.0.0.0/8".parse().expect("a valid network");
    Node {
        id: NodeId(number),
        name: format!("n{number}"),
        address: "192.0.2.1:7420".to_string(),
        subnet: pool.subnet(22, number).expect("fewer than 16,384 nodes"),
        labels: BTreeMap::new(),
        availability: Availability::Active,
        status: NodeStatus::Ready,
        status_since: Timestamp(0),
        facts: NodeFacts {
            os: "linux".to_string(),
            arch: "amd64".to_string(),
            cpu,
            memory,
            ..NodeFacts::default()
        },
        metadata: Default::default(),
        joined_at: Timestamp(0),
        keeps_volumes: false,
        ingress_draining_since: None,
    }
}

pub fn spec(replicas: u64, cpu: u64, mib: u64) -> ServiceSpec {
    ServiceSpec {
        mode: Mode::Replicated {
            replicas: replicas as u32,
        },
        template: Container {
            resources: Resources {
                cpu_reservation: MilliCpu(cpu),
                memory_reservation: ByteSize::mib(mib),
                ..Resources::default()
            },
            ..Container::default()
        }
        .into(),
        placement: Placement::default().into(),
        restart: RestartPolicy::default().into(),
        update: UpdateConfig::default().into(),
        rollback: UpdateConfig::default().into(),
        endpoint_mode: EndpointMode::Vip,
        balance: Default::default(),
        ports: Vec::new(),
        expose: Default::default(),
        networks: Default::default(),
        depends_on: Default::default(),
        labels: Default::default(),
        restart_generation: 0,
        ..ServiceSpec::default()
    }
}

pub fn requests(service: u64, spec: &Arc<ServiceSpec>, count: u64) -> Vec<Request> {
    (0..count)
        .map(|index| Request {
            slot: Slot::Index(index as u32 + 1),
            ..request(service, (service + 1) << 24 | index, spec)
        })
        .collect()
}

pub fn request(service: u64, replica: u64, spec: &Arc<ServiceSpec>) -> Request {
    Request {
        replica: ReplicaId(Rng(replica).next()).with_service_bits(ServiceId(service + 1)),
        service: ServiceId(service + 1),
        namespace: Name::new("bench").expect("a valid name"),
        service_name: Name::new(format!("s{service}")).expect("a valid name"),
        slot: Slot::Index(1),
        revision: 1,
        spec: spec.clone(),
        node: None,
        avoid: Vec::new(),
        volumes_on: Vec::new(),
        volumes: Default::default(),
        prepared_on: None,
        may_preempt: true,
    }
}
