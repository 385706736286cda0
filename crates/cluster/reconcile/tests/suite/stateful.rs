//! Ordered and exclusive slots.

use gantry_model::object::{Availability, NodeCondition, NodeStatus, Slot};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{Mode, ServiceSpec, StartOrder, Stateful, UpdateConfig, VolumeRule};
use gantry_model::{DurationMs, NodeId, ServiceId};
use gantry_reconcile::{Target, converged, explain};
use gantry_state::Transaction;

use crate::data::with_data;
use crate::world::World;
use crate::world::users::{plain, replicated};

fn stateful(replicas: u32, start: StartOrder, exclusive: bool) -> ServiceSpec {
    let mut spec = replicated(replicas);
    spec.stateful = Some(Stateful { start, exclusive });
    spec.update.batches_mut().monitor = DurationMs::ZERO;
    spec
}

fn filled(world: &World, id: ServiceId) -> Vec<Slot> {
    let mut slots: Vec<Slot> = world
        .state
        .replicas_of(id)
        .filter(|replica| replica.is_active() || replica.holds_resources())
        .map(|replica| replica.slot)
        .collect();
    slots.sort();
    slots.dedup();
    slots
}

fn up_to(count: u32) -> Vec<Slot> {
    (1..=count).map(Slot::Index).collect()
}

#[test]
fn ordered_slots_start_sequentially() {
    let (mut world, _) = World::with_nodes(3);
    let id = world.apply_spec("db", stateful(3, StartOrder::Ordered, false));
    for _ in 0..40 {
        world.rounds(1);
        let slots = filled(&world, id);
        let serving = world.endpoints(id).len() as u32;
        assert!(
            slots == up_to(serving) || slots == up_to(serving + 1),
            "{slots:?}, {serving} serve"
        );
    }
    assert_eq!(world.endpoints(id).len(), 3);
    assert!(converged(&world.state, id).done);
}

#[test]
fn evicted_replica_on_down_node_does_not_block_scale_in() {
    let (mut world, _) = World::with_nodes(3);
    let id = world.apply_spec("db", stateful(3, StartOrder::Ordered, false));
    world.rounds(40);
    let last = world
        .endpoints(id)
        .into_iter()
        .find(|replica| replica.slot == Slot::Index(3));
    let node = last.and_then(|replica| replica.node).expect("it runs");
    world.edit_node(node, |node| node.status = NodeStatus::Down);
    world.rounds(40);
    world.scale(id, 1);
    world.rounds(40);
    assert_eq!(world.endpoints(id).len(), 1, "{:#?}", world.describe());
}

#[test]
fn rollout_to_exclusive_pauses_while_old_replica_may_run() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("db", stateful(1, StartOrder::Parallel, false));
    world.rounds(10);
    let node = world.endpoints(id)[0].node.expect("it runs");
    world.edit_node(node, |node| node.status = NodeStatus::Down);
    world.rounds(20);
    world.apply_spec("db", stateful(1, StartOrder::Parallel, true));
    world.rounds(5);
    world.advance(UpdateConfig::default().progress_deadline);
    world.rounds(5);
    let rollout = world.rollout(id);
    assert!(
        !rollout.is_running() && rollout.message.contains("gantry node rm "),
        "{rollout:?}"
    );
    assert_eq!(world.endpoints(id).len(), 1);
}

#[test]
fn parallel_slots_start_at_once() {
    let (mut world, _) = World::with_nodes(3);
    let id = world.apply_spec("db", stateful(3, StartOrder::Parallel, false));
    world.reconcile_once(id);
    world.reconcile_all();
    assert_eq!(filled(&world, id), up_to(3));
}

#[test]
fn ordered_slots_scale_in_from_the_highest_one_at_a_time() {
    let (mut world, _) = World::with_nodes(3);
    let id = world.apply_spec("db", stateful(4, StartOrder::Ordered, false));
    world.rounds(40);
    world.scale(id, 1);
    for _ in 0..40 {
        world.reconcile_all();
        let terminating = world
            .state
            .replicas_of(id)
            .filter(|replica| replica.holds_resources() && !replica.is_active());
        assert!(terminating.count() <= 1, "{:#?}", world.describe());
        let slots = filled(&world, id);
        assert_eq!(slots, up_to(slots.len() as u32));
        world.rounds(1);
    }
    assert_eq!(filled(&world, id), up_to(1));
}

