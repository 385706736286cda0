//! Rollouts: bounds, order, delay, monitor period and failure actions.

use gantry_model::object::{Rollout, RolloutKind, RolloutState, Suspension};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{FailureAction, Mode, UpdateConfig, UpdateOrder};
use gantry_model::{DurationMs, ServiceId, Timestamp};
use gantry_reconcile::{Target, converged, explain};

use crate::world::World;
use crate::world::users::{plain, replicated};

fn quick() -> UpdateConfig {
    UpdateConfig {
        monitor: DurationMs::ZERO,
        ..UpdateConfig::default()
    }
}

fn updated(world: &mut World, count: u32, update: UpdateConfig) -> ServiceId {
    let mut spec = replicated(count);
    spec.update = update.clone().into();
    spec.rollback = quick().into();
    let id = world.apply_spec("web", spec.clone());
    world.rounds(6);
    assert!(converged(&world.state, id).done);
    spec.restart_generation += 1;
    world.apply_spec("web", spec)
}

/// With healthy agents and any settings, the numbers of serving and running replicas stay within bounds.
#[test]
fn rollout_stays_within_bounds() {
    for seed in crate::simulation::seeds(100) {
        let mut world = World::new(seed);
        for name in ["alpha", "beta", "gamma"] {
            world.join(name, &Default::default());
        }
        let count = 1 + world.rng.below(7) as u32;
        let parallelism = world.rng.below(4) as u32;
        let start_first = world.rng.one_in(2);
        let update = UpdateConfig {
            parallelism,
            delay: DurationMs(world.rng.below(3) * 1500),
            order: if start_first {
                UpdateOrder::StartFirst
            } else {
                UpdateOrder::StopFirst
            },
            ..quick()
        };
        let id = updated(&mut world, count, update);
        let batch = if parallelism == 0 {
            count
        } else {
            parallelism.min(count)
        };
        let (least, most) = if start_first {
            (count, count + batch)
        } else {
            (count - batch, count)
        };
        for _ in 0..2_000 {
            random_step(&mut world, id);
            let serving = world.endpoints(id).len() as u32;
            let running = world
                .state
                .replicas_of(id)
                .filter(|replica| replica.holds_resources())
                .count() as u32;
            let context = || {
                format!(
                    "seed {seed}: {count} by {batch}, start first {start_first} {:#?}",
                    world.describe()
                )
            };
            assert!(serving >= least, "{serving} serve of at least {least}, {}", context());
            assert!(running <= most, "{running} run of at most {most}, {}", context());
            if converged(&world.state, id).done {
                break;
            }
        }
        assert!(converged(&world.state, id).done, "seed {seed}: {:#?}", world.describe());
    }
}

/// As after a failover to a leader whose clock is behind: the rollout must not identify its replicas by wall-clock time
/// only.
#[test]
fn clock_set_back_does_not_speed_up_rollout() {
    let (mut world, _) = World::with_nodes(3);
    let id = updated(&mut world, 4, quick());
    world.now = Timestamp(world.now.0 - 600_000);
    for _ in 0..60 {
        world.reconcile_all();
        let serving = world.endpoints(id).len();
        assert!(serving >= 3, "{serving} serve of at least 3 {:#?}", world.describe());
        world.rounds(1);
    }
    let progress = converged(&world.state, id);
    assert!(progress.done && progress.updated == 4, "{:#?}", world.describe());
}

fn random_step(world: &mut World, id: ServiceId) {
    match world.rng.below(6) {
        0 => world.agents_step(),
        1 => world.acknowledge_all(),
        2 => {
            let by = world.rng.below(2_000);
            world.advance(DurationMs(by));
        }
        3 => world.fail_over(),
        _ => {
            world.reconcile_once(id);
        }
    }
}

#[test]
fn slots_are_replaced_in_order_with_a_delay_between_batches() {
    let (mut world, _) = World::with_nodes(3);
    let update = UpdateConfig {
        parallelism: 2,
        delay: DurationMs::secs(30),
        ..quick()
    };
    let id = updated(&mut world, 5, update);
    let new_slots = |world: &World| -> Vec<String> {
        let new = world.endpoints(id).into_iter().filter(|replica| replica.revision == 2);
        let mut slots: Vec<String> = new.map(|replica| replica.slot.to_string()).collect();
        slots.sort();
        slots
    };
    world.rounds(15);
    assert_eq!(new_slots(&world), ["1", "2"]);
    let plan = world.plan(id);
    let done = world.rollout(id).batch_done_at.expect("the first batch is done");
    assert_eq!(plan.wake_at, Some(done.after(DurationMs::secs(30))));
    world.rounds(35);
    assert_eq!(new_slots(&world), ["1", "2", "3", "4"]);
    world.rounds(45);
    assert_eq!(new_slots(&world), ["1", "2", "3", "4", "5"]);
}

