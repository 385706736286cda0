//! Node-local data: a slot's next replica is placed with its named volumes.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::event::EventKind;
use gantry_model::object::{Availability, NodeCondition, NodeStatus, Slot};
use gantry_model::spec::{
    Delivery, LabelAffinity, Mode, Mount, MountKind, ProjectMount, ServiceAffinity, ServiceAffinityRule, ServiceSpec,
    StartOrder, Stateful, UpdateOrder, VolumeDevice, VolumeRule,
};
use gantry_model::{DurationMs, Name, NodeId, Remedy, ServiceId, Timestamp};
use gantry_reconcile::{
    Target, check_volumes, deletion_blocker, demand_of_new_slot, explain, host_path_warnings, remaining, rollback_to,
};

use crate::world::World;
use crate::world::users::replicated;

pub fn with_data(replicas: u32, volumes: VolumeRule) -> ServiceSpec {
    let mut spec = replicated(replicas);
    spec.placement.volumes = volumes;
    spec.template.containers[0].spec.mounts.push(volume("data"));
    spec
}

fn volume(name: &str) -> Mount {
    Mount {
        target: format!("/{name}"),
        read_only: false,
        kind: MountKind::Volume {
            name: Name::new(name).ok(),
            node_name: None,
            no_copy: false,
            subpath: None,
            device: None,
        },
    }
}

fn mounting(replicas: u32, volumes: &[&str]) -> ServiceSpec {
    let mut spec = replicated(replicas);
    spec.template.containers[0]
        .spec
        .mounts
        .extend(volumes.iter().copied().map(volume));
    spec
}

/// Returns the nodes on which the services are serving.
fn nodes_of(world: &World, services: &[ServiceId]) -> BTreeSet<NodeId> {
    services.iter().flat_map(|id| homes(world, *id).into_values()).collect()
}

fn warnings(world: &World) -> Vec<String> {
    let warnings = world.state.events().filter(|event| event.kind == EventKind::Warning);
    warnings.map(|event| event.message).collect()
}

/// Returns the node that serves each slot.
fn homes(world: &World, id: ServiceId) -> BTreeMap<Slot, NodeId> {
    let endpoints = world.endpoints(id);
    endpoints
        .iter()
        .filter_map(|replica| Some((replica.slot, replica.node?)))
        .collect()
}

#[test]
fn scale_in_and_out_returns_to_the_data() {
    for rule in [VolumeRule::Prefer, VolumeRule::Stay] {
        let (mut world, _) = World::with_nodes(5);
        let id = world.apply_spec("db", with_data(4, rule));
        world.rounds(8);
        let before = homes(&world, id);
        assert_eq!(before.len(), 4);
        for count in [0, 1, 2, 4] {
            world.scale(id, count);
            world.rounds(8);
            let now = homes(&world, id);
            assert_eq!(now.len(), count as usize);
            assert!(
                now.iter().all(|(slot, node)| before.get(slot) == Some(node)),
                "{before:?} {now:?}"
            );
        }
        world.delete_service(id);
        world.rounds(8);
        assert_eq!(
            world.state.replicas_of(id).count(),
            0,
            "its records are deleted with it"
        );
    }
}

/// Volumes that no replica was placed on, such as those of `gantry volume create`, are known only to the nodes.
#[test]
fn recreated_service_is_placed_with_its_volumes() {
    let (mut world, nodes) = World::with_nodes(4);
    for (node, volume, used_at) in [
        (1, "shop_data", 5),
        (2, "shop_data", 9),
        (1, "shop_own.2", 9),
        (3, "shop_own.1", 7),
    ] {
        world.edit_node(nodes[node], |node| {
            node.facts.volumes.insert(volume.to_string(), Timestamp(used_at));
        });
    }
    for (name, expected) in [("shop_data", [2, 2]), ("shop_own.{{.Task.Slot}}", [3, 1])] {
        let mut spec = with_data(3, VolumeRule::Prefer);
        if let MountKind::Volume { node_name, .. } = &mut spec.template.containers[0].spec.mounts[0].kind {
            *node_name = Some(name.to_string());
        }
        let id = world.apply_spec("db", spec);
        world.rounds(8);
        let homes = homes(&world, id);
        assert_eq!(homes.len(), 3);
        for (slot, node) in [1, 2].into_iter().zip(expected) {
            assert_eq!(homes[&Slot::Index(slot)], nodes[node], "{name}: {homes:?}");
        }
        world.delete_service(id);
        world.rounds(8);
    }
}

