//! Tests of preparations, with the controller, the reconciler and the scheduler.

use std::sync::Arc;

use gantry_model::object::{
    Availability, ConditionKind, Node, NodeStatus, PREPARED_IMAGES_MAX, PreparedImage, Rollout, RolloutKind, Service,
};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::spec::{
    Amount, Mode, Replacement, RolloutEngine, RolloutLimits, Semantics, ServiceSpec, StartOrder, Stateful,
};
use gantry_model::{DurationMs, MilliCpu, ServiceId, Timestamp};
use gantry_state::Outcome;

use super::super::Controller;
use super::super::tests::{NO_ACKS, clocks, state};
use super::*;
use crate::catalog::Removal;
use crate::image_access::may_fetch;

const WEB: ServiceId = ServiceId(5);
const ALPHA: NodeId = NodeId(1);
const BETA: NodeId = NodeId(2);

/// Two nodes. Replicas never finish draining, so a test sees which ones have been retired.
struct World {
    controller: Controller,
    now_ms: u64,
    last_id: u64,
}

fn digest(version: u32) -> String {
    format!("sha256:{version:064x}")
}

fn put_service(mut service: Service, version: u32, edit: impl FnOnce(&mut ServiceSpec)) -> Vec<Op> {
    let spec = Arc::make_mut(&mut service.spec);
    spec.template.containers[0].spec.image_digest = Some(digest(version));
    edit(spec);
    vec![
        Op::put(Object::Revision(service.revision_record(String::new()))),
        Op::put(service),
    ]
}

impl World {
    fn serving(edit: impl FnOnce(&mut ServiceSpec)) -> Self {
        let mut state = state();
        let mut alpha = state.node(ALPHA).unwrap().clone();
        alpha.facts.prepares_images = true;
        let beta = Node {
            id: BETA,
            name: "beta".to_string(),
            subnet: "10.128.1.0/24".parse().unwrap(),
            ..alpha.clone()
        };
        let mut ops = put_service(state.service(WEB).unwrap().clone(), 1, edit);
        ops.extend([Op::put(alpha), Op::put(beta)]);
        state.apply(2, 1, &Transaction::new(Timestamp(1), ops));
        let mut world = Self {
            controller: Controller::begin(1, state),
            now_ms: 10,
            last_id: 0,
        };
        world.settle();
        world.observe(Phase::Running, true);
        world
    }

    fn state(&self) -> &State {
        self.controller.state()
    }

    fn commit(&mut self, transaction: &Transaction) -> Outcome {
        let mut state = self.state().clone();
        let (outcome, changes) = state.apply(state.revision() + 1, 1, transaction);
        self.controller.changed(state, &changes);
        outcome
    }

    fn settle(&mut self) {
        for _ in 0..20 {
            self.now_ms += 1;
            let proposed = self.controller.propose(clocks(self.now_ms), NO_ACKS, &mut |_| {
                self.last_id += 1;
                ReplicaId(self.last_id)
            });
            let Some(transaction) = proposed else { return };
            let outcome = self.commit(&transaction);
            self.controller.proposed(Ok(outcome), DurationMs(self.now_ms));
            assert!(*self.controller.cache() == SchedulerCache::from_state(self.state()));
        }
        panic!("the controller keeps writing");
    }

    fn write(&mut self, ops: Vec<Op>) {
        self.commit(&Transaction::new(Timestamp(self.now_ms), ops));
        self.settle();
    }

    fn observe(&mut self, phase: Phase, ready: bool) {
        let reports = self.state().replicas_of(WEB).map(|replica| Op::Observe {
            replica: replica.id,
            observed: Observed {
                phase,
                ready,
                sequence: replica.observed.sequence + 1,
                ..Observed::default()
            },
        });
        let ops = reports.collect();
        self.write(ops);
    }

    fn roll(&mut self, kind: RolloutKind) {
        let mut service = self.state().service(WEB).unwrap().clone();
        service.revision = 2;
        service.rollout = Some(Box::new(Rollout::new(1, 2, kind, Timestamp(self.now_ms))));
        self.write(put_service(service, 2, |_| {}));
    }

    fn edit_node(&mut self, id: NodeId, edit: impl FnOnce(&mut Node)) {
        let mut node = self.state().node(id).unwrap().clone();
        edit(&mut node);
        self.write(vec![Op::put(node)]);
    }

    /// Answers the only request that the node has.
    fn report(&mut self, id: NodeId, state: PreparationState) {
        let requests = self.state().images_to_prepare(id);
        assert_eq!(requests.len(), 1);
        let report = PreparedImage {
            namespace: requests[0].namespace.clone(),
            digest: requests[0].digest.clone(),
            state,
            message: "its message".to_string(),
        };
        self.edit_node(id, |node| node.facts.prepared_images = vec![report]);
    }

    fn retired(&self) -> usize {
        self.state()
            .replicas_of(WEB)
            .filter(|replica| replica.desired > Desired::Run)
            .count()
    }
}

fn window(replacement: Replacement) -> RolloutEngine {
    RolloutEngine::Window(RolloutLimits {
        obeys_trial: false,
        replacement,
        max_surge: Amount::Count(0),
        max_unavailable: Amount::Count(1),
        partition: 0,
        min_ready: DurationMs::ZERO,
        progress_deadline: DurationMs::ZERO,
    })
}

