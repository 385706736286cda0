//! The first seeds, the injected bugs, and single cases of the plan and of the machines that stay.

use gantry_model::object::{Availability, ImageRecord, LABEL_MACHINE_POOL, Node};
use gantry_model::spec::{Gang, Mode, Strategy};
use gantry_model::{MilliCpu, NodeId};
use serde_json::json;

use super::*;

const POOL: &str = "name=general,cpu=4,max=10";

fn sizes(world: &World) -> Vec<usize> {
    let size = |pool: &str| {
        world
            .cloud
            .instances
            .keys()
            .filter(|name| name.starts_with(pool))
            .count()
    };
    world.pools.iter().map(|pool| size(pool.name.as_str())).collect()
}

/// Runs until everything has joined, and checks the machines that were ever created and the replicas that run.
#[track_caller]
fn check(world: &mut World, created: usize, running: u64) {
    world.run(200);
    assert_eq!(world.violation, None);
    let actual = (world.cloud.created, world.state.counts().replicas_running);
    assert_eq!(actual, (created, running), "{:?}", world.report);
}

fn explanations(world: &World) -> String {
    format!("{:?}", world.report)
}

/// Returns a world with one machine in use, and its node.
fn with_machine() -> (World, Node) {
    let mut world = World::new(1, &[POOL]);
    world.apply("web", service(1, 1));
    check(&mut world, 1, 1);
    let id = world.state.machines().next().expect("a machine").id;
    let node = world.state.node(id).expect("it has joined").clone();
    (world, node)
}

#[track_caller]
fn check_stays(world: &mut World, reason: &str) {
    world.apply("web", service(0, 1));
    world.run(200);
    assert_eq!(sizes(world), [1]);
    assert!(explanations(world).contains(reason), "{:?}", world.report);
}

#[test]
fn first_seeds_violate_no_invariant() {
    let failures = crate::run_all(0..40, |seed| run(seed, None, false), 1, 10);
    if let Some((seed, _)) = failures.first() {
        let _ = run(*seed, None, true);
    }
    assert_eq!(failures, [], "replay with gantry-sim --machines --seed N --trace");
}

#[test]
fn more_lost_machines_than_the_maximum_are_reported() {
    assert_eq!(run(996, None, false), None);
}

#[test]
fn a_destroyed_machine_that_a_late_creation_starts_again_has_a_remedy() {
    // It returns after the removal of its node, and before.
    for seed in [143, 807] {
        assert_eq!(run(seed, None, false), None, "seed {seed}");
    }
}

#[test]
fn a_restore_does_not_bring_back_a_machine_that_the_provider_is_deleting() {
    assert_eq!(run(2893, None, false), None);
}

#[test]
fn injected_bugs_are_detected() {
    for (bug, invariant) in [
        (Bug::NoInspection, "data"),
        (Bug::ForgetWrite, "fewest"),
        (Bug::NoSuspension, "data"),
    ] {
        let violates = |seed| run(seed, Some(bug), false).is_some_and(|failure| failure.invariant == invariant);
        assert!((0..300).any(violates), "{bug:?} was not found");
    }
}

#[test]
fn replicas_of_several_sizes_get_the_fewest_machines_despite_failovers() {
    let mut world = World::new(1, &[POOL]);
    world.apply("small", service(5, 1));
    world.apply("large", service(3, 3));
    for seconds in [7, 12] {
        world.run(seconds);
        world.elect();
    }
    check(&mut world, 4, 8);
}

#[test]
fn the_pool_that_takes_the_most_is_chosen_and_then_the_smallest() {
    let mut world = World::new(1, &["name=small,cpu=2,max=10", "name=large,cpu=8,max=10"]);
    world.apply("web", service(9, 1));
    check(&mut world, 2, 9);
    assert_eq!(sizes(&world), [1, 1]);
}

#[test]
fn global_services_and_taints_count_before_a_machine_exists() {
    let tainted = "name=tainted,cpu=16,max=10,label=gantry.taint.gpu=yes:no_schedule";
    let mut world = World::new(1, &[tainted, POOL]);
    let mut global = service(0, 1);
    global.mode = Mode::Global;
    world.apply("logs", global);
    check(&mut world, 0, 0);
    world.apply("whole", service(1, 4));
    check(&mut world, 0, 0);
    assert!(
        explanations(&world).contains("would not take it either"),
        "{:?}",
        world.report
    );
    world.apply("whole", service(0, 4));
    world.apply("web", service(4, 1));
    world.run(5);
    assert_eq!(world.state.machines().count(), 2, "each has room for three");
    check(&mut world, 2, 6);
}

#[test]
fn no_machine_is_added_if_moves_make_room() {
    let mut world = World::new(1, &[POOL]);
    world.fixed.extend([2, 3].map(|id| (NodeId(id), MilliCpu::cores(5))));
    let mut cluster = world.state.cluster().expect("a cluster").clone();
    cluster.config.placement = Strategy::Spread;
    world.write(vec![Op::put(cluster)]);
    for name in ["left", "right"] {
        world.apply(name, service(1, 2));
        world.run(30);
    }
    world.apply("large", service(1, 4));
    check(&mut world, 0, 3);
    assert!(world.state.events().any(|event| event.message.contains("makes room")));
    world.apply("large", service(2, 4));
    check(&mut world, 1, 4);
}

