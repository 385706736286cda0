//! Staged rollouts, progress deadlines, and pausing and resuming.

use gantry_model::object::{Availability, NodeStatus, Rollout, RolloutState, StopCause, StopReason};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{CanaryStep, FailureAction, RolloutStrategy, UpdateConfig, UpdateOrder};
use gantry_model::{DurationMs, ServiceId};
use gantry_reconcile::{Target, converged, explain};
use gantry_state::Op;

use crate::world::World;
use crate::world::users::replicated;

fn quick() -> UpdateConfig {
    UpdateConfig {
        parallelism: 0,
        monitor: DurationMs::ZERO,
        ..UpdateConfig::default()
    }
}

/// Creates a service with `count` serving replicas and starts an update.
fn updating(count: u32, update: UpdateConfig) -> (World, ServiceId) {
    let (mut world, _) = World::with_nodes(3);
    let mut spec = replicated(count);
    spec.update = update.into();
    spec.rollback = quick().into();
    let id = world.apply_spec("web", spec.clone());
    world.rounds(6);
    assert!(converged(&world.state, id).done);
    spec.restart_generation += 1;
    world.apply_spec("web", spec);
    (world, id)
}

fn new_endpoints(world: &World, id: ServiceId) -> usize {
    world
        .endpoints(id)
        .iter()
        .filter(|replica| replica.revision == 2)
        .count()
}

fn edit_rollout(world: &mut World, id: ServiceId, edit: impl FnOnce(&mut Rollout)) {
    world.edit_service(id, |service| edit(service.rollout.as_mut().expect("it has a rollout")));
}

fn resume(world: &mut World, id: ServiceId) {
    let now = world.now;
    let state = world.state.clone();
    let last_known = |id| Some(state.replica(id)?.observed.at);
    edit_rollout(world, id, |rollout| rollout.resume(now, last_known));
}

fn promote(world: &mut World, id: ServiceId) {
    edit_rollout(world, id, |rollout| {
        rollout.stage += 1;
        rollout.stage_reached_at = None;
    });
}

fn canary(steps: &[(u32, Option<u64>)]) -> UpdateConfig {
    let step = |(percent, hold): &(u32, Option<u64>)| CanaryStep {
        percent: *percent,
        hold: hold.map(DurationMs::secs),
    };
    UpdateConfig {
        strategy: RolloutStrategy::Canary {
            steps: steps.iter().map(step).collect(),
        },
        ..quick()
    }
}

#[test]
fn a_canary_waits_at_each_step_until_it_is_promoted() {
    let (mut world, id) = updating(5, canary(&[(20, None), (50, None)]));
    for (share, message) in [(1, "20 % of the replicas"), (3, "50 % of the replicas")] {
        world.rounds(60);
        assert_eq!(new_endpoints(&world, id), share, "{:#?}", world.describe());
        let progress = converged(&world.state, id);
        assert!(progress.done && progress.message.contains(message), "{progress:?}");
        assert!(world.plan(id).is_empty(), "it waits for promotion");
        promote(&mut world, id);
    }
    world.rounds(30);
    assert_eq!(new_endpoints(&world, id), 5);
    assert_eq!(world.rollout(id).state, RolloutState::Completed);
}

#[test]
fn a_canary_keeps_its_share_when_the_service_is_scaled() {
    let (mut world, id) = updating(4, canary(&[(25, None)]));
    world.rounds(60);
    assert_eq!(new_endpoints(&world, id), 1);
    world.scale(id, 12);
    world.rounds(60);
    assert_eq!(new_endpoints(&world, id), 3, "{:#?}", world.describe());
    assert_eq!(world.endpoints(id).len(), 12);
    promote(&mut world, id);
    world.rounds(120);
    assert_eq!(new_endpoints(&world, id), 12);
    assert_eq!(world.rollout(id).state, RolloutState::Completed);
}

