//! Disruption budgets across rollouts, drains and relocations.

use gantry_model::object::{Availability, Node, NodeStatus, RelocationCause, RelocationRequest, RolloutState};
use gantry_model::phase::{Observed, Phase};
use gantry_model::spec::{Amount, FailureAction, PortMode, PortSpec, Protocol, StartOrder, Stateful, UpdateConfig};
use gantry_model::{DurationMs, NodeId, ServiceId};
use gantry_reconcile::{TURN_WAIT_MAX, Target, drain_failure, explain, remaining};
use gantry_state::Op;

use crate::world::World;
use crate::world::users::replicated;

/// Creates a service with `count` serving replicas and a budget of `allowed`. An update replaces all replicas at once,
/// stop-first.
fn with_budget(nodes: usize, count: u32, allowed: Amount) -> (World, Vec<NodeId>, ServiceId) {
    let (mut world, nodes) = World::with_nodes(nodes);
    let mut spec = replicated(count);
    spec.placement.max_unavailable = Some(allowed);
    spec.update = UpdateConfig {
        parallelism: 0,
        monitor: DurationMs::ZERO,
        failure_action: FailureAction::Pause,
        progress_deadline: DurationMs::secs(120),
        ..UpdateConfig::default()
    }
    .into();
    let id = world.apply_spec("web", spec);
    world.rounds(6);
    assert_eq!(world.endpoints(id).len(), count as usize);
    (world, nodes, id)
}

fn update(world: &mut World, id: ServiceId) {
    let mut spec = (*world.state.service(id).expect("the service").spec).clone();
    spec.restart_generation += 1;
    world.apply_spec("web", spec);
}

/// Runs `rounds` rounds and returns the minimum number of serving replicas.
fn min_serving(world: &mut World, id: ServiceId, rounds: usize) -> usize {
    let mut min_serving = usize::MAX;
    for _ in 0..rounds {
        world.rounds(1);
        min_serving = min_serving.min(world.endpoints(id).len());
    }
    min_serving
}

#[test]
fn rollout_respects_budget() {
    for (allowed, least) in [
        (Amount::Count(1), 4),
        (Amount::Count(2), 3),
        (Amount::Percent(40), 3),
        (Amount::Count(9), 0),
        // A budget of zero forces start-first order.
        (Amount::Count(0), 5),
        (Amount::Percent(10), 5),
    ] {
        let (mut world, _, id) = with_budget(3, 5, allowed);
        update(&mut world, id);
        assert_eq!(min_serving(&mut world, id, 60), least, "{allowed:?}");
        assert_eq!(world.rollout(id).state, RolloutState::Completed, "{allowed:?}");
        assert!(
            world.endpoints(id).iter().all(|replica| replica.revision == 2),
            "{allowed:?}"
        );
    }
}

#[test]
fn rollout_waits_for_budget_and_pauses_at_deadline() {
    let (mut world, nodes, id) = with_budget(3, 3, Amount::Count(1));
    let mut spec = (*world.state.service(id).expect("the service").spec).clone();
    spec.placement.max_replicas_per_node = 1;
    spec.restart_generation += 1;
    // One replica is unreachable and cannot be rescheduled.
    world.edit_node(nodes[0], |node| node.status = NodeStatus::Down);
    world.apply_spec("web", spec);
    world.rounds(20);
    let served = world
        .endpoints(id)
        .iter()
        .filter(|replica| replica.node != Some(nodes[0]))
        .count();
    assert_eq!(served, 2, "{:#?}", world.describe());
    assert_eq!(world.rollout(id).state, RolloutState::Running);
    let answer = explain(&world.state, Target::Service(id)).expect("an explanation");
    let why = "its disruption budget allows 1 of 3 replicas to be unavailable, and 2 are serving";
    assert!(answer.reasons.iter().any(|reason| reason == why), "{answer:?}");
    world.rounds(150);
    assert_eq!(
        world.rollout(id).state,
        RolloutState::Paused,
        "the rollout does not wait forever"
    );
    assert!(world.plan(id).ops.is_empty(), "it waits for the user");
}

