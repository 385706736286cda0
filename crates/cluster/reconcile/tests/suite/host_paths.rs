//! Services that share a host path are kept on one node, unless their own rules or their history say otherwise.

use std::collections::BTreeSet;

use gantry_model::object::{Availability, NodeStatus};
use gantry_model::spec::{Mode, Mount, MountKind, ServiceAffinity, ServiceAffinityRule, ServiceSpec, VolumeRule};
use gantry_model::{MilliCpu, Name, NodeId, ServiceId};
use gantry_reconcile::volume_moves::MoveGroup;
use gantry_reconcile::{Target, explain, host_path_warnings, remaining};
use gantry_scheduler::{NotRelocatable, check_service_relocatable};

use crate::data::with_data;
use crate::world::World;
use crate::world::users::replicated;

const MEDIA: &str = "/srv/media";
const PIN: &str = "host path /srv/media, shared by reader and writer";

/// Adds a bind mount, given as in a Compose file but without a target.
fn bind(mut spec: ServiceSpec, source: &str) -> ServiceSpec {
    let path = source.trim_end_matches(":ro");
    let mounts = &mut spec.template.containers[0].spec.mounts;
    mounts.push(Mount {
        target: format!("/mnt/{}", mounts.len()),
        read_only: path != source,
        kind: MountKind::bind(path.to_string(), true),
    });
    spec
}

fn writer() -> ServiceSpec {
    bind(replicated(1), MEDIA)
}

fn reader() -> ServiceSpec {
    bind(replicated(1), "/srv/media:ro")
}

fn constrained(mut spec: ServiceSpec, constraint: &str) -> ServiceSpec {
    let constraint = constraint.parse().expect("a constraint");
    spec.placement.constraints.push(constraint);
    spec
}

fn reserving(mut spec: ServiceSpec, cores: u64) -> ServiceSpec {
    spec.template.containers[0].resources.cpu_reservation = MilliCpu(cores * 1000);
    spec
}

/// Creates a service as admission does. [`World::apply_spec`] alone creates one as the previous release did.
fn create(world: &mut World, name: &str, spec: ServiceSpec) -> ServiceId {
    let follows = spec.data_paths().next().is_some();
    let id = world.apply_spec(name, spec);
    world.edit_service(id, |service| service.metadata.follows_host_paths = follows);
    id
}

/// Returns the nodes of the active replicas.
fn nodes_of(world: &World, services: &[ServiceId]) -> BTreeSet<NodeId> {
    let replicas = services.iter().flat_map(|id| world.state.replicas_of(*id));
    let active = replicas.filter(|replica| replica.is_active());
    active.filter_map(|replica| replica.node).collect()
}

fn serving(world: &World, services: &[ServiceId]) -> usize {
    services.iter().map(|id| world.endpoints(*id).len()).sum()
}

fn warnings(world: &World) -> Vec<String> {
    let namespace = Name::new("shop").expect("a valid name");
    let warnings = host_path_warnings(&world.state, &namespace).into_values();
    warnings.map(|warning| warning.reason).collect()
}

fn explanation(world: &World, id: ServiceId) -> String {
    let diagnosis = explain(&world.state, Target::Service(id)).expect("it exists");
    format!("{}; {}", diagnosis.summary, diagnosis.reasons.join("; "))
}

/// Returns three nodes, of which one runs a writer and then this reader.
fn running(reader: ServiceSpec) -> (World, [ServiceId; 2], NodeId) {
    let (mut world, _) = World::with_nodes(3);
    let ids = [
        create(&mut world, "writer", writer()),
        create(&mut world, "reader", reader),
    ];
    world.rounds(6);
    let nodes = Vec::from_iter(nodes_of(&world, &ids));
    assert_eq!((nodes.len(), serving(&world, &ids)), (1, 2), "{:#?}", world.describe());
    (world, ids, nodes[0])
}