#[test]
fn global_service_is_not_pinned_to_the_node_with_data() {
    let (mut world, nodes) = World::with_nodes(3);
    world.edit_node(nodes[1], |node| {
        node.facts.volumes.insert("shop_data".to_string(), Timestamp(5));
    });
    let mut spec = with_data(1, VolumeRule::Stay);
    spec.mode = Mode::Global;
    if let MountKind::Volume { node_name, .. } = &mut spec.template.containers[0].spec.mounts[0].kind {
        *node_name = Some("shop_data".to_string());
    }
    let id = world.apply_spec("db", spec);
    world.rounds(8);
    assert_eq!(homes(&world, id).len(), 3, "{:#?}", world.describe());
}

#[test]
fn slot_stays_with_its_data_through_repeated_failures() {
    let (mut world, nodes) = World::with_nodes(3);
    let id = world.apply_spec("db", with_data(1, VolumeRule::Stay));
    world.rounds(6);
    let home = homes(&world, id);
    world.rejecting.extend(&nodes);
    let mut spec = with_data(1, VolumeRule::Stay);
    spec.restart_generation = 1;
    world.apply_spec("db", spec);
    for _ in 0..15 {
        world.rounds(4);
        world.advance(DurationMs::secs(300));
    }
    assert!(homes(&world, id).is_empty());
    world.rejecting.clear();
    world.advance(DurationMs::secs(300));
    world.rounds(6);
    assert_eq!(homes(&world, id), home, "{:#?}", world.describe());
}

#[test]
fn removing_a_node_unpins_its_slots() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("db", with_data(1, VolumeRule::Stay));
    world.rounds(6);
    let home = homes(&world, id)[&Slot::Index(1)];
    world.scale(id, 0);
    world.rounds(6);
    world.edit_node(home, |node| node.status = NodeStatus::Down);
    world.scale(id, 1);
    world.rounds(6);
    assert!(homes(&world, id).is_empty(), "it waits for its data");
    world.remove_node(home);
    world.rounds(6);
    assert_eq!(homes(&world, id).len(), 1, "{:#?}", world.describe());
    assert!(matches!(&warnings(&world)[..], [only] if only.contains("shop_data") && only.contains("was removed")));
}

#[test]
fn ordered_slots_restart_in_order_after_scale_in() {
    let (mut world, _) = World::with_nodes(4);
    let mut spec = with_data(4, VolumeRule::Prefer);
    spec.stateful = Some(Stateful {
        start: StartOrder::Ordered,
        exclusive: false,
    });
    let id = world.apply_spec("db", spec);
    world.rounds(40);
    world.scale(id, 1);
    world.rounds(40);
    world.scale(id, 4);
    for _ in 0..40 {
        world.rounds(1);
        let active = world
            .state
            .replicas_of(id)
            .filter(|replica| replica.is_active())
            .count();
        assert!(active <= world.endpoints(id).len() + 1, "{:#?}", world.describe());
    }
    assert_eq!(world.endpoints(id).len(), 4);
}