#[test]
fn ordered_slots_are_rolled_out_from_the_highest_down() {
    let (mut world, _) = World::with_nodes(3);
    let mut spec = stateful(3, StartOrder::Ordered, false);
    spec.update = UpdateConfig {
        monitor: DurationMs::ZERO,
        delay: DurationMs::secs(100),
        ..UpdateConfig::default()
    }
    .into();
    let id = world.apply_spec("db", spec.clone());
    world.rounds(30);
    spec.restart_generation += 1;
    world.apply_spec("db", spec);
    world.rounds(20);
    let new: Vec<Slot> = world
        .endpoints(id)
        .iter()
        .filter(|replica| replica.revision == 2)
        .map(|replica| replica.slot)
        .collect();
    assert_eq!(new, [Slot::Index(3)]);
    assert_eq!(world.endpoints(id).len(), 3);
}

#[test]
fn previously_filled_slot_does_not_wait_for_lower_slots() {
    let (mut world, nodes) = World::with_nodes(3);
    let id = world.apply_spec("db", stateful(3, StartOrder::Ordered, false));
    world.rounds(30);
    let on = |world: &World, index| {
        let slot = |replica: &&gantry_model::object::Replica| replica.slot == Slot::Index(index) && replica.is_active();
        world.state.replicas_of(id).find(slot).and_then(|replica| replica.node)
    };
    let first = on(&world, 1);
    let last = on(&world, 3);
    for node in nodes.into_iter().filter(|node| [first, last].contains(&Some(*node))) {
        world.edit_node(node, |node| node.status = NodeStatus::Down);
    }
    world.reconcile_all();
    assert!(on(&world, 3) != last, "{:#?}", world.describe());
}

/// Creates a service with one exclusive replica that has 10 s to stop. Returns the service and its node.
fn exclusive(world: &mut World) -> (ServiceId, NodeId) {
    let id = world.apply_spec("db", stateful(1, StartOrder::Parallel, true));
    world.rounds(10);
    let node = world.endpoints(id)[0].node.expect("it is placed");
    (id, node)
}

#[test]
fn exclusive_successor_waits_for_fencing() {
    let (mut world, _) = World::with_nodes(3);
    let (id, node) = exclusive(&mut world);
    let old = world.endpoints(id)[0].id;
    world.edit_node(node, |node| node.status = NodeStatus::Down);
    let why = |world: &World| {
        let diagnosis = explain(&world.state, Target::Service(id)).expect("it exists");
        format!("{} {}", diagnosis.reasons.join("; "), diagnosis.hint.text)
    };
    world.rounds(6);
    assert!(
        why(&world).contains("is guaranteed to have stopped it, 13s after its lease"),
        "{}",
        why(&world)
    );
    // The new leader does not know the node's lease and restarts the wait.
    world.fail_over();
    for _ in 0..17 {
        world.rounds(1);
        assert_eq!(world.state.replicas_of(id).count(), 1, "{:#?}", world.describe());
    }
    world.rounds(8);
    let [successor] = world.endpoints(id)[..] else {
        panic!("it is replaced: {:#?}", world.describe())
    };
    assert_ne!(successor.node, Some(node));
    let evicted = world.state.replica(old).expect("its node has not reported its exit");
    assert_eq!(evicted.desired, Desired::Stop);
    assert!(!why(&world).contains("exclusive"), "{}", why(&world));
    assert!(converged(&world.state, id).done);

    // The slot has a successor, so no later leader waits for it again.
    world.fail_over();
    let plan = world.plan(id);
    assert!(plan.is_empty() && plan.wake_at.is_none(), "{plan:?}");
    world.edit_node(node, |node| node.status = NodeStatus::Ready);
    world.rounds(3);
    assert_eq!(world.endpoints(id).len(), 1);
}

