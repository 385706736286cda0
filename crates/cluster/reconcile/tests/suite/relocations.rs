//! Relocations: the successor serves first, and a failed relocation is cancelled.

use gantry_model::event::EventKind;
use gantry_model::object::{RelocationCause, RelocationRequest, Replica};
use gantry_model::phase::{Desired, Phase};
use gantry_model::{ByteSize, DurationMs, NodeId, ServiceId, Timestamp};
use gantry_reconcile::{Target, explain};
use gantry_state::Op;

use crate::world::World;
use crate::world::agents::NodeSize;
use crate::world::users::replicated;

fn relocate(world: &mut World, replica: &Replica) {
    world.write(vec![Op::relocate(
        replica.id,
        RelocationRequest::new(RelocationCause::Balance, "gamma is better"),
    )]);
}

/// Creates a service with one replica and requests its relocation.
fn moving(world: &mut World, memory: ByteSize) -> (ServiceId, Replica, NodeId) {
    let mut spec = replicated(1);
    spec.template.containers[0].resources.memory_reservation = memory;
    let id = world.apply_spec("web", spec);
    world.rounds(6);
    let old = world.endpoints(id)[0].clone();
    relocate(world, &old);
    let home = old.node.expect("it is placed");
    (id, old, home)
}

fn why(world: &World, replica: &Replica) -> String {
    let answer = explain(&world.state, Target::Replica(replica.id)).expect("it is known");
    answer.reasons.join("; ")
}

fn warnings(world: &World) -> Vec<String> {
    let warnings = world.state.events().filter(|event| event.kind == EventKind::Warning);
    warnings
        .map(|event| format!("{} {}", event.object, event.message))
        .collect()
}

#[test]
fn a_cancellation_has_an_event_and_explain_shows_the_time_of_the_next_attempt() {
    let (mut world, _) = World::with_nodes(2);
    // 2027-01-15 08:00:00 UTC.
    let start = Timestamp(1_800_000_000_000);
    let id = world.apply_spec("web", replicated(1));
    world.rounds(6);
    let old = world.endpoints(id)[0].clone();
    world.now = start;
    relocate(&mut world, &old);
    world.reconcile_all();
    let successor = world
        .state
        .replicas_of(id)
        .find(|replica| replica.id != old.id)
        .expect("a successor");
    let target = world.state.node_name(successor.node.expect("it is placed"));
    let mut observed = successor.observed.clone();
    observed.phase = Phase::Failed;
    observed.sequence += 1;
    observed.message = "exit code 1".into();
    let replica = successor.id;
    world.write(vec![Op::Observe { replica, observed }]);
    world.rounds(6);

    let event = format!(
        "replica shop/web.1 keeps running, and may move again at 2027-01-15 08:30:00 UTC: its relocation was cancelled, \
         because its successor failed on node {target}: exit code 1"
    );
    assert_eq!(warnings(&world), [event]);
    let line = "web.1 may move again at 2027-01-15 08:30:00 UTC, or with `gantry cluster consolidate`: \
                its relocation was cancelled (gamma is better)";
    let reasons = |world: &World| explain(&world.state, Target::Service(id)).expect("it is known").reasons;
    assert_eq!(reasons(&world), [line]);
    world.now = start.after(DurationMs::secs(30 * 60 - 1));
    world.reconcile_all();
    assert_eq!(reasons(&world), [line]);
    world.advance(DurationMs::secs(1));
    world.reconcile_all();
    assert!(reasons(&world).is_empty());
}

#[test]
fn a_replica_serves_until_its_successor_on_another_node_does() {
    let (mut world, _) = World::with_nodes(2);
    let (id, old, home) = moving(&mut world, ByteSize::ZERO);
    assert!(why(&world, &old).contains("is being relocated to a better node: gamma is better"));
    for _ in 0..12 {
        world.rounds(1);
        assert!(!world.endpoints(id).is_empty(), "{:#?}", world.describe());
    }
    let [new] = world.endpoints(id)[..] else {
        panic!("{:#?}", world.describe())
    };
    assert_ne!(new.node, Some(home));
    let text = why(&world, new);
    assert!(
        text.contains("its slot was relocated from node") && text.contains("gamma is better"),
        "{text}"
    );
    assert!(world.plan(id).is_empty(), "it is settled");
}