#[test]
fn second_batch_waits_for_monitor_period_of_first() {
    let (mut world, _) = World::with_nodes(3);
    let update = UpdateConfig {
        monitor: DurationMs::secs(60),
        ..UpdateConfig::default()
    };
    let id = updated(&mut world, 3, update);
    let new = |world: &World| {
        world
            .endpoints(id)
            .iter()
            .filter(|replica| replica.revision == 2)
            .count()
    };
    world.rounds(50);
    assert_eq!(new(&world), 1);
    let diagnosis = explain(&world.state, Target::Service(id));
    assert!(format!("{diagnosis:?}").contains("monitored for 1m"), "{diagnosis:?}");
    world.rounds(30);
    assert_eq!(new(&world), 3, "the rest does not wait");
}

#[test]
fn rollout_completes_after_monitor_period_of_last_batch() {
    let (mut world, _) = World::with_nodes(2);
    let update = UpdateConfig {
        parallelism: 0,
        monitor: DurationMs::secs(60),
        ..UpdateConfig::default()
    };
    let id = updated(&mut world, 2, update);
    world.rounds(20);
    assert_eq!(
        world
            .endpoints(id)
            .iter()
            .filter(|replica| replica.revision == 2)
            .count(),
        2
    );
    assert_eq!(world.rollout(id).state, RolloutState::Running);
    assert!(!converged(&world.state, id).done);
    world.rounds(60);
    assert_eq!(world.rollout(id).state, RolloutState::Completed);
    assert!(converged(&world.state, id).done);
}

#[test]
fn rollout_of_zero_replicas_completes_immediately() {
    let (mut world, _) = World::with_nodes(1);
    let id = updated(&mut world, 0, UpdateConfig::default());
    world.reconcile_all();
    assert_eq!(world.rollout(id).state, RolloutState::Completed);
}

fn broken_update(action: FailureAction, order: UpdateOrder, permille: u32) -> (World, ServiceId) {
    let (mut world, _) = World::with_nodes(3);
    let update = UpdateConfig {
        failure_action: action,
        max_failure_permille: permille,
        order,
        ..UpdateConfig::default()
    };
    let id = updated(&mut world, 4, update);
    world.broken.insert((id, 2));
    (world, id)
}

#[test]
fn a_failed_rollout_pauses_and_the_rest_keeps_serving() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let (mut world, id) = broken_update(FailureAction::Pause, order, 0);
        world.rounds(60);
        let rollout = world.rollout(id);
        assert_eq!(rollout.state, RolloutState::Paused, "{:#?}", world.describe());
        assert_eq!(rollout.failed.len(), 1);
        assert!(
            rollout.message.contains("1 of 4 replicas failed"),
            "{}",
            rollout.message
        );
        let serving = world.endpoints(id);
        assert_eq!(
            serving.len(),
            if order == UpdateOrder::StartFirst { 4 } else { 3 },
            "{:#?}",
            world.describe()
        );
        assert!(serving.iter().all(|replica| replica.revision == 1));
        assert!(converged(&world.state, id).failed);
    }
}

#[test]
fn followed_update_that_may_have_migrated_pauses_instead_of_rolling_back() {
    let (mut world, id) = broken_update(FailureAction::Rollback, UpdateOrder::StartFirst, 0);
    world.edit_service(id, |service| {
        service.metadata.follow.get_or_insert_default().kept_revision = Some(2);
    });
    world.rounds(60);
    let rollout = world.rollout(id);
    assert_eq!(
        (rollout.kind, rollout.state),
        (RolloutKind::Update, RolloutState::Paused)
    );
    assert!(rollout.message.contains("migrated data"), "{}", rollout.message);
}