#[test]
fn eviction_after_a_shutdown_does_not_blame_the_lease() {
    let (mut world, _) = World::with_nodes(3);
    let (id, node) = exclusive(&mut world);
    let old = world.endpoints(id)[0].id;
    world.edit_node(node, |node| {
        node.status = NodeStatus::Down;
        node.facts.conditions.insert(NodeCondition::ShutDown);
    });
    world.rounds(25);
    let evicted = world.state.replica(old).expect("its node has not reported its exit");
    assert_eq!(evicted.desired_reason.to_string(), "its node was shut down");
}

#[test]
fn reported_exit_of_exclusive_replica_skips_the_wait() {
    let (mut world, _) = World::with_nodes(3);
    let (id, node) = exclusive(&mut world);
    world.edit_node(node, |node| node.status = NodeStatus::Down);
    world.rounds(1);
    world.edit_node(node, |node| node.status = NodeStatus::Ready);
    world.rounds(6);
    assert_eq!(world.endpoints(id).len(), 1);
    assert_eq!(
        world.state.replicas_of(id).count(),
        2,
        "the stopped replica and its successor"
    );
}

#[test]
fn deletion_of_an_exclusive_service_waits_for_fencing() {
    let (mut world, _) = World::with_nodes(3);
    let (id, node) = exclusive(&mut world);
    world.edit_node(node, |node| node.status = NodeStatus::Down);
    world.delete_service(id);
    world.rounds(10);
    assert_eq!(world.state.replicas_of(id).count(), 1, "it may be in its grace period");
    world.rounds(5);
    assert!(world.state.service(id).is_none(), "{:#?}", world.describe());
}

#[test]
fn exclusive_job_runs_again_after_fencing() {
    let (mut world, _) = World::with_nodes(2);
    let mut spec = plain(Mode::ReplicatedJob {
        completions: 1,
        parallelism: 1,
    });
    spec.stateful = Some(Stateful {
        start: StartOrder::Parallel,
        exclusive: true,
    });
    let id = world.apply_spec("batch", spec);
    world.rounds(1);
    let first = world.state.replicas_of(id).next().expect("it is created");
    let node = first.node.expect("it is placed");
    world.edit_node(node, |node| node.status = NodeStatus::Down);
    world.rounds(12);
    assert_eq!(world.state.replicas_of(id).count(), 1);
    world.rounds(10);
    assert!(converged(&world.state, id).done, "{:#?}", world.describe());
    assert_eq!(world.state.replicas_of(id).count(), 2);
}

#[test]
fn exclusive_replica_on_non_fencing_node_is_replaced_only_after_node_removal() {
    let (mut world, nodes) = World::with_nodes(3);
    for node in nodes {
        world.edit_node(node, |node| node.facts.fences = false);
    }
    let (id, node) = exclusive(&mut world);
    world.edit_node(node, |node| node.status = NodeStatus::Down);
    for _ in 0..20 {
        world.rounds(1);
        assert_eq!(world.state.replicas_of(id).count(), 1, "{:#?}", world.describe());
    }
    world.edit_node(node, |node| node.status = NodeStatus::Ready);
    world.rounds(5);
    assert_eq!(world.endpoints(id).len(), 1, "it keeps running on its node");
    world.edit_node(node, |node| node.status = NodeStatus::Down);
    world.rounds(2);
    world.remove_node(node);
    world.rounds(10);
    assert_eq!(world.endpoints(id).len(), 1);
    assert_ne!(world.endpoints(id)[0].node, Some(node));
}