/// Stops an old replica, as preemption would.
fn preempt_old_replica(world: &mut World, id: ServiceId) {
    let old = world.endpoints(id).into_iter().find(|replica| replica.revision == 1);
    let replica = old.expect("one serves").id;
    let desired = Desired::Stop;
    let reason = StopReason::new(StopCause::Preempted, "preempted by shop/db");
    world.write(vec![Op::SetDesiredState {
        replica,
        desired,
        reason,
    }]);
}

#[test]
fn a_pending_replica_is_explained_with_the_preemption_of_its_predecessor() {
    let (mut world, nodes) = World::with_nodes(1);
    let id = world.apply_spec("web", replicated(1));
    world.rounds(10);
    world.edit_node(nodes[0], |node| node.availability = Availability::Pause);
    preempt_old_replica(&mut world, id);
    world.rounds(10);
    let diagnosis = explain(&world.state, Target::Service(id)).expect("it exists");
    assert!(
        diagnosis
            .reasons
            .contains(&"web.1 was preempted by shop/db".to_string()),
        "{diagnosis:?}"
    );
}

#[test]
fn canary_keeps_its_share_when_an_old_replica_is_preempted() {
    let (mut world, id) = updating(4, canary(&[(25, None)]));
    world.rounds(60);
    for _ in 0..3 {
        preempt_old_replica(&mut world, id);
        world.rounds(30);
        let counts = (new_endpoints(&world, id), world.endpoints(id).len());
        assert_eq!(counts, (1, 4), "{:#?}", world.describe());
    }
    promote(&mut world, id);
    world.rounds(60);
    assert_eq!(new_endpoints(&world, id), 4);
}

#[test]
fn timed_canary_step_advances_automatically() {
    let (mut world, id) = updating(4, canary(&[(25, Some(60))]));
    world.rounds(30);
    assert_eq!(new_endpoints(&world, id), 1);
    let reached = world.rollout(id).stage_reached_at.expect("the stage is reached");
    assert_eq!(world.plan(id).wake_at, Some(reached.after(DurationMs::secs(60))));
    world.fail_over();
    world.rounds(70);
    assert_eq!(new_endpoints(&world, id), 4);
    assert_eq!(world.rollout(id).state, RolloutState::Completed);
}

#[test]
fn a_canary_that_fails_long_after_its_start_is_rolled_back() {
    let update = UpdateConfig {
        failure_action: FailureAction::Rollback,
        ..canary(&[(20, None)])
    };
    let (mut world, id) = updating(5, update);
    world.rounds(120);
    assert_eq!(new_endpoints(&world, id), 1);
    world.broken.insert((id, 2));
    world.rounds(60);
    assert_eq!(world.endpoints(id).len(), 5, "{:#?}", world.describe());
    assert!(world.endpoints(id).iter().all(|replica| replica.revision == 1));
    assert!(converged(&world.state, id).failed);
}

fn blue_green(hold: Option<u64>) -> UpdateConfig {
    UpdateConfig {
        strategy: RolloutStrategy::BlueGreen {
            hold: hold.map(DurationMs::secs),
        },
        ..quick()
    }
}

#[test]
fn green_gets_no_traffic_until_ready_and_promoted() {
    let (mut world, id) = updating(4, blue_green(None));
    world.rounds(60);
    let old = |world: &World| {
        world
            .endpoints(id)
            .iter()
            .filter(|replica| replica.revision == 1)
            .count()
    };
    assert_eq!(
        (old(&world), new_endpoints(&world, id)),
        (4, 0),
        "{:#?}",
        world.describe()
    );
    let ready = world
        .state
        .replicas_of(id)
        .filter(|replica| replica.held && replica.is_ready());
    assert_eq!(ready.count(), 4);
    assert!(converged(&world.state, id).message.contains("without traffic"));
    promote(&mut world, id);
    world.reconcile_once(id);
    assert_eq!(
        (old(&world), new_endpoints(&world, id)),
        (4, 4),
        "all green replicas get traffic before the old ones stop"
    );
    world.rounds(30);
    assert_eq!((old(&world), new_endpoints(&world, id)), (0, 4));
    assert_eq!(world.rollout(id).state, RolloutState::Completed);
}