#[test]
fn network_volume_does_not_pin() {
    let (mut world, _) = World::with_nodes(2);
    let mut spec = with_data(1, VolumeRule::Stay);
    let MountKind::Volume { device, .. } = &mut spec.template.containers[0].spec.mounts[0].kind else {
        panic!("a volume");
    };
    *device = Some(Box::new(VolumeDevice {
        kind: "nfs".to_string(),
        device: ":/data".to_string(),
        options: "addr=192.0.2.1".to_string(),
    }));
    let id = world.apply_spec("db", spec);
    world.rounds(6);
    let home = homes(&world, id)[&Slot::Index(1)];
    world.edit_node(home, |node| node.status = NodeStatus::Down);
    world.rounds(8);
    assert!(
        homes(&world, id).values().all(|node| *node != home),
        "{:#?}",
        world.describe()
    );
    assert_eq!(homes(&world, id).len(), 1, "{:#?}", world.describe());
}

#[test]
fn explanation_names_the_node_with_abandoned_data() {
    let (mut world, nodes) = World::with_nodes(2);
    let id = world.apply_spec("db", with_data(1, VolumeRule::Prefer));
    world.rounds(20);
    let first = world.endpoints(id)[0].node.expect("it is placed");
    let diagnose = |world: &World| explain(&world.state, Target::Service(id)).expect("it exists");
    assert_eq!(diagnose(&world).reasons, [""; 0]);
    world.edit_node(first, |node| node.availability = Availability::Drain);
    world.rounds(60);
    let second = world.endpoints(id)[0].node.expect("it is placed");
    assert!(second != first && nodes.contains(&second));
    let diagnosis = diagnose(&world);
    assert!(
        diagnosis
            .reasons
            .iter()
            .any(|reason| reason.contains("here the replica started with")),
        "{diagnosis:?}"
    );
    assert!(diagnosis.hint.text.contains("volumes: stay"), "{diagnosis:?}");
}

#[test]
fn volume_outlives_its_service_while_its_node_is_down() {
    let (mut world, _) = World::with_nodes(3);
    let id = world.apply_spec("db", mounting(1, &["data"]));
    world.rounds(6);
    let home = homes(&world, id)[&Slot::Index(1)];
    world.delete_service(id);
    world.rounds(6);
    world.edit_node(home, |node| node.status = NodeStatus::Down);
    let id = world.apply_spec("renamed", mounting(1, &["data"]));
    world.rounds(6);
    let diagnosis = explain(&world.state, Target::Service(id)).expect("it exists");
    assert!(
        diagnosis.summary.contains("pinned by volume shop_data"),
        "{diagnosis:?}"
    );
    assert!(diagnosis.hint.text.contains("--abandon-volumes"), "{diagnosis:?}");
    assert_eq!(world.state.volumes_pinned_to(home).count(), 1);
    world.edit_node(home, |node| node.status = NodeStatus::Ready);
    world.rounds(6);
    assert_eq!(nodes_of(&world, &[id]), [home].into());
    assert_eq!(warnings(&world), [""; 0]);
}

#[test]
fn pinned_replica_keeps_serving_on_drained_node_and_update_waits() {
    let (mut world, _) = World::with_nodes(2);
    let mut spec = mounting(1, &["data"]);
    let id = world.apply_spec("db", spec.clone());
    world.rounds(6);
    let first = world.endpoints(id)[0].id;
    let home = homes(&world, id)[&Slot::Index(1)];
    world.edit_node(home, |node| {
        node.availability = Availability::Drain;
        node.keeps_volumes = true;
    });
    spec.restart_generation = 1;
    world.apply_spec("db", spec);
    world.rounds(10);
    assert_eq!(world.endpoints(id)[0].id, first);
    assert!(matches!(&remaining(&world.state, home)[..], [only] if only.stays));
    world.edit_node(home, |node| node.availability = Availability::Active);
    world.rounds(10);
    assert!(matches!(world.endpoints(id)[..], [only] if only.revision == 2 && only.node == Some(home)));
}

#[test]
fn a_start_first_update_never_has_two_writers() {
    let (mut world, _) = World::with_nodes(2);
    let mut spec = mounting(1, &["data"]);
    spec.update.batches_mut().order = UpdateOrder::StartFirst;
    let id = world.apply_spec("db", spec.clone());
    world.rounds(6);
    spec.restart_generation = 1;
    world.apply_spec("db", spec);
    for _ in 0..12 {
        world.rounds(1);
        assert!(
            world
                .state
                .replicas_of(id)
                .filter(|replica| replica.holds_resources())
                .count()
                <= 1
        );
    }
    assert_eq!(world.endpoints(id)[0].revision, 2);
}

