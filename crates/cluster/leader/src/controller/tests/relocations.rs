//! Making room and consolidation, with nodes that start and stop a replica within a second.

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_model::object::{ClusterConfig, ClusterRecord, ConsolidationRun, Replica};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{Rebalance, Strategy};
use gantry_model::{ByteSize, DurationMs, Name, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_scheduler::preview_consolidation;
use gantry_state::{Key, Object, Op, Outcome, State, Transaction};
use serde_json::json;

use super::{NO_ACKS, clocks, state};
use crate::admission::end_relocation_backoffs;
use crate::controller::{Controller, VolatileState};

const LARGE: u64 = 100;

struct Fixture {
    state: State,
    controller: Controller,
    ms: u64,
    last_id: u64,
    moves: usize,
    /// Whether new replicas become ready.
    is_healthy: bool,
}

impl Fixture {
    /// Starts nodes of 10 GiB, each with a service that reserves `mib`.
    fn new(nodes: u64, mib: u64) -> Self {
        let mut fixture = Self {
            state: State::default(),
            controller: Controller::begin(1, State::default()),
            ms: 1000,
            last_id: 0,
            moves: 0,
            is_healthy: true,
        };
        let config = ClusterConfig {
            placement: Strategy::Spread,
            ..ClusterConfig::default()
        };
        let cluster = json!({ "name": "test", "created_at": 1, "root": { "certificate_pem": "", "key_pem": "" }, "config": config });
        fixture.write(vec![Op::put(
            serde_json::from_value::<ClusterRecord>(cluster).expect("a cluster"),
        )]);
        for number in 1..=nodes {
            let mut node = state().node(NodeId(1)).expect("it exists").clone();
            node.id = NodeId(number);
            node.facts.memory = ByteSize::mib(10_240);
            node.name = format!("n{number}");
            node.address = format!("192.0.2.{number}:7420");
            node.subnet = format!("10.128.{number}.0/24").parse().expect("a subnet");
            fixture.write(vec![Op::put(node)]);
            fixture.deploy(number, mib);
        }
        fixture.run(3);
        assert_eq!(fixture.nodes_in_use() as u64, nodes);
        fixture
    }

    fn deploy(&mut self, id: u64, mib: u64) {
        let template = state();
        let mut service = template.service(ServiceId(5)).expect("it exists").clone();
        let mut revision = template.revision_of(service.id, 1).expect("it exists").clone();
        service.id = ServiceId(id);
        service.name = Name::new(format!("s{id}")).expect("a name");
        Arc::make_mut(&mut service.spec).template.containers[0]
            .resources
            .memory_reservation = ByteSize::mib(mib);
        revision.service = service.id;
        revision.spec = Arc::clone(&service.spec);
        self.write(vec![Op::put(Object::Revision(revision)), Op::put(service)]);
    }

    fn configure(&mut self, edit: impl FnOnce(&mut ClusterConfig)) {
        let mut cluster = self.state.cluster().expect("it exists").clone();
        edit(&mut cluster.config);
        let mut ops = end_relocation_backoffs(&self.state, &cluster);
        ops.push(Op::put(cluster));
        self.write(ops);
    }

    fn write(&mut self, ops: Vec<Op>) {
        let outcome = self.commit(&Transaction::new(Timestamp(self.ms), ops));
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
    }

    fn commit(&mut self, transaction: &Transaction) -> Outcome {
        self.moves += transaction
            .ops
            .iter()
            .filter(|op| matches!(op, Op::Relocate { request: Some(_), .. }))
            .count();
        let (outcome, changes) = self.state.apply(self.state.revision() + 1, 1, transaction);
        self.controller.changed(self.state.clone(), &changes);
        outcome
    }

    fn run(&mut self, seconds: u64) {
        let volatile = VolatileState {
            applied: &|_| u64::MAX,
            ..NO_ACKS
        };
        for _ in 0..seconds {
            self.ms += 1000;
            for _ in 0..6 {
                self.controller.acknowledged();
                let proposal = self.controller.propose(clocks(self.ms), volatile, &mut |_| {
                    self.last_id += 1;
                    ReplicaId(self.last_id)
                });
                if let Some(transaction) = proposal {
                    let outcome = self.commit(&transaction);
                    self.controller.proposed(Ok(outcome), DurationMs(self.ms));
                }
            }
            let reports = self
                .state
                .replicas()
                .filter_map(|replica| self.report(replica))
                .collect();
            self.write(reports);
        }
    }

    fn report(&self, replica: &Replica) -> Option<Op> {
        let mut observed = replica.observed.clone();
        if replica.holds_resources() && replica.desired >= Desired::Stop {
            observed.phase = Phase::Stopped;
        } else if observed.phase == Phase::Assigned && self.is_healthy {
            observed.phase = Phase::Running;
            observed.ready_since = Some(Timestamp(self.ms)).into();
        } else {
            return None;
        }
        observed.ready = observed.phase == Phase::Running;
        observed.sequence += 1;
        observed.at = Timestamp(self.ms);
        Some(Op::Observe {
            replica: replica.id,
            observed,
        })
    }

    fn fail_over(&mut self) {
        self.controller = Controller::begin(1, self.state.clone());
    }

    fn serves(&self, service: u64) -> bool {
        self.state.replicas_of(ServiceId(service)).any(Replica::is_endpoint)
    }

    fn nodes_in_use(&self) -> usize {
        let holding = self.state.replicas().filter(|replica| replica.holds_resources());
        BTreeSet::from_iter(holding.map(|replica| replica.node)).len()
    }

    fn is_idle(&mut self) -> bool {
        !self
            .controller
            .deciders
            .rebalancer()
            .is_due(DurationMs(self.ms + 60_000))
    }
}

#[test]
fn room_is_held_for_the_waiting_replica_across_a_failover() {
    let mut fixture = Fixture::new(2, 4000);
    fixture.is_healthy = false;
    fixture.deploy(LARGE, 7000);
    fixture.run(6);
    assert_eq!(fixture.moves, 1);
    fixture.fail_over();
    // It would fit beside the replica that leaves.
    fixture.deploy(LARGE + 1, 5000);
    fixture.run(30);
    assert!(fixture.serves(1) && fixture.serves(2));
    fixture.is_healthy = true;
    fixture.run(30);
    assert!(fixture.serves(LARGE) && !fixture.serves(LARGE + 1));
    assert_eq!(fixture.moves, 1);
}

#[test]
fn a_move_whose_successor_never_serves_is_abandoned_and_retried_later() {
    let mut fixture = Fixture::new(2, 4000);
    fixture.is_healthy = false;
    fixture.deploy(LARGE, 7000);
    fixture.run(1400);
    assert_eq!(fixture.moves, 2, "each replica is tried once");
    assert!(fixture.serves(1) && fixture.serves(2));
    assert_eq!(
        fixture
            .state
            .replicas()
            .filter(|replica| replica.holds_resources())
            .count(),
        2
    );
    fixture.is_healthy = true;
    fixture.fail_over();
    fixture.run(300);
    assert_eq!(fixture.moves, 2, "the backoff outlasts the leader");
    fixture.run(200);
    assert!(fixture.serves(1) && fixture.serves(2) && fixture.serves(LARGE));
    assert_eq!(fixture.moves, 3);
}

#[test]
fn a_namespace_causes_a_limited_number_of_moves() {
    let mut fixture = Fixture::new(70, 4000);
    for id in LARGE..LARGE + 35 {
        fixture.deploy(id, 7000);
    }
    fixture.run(120);
    assert_eq!(fixture.moves, 32);
}

#[test]
fn a_run_survives_a_failover_and_nothing_undoes_it() {
    let mut fixture = Fixture::new(3, 0);
    fixture.configure(|config| {
        config.rebalance = Rebalance::Aggressive;
        config.consolidation.run = Some(ConsolidationRun::default());
    });
    fixture.run(1);
    fixture.fail_over();
    fixture.run(30);
    let settings = &fixture.state.cluster().expect("it exists").config.consolidation;
    let run = settings.run.as_ref().expect("it is kept");
    assert_eq!((run.is_finished, run.moves, run.emptied.len()), (true, 2, 2));
    fixture.fail_over();
    fixture.deploy(4, 0);
    fixture.run(30);
    assert_eq!((fixture.moves, fixture.nodes_in_use()), (2, 1));
    assert!(fixture.is_idle());
}

#[test]
fn a_run_ends_the_backoffs_of_cancelled_moves_once() {
    let mut fixture = Fixture::new(2, 1000);
    fixture.is_healthy = false;
    fixture.configure(|config| config.consolidation.run = Some(ConsolidationRun::default()));
    fixture.run(610);
    // Another change of the settings is no new request.
    fixture.configure(|config| config.image_copies += 1);
    fixture.run(610);
    let settings = &fixture.state.cluster().expect("it exists").config.consolidation;
    assert_eq!(settings.active_run(), None, "each replica is tried once");
    assert_eq!((fixture.moves, fixture.nodes_in_use()), (2, 2));
    let preview = preview_consolidation(&fixture.state, 0, Timestamp(fixture.ms));
    assert_eq!(preview.emptied.len(), 1, "the preview shows what a run would do");

    fixture.is_healthy = true;
    fixture.run(30);
    assert_eq!(fixture.moves, 2);
    fixture.configure(|config| config.consolidation.run = Some(ConsolidationRun::default()));
    fixture.run(30);
    assert_eq!((fixture.moves, fixture.nodes_in_use()), (3, 1));
}

#[test]
fn the_policy_keeps_to_the_rate_limit_and_settles() {
    let mut fixture = Fixture::new(10, 1000);
    fixture.run(70);
    assert_eq!(fixture.moves, 0, "it is off by default");
    fixture.configure(|config| config.consolidation.enabled = true);
    let configured_at = fixture.state.modified(&Key::Cluster);
    fixture.run(110);
    assert_eq!(fixture.moves, 6);
    fixture.run(200);
    assert_eq!((fixture.moves, fixture.nodes_in_use()), (9, 1));
    assert!(fixture.is_idle());
    assert_eq!(fixture.state.modified(&Key::Cluster), configured_at);
}

#[test]
fn a_cluster_without_rebalancing_still_makes_room_and_consolidates() {
    let mut fixture = Fixture::new(2, 4000);
    fixture.configure(|config| config.rebalance = Rebalance::Off);
    fixture.deploy(LARGE, 7000);
    fixture.run(30);
    assert!(fixture.serves(LARGE));

    let mut fixture = Fixture::new(3, 1000);
    fixture.configure(|config| {
        config.rebalance = Rebalance::Off;
        config.consolidation.run = Some(ConsolidationRun::default());
    });
    fixture.run(30);
    assert_eq!(fixture.nodes_in_use(), 1);
    assert!(fixture.is_idle());
}