#[test]
fn drain_of_exclusive_replicas_respects_budget() {
    let (mut world, nodes) = World::with_nodes(3);
    let mut spec = replicated(3);
    spec.placement.max_unavailable = Some(Amount::Count(1));
    spec.stateful = Some(Stateful {
        start: StartOrder::Parallel,
        exclusive: true,
    });
    let id = world.apply_spec("web", spec);
    world.rounds(8);
    assert_eq!(world.endpoints(id).len(), 3);
    for node in &nodes[..2] {
        world.edit_node(*node, |node| node.availability = Availability::Drain);
    }
    assert_eq!(min_serving(&mut world, id, 60), 2, "one at a time");
    assert_eq!(world.endpoints(id).len(), 3);
    assert!(world.endpoints(id).iter().all(|replica| replica.node == Some(nodes[2])));
}

/// Creates an exclusive service whose three replicas serve on the first of two nodes. The second node is paused.
fn exclusive_on_one_node(budget: Option<Amount>) -> (World, Vec<NodeId>, ServiceId) {
    let (mut world, nodes) = World::with_nodes(2);
    world.edit_node(nodes[1], |node| node.availability = Availability::Pause);
    let mut spec = replicated(3);
    spec.placement.max_unavailable = budget;
    let constraint = "node.labels.retired!=true".parse().expect("a valid constraint");
    spec.placement.constraints.push(constraint);
    spec.stateful = Some(Stateful {
        start: StartOrder::Parallel,
        exclusive: true,
    });
    let id = world.apply_spec("web", spec);
    world.rounds(8);
    assert_eq!(world.endpoints(id).len(), 3);
    (world, nodes, id)
}

#[test]
fn exclusive_replicas_leave_a_node_one_at_a_time_unless_a_budget_allows_more() {
    let drain: fn(&mut Node) = |node| node.availability = Availability::Drain;
    let relabel: fn(&mut Node) = |node| drop(node.labels.insert("retired".into(), "true".into()));
    for (edit, budget, least) in [(drain, None, 2), (relabel, None, 2), (drain, Some(Amount::Count(2)), 1)] {
        let (mut world, nodes, id) = exclusive_on_one_node(budget);
        world.edit_node(nodes[1], |node| node.availability = Availability::Active);
        world.edit_node(nodes[0], edit);
        assert_eq!(min_serving(&mut world, id, 60), least, "{:#?}", world.describe());
        let places = Vec::from_iter(world.endpoints(id).iter().map(|replica| replica.node));
        assert_eq!(places, [Some(nodes[1]); 3]);
    }
}

#[test]
fn a_successor_that_cannot_start_delays_the_next_eviction_through_a_failover_but_not_for_ever() {
    let (mut world, nodes, id) = exclusive_on_one_node(None);
    world.edit_node(nodes[0], |node| node.availability = Availability::Drain);
    assert_eq!(min_serving(&mut world, id, 20), 2);
    world.fail_over();
    assert_eq!(min_serving(&mut world, id, 20), 2);
    let left = remaining(&world.state, nodes[0]);
    assert!(
        left[0].reason.ends_with("waiting until web.1 is ready on another node"),
        "{left:?}"
    );
    let failure = drain_failure(&world.state, nodes[0], world.now.after(DurationMs::secs(3600))).expect("a failure");
    assert!(failure.contains("it waits for web.1, which is not ready"), "{failure}");
    world.advance(TURN_WAIT_MAX);
    assert_eq!(min_serving(&mut world, id, 20), 1);
}

#[test]
fn a_budget_of_zero_holds_up_the_drain_of_an_exclusive_replica_but_not_its_update() {
    let (mut world, _) = World::with_nodes(2);
    let mut spec = replicated(1);
    spec.placement.max_unavailable = Some(Amount::Count(0));
    spec.stateful = Some(Stateful {
        start: StartOrder::Parallel,
        exclusive: true,
    });
    let id = world.apply_spec("web", spec);
    world.rounds(8);
    let node = world.endpoints(id)[0].node.expect("it is placed");
    world.edit_node(node, |node| node.availability = Availability::Drain);
    assert_eq!(min_serving(&mut world, id, 20), 1);
    let left = remaining(&world.state, node);
    assert!(left[0].reason.contains("disruption budget allows 0"), "{left:?}");
    update(&mut world, id);
    world.rounds(30);
    assert_eq!(
        Vec::from_iter(world.endpoints(id).iter().map(|endpoint| endpoint.revision)),
        [2]
    );
}

