//! Which services have an outage, and which data is unprotected.

use gantry_model::object::{NodeStatus, Suspension};
use gantry_model::spec::{Mode, ServiceSpec, VolumePolicy, VolumeRule};
use gantry_model::{DurationMs, ServiceId};
use gantry_reconcile::{Outage, assess, is_unavailable, is_unprotected, outage};
use gantry_state::{Object, Op};
use serde_json::{Value, from_value, json};

use crate::data::with_data;
use crate::members::members;
use crate::world::World;
use crate::world::users::{plain, replicated};

/// Stores the service's status, as the controller does, and returns its outage.
pub fn outage_of(world: &mut World, id: ServiceId) -> Option<Outage> {
    let status = assess(&world.state, world.state.service(id).expect("it exists"), world.now).status;
    world.write(vec![Op::put(Object::Status(status))]);
    outage(&world.state, world.state.service(id).expect("it exists"), world.now)
}

fn with_policy(mut policy: Value) -> ServiceSpec {
    policy["volume"] = "data".into();
    let policy: VolumePolicy = from_value(policy).expect("a policy");
    let mut spec = with_data(1, VolumeRule::Stay);
    spec.volume_policies.push(policy);
    spec
}

fn with_roles(replicas: u32) -> ServiceSpec {
    let mut spec = with_data(replicas, VolumeRule::Stay);
    let database = members(replicas);
    spec.stateful = database.stateful;
    spec.template.replication = database.template.replication;
    spec
}

#[test]
fn ready_members_that_elect_no_primary_have_an_outage() {
    let (mut world, _) = World::with_nodes(3);
    let id = world.apply_spec("db", members(3));
    world.rounds(10);
    assert_eq!(world.endpoints(id).len(), 3);
    assert_eq!(outage_of(&mut world, id), None);
    world.advance(DurationMs::secs(60));
    let found = outage_of(&mut world, id).expect("an outage");
    assert_eq!(found.reason, "no primary: no member claims that role");
}

#[test]
fn the_loss_of_a_node_is_an_outage_until_the_service_serves() {
    let (mut world, nodes) = World::with_nodes(1);
    let id = world.apply_spec("db", with_data(1, VolumeRule::Stay));
    world.rounds(6);
    assert_eq!(outage_of(&mut world, id), None);

    world.edit_node(nodes[0], |node| node.status = NodeStatus::Down);
    world.rounds(2);
    let found = outage_of(&mut world, id).expect("an outage");
    let cause = "db.1: waiting for node alpha, which is down: pinned by volume shop_data";
    assert_eq!(found.reason, format!("{cause}; there is no copy of volume shop_data"));
    assert!(found.hint.text.starts_with("start node alpha again"), "{found:?}");

    world.edit_node(nodes[0], |node| node.status = NodeStatus::Ready);
    world.rounds(6);
    let service = world.state.service(id).expect("it exists");
    assert!(is_unavailable(&world.state, service), "the stored status is behind");
    assert_eq!(outage(&world.state, service, world.now), None);
    assert_eq!(outage_of(&mut world, id), None);
}

#[test]
fn the_gaps_of_a_first_start_and_an_update_are_no_outage() {
    let (mut world, _) = World::with_nodes(1);
    for restart_generation in [0, 1] {
        let mut spec = with_data(1, VolumeRule::Stay);
        spec.restart_generation = restart_generation;
        let id = world.apply_spec("db", spec);
        let mut gaps = 0;
        for _ in 0..15 {
            world.rounds(1);
            world.advance(DurationMs::secs(20));
            assert_eq!(outage_of(&mut world, id), None, "{:#?}", world.describe());
            let service = world.state.service(id).expect("it exists");
            gaps += u32::from(is_unavailable(&world.state, service));
        }
        assert!(gaps > 1, "the service has never stopped serving");
    }
}

#[test]
fn a_start_that_takes_too_long_is_an_outage() {
    for nodes in [0, 1] {
        let (mut world, _) = World::with_nodes(nodes);
        let id = world.apply_spec("web", replicated(1));
        world.rounds(1);
        assert_eq!(outage_of(&mut world, id), None);
        world.advance(DurationMs::secs(301));
        assert!(outage_of(&mut world, id).is_some(), "{:#?}", world.describe());
    }
}

#[test]
fn a_service_that_should_not_serve_has_no_outage() {
    let job = plain(Mode::ReplicatedJob {
        completions: 1,
        parallelism: 1,
    });
    for (spec, suspension, is_outage) in [
        (replicated(1), None, true),
        (replicated(0), None, false),
        (job, None, false),
        (replicated(1), Some(Suspension::Stopped), false),
        (replicated(1), Some(Suspension::Asleep), false),
    ] {
        let (mut world, _) = World::with_nodes(0);
        let id = world.apply_spec("web", spec);
        world.rounds(1);
        world.edit_service(id, |service| service.suspension = suspension);
        world.advance(DurationMs::secs(3600));
        assert_eq!(outage_of(&mut world, id).is_some(), is_outage, "{suspension:?}");
    }
}

#[test]
fn data_is_unprotected_unless_it_has_copies_or_needs_none() {
    let backup = |schedule: Option<&str>| json!({ "backup": { "to": "/b", "secret": "key", "schedule": schedule } });
    let cases = [
        (with_data(1, VolumeRule::Stay), true),
        (with_data(1, VolumeRule::Prefer), false),
        (with_data(1, VolumeRule::Ignore), false),
        (with_policy(json!({ "needs_no_copy": true })), false),
        (with_policy(json!({ "standby": { "every": 30_000 } })), false),
        (with_policy(backup(Some("0 3 * * *"))), false),
        (with_policy(backup(None)), true),
        (with_roles(1), true),
        (with_roles(2), false),
    ];
    for (index, (spec, expected)) in cases.into_iter().enumerate() {
        let (mut world, _) = World::with_nodes(1);
        let id = world.apply_spec("db", spec);
        world.rounds(6);
        let record = world.state.volumes("").next().expect("a record").clone();
        assert_eq!(is_unprotected(&world.state, &record), expected, "case {index}");

        world.apply_spec("db", replicated(1));
        assert!(!is_unprotected(&world.state, &record), "{id} no longer mounts it");
    }
}