#[test]
fn services_sharing_volumes_get_a_node_that_satisfies_all() {
    let (mut world, nodes) = World::with_nodes(4);
    let mut last = mounting(1, &["two"]);
    last.placement
        .constraints
        .push("node.hostname==gamma".parse().expect("a constraint"));
    let specs = [
        ("a", mounting(3, &["one"])),
        ("b", mounting(1, &["one", "two"])),
        ("c", last),
    ];
    let ids = specs.map(|(name, spec)| world.apply_spec(name, spec));
    world.rounds(8);
    assert_eq!(ids.map(|id| homes(&world, id).len()), [3, 1, 1]);
    assert_eq!(nodes_of(&world, &ids), [nodes[2]].into());
}

#[test]
fn replicas_run_on_the_node_of_the_services_that_they_join() {
    use gantry_model::spec::{Dependency, DependencyCondition, Join, JoinKind, JoinSource};

    let (mut world, nodes) = World::with_nodes(4);
    let mut user = replicated(3);
    user.placement
        .constraints
        .push("node.hostname==gamma".parse().expect("a constraint"));
    for (source, kind) in [("a", JoinKind::Volumes), ("b", JoinKind::Ipc)] {
        let service = Name::new(source).expect("a valid name");
        let started = Dependency {
            condition: DependencyCondition::Started,
            restart: false,
            required: true,
        };
        user.depends_on.insert(service.clone(), started);
        let container = user.template.first().name.clone();
        let source = JoinSource::Service { service, container };
        user.template.first_mut().joins.push(Join { source, kind });
    }
    let specs = [("a", mounting(1, &["one"])), ("b", replicated(1)), ("user", user)];
    let ids = specs.map(|(name, spec)| world.apply_spec(name, spec));
    world.rounds(12);
    assert_eq!(ids.map(|id| homes(&world, id).len()), [1, 1, 3]);
    assert_eq!(nodes_of(&world, &ids), [nodes[2]].into());
}

#[test]
fn a_shared_cache_moves_with_all_its_users_unless_one_is_pinned() {
    for (rule, moves) in [(VolumeRule::Prefer, true), (VolumeRule::Stay, false)] {
        let (mut world, _) = World::with_nodes(4);
        let specs = [("a", with_data(2, VolumeRule::Prefer)), ("b", with_data(1, rule))];
        let ids = specs.map(|(name, spec)| world.apply_spec(name, spec));
        world.rounds(8);
        let before = nodes_of(&world, &ids);
        let home = *before.first().expect("it is served");
        world.edit_node(home, |node| node.availability = Availability::Drain);
        world.rounds(12);
        let after = nodes_of(&world, &ids);
        assert_eq!((before.len(), after.len(), after != before), (1, 1, moves));
        assert_eq!(warnings(&world).len(), usize::from(moves));
    }
}

#[test]
fn node_that_never_created_the_volume_pins_nothing() {
    let (mut world, nodes) = World::with_nodes(2);
    world.rejecting.insert(nodes[0]);
    let id = world.apply_spec("db", mounting(1, &["data"]));
    world.rounds(20);
    assert!(
        world
            .state
            .replicas_of(id)
            .any(|replica| replica.node == Some(nodes[0]))
    );
    assert_eq!(nodes_of(&world, &[id]), [nodes[1]].into());
    assert_eq!(warnings(&world), [""; 0]);
}