#[test]
fn services_share_a_node_if_one_writes_what_the_other_sees() {
    for (first, second, is_shared) in [
        (MEDIA, MEDIA, true),
        (MEDIA, "/srv/media/:ro", true),
        ("/srv/media:ro", MEDIA, true),
        (MEDIA, "/srv/media/films:ro", true),
        ("/srv/media/films", "/srv:ro", true),
        ("/etc/letsencrypt", "/etc/letsencrypt:ro", true),
        ("/srv/media:ro", "/srv/media:ro", false),
        (MEDIA, "/srv/media-old", false),
        ("/srv/media/films", "/srv/media/music", false),
        ("/srv/db/{{.Task.Slot}}", "/srv/db:ro", false),
        (MEDIA, "/:ro", false),
        ("/var/log/app", "/var/log:ro", false),
        ("/var/run/docker.sock", "/var/run/docker.sock", false),
        ("/etc/localtime", "/etc/localtime", false),
        ("/dev/dri", "/dev", false),
        ("/lib/modules", "/lib/modules", false),
    ] {
        let (mut world, _) = World::with_nodes(3);
        let ids = [
            create(&mut world, "first", bind(replicated(1), first)),
            create(&mut world, "second", bind(replicated(3), second)),
        ];
        world.rounds(6);
        let found = (nodes_of(&world, &ids).len(), serving(&world, &ids));
        assert_eq!(found, (if is_shared { 1 } else { 3 }, 4), "{first} {second}");
    }
}

#[test]
fn one_batch_takes_a_node_with_room_for_all_that_paths_and_volumes_connect() {
    let (mut world, nodes) = World::with_nodes(3);
    for (name, node) in [("left", "alpha"), ("right", "gamma")] {
        let spec = constrained(reserving(replicated(1), 2), &format!("node.hostname=={node}"));
        world.apply_spec(name, spec);
    }
    world.rounds(4);
    let with_volume = || reserving(with_data(1, VolumeRule::Stay), 1);
    let ids = [
        create(&mut world, "backup", with_volume()),
        create(&mut world, "reader", reserving(reader(), 1)),
        create(&mut world, "writer", bind(with_volume(), MEDIA)),
    ];
    assert_eq!(warnings(&world), [""; 0]);
    let requests: Vec<_> = ids.iter().flat_map(|id| world.plan(*id).place).collect();
    let decisions = world.cache.place(&requests, world.now);
    let placed = decisions
        .into_iter()
        .map(|decision| decision.result.expect("it fits").node);
    assert_eq!(Vec::from_iter(placed), [nodes[1]; 3]);
}

#[test]
fn reader_that_starts_first_takes_a_node_that_suits_the_writer() {
    for name in ["alpha", "beta", "gamma"] {
        let (mut world, _) = World::with_nodes(3);
        let ids = [
            create(&mut world, "reader", reader()),
            create(
                &mut world,
                "writer",
                constrained(writer(), &format!("node.hostname=={name}")),
            ),
        ];
        world.rounds(6);
        assert_eq!((nodes_of(&world, &ids).len(), serving(&world, &ids)), (1, 2));
    }
}

#[test]
fn reader_stays_through_an_update_a_drain_and_an_outage() {
    let (mut world, [writer, id], home) = running(reader());
    let name = world.state.node_name(home);
    for service in [writer, id] {
        assert!(explanation(&world, service).contains(&format!("is kept on node {name} by {PIN}")));
    }
    let service = world.state.service(id).expect("it exists");
    assert_eq!(
        check_service_relocatable(&world.state, service),
        Err(NotRelocatable::LocalData)
    );

    let mut updated = reader();
    updated.template.containers[0].spec.image = "app:2".to_string();
    world.apply_spec("reader", updated);
    world.rounds(60);
    let replica = world.endpoints(id)[0].clone();
    assert_eq!((replica.revision, replica.node), (2, Some(home)));

    world.edit_node(home, |node| node.availability = Availability::Drain);
    world.rounds(6);
    assert_eq!(world.endpoints(id)[0].id, replica.id);
    assert!(remaining(&world.state, home).iter().all(|left| left.stays));
    assert!(explanation(&world, id).contains(&format!("which is drained: pinned by {PIN}")));

    world.edit_node(home, |node| {
        node.availability = Availability::Active;
        node.status = NodeStatus::Down;
    });
    world.rounds(6);
    assert!(nodes_of(&world, &[id]).iter().all(|node| *node == home));
    assert!(explanation(&world, id).contains(&format!("which is down: pinned by {PIN}")));

    world.remove_node(home);
    world.rounds(30);
    let ids = [writer, id];
    assert_eq!((nodes_of(&world, &ids).len(), serving(&world, &ids)), (1, 2));
}