#[test]
fn lost_blue_replicas_are_replaced_while_green_is_held() {
    let (mut world, id) = updating(4, blue_green(None));
    world.rounds(60);
    let is_whole = |world: &mut World, count| {
        world.rounds(60);
        let serving = world.endpoints(id);
        let is_blue = serving
            .iter()
            .all(|replica| replica.revision == 1 && replica.node.is_some_and(|node| world.state.is_ready(node)));
        assert!(is_blue && serving.len() == count, "{:#?}", world.describe());
        let green = world
            .state
            .replicas_of(id)
            .filter(|replica| replica.held && replica.is_ready());
        assert_eq!(green.count(), count);
        assert!(world.plan(id).is_empty());
    };
    preempt_old_replica(&mut world, id);
    is_whole(&mut world, 4);
    let node = world.endpoints(id)[0].node.expect("it is placed");
    world.edit_node(node, |node| node.status = NodeStatus::Down);
    is_whole(&mut world, 4);
    world.scale(id, 6);
    is_whole(&mut world, 6);
    promote(&mut world, id);
    world.rounds(60);
    assert_eq!((new_endpoints(&world, id), world.endpoints(id).len()), (6, 6));
    assert_eq!(world.rollout(id).state, RolloutState::Completed);
    for green in world.endpoints(id) {
        let mut own = world.state.replicas_of(id).filter(|other| other.slot == green.slot);
        assert!(
            own.all(|other| other.created_at <= green.created_at),
            "it is the newest replica of its slot: {:#?}",
            world.describe()
        );
    }
}

#[test]
fn failed_green_is_not_retried_after_a_later_blue() {
    let update = UpdateConfig {
        failure_action: FailureAction::Continue,
        ..blue_green(None)
    };
    let (mut world, id) = updating(1, update);
    world.rounds(60);
    preempt_old_replica(&mut world, id);
    world.rounds(30);
    world.broken.insert((id, 2));
    world.rounds(60);
    let green = world.state.replicas_of(id).filter(|replica| replica.held);
    assert_eq!(
        (green.count(), world.endpoints(id).len()),
        (1, 1),
        "{:#?}",
        world.describe()
    );
}

#[test]
fn failed_green_gets_no_traffic_and_blue_is_unchanged() {
    let update = UpdateConfig {
        failure_action: FailureAction::Rollback,
        ..blue_green(Some(30))
    };
    let (mut world, id) = updating(3, update);
    let blue: Vec<_> = world.endpoints(id).iter().map(|replica| replica.id).collect();
    world.broken.insert((id, 2));
    for _ in 0..80 {
        world.rounds(1);
        assert_eq!(new_endpoints(&world, id), 0);
        assert_eq!(world.endpoints(id).len(), 3, "{:#?}", world.describe());
    }
    let left: Vec<_> = world.endpoints(id).iter().map(|replica| replica.id).collect();
    assert_eq!(left, blue);
    let holding = world
        .state
        .replicas_of(id)
        .filter(|replica| replica.holds_resources())
        .count();
    assert_eq!(holding, 3, "{:#?}", world.describe());
}

#[test]
fn superseded_green_is_replaced() {
    let (mut world, id) = updating(3, blue_green(None));
    world.rounds(20);
    let mut spec = (*world.state.service(id).expect("it exists").spec).clone();
    spec.restart_generation += 1;
    spec.update = quick().into();
    world.apply_spec("web", spec);
    world.rounds(30);
    assert!(world.endpoints(id).iter().all(|replica| replica.revision == 3));
    assert_eq!(world.endpoints(id).len(), 3, "{:#?}", world.describe());
    let holding = world
        .state
        .replicas_of(id)
        .filter(|replica| replica.holds_resources())
        .count();
    assert_eq!(holding, 3, "{:#?}", world.describe());
}