#[test]
fn pinned_exclusive_replica_is_awaited_after_unpinning() {
    let (mut world, _) = World::with_nodes(2);
    let mut spec = mounting(1, &["data"]);
    spec.stateful = Some(Stateful {
        start: StartOrder::Parallel,
        exclusive: true,
    });
    let id = world.apply_spec("db", spec.clone());
    world.rounds(6);
    let home = homes(&world, id)[&Slot::Index(1)];
    world.edit_node(home, |node| node.status = NodeStatus::Down);
    world.acks.lease_ended.insert(home, world.now);
    let pinned = spec.clone();
    spec.placement.volumes = VolumeRule::Prefer;
    assert!(pinned.replaces_replicas(&spec), "the running replica has no lease");
    world.apply_spec("db", spec);
    world.rounds(60);
    assert_eq!(world.state.replicas_of(id).count(), 1, "{:#?}", world.describe());
}

#[test]
fn placement_rules_that_contradict_volumes_are_reported() {
    let on = |node: &str, volume: &str| {
        let mut spec = mounting(1, &[volume]);
        let constraint = format!("node.hostname=={node}").parse().expect("a constraint");
        spec.placement.constraints.push(constraint);
        spec
    };
    let mut spread = mounting(2, &["new"]);
    spread.placement.max_replicas_per_node = 1;
    for (spec, expected) in [
        (on("beta", "one"), "pinned by volume shop_one on node alpha"),
        (on("beta", "unplaced"), "no node satisfies the constraints of all"),
        (mounting(1, &["one", "two"]), "pinned to two nodes"),
        (spread, "max_replicas_per_node is 1"),
    ] {
        let (mut world, _) = World::with_nodes(2);
        world.apply_spec("a", on("alpha", "one"));
        world.apply_spec("b", on("beta", "two"));
        world.rounds(6);
        world.apply_spec("c", on("alpha", "unplaced"));
        let id = world.apply_spec("d", spec);
        let service = world.state.service(id).expect("it exists");
        let error = check_volumes(&world.state, service).expect_err(expected);
        assert!(error.reason.contains(expected), "{error}");
    }
}

fn avoiding_db(replicas: u32) -> ServiceSpec {
    let mut spec = mounting(replicas, &["data"]);
    spec.placement.service_affinity.push(ServiceAffinity {
        service: Name::new("db").expect("a valid name"),
        within: None,
        rule: ServiceAffinityRule::AntiAffinity,
    });
    spec
}

#[test]
fn services_that_share_a_volume_are_accepted_or_rejected_together() {
    let leased = |replicas| {
        let mut spec = with_data(replicas, VolumeRule::Prefer);
        spec.stateful = Some(Stateful {
            start: StartOrder::Parallel,
            exclusive: true,
        });
        spec
    };
    for (db, web, is_accepted) in [
        (mounting(1, &["data"]), avoiding_db(1), false),
        (mounting(1, &["data"]), avoiding_db(0), true),
        (mounting(0, &["data"]), avoiding_db(1), true),
        (leased(0), mounting(1, &["data"]), true),
        (leased(1), mounting(0, &["data"]), false),
    ] {
        let (mut world, _) = World::with_nodes(2);
        for id in [world.apply_spec("db", db), world.apply_spec("web", web)] {
            let result = check_volumes(&world.state, world.state.service(id).expect("it exists"));
            assert_eq!(result.is_ok(), is_accepted, "{result:?}");
        }
    }
}

#[test]
fn rollback_does_not_introduce_a_volume_conflict() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("db", mounting(1, &["data"]));
    world.apply_spec("db", replicated(1));
    world.apply_spec("web", avoiding_db(1));
    let service = world.state.service(id).expect("it exists");
    let former = world.state.revision_of(id, 1).expect("it is retained");
    let error = rollback_to(&world.state, service, former, world.now).expect_err("a conflict");
    assert!(error.reason.contains("web has anti-affinity to db"), "{error}");
}

#[test]
fn a_service_is_not_rejected_for_the_unsatisfiable_constraint_of_another() {
    let (mut world, _) = World::with_nodes(2);
    let mut nowhere = mounting(1, &["data"]);
    let constraint = "node.labels.zone==none".parse().expect("a constraint");
    nowhere.placement.constraints.push(constraint);
    world.apply_spec("a", nowhere);
    let id = world.apply_spec("b", mounting(1, &["data"]));
    let service = world.state.service(id).expect("it exists");
    assert!(check_volumes(&world.state, service).is_ok());
}