#[test]
fn failed_rollout_rolls_back_to_previous_revision() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let (mut world, id) = broken_update(FailureAction::Rollback, order, 0);
        world.scale(id, 5);
        world.rounds(120);
        let rollout = world.rollout(id);
        assert_eq!(
            (rollout.kind, rollout.state),
            (RolloutKind::Rollback, RolloutState::Completed),
            "{:#?}",
            world.describe()
        );
        let service = world.state.service(id).expect("the service exists");
        assert_eq!(service.revision, 1);
        assert_eq!(
            service.spec.mode,
            Mode::Replicated { replicas: 5 },
            "the scale is not part of a revision"
        );
        assert_eq!(world.endpoints(id).len(), 5);
        let progress = converged(&world.state, id);
        assert!(
            progress.failed
                && progress.message.starts_with("5 of 5 ready")
                && progress.message.contains("the last update failed"),
            "{progress:?}"
        );
    }
}

#[test]
fn a_failing_rollback_pauses() {
    let (mut world, id) = broken_update(FailureAction::Rollback, UpdateOrder::StopFirst, 0);
    world.edit_service(id, |service| {
        let mut spec = (*service.spec).clone();
        spec.rollback.batches_mut().failure_action = FailureAction::Rollback;
        service.spec = spec.into();
    });
    world.rounds(3);
    world.broken.insert((id, 1));
    world.rounds(60);
    let rollout = world.rollout(id);
    assert_eq!(
        (rollout.kind, rollout.state),
        (RolloutKind::Rollback, RolloutState::Paused),
        "{:#?}",
        world.describe()
    );
}

#[test]
fn failure_action_continue_replaces_every_slot() {
    let (mut world, id) = broken_update(FailureAction::Continue, UpdateOrder::StopFirst, 0);
    world.rounds(200);
    let rollout = world.rollout(id);
    assert_eq!(rollout.state, RolloutState::Completed, "{:#?}", world.describe());
    assert!(rollout.failed.len() >= 4);
    assert!(converged(&world.state, id).failed || !converged(&world.state, id).done);
}

#[test]
fn failures_up_to_max_ratio_are_tolerated() {
    let (mut world, id) = broken_update(FailureAction::Pause, UpdateOrder::StopFirst, 250);
    while world.rollout(id).failed.is_empty() {
        world.rounds(1);
    }
    world.broken.clear();
    assert_eq!(world.rollout(id).state, RolloutState::Running, "1 of 4 may fail");
    world.rounds(200);
    assert_eq!(
        world.rollout(id).state,
        RolloutState::Completed,
        "{:#?}",
        world.describe()
    );
}

#[test]
fn failure_after_monitor_period_does_not_count() {
    let (mut world, _) = World::with_nodes(3);
    let update = UpdateConfig {
        delay: DurationMs::secs(100),
        ..UpdateConfig::default()
    };
    let id = updated(&mut world, 2, update);
    world.rounds(30);
    let first = world
        .endpoints(id)
        .into_iter()
        .find(|replica| replica.revision == 2)
        .expect("the first batch serves")
        .id;
    let mut observed = world.state.replica(first).expect("it exists").observed.clone();
    observed.phase = Phase::Failed;
    observed.ready = false;
    observed.at = world.now;
    observed.sequence += 1;
    world.write(vec![gantry_state::Op::Observe {
        replica: first,
        observed,
    }]);
    world.rounds(5);
    assert_eq!(world.rollout(id).failed, []);
    assert_eq!(world.rollout(id).state, RolloutState::Running);
}

#[test]
fn newer_revision_supersedes_unfinished_rollout() {
    let (mut world, id) = broken_update(FailureAction::Pause, UpdateOrder::StopFirst, 0);
    world.rounds(10);
    let spec = (*world.state.service(id).expect("it exists").spec).clone();
    world.apply_spec("web", spec);
    world.rounds(150);
    assert_eq!(world.rollout(id).state, RolloutState::Completed);
    assert!(world.endpoints(id).iter().all(|replica| replica.revision == 3) && world.endpoints(id).len() == 4);
}

#[test]
fn replica_lost_in_paused_rollout_keeps_its_revision() {
    let (mut world, id) = broken_update(FailureAction::Pause, UpdateOrder::StopFirst, 0);
    world.rounds(60);
    let node = world.endpoints(id)[0].node.expect("it is placed");
    world.edit_node(node, |node| node.status = gantry_model::object::NodeStatus::Down);
    world.rounds(10);
    let live = world
        .endpoints(id)
        .into_iter()
        .filter(|replica| replica.desired == Desired::Run && replica.node != Some(node));
    assert_eq!(
        live.filter(|replica| replica.revision == 1).count(),
        3,
        "{:#?}",
        world.describe()
    );
}