#[test]
fn host_port_conflict_is_resolved_within_budget() {
    for (allowed, moves) in [(0, false), (1, true)] {
        let (mut world, nodes) = World::with_nodes(2);
        let mut spec = replicated(2);
        spec.placement.max_unavailable = Some(Amount::Count(allowed));
        spec.ports.push(PortSpec {
            target: 80,
            published: Some(8080),
            published_last: None,
            protocol: Protocol::Tcp,
            mode: PortMode::Host,
            host_ip: None,
            interface: None,
            name: None,
        });
        let id = world.apply_spec("web", spec);
        world.rounds(8);
        update(&mut world, id);
        assert_eq!(
            min_serving(&mut world, id, 60),
            2 - usize::from(moves),
            "{allowed} of {nodes:?}"
        );
        let new = world
            .endpoints(id)
            .iter()
            .filter(|replica| replica.revision == 2)
            .count();
        assert_eq!(new, if moves { 2 } else { 0 }, "{:#?}", world.describe());
    }
}

#[test]
fn remaining_replicas_explain_what_they_wait_for() {
    let (mut world, nodes, _) = with_budget(1, 1, Amount::Count(1));
    let beta = world.join("beta", &crate::world::agents::NodeSize::default());
    world.edit_node(nodes[0], |node| node.availability = Availability::Drain);
    world.edit_node(beta, |node| node.availability = Availability::Pause);
    world.rounds(5);
    let left = remaining(&world.state, nodes[0]);
    assert_eq!(left.len(), 1, "{left:?}");
    assert!(
        left[0]
            .reason
            .starts_with("shop/web.1: its successor has no node: no suitable node"),
        "{left:?}"
    );
    assert!(!left[0].hint.is_empty());

    // Its successor is placed but does not become ready.
    world.edit_node(beta, |node| node.availability = Availability::Active);
    world.reconcile_all();
    let left = remaining(&world.state, nodes[0]);
    assert_eq!(left[0].reason, "shop/web.1: its successor on node beta is assigned");
    let successor = world.state.replicas_on(beta).next().expect("it is placed").clone();
    let observed = Observed {
        phase: Phase::Running,
        sequence: 1,
        restarts: 3,
        message: "exit code 1".into(),
        ..successor.observed
    };
    world.write(vec![Op::Observe {
        replica: successor.id,
        observed,
    }]);
    let left = remaining(&world.state, nodes[0]);
    assert_eq!(
        left[0].reason,
        "shop/web.1: its successor on node beta is running, not ready, restarted 3 times: exit code 1"
    );
}

/// Exclusive replicas cannot overlap their successors, and a relocation is optional.
#[test]
fn relocations_that_would_use_the_budget_are_cancelled() {
    let (mut world, _) = World::with_nodes(3);
    let mut spec = replicated(4);
    spec.placement.max_unavailable = Some(Amount::Count(1));
    spec.stateful = Some(Stateful {
        start: StartOrder::Parallel,
        exclusive: true,
    });
    let id = world.apply_spec("db", spec);
    world.rounds(6);
    let old: Vec<_> = world.endpoints(id).iter().map(|replica| replica.id).collect();
    world.write(
        old.iter()
            .map(|&replica| Op::relocate(replica, RelocationRequest::new(RelocationCause::Balance, "rebalancing")))
            .collect(),
    );
    assert_eq!(min_serving(&mut world, id, 60), 4);
    let serving = world.endpoints(id);
    assert!(
        serving
            .iter()
            .all(|replica| old.contains(&replica.id) && replica.relocation_reason().is_none()),
        "{:#?}",
        world.describe()
    );
}