#[test]
fn deleting_a_pinned_exclusive_service_waits_for_its_unreachable_node() {
    let (mut world, _) = World::with_nodes(2);
    let mut spec = mounting(1, &["data"]);
    spec.stateful = Some(Stateful {
        start: StartOrder::Parallel,
        exclusive: true,
    });
    let id = world.apply_spec("db", spec);
    world.rounds(6);
    let home = homes(&world, id)[&Slot::Index(1)];
    world.edit_node(home, |node| node.status = NodeStatus::Down);
    world.delete_service(id);
    world.rounds(20);
    assert_eq!(world.state.replicas_of(id).count(), 1, "{:#?}", world.describe());
    let service = world.state.service(id).expect("it exists");
    let (reason, hint) = deletion_blocker(&world.state, service).expect("its node is down");
    let name = &world.state.node(home).expect("it exists").name;
    assert!(reason.starts_with(&format!("waiting for node {name},")), "{reason}");
    assert_eq!(hint.remedies, [Remedy::abandon_node(name.as_str())]);
    let why = explain(&world.state, Target::Service(id)).expect("it exists");
    assert!(why.summary.ends_with(&reason) && why.hint == hint, "{why:?}");
    world.remove_node(home);
    world.rounds(6);
    assert!(world.state.service(id).is_none(), "{:#?}", world.describe());
}

#[test]
fn a_service_that_opts_out_does_not_unpin_the_others() {
    let (mut world, _) = World::with_nodes(3);
    let pinned = world.apply_spec("pinned", mounting(1, &["data"]));
    world.rounds(6);
    world.apply_spec("cache", mounting(1, &["data"]));
    world.rounds(6);
    let home = homes(&world, pinned)[&Slot::Index(1)];
    world.apply_spec("cache", with_data(3, VolumeRule::Ignore));
    world.rounds(20);
    assert_eq!(world.state.volume_node("shop_data"), Some(home));
}

#[test]
fn volume_record_size_is_limited() {
    let (mut world, _) = World::with_nodes(1);
    let names: Vec<String> = (0..10).map(|index| format!("{index:v>50}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    for (replicas, is_accepted) in [(1000, true), (100_000, false)] {
        let id = world.apply_spec("db", mounting(replicas, &names));
        let service = world.state.service(id).expect("it exists");
        assert_eq!(check_volumes(&world.state, service).is_ok(), is_accepted);
    }
}

/// The agent protects the volumes of the replicas that it has a record of from `volume prune`.
#[test]
fn global_replica_with_data_is_retained_until_its_node_is_removed() {
    let (mut world, nodes) = World::with_nodes(2);
    let mut spec = mounting(1, &["data"]);
    spec.mode = Mode::Global;
    let id = world.apply_spec("agent", spec);
    world.rounds(6);
    world.edit_node(nodes[0], |node| node.availability = Availability::Drain);
    world.rounds(10);
    assert_eq!(nodes_of(&world, &[id]), [nodes[1]].into());
    assert_eq!(world.state.replicas_on(nodes[0]).count(), 1);
    world.remove_node(nodes[0]);
    world.rounds(6);
    assert_eq!(world.state.replicas_of(id).count(), 1, "{:#?}", world.describe());
}

#[test]
fn an_update_under_disk_pressure_does_not_leave_a_pinned_slot_empty() {
    // An exclusive replica is stopped for its update; any other keeps serving.
    for (exclusive, revision) in [(false, 1), (true, 2)] {
        let (mut world, _) = World::with_nodes(2);
        let mut spec = mounting(1, &["data"]);
        spec.stateful = exclusive.then_some(Stateful {
            start: StartOrder::Parallel,
            exclusive,
        });
        let id = world.apply_spec("db", spec.clone());
        world.rounds(6);
        let home = homes(&world, id)[&Slot::Index(1)];
        world.edit_node(home, |node| {
            node.facts.conditions = [NodeCondition::DiskPressure].into()
        });
        spec.restart_generation = 1;
        world.apply_spec("db", spec);
        world.rounds(15);
        let serving: Vec<_> = world
            .endpoints(id)
            .iter()
            .map(|replica| (replica.revision, replica.node))
            .collect();
        assert_eq!(serving, [(revision, Some(home))], "{:#?}", world.describe());
    }
}

#[test]
fn replicas_that_wait_for_one_node_are_explained_once() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("db", mounting(2, &["data"]));
    world.rounds(6);
    let home = homes(&world, id)[&Slot::Index(1)];
    world.edit_node(home, |node| node.status = NodeStatus::Down);
    world.rounds(6);
    let mut reasons = explain(&world.state, Target::Service(id)).expect("it exists").reasons;
    reasons.retain(|reason| reason.contains("waiting for node"));
    assert!(
        matches!(&reasons[..], [only] if only.starts_with("db.1, db.2: ")),
        "{reasons:?}"
    );
}