fn slow(action: FailureAction, order: UpdateOrder) -> UpdateConfig {
    UpdateConfig {
        parallelism: 1,
        failure_action: action,
        order,
        progress_deadline: DurationMs::secs(40),
        ..quick()
    }
}

/// Runs rounds in which new replicas stay in the preparing phase.
fn rounds_without_progress(world: &mut World, id: ServiceId, count: usize) {
    for _ in 0..count {
        world.reconcile_all();
        let replicas: Vec<_> = world.state.replicas_of(id).cloned().collect();
        for replica in replicas {
            if replica.revision == 1 || replica.desired != Desired::Run || replica.observed.phase < Phase::Preparing {
                world.agent_step(replica.id);
            }
        }
        world.acknowledge_all();
        world.advance(DurationMs::secs(1));
    }
}

#[test]
fn stalled_rollout_pauses_after_progress_deadline() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let (mut world, id) = updating(3, slow(FailureAction::Pause, order));
        rounds_without_progress(&mut world, id, 30);
        assert_eq!(world.rollout(id).state, RolloutState::Running);
        world.fail_over();
        rounds_without_progress(&mut world, id, 30);
        let rollout = world.rollout(id);
        assert_eq!(rollout.state, RolloutState::Paused, "{order:?} {:#?}", world.describe());
        assert!(
            rollout.message.contains("1 of 3 replicas failed"),
            "{}",
            rollout.message
        );
        assert!(world.plan(id).wake_at.is_none());
    }
}

#[test]
fn a_withdrawn_successor_on_a_down_node_does_not_fail_a_later_update() {
    for index in 0..2 {
        let (mut world, _) = World::with_nodes(3);
        let mut spec = replicated(2);
        let update = UpdateConfig {
            delay: DurationMs::secs(120),
            ..slow(FailureAction::Pause, UpdateOrder::StopFirst)
        };
        spec.update = update.into();
        let id = world.apply_spec("web", spec.clone());
        world.rounds(6);
        let drained = world.endpoints(id)[index].node.expect("it is placed");
        world.edit_node(drained, |node| node.availability = Availability::Drain);
        world.rounds(1);
        let successor = world.state.replicas_of(id).find(|replica| !replica.is_endpoint());
        let lost = successor.and_then(|replica| replica.node).expect("it is placed");
        world.edit_node(drained, |node| node.availability = Availability::Active);
        world.edit_node(lost, |node| node.status = NodeStatus::Down);
        world.rounds(10);

        spec.restart_generation += 1;
        world.apply_spec("web", spec);
        world.rounds(200);
        let state = world.rollout(id).state;
        assert_eq!(state, RolloutState::Completed, "{:#?}", world.describe());
    }
}

#[test]
fn stalled_rollout_rolls_back_if_configured() {
    let (mut world, id) = updating(3, slow(FailureAction::Rollback, UpdateOrder::StopFirst));
    rounds_without_progress(&mut world, id, 60);
    world.rounds(20);
    assert_eq!(world.endpoints(id).len(), 3, "{:#?}", world.describe());
    assert!(world.endpoints(id).iter().all(|replica| replica.revision == 1));
}

#[test]
fn stalled_rollout_completes_with_failure_action_continue() {
    let (mut world, id) = updating(3, slow(FailureAction::Continue, UpdateOrder::StartFirst));
    rounds_without_progress(&mut world, id, 300);
    let rollout = world.rollout(id);
    assert_eq!(
        (rollout.state, rollout.failed.len()),
        (RolloutState::Completed, 3),
        "{:#?}",
        world.describe()
    );
}

/// Returns the hint that `gantry explain` shows.
fn hint(world: &World, service: ServiceId) -> String {
    let diagnosis = explain(&world.state, Target::Service(service));
    diagnosis.expect("the service exists").hint.text
}

