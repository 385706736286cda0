//! Tests of estimates and relief on two nodes with 4 cores and 1,000 MiB.

use gantry_model::object::{RelocationCause, RelocationRequest};
use gantry_model::spec::{ServiceSpec, Usage};
use gantry_model::usage_report::Supply;
use gantry_model::{ByteSize, MilliCpu, ReplicaId, ServiceId, Timestamp};
use gantry_scheduler::SchedulerCache;
use gantry_state::{Key, Object, Op, Transaction};
use serde_json::{from_value, json};

use super::*;
use crate::Clocks;

/// Millicores and MiB.
type Amounts = (u64, u64);

const IDLE: Amounts = (4000, 1000);
const DAY_SECONDS: u64 = 24 * 3600;

/// Services 1 to 3 have one replica each on node 1, with the ID of the service.
#[derive(Default)]
struct Fixture {
    state: State,
    tracker: UsageTracker,
    seconds: u64,
}

impl Fixture {
    fn new() -> Self {
        let mut objects = Vec::new();
        for id in 1..=2 {
            let node = json!({
                "id": NodeId(id), "name": format!("n{id}"), "address": "192.0.2.1:7420", "subnet": format!("10.128.{id}.0/24"),
                "status": "ready", "status_since": 1, "joined_at": 1,
                "facts": { "os": "linux", "arch": "amd64", "kernel": "", "version": "", "cpu": 4000, "memory": 1000 << 20 },
            });
            objects.push(Object::Node(from_value(node).expect("a node")));
        }
        let spec = json!({
            "mode": { "replicated": { "replicas": 1 } },
            "template": { "containers": [{ "name": "main", "spec": { "image": "app:1" } }] },
        });
        for id in 1..=3 {
            let revision =
                json!({ "service": ServiceId(id), "number": 1, "spec": spec, "created_at": 1, "cause": "apply" });
            let service = json!({
                "id": ServiceId(id), "namespace": "shop", "name": format!("s{id}"), "spec": spec, "revision": 1, "created_at": 1,
                "updated_at": 1,
            });
            let replica = json!({
                "id": ReplicaId(id), "service": ServiceId(id), "namespace": "shop", "service_name": format!("s{id}"),
                "slot": { "index": 1 }, "revision": 1, "node": NodeId(1), "address": format!("10.128.1.{}", id + 2), "created_at": 1,
                "observed": { "phase": "running", "sequence": 1, "ready": true, "at": 1 },
            });
            objects.push(Object::Revision(from_value(revision).expect("a revision")));
            objects.push(Object::Service(from_value(service).expect("a service")));
            objects.push(Object::Replica(from_value(replica).expect("a replica")));
        }
        let mut fixture = Self::default();
        fixture.write(objects.into_iter().map(Op::put).collect());
        fixture
    }

    fn write(&mut self, ops: Vec<Op>) {
        if !ops.is_empty() {
            self.state
                .apply(self.state.revision() + 1, 1, &Transaction::new(Timestamp(1), ops));
        }
    }

    /// Changes the spec of a service and of its replica.
    fn edit(&mut self, id: u64, edit: impl FnOnce(&mut ServiceSpec)) {
        let mut service = self.state.service(ServiceId(id)).expect("a service").clone();
        let mut revision = self.state.revision_of(service.id, 1).expect("a revision").clone();
        edit(std::sync::Arc::make_mut(&mut service.spec));
        revision.spec = service.spec.clone();
        self.write(vec![Op::put(Object::Revision(revision)), Op::put(service)]);
    }

    fn report(&mut self, node: u64, (cpu, mib): Amounts, replicas: &[Amounts]) {
        let usages = replicas.iter().map(|(cpu, mib)| Usage {
            cpu: MilliCpu(*cpu),
            memory: ByteSize::mib(*mib),
        });
        let report = UsageReport {
            cpu: Supply {
                available: cpu,
                total: 4000,
            },
            memory: Supply {
                available: mib << 20,
                total: 1000 << 20,
            },
            replicas: (1..).map(ReplicaId).zip(usages).collect(),
        };
        self.tracker
            .record(&self.state, NodeId(node), report, DurationMs::secs(self.seconds));
    }

    /// Lets time pass, and returns all replicas that are being relocated.
    fn run(&mut self, seconds: u64) -> Vec<u64> {
        for _ in 0..seconds {
            self.seconds += 1;
            let clocks = Clocks {
                now: Timestamp(self.seconds * 1000),
                monotonic: DurationMs::secs(self.seconds),
            };
            let mut ops = self.tracker.estimator.take_ops(clocks.monotonic);
            let decided = self
                .tracker
                .relief
                .decide(&self.state, &mut SchedulerCache::from_state(&self.state), clocks);
            ops.extend(decided.into_iter().flat_map(|(_, ops)| ops));
            self.write(ops);
        }
        let is_moving = |id: &u64| {
            self.state
                .replica(ReplicaId(*id))
                .is_some_and(|replica| replica.relocation().is_some())
        };
        (1..=3).filter(is_moving).collect()
    }

    /// Reports the memory of replica 1, and returns the estimate of its service.
    fn measure(&mut self, node: u64, mib: u64) -> Option<u64> {
        self.report(node, IDLE, &[(0, mib)]);
        self.run(5);
        Some(self.state.usage_estimate(ServiceId(1))?.memory.0 >> 20)
    }
}