#[test]
fn only_a_shared_volume_restricts_further_slots() {
    let (mut world, _) = World::with_nodes(2);
    let shared = world.apply_spec("shared", mounting(1, &["data"]));
    let mut spec = replicated(1);
    spec.placement.image_volumes = true;
    let private = world.apply_spec("private", spec);
    world.rounds(6);
    let demand = |id| demand_of_new_slot(&world.state, world.state.service(id).expect("it exists"));
    assert_eq!(demand(shared).nodes, Some(Vec::from_iter(nodes_of(&world, &[shared]))));
    assert_eq!((demand(private).nodes, demand(private).keys.len()), (None, 0));
}

#[test]
fn volume_of_a_deleted_service_pins_no_service() {
    let (mut world, nodes) = World::with_nodes(1);
    let id = world.apply_spec("db", mounting(1, &["data"]));
    world.rounds(6);
    assert!(world.state.has_pinned_service(nodes[0]));
    world.delete_service(id);
    world.rounds(6);
    assert_eq!(world.state.volumes_pinned_to(nodes[0]).count(), 1);
    assert!(!world.state.has_pinned_service(nodes[0]));
}

#[test]
fn volume_of_a_global_service_pins_no_service() {
    let (mut world, nodes) = World::with_nodes(2);
    let mut spec = mounting(1, &["data"]);
    spec.mode = Mode::Global;
    world.apply_spec("agent", spec);
    world.rounds(6);
    assert_eq!(world.state.volumes_pinned_to(nodes[0]).count(), 1);
    assert!(!world.state.has_pinned_service(nodes[0]));
}

#[test]
fn declared_volume_does_not_override_constraints() {
    let (mut world, nodes) = World::with_nodes(2);
    world.edit_node(nodes[0], |node| {
        node.labels.insert("tier".to_string(), "db".to_string());
    });
    world.edit_node(nodes[1], |node| {
        node.facts.volumes.insert("shop_data".to_string(), Timestamp(5));
    });
    let mut spec = mounting(1, &["data"]);
    let constraint = "node.labels.tier==db".parse().expect("a constraint");
    spec.placement.constraints.push(constraint);
    world.apply_spec("db", spec);
    world.rounds(6);
    assert_eq!(world.state.replicas_on(nodes[1]).count(), 0);
}