#[test]
fn paused_rollout_stops_and_resumed_rollout_continues() {
    let update = UpdateConfig {
        parallelism: 1,
        ..quick()
    };
    let (mut world, id) = updating(4, update);
    world.rounds(8);
    let before = new_endpoints(&world, id);
    assert!((1..4).contains(&before), "{before}");
    edit_rollout(&mut world, id, |rollout| {
        rollout.state = RolloutState::Paused;
        rollout.paused_by_user = true;
    });
    world.rounds(60);
    assert!(new_endpoints(&world, id) <= before + 1);
    assert!(hint(&world, id).starts_with("continue with `gantry service resume"));
    assert_eq!(world.endpoints(id).len(), 4);
    let now = world.now;
    edit_rollout(&mut world, id, |rollout| rollout.resume(now, |_| None));
    world.rounds(60);
    assert_eq!(new_endpoints(&world, id), 4);
    assert_eq!(world.rollout(id).state, RolloutState::Completed);
}

#[test]
fn resuming_acknowledges_failures() {
    let update = UpdateConfig {
        parallelism: 1,
        ..quick()
    };
    let (mut world, id) = updating(3, update);
    world.broken.insert((id, 2));
    world.rounds(30);
    assert_eq!(world.rollout(id).state, RolloutState::Paused);
    assert!(hint(&world, id).starts_with("inspect the failed replicas"));
    world.broken.clear();
    resume(&mut world, id);
    world.rounds(60);
    assert_eq!(
        world.rollout(id).state,
        RolloutState::Completed,
        "{:#?}",
        world.describe()
    );
    assert_eq!(
        new_endpoints(&world, id),
        2,
        "a permanently failed replica is not replaced: {:#?}",
        world.describe()
    );
}

/// Each crash is an in-place restart, so there is no new replica that could fail for the first time.
#[test]
fn crash_looping_replica_pauses_a_resumed_rollout_again() {
    let update = UpdateConfig {
        parallelism: 1,
        ..UpdateConfig::default()
    };
    let (mut world, id) = updating(3, update);
    world.crashing.insert((id, 2));
    for resumed in 0..3 {
        world.rounds(60);
        let rollout = world.rollout(id);
        assert_eq!(rollout.state, RolloutState::Paused, "{:#?}", world.describe());
        assert_eq!(
            (rollout.failed.len(), rollout.failures()),
            (1, 1),
            "resumed {resumed} times"
        );
        let old = world
            .endpoints(id)
            .iter()
            .filter(|replica| replica.revision == 1)
            .count();
        assert_eq!(old, 2, "serving replicas are untouched: {:#?}", world.describe());
        resume(&mut world, id);
    }
    world.crashing.clear();
    world.rounds(60);
    assert_eq!(world.rollout(id).state, RolloutState::Completed);
    assert_eq!(new_endpoints(&world, id), 3);
}

#[test]
fn batch_size_may_be_a_percentage() {
    let update = UpdateConfig {
        batch_percent: Some(50),
        delay: DurationMs::secs(300),
        ..quick()
    };
    let (mut world, id) = updating(6, update);
    world.rounds(30);
    assert_eq!(new_endpoints(&world, id), 3);
}

#[test]
fn blue_green_without_capacity_keeps_old_replicas() {
    let (mut world, _) = World::with_nodes(3);
    let mut spec = replicated(3);
    spec.placement.max_replicas_per_node = 1;
    spec.update = UpdateConfig {
        strategy: RolloutStrategy::BlueGreen { hold: None },
        failure_action: FailureAction::Rollback,
        ..quick()
    }
    .into();
    let id = world.apply_spec("web", spec.clone());
    world.rounds(6);
    spec.restart_generation += 1;
    world.apply_spec("web", spec);
    for _ in 0..20 {
        world.rounds(2);
        world.advance(DurationMs::secs(60));
        assert_eq!(world.endpoints(id).len(), 3, "{:#?}", world.describe());
    }
    assert_eq!(
        world.rollout(id).state,
        RolloutState::Completed,
        "it eventually rolled back"
    );
}
