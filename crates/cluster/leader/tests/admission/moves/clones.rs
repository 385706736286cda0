//! Clones: the source is read only while that is needed, and is never changed.

use gantry_leader::admission::volume_clones::{self, CloneRequest};
use gantry_model::object::{VolumeFault, VolumeRecord};
use gantry_model::version::ClusterVersion;
use gantry_model::volume_move::MovePhase;
use gantry_model::{ApiError, ErrorCode, MoveId};
use gantry_state::{Object, Op};

use super::failover::DATA;
use super::world::{NODES, World};

const SOURCE: &str = "live_data";

/// Returns a world with the volume `SOURCE`, and the node that has it, which is not that of `DATA`.
fn with_source() -> (World, usize) {
    let mut world = World::with_policy(1, &["data"], None);
    world.backup = world.machines[world.home()].volumes.clone();
    let node = (world.home() + 1) % NODES;
    add_volume(&mut world, SOURCE, node);
    (world, node)
}

fn add_volume(world: &mut World, name: &str, node: usize) {
    let record = VolumeRecord {
        key: name.to_string(),
        name: name.to_string(),
        node: world.machines[node].id,
        ..volume(world, DATA)
    };
    store(world, record);
}

fn volume(world: &World, key: &str) -> VolumeRecord {
    world.state().volume(key).expect("a record").clone()
}

fn store(world: &mut World, record: VolumeRecord) {
    world.write(vec![Op::put(Object::Volume(Box::new(record)))]);
}

fn start(world: &mut World, target: &str, source: &str) -> Result<(), ApiError> {
    let request = CloneRequest {
        key: target.to_string(),
        source: volume_clones::current_data(world.state(), &volume(world, source))?,
    };
    let id = MoveId(world.random(1 << 40) as u64);
    let decision = volume_clones::start(world.state(), world.now, id, &request, None)?;
    world.commit(&decision.transaction);
    Ok(())
}

#[test]
fn the_source_is_served_only_while_it_is_copied_whichever_leader_continues() {
    let (mut world, node) = with_source();
    let before = volume(&world, SOURCE);
    start(&mut world, DATA, SOURCE).expect("it starts");
    for _ in 0..200 {
        let is_served = !world.state().move_assignments(world.machines[node].id).is_empty();
        assert_eq!(is_served, world.phase() == Some(MovePhase::Copying));
        assert!(world.state().move_of(SOURCE).is_none() && world.machines[node].reports.is_empty());
        world.crash_leader();
        (0..2).for_each(|_| world.round());
        if world.is_settled() {
            break;
        }
    }
    assert!(world.is_settled());
    assert_eq!((world.phase(), world.replacements), (Some(MovePhase::Done), 1));
    assert_eq!(volume(&world, SOURCE), before);
}

#[test]
fn a_clone_whose_source_goes_down_replaces_nothing() {
    let (mut world, node) = with_source();
    start(&mut world, DATA, SOURCE).expect("it starts");
    let home = world.home();
    world.receive(home);
    world.act(home, false);
    world.report_facts(home);
    world.mark_down(node);
    (0..20).for_each(|_| world.lead());
    assert_eq!(world.phase(), Some(MovePhase::Aborted));
    let refused = start(&mut world, DATA, SOURCE).expect_err("the node is down");
    assert!(refused.reason.contains("is down"), "{refused}");
    world.run_until(World::is_settled);
    assert_eq!(world.replacements, 0);
}

#[test]
fn an_impossible_clone_is_refused() {
    let (mut world, _) = with_source();
    let assert_refused = |world: &mut World, source: &str, reason: &str| {
        let error = start(world, DATA, source).expect_err(reason);
        assert!(error.reason.contains(reason), "{error}");
    };
    assert_refused(&mut world, DATA, "its own source");

    let intact = volume(&world, SOURCE);
    let outdated = VolumeRecord {
        fault: Some(VolumeFault::Outdated),
        ..intact.clone()
    };
    store(&mut world, outdated);
    assert_refused(&mut world, SOURCE, "older or other data");
    store(&mut world, intact);

    start(&mut world, DATA, SOURCE).expect("it starts");
    assert_refused(&mut world, SOURCE, "it is part of the clone of volume shop/live_data");

    let mut cluster = world.state().cluster().expect("it has one").clone();
    cluster.config.version = ClusterVersion::OLDEST;
    world.write(vec![Op::put(cluster)]);
    assert_refused(&mut world, SOURCE, "requires cluster version 16");
}

#[test]
fn a_namespace_runs_a_limited_number_of_clones() {
    let (mut world, node) = with_source();
    let outcomes = ["a", "b", "c", "d", "e"].map(|name| {
        add_volume(&mut world, name, node);
        start(&mut world, name, SOURCE).map_err(|error| error.code)
    });
    assert_eq!(outcomes, [Ok(()), Ok(()), Ok(()), Ok(()), Err(ErrorCode::Exhausted)]);
}