#[test]
fn unschedulable_relocation_is_cancelled_for_a_backoff() {
    let (mut world, nodes) = World::with_nodes(2);
    let (id, old, home) = moving(&mut world, ByteSize::mib(3000));
    // The target node loses its capacity after the relocation was requested.
    let other = nodes.into_iter().find(|node| *node != home).expect("there are two");
    world.edit_node(other, |node| node.facts.memory = ByteSize::mib(100));
    world.rounds(4);
    let alive: Vec<_> = world
        .state
        .replicas_of(id)
        .filter(|replica| replica.is_active())
        .collect();
    assert_eq!(alive.iter().map(|replica| replica.id).collect::<Vec<_>>(), [old.id]);
    assert!(
        why(&world, &old).contains("relocation was cancelled"),
        "{}",
        why(&world, &old)
    );
    let warnings = warnings(&world);
    assert!(
        matches!(&warnings[..], [only] if only.contains("its successor has no node: no suitable node")),
        "{warnings:?}"
    );
    assert!(world.plan(id).is_empty());
    world.advance(DurationMs::secs(15 * 60));
    world.reconcile_all();
    assert_eq!(world.state.replica(old.id).expect("it runs").extra.relocation, None);
}

#[test]
fn failed_successor_stops_neither_its_predecessor_nor_a_later_move() {
    for phase in [Phase::Rejected, Phase::Failed] {
        let (mut world, _) = World::with_nodes(3);
        let (id, old, home) = moving(&mut world, ByteSize::ZERO);
        world.reconcile_all();
        let successor = world
            .state
            .replicas_of(id)
            .find(|replica| replica.id != old.id)
            .expect("a successor");
        let mut observed = successor.observed.clone();
        let successor = successor.id;
        observed.phase = phase;
        observed.sequence += 1;
        world.write(vec![Op::Observe {
            replica: successor,
            observed,
        }]);
        world.rounds(6);
        let wanted = world.state.replicas_of(id).filter(|replica| replica.is_active());
        assert_eq!(wanted.map(|replica| replica.id).collect::<Vec<_>>(), [old.id]);
        relocate(&mut world, &old);
        world.rounds(12);
        assert_ne!(world.endpoints(id)[0].node, Some(home), "{phase:?}");
    }
}

#[test]
fn drain_overrides_a_failed_relocation() {
    let (mut world, nodes) = World::with_nodes(1);
    let (id, old, home) = moving(&mut world, ByteSize::mib(3000));
    world.edit_node(home, |node| {
        node.availability = gantry_model::object::Availability::Drain
    });
    world.rounds(4);
    assert_eq!(world.endpoints(id).len(), 1, "no other node is feasible yet");
    assert_eq!(nodes.len(), 1);
    let other = world.join("beta", &NodeSize::default());
    world.rounds(12);
    assert_eq!(world.endpoints(id)[0].node, Some(other));
    let gone = world
        .state
        .replica(old.id)
        .is_none_or(|replica| replica.desired > Desired::Run);
    assert!(gone, "{:#?}", world.describe());
}

#[test]
fn rollout_replaces_relocating_replica() {
    let (mut world, _) = World::with_nodes(2);
    let (id, old, _) = moving(&mut world, ByteSize::ZERO);
    let mut spec = replicated(1);
    spec.restart_generation = 1;
    world.apply_spec("web", spec);
    world.rounds(12);
    let old = world.state.replica(old.id).expect("it is retained");
    assert_eq!(old.desired_reason.to_string(), "replaced by revision 2");
    assert_eq!(world.endpoints(id).len(), 1);
}