#[test]
fn a_gang_gets_machines_only_if_all_of_it_fits() {
    for (replicas, created, running) in [(4, 0, 0), (3, 3, 3)] {
        let mut world = World::new(1, &["name=general,cpu=4,max=3"]);
        let mut spec = service(replicas, 3);
        let gang: Gang = serde_json::from_value(json!({ "name": "train" })).expect("a gang");
        spec.placement.gang = Some(gang);
        world.apply("train", spec);
        check(&mut world, created, running);
    }
}

#[test]
fn a_gang_that_needs_two_machines_gets_them_after_a_failure_of_its_pool() {
    let mut world = World::new(1, &[POOL]);
    world.cloud.fault = Some(Fault::BadImage);
    let mut spec = service(2, 3);
    spec.placement.gang = Some(serde_json::from_value(json!({ "name": "train" })).expect("a gang"));
    world.apply("train", spec);
    world.run(20);
    world.cloud.fault = None;
    world.run(200);
    check(&mut world, 4, 2);
}

#[test]
fn machines_that_are_smaller_than_described_are_not_created_again_and_again() {
    let mut world = World::new(1, &[POOL]);
    world.actual_cpu = Some(MilliCpu::cores(2));
    world.apply("web", service(1, 3));
    world.run(600);
    check(&mut world, 1, 0);
    assert!(
        explanations(&world).contains("not its empty machine"),
        "{:?}",
        world.report
    );
}

#[test]
fn a_pool_backs_off_and_another_takes_over() {
    let mut world = World::new(1, &[POOL]);
    world.cloud.fault = Some(Fault::BadImage);
    world.apply("web", service(1, 1));
    world.run(1000);
    assert!((4..=8).contains(&world.cloud.created), "{}", world.cloud.created);
    assert!(
        explanations(&world).contains("has not joined within 40s"),
        "{:?}",
        world.report
    );
    let mut other = world.pools[0].clone();
    other.name = "other".parse().expect("a name");
    world.pools.push(other);
    world.cloud.fault = None;
    world.run(100);
    assert_eq!(sizes(&world), [0, 1]);
}

#[test]
fn consolidation_frees_a_machine() {
    let mut world = World::new(1, &[POOL]);
    world.apply("web", service(1, 1));
    check(&mut world, 1, 1);
    world.fixed.insert(NodeId(2), MilliCpu::cores(3));
    let mut pinned = service(1, 1);
    let constraint = format!("node.id=={}", NodeId(2)).parse().expect("a constraint");
    pinned.placement.constraints.push(constraint);
    world.apply("pinned", pinned);
    check(&mut world, 1, 2);
    assert_eq!(sizes(&world), [1]);
    let mut cluster = world.state.cluster().expect("a cluster").clone();
    cluster.config.consolidation.enabled = true;
    world.write(vec![Op::put(cluster)]);
    check(&mut world, 1, 2);
    assert_eq!(sizes(&world), [0]);
}

#[test]
fn consolidation_prefers_an_empty_node_that_runs_anyway_to_a_machine() {
    let (mut world, _) = with_machine();
    world.fixed.insert(NodeId(2), MilliCpu::cores(3));
    let mut cluster = world.state.cluster().expect("a cluster").clone();
    cluster.config.consolidation.enabled = true;
    world.write(vec![Op::put(cluster)]);
    check(&mut world, 1, 1);
    assert_eq!(sizes(&world), [0]);
    let revision = world.state.revision();
    world.run(600);
    assert_eq!(world.state.revision(), revision);
}

#[test]
fn a_server_stays() {
    let (mut world, node) = with_machine();
    world.servers.push(format!("{}:7600", node.name));
    check_stays(&mut world, "it runs a server");
}

#[test]
fn a_paused_node_stays() {
    let (mut world, mut node) = with_machine();
    node.set_availability(Availability::Pause);
    world.write(vec![Op::put(node)]);
    check_stays(&mut world, "an operator has cordoned");
}

#[test]
fn the_last_copy_of_an_image_stays_until_another_node_has_pinned_it() {
    let (mut world, node) = with_machine();
    let mut image: ImageRecord = world.state.images().next().expect("an image").clone();
    image.nodes.insert(node.id);
    image.pinned_on.insert(node.id);
    world.write(vec![Op::put(image.clone())]);
    check_stays(&mut world, "the last copy of the image");
    image.pinned_on.insert(NodeId(1));
    world.write(vec![Op::put(image)]);
    world.run(100);
    assert_eq!(sizes(&world), [0]);
}

#[test]
fn a_node_that_claims_to_be_a_machine_is_left_alone() {
    let (mut world, node) = with_machine();
    let mut impostor = world.state.node(NodeId(1)).expect("the fixed node").clone();
    impostor.facts.provider_id = Some(node.name.clone());
    impostor.facts.labels.clone_from(&node.labels);
    impostor
        .labels
        .insert(LABEL_MACHINE_POOL.to_string(), "general".to_string());
    world.write(vec![Op::put(impostor.clone())]);
    check(&mut world, 1, 1);
    assert_eq!((sizes(&world), world.state.node(NodeId(1))), (vec![1], Some(&impostor)));
}

#[test]
fn a_restore_neither_deletes_nor_repeats_the_machines_that_it_has_lost() {
    let mut world = World::new(1, &[POOL]);
    world.apply("web", service(1, 1));
    let backup = world.state.clone();
    check(&mut world, 1, 1);
    world.restore(&backup);
    world.run(30);
    assert!(explanations(&world).contains("let it join again"), "{:?}", world.report);
    let id = world.state.machines().next().expect("it is found").id;
    world.write(vec![Op::put(identity(id, None))]);
    check(&mut world, 1, 1);
    world.apply("web", service(0, 1));
    world.run(100);
    assert_eq!(sizes(&world), [0]);
}