#[test]
fn every_rollout_prepares_all_nodes_before_it_stops_a_replica() {
    let batches = RolloutEngine::Batches(Default::default());
    for (engine, stopped) in [
        (batches, 1),
        (window(Replacement::Rolling), 1),
        (window(Replacement::Recreate), 2),
    ] {
        for mode in [Mode::Replicated { replicas: 2 }, Mode::Global] {
            let mut world = World::serving(|spec| {
                spec.mode = mode;
                spec.update = engine.clone().into();
                spec.rollback = engine.clone().into();
                if matches!(engine, RolloutEngine::Window(_)) {
                    spec.behavior.semantics = Semantics::Kubernetes;
                }
            });
            assert!(!may_fetch(world.state(), BETA, &digest(2)));
            world.roll(RolloutKind::Update);
            assert!(may_fetch(world.state(), BETA, &digest(2)));
            world.report(ALPHA, PreparationState::Fetching);
            world.controller = Controller::begin(1, world.state().clone());
            world.settle();
            assert_eq!(world.retired(), 0, "{engine:?} {mode:?}");
            world.report(BETA, PreparationState::Ready);
            world.report(ALPHA, PreparationState::Ready);
            assert_eq!(world.retired(), stopped, "{engine:?} {mode:?}");
        }
    }
}

#[test]
fn a_failure_says_why_and_never_stops_a_replica() {
    for kind in [RolloutKind::Update, RolloutKind::Rollback] {
        let mut world = World::serving(|_| {});
        world.roll(kind);
        world.report(ALPHA, PreparationState::Failed);
        let service = world.state().service(WEB).unwrap();
        let status = gantry_reconcile::assess(world.state(), service, Timestamp(world.now_ms)).status;
        let failure = status.condition(ConditionKind::Failed).unwrap();
        assert!(failure.message.starts_with("node alpha: its message"), "{failure:?}");
        assert_eq!(world.retired(), 0);
        world.now_ms += 3_600_000;
        world.settle();
        assert_eq!(world.retired(), 0);
    }
}

#[test]
fn the_image_of_a_replica_that_waits_for_its_successor_cannot_be_removed() {
    let mut world = World::serving(|_| {});
    let image = serde_json::json!({ "digest": digest(1), "config_digest": "", "size": 1, "platform": "" });
    let image = serde_json::from_value(image).unwrap();
    world.write(vec![Op::AddImageLocation { image, node: ALPHA }]);
    world.roll(RolloutKind::Update);
    let error = Removal::decide(world.state(), &digest(1), true).unwrap_err();
    assert_eq!(error.reason, "is used by service shop/web");
    world.report(ALPHA, PreparationState::Ready);
    assert!(Removal::decide(world.state(), &digest(1), true).is_ok());
}

#[test]
fn a_replica_that_does_not_serve_is_replaced_at_once_and_its_preparation_ends() {
    let mut world = World::serving(|_| {});
    world.roll(RolloutKind::Update);
    world.observe(Phase::Running, false);
    assert_eq!(world.retired(), 1);
    assert_eq!(world.state().images_to_prepare(ALPHA).len(), 1);
    world.observe(Phase::Stopped, false);
    assert!(world.state().replicas_on(ALPHA).any(|replica| replica.revision == 2));
    assert!(world.state().images_to_prepare(ALPHA).is_empty());
}

#[test]
fn an_exclusive_replica_leaves_a_drained_node_once_the_next_has_its_image() {
    let mut world = World::serving(|spec| {
        spec.stateful = Some(Stateful {
            start: StartOrder::Parallel,
            exclusive: true,
        });
    });
    world.edit_node(ALPHA, |node| node.availability = Availability::Drain);
    assert_eq!(world.retired(), 0);
    world.report(BETA, PreparationState::Ready);
    assert_eq!(world.retired(), 1);
}

#[test]
fn another_node_prepares_if_the_predicted_one_goes_down() {
    let mut world = World::serving(|_| {});
    world.edit_node(ALPHA, |node| node.availability = Availability::Pause);
    world.roll(RolloutKind::Update);
    world.report(BETA, PreparationState::Fetching);
    world.edit_node(ALPHA, |node| node.availability = Availability::Active);
    world.edit_node(BETA, |node| node.status = NodeStatus::Down);
    assert_eq!(world.retired(), 0);
    world.report(ALPHA, PreparationState::Ready);
    assert_eq!(world.retired(), 1);
}

#[test]
fn victims_serve_until_their_node_has_the_image_of_the_preemptor() {
    let mut world = World::serving(|spec| spec.template.containers[0].resources.cpu_reservation = MilliCpu(3000));
    world.edit_node(BETA, |node| node.availability = Availability::Pause);
    let urgent = Service {
        id: ServiceId(6),
        name: "urgent".parse().unwrap(),
        ..world.state().service(WEB).unwrap().clone()
    };
    world.write(put_service(urgent, 2, |spec| spec.placement.priority = 10));
    assert_eq!(world.retired(), 0);
    world.report(ALPHA, PreparationState::Ready);
    assert_eq!(world.retired(), 1);
}

#[test]
fn a_replica_keeps_serving_while_its_node_is_full_of_other_preparations() {
    let mut world = World::serving(|_| {});
    let others = (100..).take(PREPARED_IMAGES_MAX).map(|version| PreparedImage {
        namespace: "other".parse().unwrap(),
        digest: digest(version),
        state: PreparationState::Fetching,
        message: String::new(),
    });
    world.edit_node(ALPHA, |node| node.facts.prepared_images = others.collect());
    world.roll(RolloutKind::Update);
    assert_eq!(world.retired(), 0);
    world.report(ALPHA, PreparationState::Ready);
    assert_eq!(world.retired(), 1);
}