#[test]
fn a_written_host_path_whose_users_may_be_on_different_nodes_is_a_warning() {
    let binding = |source: &str, read_only: bool, node: Option<&str>| {
        let mut spec = replicated(1);
        spec.template.containers[0].spec.mounts.push(Mount {
            target: "/uploads".to_string(),
            read_only,
            kind: MountKind::bind(source.to_string(), true),
        });
        if let Some(node) = node {
            let constraint = format!("node.hostname=={node}").parse().expect("a constraint");
            spec.placement.constraints.push(constraint);
        }
        spec
    };
    // The first service's path and whether it only reads, the path that the second one reads, their node, warnings.
    for (first, read_only, second, node, expected) in [
        ("/srv/uploads", false, "/srv/uploads", None, 2),
        ("/srv/uploads", false, "/srv/uploads/public", None, 1),
        ("/srv/uploads", false, "/srv/uploads", Some("alpha"), 0),
        ("/srv/uploads", true, "/srv/uploads", None, 0),
        ("/srv/uploads", false, "/srv/site", None, 0),
        ("/run/app.sock", false, "/run/app.sock", None, 0),
    ] {
        let (mut world, _) = World::with_nodes(2);
        let id = world.apply_spec("app", binding(first, read_only, node));
        world.apply_spec("web", binding(second, true, node));
        let namespace = &world.state.service(id).expect("it exists").namespace;
        let found = host_path_warnings(&world.state, namespace);
        assert_eq!(found.len(), expected, "{first} {second}: {found:?}");
    }
    for (rule, expected) in [(ServiceAffinityRule::Affinity, 0), (ServiceAffinityRule::Weight(1), 2)] {
        let (mut world, _) = World::with_nodes(2);
        let mut spec = binding("/srv/uploads", false, None);
        spec.template.labels.insert("tier".to_string(), "files".to_string());
        let id = world.apply_spec("app", spec.clone());
        spec.placement.label_affinity.push(LabelAffinity {
            selector: "tier=files".to_string(),
            namespaces: Vec::new(),
            namespace_selector: None,
            within: None,
            rule,
        });
        world.apply_spec("web", spec);
        let namespace = &world.state.service(id).expect("it exists").namespace;
        assert_eq!(host_path_warnings(&world.state, namespace).len(), expected);
    }
}

#[test]
fn an_exclusive_service_that_may_move_cannot_share_a_volume_with_a_pinned_one() {
    for (own, other, is_accepted) in [
        (VolumeRule::Prefer, VolumeRule::Stay, false),
        (VolumeRule::Prefer, VolumeRule::Prefer, true),
        (VolumeRule::Stay, VolumeRule::Prefer, true),
        (VolumeRule::Stay, VolumeRule::Stay, true),
    ] {
        let (mut world, _) = World::with_nodes(2);
        let mut spec = with_data(1, own);
        spec.stateful = Some(Stateful {
            start: StartOrder::Parallel,
            exclusive: true,
        });
        let ids = [
            world.apply_spec("db", spec),
            world.apply_spec("backup", with_data(1, other)),
        ];
        for id in ids {
            let result = check_volumes(&world.state, world.state.service(id).expect("it exists"));
            assert_eq!(result.is_ok(), is_accepted, "{own:?} {other:?}: {result:?}");
        }
    }
}

#[test]
fn project_directory_on_a_removed_node_is_explained_without_its_constraint() {
    for mode in [Mode::Replicated { replicas: 1 }, Mode::Global] {
        let (mut world, nodes) = World::with_nodes(2);
        let node = nodes[0];
        let path = "/srv/shop/data".to_string();
        let mut spec = replicated(1);
        spec.mode = mode;
        spec.placement
            .constraints
            .push(format!("node.id=={node}").parse().expect("a constraint"));
        spec.template.containers[0].spec.project_mounts.push(ProjectMount {
            source: "./data".to_string(),
            delivery: Delivery::Bind { node, path },
        });
        let id = world.apply_spec("db", spec);
        world.rounds(6);
        world.remove_node(node);
        world.rounds(20);
        let why = explain(&world.state, Target::Service(id)).expect("it exists");
        let reason = format!("./data was on node {node}, which was removed");
        let lines = why.reasons.iter().chain([&why.summary]);
        assert_eq!(lines.filter(|line| line.contains(&reason)).count(), 1, "{why:?}");
        assert!(why.hint.text.contains("`gantry delete`"), "{why:?}");
    }
}