/// Whatever happens to nodes and specs, a slot never has two replicas that may run.
#[test]
fn an_exclusive_slot_never_has_two_replicas_that_may_run() {
    for seed in crate::simulation::seeds(60) {
        let mut world = World::new(seed);
        for name in ["alpha", "beta", "gamma"] {
            world.join(name, &Default::default());
        }
        let mut spec = stateful(2, StartOrder::Parallel, true);
        let id = world.apply_spec("db", spec.clone());
        for _ in 0..150 {
            let nodes = world.node_ids();
            let node = world.rng.pick(&nodes).expect("there are nodes");
            match world.rng.below(9) {
                0 => {
                    let status = [NodeStatus::Down, NodeStatus::Ready][world.rng.below(2) as usize];
                    world.edit_node(node, |node| node.status = status);
                }
                1 => {
                    let choices = [Availability::Active, Availability::Drain];
                    let availability = choices[world.rng.below(2) as usize];
                    world.edit_node(node, |node| node.availability = availability);
                }
                2 if world.rng.one_in(4) => {
                    spec.restart_generation += 1;
                    world.apply_spec("db", spec.clone());
                }
                3 => world.acknowledge_all(),
                4 => world.fail_over(),
                5 => world.advance(DurationMs::secs(3)),
                6 => {
                    world.reconcile_once(id);
                }
                _ => world.agents_step(),
            }
            for slot in up_to(2) {
                let running = world
                    .state
                    .replicas_of(id)
                    .filter(|replica| replica.slot == slot && world.may_run(replica));
                assert!(running.count() <= 1, "seed {seed} {:#?}", world.describe());
            }
        }
        let all_ended = |world: &World| {
            world
                .state
                .replicas_of(id)
                .all(|replica| replica.observed.phase != Phase::Running)
        };
        for node in world.node_ids() {
            world.edit_node(node, |node| {
                node.status = NodeStatus::Ready;
                node.availability = Availability::Active;
            });
        }
        world.rounds(80);
        assert!(
            !all_ended(&world) && converged(&world.state, id).done,
            "seed {seed} {:#?}",
            world.describe()
        );
    }
}

#[test]
fn pending_successor_does_not_overlap_after_service_becomes_exclusive() {
    let (mut world, _) = World::with_nodes(1);
    let id = world.apply_spec("db", stateful(1, StartOrder::Parallel, false));
    world.rounds(10);
    let node = world.endpoints(id)[0].node.expect("it is placed");
    world.edit_node(node, |node| node.status = NodeStatus::Down);
    world.rounds(2);
    assert!(
        world.state.replicas_of(id).any(|replica| replica.node.is_none()),
        "a successor waits for a node"
    );
    let mut decided_before = Transaction::new(world.now, Vec::new());
    decided_before.require = world.plan(id).require;
    world.apply_spec("db", stateful(1, StartOrder::Parallel, true));
    assert!(!world.commit(decided_before), "an in-flight placement is rejected");
    world.rounds(1);
    assert!(
        world.state.replicas_of(id).all(|replica| replica.node.is_some()),
        "the successor is deleted"
    );
    world.join("spare", &Default::default());
    for _ in 0..30 {
        world.rounds(1);
        let elsewhere = world
            .state
            .replicas_of(id)
            .any(|replica| replica.node.is_some_and(|at| at != node));
        assert!(!elsewhere, "{:#?}", world.describe());
    }
    world.remove_node(node);
    world.rounds(20);
    assert_eq!(world.endpoints(id).len(), 1, "{:#?}", world.describe());
}

#[test]
fn update_of_an_exclusive_replica_waits_until_its_node_can_take_the_successor() {
    for availability in [Availability::Drain, Availability::Pause] {
        let (mut world, _) = World::with_nodes(2);
        let mut spec = with_data(1, VolumeRule::Stay);
        spec.stateful = Some(Stateful {
            start: StartOrder::Parallel,
            exclusive: true,
        });
        let id = world.apply_spec("db", spec.clone());
        world.rounds(6);
        let first = world.endpoints(id)[0].id;
        let home = world.endpoints(id)[0].node.expect("it is placed");
        world.edit_node(home, |node| {
            node.availability = availability;
            node.keeps_volumes = true;
        });
        spec.restart_generation = 1;
        world.apply_spec("db", spec);
        world.rounds(10);
        assert!(matches!(world.endpoints(id)[..], [only] if only.id == first));
        let message = converged(&world.state, id).message;
        assert!(message.contains("which accepts no new replicas"), "{message}");
        world.edit_node(home, |node| node.availability = Availability::Active);
        world.rounds(10);
        assert!(matches!(world.endpoints(id)[..], [only] if only.revision == 2 && only.node == Some(home)));
    }
}