#[test]
fn reader_waits_for_a_full_node_unless_it_only_prefers_the_files() {
    for (rule, expected) in [(VolumeRule::Stay, 0), (VolumeRule::Prefer, 1), (VolumeRule::Ignore, 1)] {
        let (mut world, _) = World::with_nodes(2);
        create(&mut world, "writer", reserving(writer(), 3));
        world.rounds(4);
        let mut spec = reserving(reader(), 2);
        spec.placement.volumes = rule;
        let id = create(&mut world, "reader", spec);
        world.rounds(6);
        assert_eq!(serving(&world, &[id]), expected, "{rule:?}");
        assert_eq!(explanation(&world, id).contains(PIN), expected == 0, "{rule:?}");
    }
}

#[test]
fn reader_that_prefers_the_files_leaves_a_drained_node() {
    let mut spec = reader();
    spec.placement.volumes = VolumeRule::Prefer;
    let (mut world, [_, id], home) = running(spec);
    world.edit_node(home, |node| node.availability = Availability::Drain);
    world.rounds(20);
    assert_eq!(serving(&world, &[id]), 1);
    assert!(!nodes_of(&world, &[id]).contains(&home));
}

#[test]
fn volume_of_a_reader_does_not_move_away_from_the_files() {
    let (mut world, [writer, _], _) = running(bind(with_data(1, VolumeRule::Stay), "/srv/media:ro"));
    let obstacle = |world: &World| {
        let record = world.state.volume("shop_data").expect("it was placed");
        MoveGroup::of(&world.state, record).err().map(|error| error.to_string())
    };
    let expected = "shop/writer uses host path /srv/media, which only its node has";
    assert_eq!(obstacle(&world).as_deref(), Some(expected));
    world.delete_service(writer);
    assert_eq!(obstacle(&world), None);
}

#[test]
fn reader_of_the_previous_release_still_fails_over() {
    let (mut world, ids @ [_, reader], home) = running(reader());
    for id in ids {
        world.edit_service(id, |service| service.metadata.follows_host_paths = false);
    }
    assert_eq!(warnings(&world).len(), 2);
    world.edit_node(home, |node| node.status = NodeStatus::Down);
    world.rounds(20);
    assert!(world.endpoints(reader).iter().any(|replica| replica.node != Some(home)));
}

#[test]
fn placed_writers_stay_apart_with_a_warning() {
    let (mut world, _) = World::with_nodes(2);
    let ids = [("first", "alpha"), ("second", "beta")].map(|(name, node)| {
        create(
            &mut world,
            name,
            constrained(writer(), &format!("node.hostname=={node}")),
        )
    });
    world.rounds(6);
    for name in ["first", "second"] {
        world.apply_spec(name, writer());
    }
    world.rounds(60);
    assert_eq!((nodes_of(&world, &ids).len(), serving(&world, &ids)), (2, 2));
    assert_eq!(warnings(&world).len(), 2);
}

#[test]
fn conflicting_rules_win_with_a_warning() {
    let elsewhere = constrained(reader(), "node.hostname==beta");
    let mut apart = reader();
    apart.placement.service_affinity.push(ServiceAffinity {
        service: Name::new("writer").expect("a valid name"),
        within: None,
        rule: ServiceAffinityRule::AntiAffinity,
    });
    let mut limited = bind(replicated(2), "/srv/media:ro");
    limited.placement.max_replicas_per_node = 1;
    let mut global = reader();
    global.mode = Mode::Global;
    for (spec, replicas, warned) in [(elsewhere, 1, 2), (apart, 1, 2), (limited, 2, 2), (global, 2, 0)] {
        let (mut world, _) = World::with_nodes(2);
        let writer = create(&mut world, "writer", constrained(writer(), "node.hostname==alpha"));
        let reader = create(&mut world, "reader", spec);
        assert_eq!(warnings(&world).len(), warned);
        world.rounds(6);
        let ids = [writer, reader];
        assert_eq!((nodes_of(&world, &ids).len(), serving(&world, &ids)), (2, 1 + replicas));
    }
}

#[test]
fn replicas_that_a_path_gathers_on_one_node_are_a_warning() {
    let (mut world, _) = World::with_nodes(2);
    create(&mut world, "reader", bind(replicated(2), "/srv/media:ro"));
    assert_eq!(warnings(&world), [""; 0]);
    create(&mut world, "writer", writer());
    assert_eq!(
        warnings(&world),
        [format!("all replicas run on one node because of {PIN}")]
    );
}
