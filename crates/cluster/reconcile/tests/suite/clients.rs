//! Which replicas of a project's service a scale-in removes, and how long it waits for their clients.

use std::collections::BTreeSet;

use gantry_model::demand::Clients;
use gantry_model::object::{Availability, Replica, Slot};
use gantry_model::phase::Desired;
use gantry_model::spec::{ServiceSpec, StartOrder, Stateful};
use gantry_model::{DurationMs, ReplicaId, ServiceId};

use crate::world::World;
use crate::world::users::replicated;

const STREAM: Clients = Clients { long: 1, open: 1 };

/// Returns the replicas too, in the order of their slots.
fn start(nodes: usize, spec: ServiceSpec) -> (World, ServiceId, Vec<ReplicaId>) {
    let (mut world, _) = World::with_nodes(nodes);
    let id = world.apply_spec("web", spec);
    world.rounds(20);
    let replicas = serving(&world, id);
    (world, id, replicas)
}

fn serving(world: &World, id: ServiceId) -> Vec<ReplicaId> {
    let mut endpoints = world.endpoints(id);
    endpoints.sort_by_key(|replica| replica.slot);
    endpoints.iter().map(|replica| replica.id).collect()
}

fn is_draining(world: &World, replica: ReplicaId) -> bool {
    let replica = world.state.replica(replica);
    replica.is_some_and(|replica| replica.desired == Desired::Drain)
}

#[test]
fn idle_replicas_go_first_and_otherwise_the_highest_slots() {
    let (mut world, id, replicas) = start(4, replicated(4));
    world.scale(id, 3);
    world.rounds(6);
    assert_eq!(serving(&world, id), replicas[..3]);
    world.acks.clients = [(replicas[0], Clients { long: 0, open: 9 }), (replicas[2], STREAM)].into();
    world.scale(id, 2);
    world.rounds(6);
    assert_eq!(serving(&world, id), [replicas[0], replicas[2]]);
    world.scale(id, 1);
    world.rounds(6);
    assert_eq!(serving(&world, id), [replicas[2]]);
    assert_eq!(world.endpoints(id)[0].slot, Slot::Index(1));
}

#[test]
fn the_spread_over_nodes_outweighs_clients() {
    let (mut world, id, replicas) = start(2, replicated(4));
    let node_of = |world: &World, id: &ReplicaId| world.state.replica(*id).and_then(|replica| replica.node);
    let first = node_of(&world, &replicas[0]);
    let busy = replicas.iter().filter(|replica| node_of(&world, replica) == first);
    world.acks.clients = busy.map(|replica| (*replica, STREAM)).collect();
    world.scale(id, 2);
    world.rounds(6);
    let nodes = BTreeSet::from_iter(world.endpoints(id).iter().map(|replica| replica.node));
    assert_eq!(nodes.len(), 2);
}

#[test]
fn replicas_that_know_their_slots_keep_them() {
    let mut stateful = replicated(2);
    stateful.stateful = Some(Stateful {
        start: StartOrder::Parallel,
        exclusive: false,
    });
    let mut named = replicated(2);
    named.template.containers[0].spec.hostname = Some("web-{{.Task.Slot}}".to_string());
    for spec in [stateful, named] {
        let (mut world, id, replicas) = start(2, spec);
        world.acks.clients = [(replicas[1], STREAM)].into();
        world.scale(id, 1);
        world.rounds(6);
        assert_eq!(serving(&world, id), replicas[..1]);
    }
}

#[test]
fn the_choice_waits_for_the_counts_but_not_for_long() {
    let (mut world, id, replicas) = start(2, replicated(2));
    world.acks.is_counting = true;
    world.scale(id, 1);
    world.edit_service(id, {
        let now = world.now;
        move |service| service.updated_at = now
    });
    world.reconcile_all();
    assert!(world.state.replica(replicas[1]).is_some_and(Replica::is_active));
    world.advance(DurationMs::secs(2));
    world.reconcile_all();
    assert_eq!(serving(&world, id), replicas[..1]);
}

#[test]
fn long_connections_get_five_minutes_unless_something_waits_for_their_replica() {
    type End = fn(&mut World, ServiceId, ReplicaId);
    let ends: [(&str, End); 5] = [
        ("the stream ends", |world, _, _| world.acks.clients.clear()),
        ("time is up", |world, _, _| world.advance(DurationMs::secs(100))),
        ("a scale-out", |world, id, _| world.scale(id, 2)),
        ("a deletion", |world, id, _| world.delete_service(id)),
        ("a drain", |world, _, replica| {
            let node = world.state.replica(replica).and_then(|replica| replica.node);
            world.edit_node(node.expect("it is placed"), |node| {
                node.availability = Availability::Drain
            });
        }),
    ];
    for (name, end) in ends {
        let (mut world, id, replicas) = start(2, replicated(2));
        world.acks.clients = [(replicas[0], STREAM), (replicas[1], STREAM)].into();
        world.scale(id, 1);
        world.rounds(3);
        world.advance(DurationMs::secs(200));
        world.rounds(3);
        assert!(is_draining(&world, replicas[1]), "{name}");
        end(&mut world, id, replicas[1]);
        world.rounds(3);
        assert!(!is_draining(&world, replicas[1]), "{name}");
    }
}