#[test]
fn a_stopped_slot_does_not_return_to_a_retired_revision() {
    let (mut world, _) = World::with_nodes(1);
    let mut spec = replicated(1);
    let id = world.apply_spec("web", spec.clone());
    world.rounds(10);
    world.edit_service(id, |service| service.suspension = Some(Suspension::Stopped));
    world.rounds(20);
    assert!(
        world
            .state
            .replicas_of(id)
            .all(|replica| replica.observed.phase.is_terminal())
    );
    for _ in 0..2 {
        spec.restart_generation += 1;
        world.apply_spec("web", spec.clone());
    }
    world.edit_service(id, |service| {
        service.suspension = None;
        service.rollout.as_mut().expect("a rollout from 2 to 3").state = RolloutState::Paused;
    });
    world.rounds(20);
    let revisions: Vec<u32> = world.endpoints(id).iter().map(|replica| replica.revision).collect();
    assert_eq!(revisions, [2], "{:#?}", world.describe());
}

#[test]
fn a_global_service_is_rolled_out_node_by_node() {
    let (mut world, nodes) = World::with_nodes(3);
    let mut spec = plain(Mode::Global);
    spec.update = quick().into();
    let id = world.apply_spec("web", spec.clone());
    world.rounds(6);
    world.edit_node(nodes[0], |node| node.status = gantry_model::object::NodeStatus::Down);
    spec.restart_generation += 1;
    world.apply_spec("web", spec);
    for _ in 0..60 {
        world.rounds(1);
        let others = world
            .endpoints(id)
            .into_iter()
            .filter(|replica| replica.node != Some(nodes[0]));
        assert!(others.count() >= 1);
    }
    assert_eq!(world.rollout(id).state, RolloutState::Completed);
    world.edit_node(nodes[0], |node| node.status = gantry_model::object::NodeStatus::Ready);
    world.rounds(30);
    assert!(
        world.endpoints(id).iter().all(|replica| replica.revision == 2),
        "the reconnected node is updated"
    );
    assert_eq!(world.endpoints(id).len(), 3);
}

#[test]
fn failed_first_rollout_pauses_instead_of_rolling_back() {
    let (mut world, _) = World::with_nodes(2);
    let mut spec = replicated(3);
    spec.update.batches_mut().failure_action = FailureAction::Rollback;
    let id = world.apply_spec("web", spec);
    world.broken.insert((id, 1));
    let now = world.now;
    world.edit_service(id, |service| {
        service.rollout = Some(Box::new(Rollout::new(0, 1, RolloutKind::Update, now)));
    });
    world.reconcile_all();
    assert_eq!(
        world.state.replicas_of(id).count(),
        3,
        "a first rollout starts all at once"
    );
    world.rounds(20);
    assert_eq!(world.rollout(id).state, RolloutState::Paused);
    assert!(converged(&world.state, id).failed);
}

fn active_revisions(world: &World, id: ServiceId) -> Vec<u32> {
    let active = world.state.replicas_of(id).filter(|replica| replica.is_active());
    let mut revisions: Vec<u32> = active.map(|replica| replica.revision).collect();
    revisions.sort_unstable();
    revisions
}

#[test]
fn capacity_that_is_added_before_the_new_revision_is_proven_has_the_old_one() {
    let (mut world, _) = World::with_nodes(2);
    let update = UpdateConfig {
        order: UpdateOrder::StartFirst,
        ..UpdateConfig::default()
    };
    let id = updated(&mut world, 2, update);
    world.reconcile_all();
    world.scale(id, 5);
    world.reconcile_all();
    assert_eq!(active_revisions(&world, id), [1, 1, 1, 1, 1, 2]);
    world.rounds(120);
    assert_eq!(active_revisions(&world, id), [2; 5]);
}

#[test]
fn capacity_that_comes_with_an_update_has_the_new_revision() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("web", replicated(1));
    world.rounds(6);
    let mut spec = replicated(3);
    spec.restart_generation += 1;
    world.apply_spec("web", spec);
    world.reconcile_all();
    assert_eq!(active_revisions(&world, id), [1, 2, 2]);
}
