//! Decisions about replicas that differ from their templates.

use gantry_model::object::{Replica, TemplateChanges};
use gantry_model::spec::{Resize, Resources, ServiceSpec, VolumeRule};
use gantry_model::{MilliCpu, ServiceId};
use gantry_reconcile::demand_of_new_slot;
use gantry_reconcile::volume_moves::MoveGroup;
use gantry_state::Op;

use crate::data::with_data;
use crate::world::World;
use crate::world::users::replicated;

fn reserving(cores: u64, mut spec: ServiceSpec) -> ServiceSpec {
    spec.template.containers[0].resources.cpu_reservation = MilliCpu::cores(cores);
    spec
}

fn resized(cores: u64) -> TemplateChanges {
    let size = Resize {
        container: replicated(1).template.first().name.clone(),
        resources: Resources {
            cpu_reservation: MilliCpu::cores(cores),
            ..Resources::default()
        },
        restarts_for_cpu: false,
        restarts_for_memory: false,
    };
    TemplateChanges {
        granted: vec![size],
        ..TemplateChanges::default()
    }
}

/// Changes the newest replica of a service, and returns its earlier state.
fn change(world: &mut World, service: ServiceId, changes: TemplateChanges) -> Replica {
    let newest = world.state.replicas_of(service).max_by_key(|replica| replica.revision);
    let replica = newest.expect("a replica").clone();
    let mut metadata = Box::new(replica.metadata().clone());
    metadata.changes = changes.into();
    world.write(vec![Op::SetMetadata {
        replica: replica.id,
        metadata,
    }]);
    replica
}

#[test]
fn a_volume_does_not_move_to_a_node_that_a_resized_replica_fills() {
    let (mut world, _) = World::with_nodes(2);
    world.apply_spec("db", reserving(3, with_data(1, VolumeRule::Stay)));
    world.rounds(10);
    let web = world.apply_spec("web", reserving(2, replicated(1)));
    world.rounds(10);
    for (cores, fits) in [(1, true), (4, false)] {
        change(&mut world, web, resized(cores));
        let record = world.state.volumes("").next().expect("a volume");
        let group = MoveGroup::of(&world.state, record).expect("it can move");
        assert_eq!(group.choose_target(&world.state).is_ok(), fits);
    }
}

#[test]
fn a_replica_that_stays_by_its_own_rules_keeps_a_shared_volume_on_its_node() {
    let (mut world, _) = World::with_nodes(2);
    let mut spec = with_data(1, VolumeRule::Prefer);
    spec.placement
        .constraints
        .push("node.labels.zone==a".parse().expect("a constraint"));
    let db = world.apply_spec("db", spec);
    world.rounds(10);
    let anywhere = TemplateChanges {
        placement: Some(Box::default()),
        ..TemplateChanges::default()
    };
    let node = change(&mut world, db, anywhere).node.expect("it is placed");
    world.edit_node(node, |node| node.labels.clear());
    let service = world.state.service(db).expect("it exists");
    assert_eq!(demand_of_new_slot(&world.state, service).nodes, Some(vec![node]));
}

#[test]
fn an_old_replica_makes_room_for_a_successor_that_was_resized_to_fit() {
    let (mut world, _) = World::with_nodes(1);
    let mut spec = replicated(1);
    // A service that takes requests keeps its only replica until the successor can run.
    spec.expose = vec!["80".to_string()].into();
    let web = world.apply_spec("web", reserving(3, spec.clone()));
    world.rounds(10);
    world.apply_spec("web", reserving(9, spec));
    world.rounds(10);
    assert_eq!(world.endpoints(web)[0].revision, 1);
    change(&mut world, web, resized(3));
    world.rounds(20);
    assert_eq!(world.endpoints(web)[0].revision, 2);
}