#[test]
fn estimate_rises_at_once_survives_a_failover_and_falls_slowly() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.measure(1, 10), None);
    assert_eq!(fixture.measure(1, 200), Some(200));
    let revision = fixture.state.revision();
    assert_eq!([210, 50, 215].map(|mib| fixture.measure(1, mib)), [Some(200); 3]);
    assert_eq!(fixture.state.revision(), revision);
    assert_eq!(fixture.measure(1, 400), Some(400));
    fixture.tracker = UsageTracker::default();
    for expected in [400, 300, 250] {
        assert_eq!(fixture.measure(1, 200), Some(expected));
        fixture.seconds += DAY_SECONDS;
    }
    assert_eq!(fixture.state.modified(&Key::Service(ServiceId(1))), 1);
}

#[test]
fn node_speaks_only_for_its_replicas_and_its_size() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.measure(2, 500), None);
    assert_eq!(fixture.measure(1, 1 << 30), Some(1000));
}

#[test]
fn smallest_sufficient_replica_moves_once_also_across_a_failover() {
    let mut fixture = Fixture::new();
    for moving in [0, 1] {
        fixture.tracker = UsageTracker::default();
        fixture.report(2, IDLE, &[]);
        fixture.report(1, (4000, 150), &[(0, 30), (0, 100), (0, 600)]);
        assert_eq!(fixture.run(2).len(), moving, "a spike moves nothing");
        assert_eq!(fixture.run(10), [2]);
    }
    fixture.report(1, (4000, 250), &[]);
    let now = DurationMs::secs(fixture.seconds);
    let admitted = [1, 2].map(|id| {
        fixture
            .tracker
            .relief
            .admits(&fixture.state, ServiceId(id), NodeId(1), now)
    });
    assert_eq!(admitted, [true, false]);
}

#[test]
fn room_is_promised_only_once() {
    let mut fixture = Fixture::new();
    fixture.report(2, (4000, 300), &[]);
    fixture.report(1, (4000, 10), &[(0, 60); 3]);
    assert_eq!(fixture.run(20), [1]);
}

#[test]
fn cpu_is_relieved_late_and_only_if_that_helps() {
    let sharing = [(2000, 10), (2000, 10)];
    for (replicas, other, moves) in [
        (sharing, IDLE, 1),
        (sharing, (0, 1000), 0),
        ([(3950, 10), (50, 10)], IDLE, 0),
    ] {
        let mut fixture = Fixture::new();
        for expected in [0, moves] {
            fixture.report(2, other, &[]);
            fixture.report(1, (0, 900), &replicas);
            assert_eq!(fixture.run(100).len(), expected, "{replicas:?} beside {other:?}");
        }
    }
}

#[test]
fn a_cancelled_move_delays_relief_only_if_it_was_for_relief() {
    let mut fixture = Fixture::new();
    let replica = ReplicaId(1);
    let cancel = Op::Relocate { replica, request: None };
    let request = RelocationRequest::new(RelocationCause::Balance, "n2 is better");
    fixture.write(vec![Op::relocate(replica, request), cancel.clone()]);
    let run_short = |fixture: &mut Fixture, seconds| {
        fixture.report(2, IDLE, &[]);
        fixture.report(1, (4000, 150), &[(0, 100)]);
        fixture.run(seconds)
    };
    assert_eq!(run_short(&mut fixture, 10), [1]);
    fixture.write(vec![cancel]);
    assert!(run_short(&mut fixture, 100).is_empty());
    assert_eq!(run_short(&mut fixture, 30), [1]);
}

#[test]
fn a_replica_that_its_neighbor_requires_stays() {
    let mut fixture = Fixture::new();
    let affinity = from_value(json!({ "service": "s2", "rule": "affinity" })).expect("an affinity");
    fixture.edit(1, |spec| spec.placement.service_affinity.push(affinity));
    fixture.report(2, IDLE, &[]);
    fixture.report(1, (4000, 150), &[(0, 30), (0, 100), (0, 600)]);
    assert_eq!(fixture.run(10), [3]);
}

#[test]
fn node_cannot_raise_an_estimate_above_the_limits() {
    let mut fixture = Fixture::new();
    fixture.edit(1, |spec| {
        spec.template.containers[0].resources.memory_limit = Some(ByteSize::mib(300));
    });
    assert_eq!(fixture.measure(1, 900), Some(300));
}

#[test]
fn node_cannot_raise_an_estimate_far_above_what_the_others_report() {
    let mut fixture = Fixture::new();
    let mut hostile = fixture.state.node(NodeId(1)).expect("a node").clone();
    hostile.facts.memory = ByteSize::mib(1 << 20);
    let mut honest = fixture.state.replica(ReplicaId(1)).expect("a replica").clone();
    honest.id = ReplicaId(4);
    honest.slot = gantry_model::object::Slot::Index(2);
    honest.node = Some(NodeId(2));
    honest.address = "10.128.2.3".parse().ok();
    fixture.write(vec![Op::put(hostile), Op::put(Object::Replica(honest))]);
    assert_eq!(fixture.measure(1, 1 << 20), Some(1024));
    fixture.report(2, IDLE, &[(0, 500); 4]);
    assert_eq!(fixture.measure(1, 1 << 20), Some(2000));
}
