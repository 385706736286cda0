//! Which replicas get stable addresses, and how long those last.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::object::{ServiceNetwork, Slot, Suspension};
use gantry_model::spec::{NetworkAttachment, ServiceSpec, StartOrder, Stateful};
use gantry_model::version::ClusterVersion;
use gantry_model::{DurationMs, ServiceId};

use crate::trials::set_version;
use crate::world::World;
use crate::world::users::replicated;

const VIP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 7);

fn attached(replicas: u32, network: &str) -> ServiceSpec {
    let mut spec = replicated(replicas);
    let attachment = NetworkAttachment {
        network: network.to_string(),
        ..NetworkAttachment::default()
    };
    spec.networks.insert("default".parse().expect("a name"), attachment);
    spec.update.batches_mut().monitor = DurationMs::ZERO;
    spec
}

fn stateful(replicas: u32) -> ServiceSpec {
    ServiceSpec {
        stateful: Some(Stateful {
            start: StartOrder::Ordered,
            exclusive: true,
        }),
        ..attached(replicas, "shop_default")
    }
}

fn deploy(version: ClusterVersion, spec: ServiceSpec) -> (World, ServiceId) {
    let (mut world, _) = World::with_nodes(3);
    set_version(&mut world, version);
    let names: Vec<String> = spec
        .networks
        .values()
        .map(|attachment| attachment.network.clone())
        .collect();
    let id = world.apply_spec("db", spec);
    let network = ServiceNetwork {
        vip: Some(VIP),
        names: vec!["db".to_string()],
        ..ServiceNetwork::default()
    };
    world.edit_service(id, |service| {
        service.networks = names.iter().map(|name| (name.clone(), network.clone())).collect();
    });
    world.rounds(40);
    (world, id)
}

/// Returns the first stable address of each serving slot that has one.
fn addresses(world: &World, id: ServiceId) -> BTreeMap<Slot, Ipv4Addr> {
    let serving = world.endpoints(id);
    assert!(!serving.is_empty());
    let stable = serving.iter();
    stable
        .filter_map(|replica| Some((replica.slot, replica.extra.stable_addresses.first()?.address)))
        .collect()
}

#[test]
fn only_the_single_replica_of_a_compose_service_gets_the_virtual_ip() {
    let (world, id) = deploy(ClusterVersion::LATEST, attached(1, "shop_default"));
    assert_eq!(addresses(&world, id), [(Slot::Index(1), VIP)].into());
    for spec in [attached(2, "shop_default"), attached(1, POD_NETWORK)] {
        let (world, id) = deploy(ClusterVersion::LATEST, spec);
        assert_eq!(addresses(&world, id), BTreeMap::new());
    }
}

#[test]
fn a_slot_keeps_its_address_through_an_update_a_stop_and_a_scale_in() {
    let (mut world, id) = deploy(ClusterVersion::LATEST, stateful(3));
    let first = addresses(&world, id);
    assert_eq!(BTreeSet::from_iter(first.values().chain([&VIP])).len(), 4);

    let mut spec = stateful(3);
    spec.restart_generation += 1;
    world.apply_spec("db", spec);
    world.rounds(60);
    assert!(world.endpoints(id).iter().all(|replica| replica.revision == 2));
    assert_eq!(addresses(&world, id), first);

    for suspension in [Some(Suspension::Stopped), None] {
        world.edit_service(id, |service| service.suspension = suspension);
        world.rounds(40);
    }
    assert_eq!(addresses(&world, id), first);

    world.scale(id, 1);
    world.rounds(40);
    assert_eq!(world.state.claimants_of_vip(first[&Slot::Index(3)].into()).count(), 0);
    world.scale(id, 3);
    world.rounds(40);
    assert_eq!(addresses(&world, id), first);
}

#[test]
fn an_upgrade_replaces_no_replica_for_an_address() {
    let (mut world, id) = deploy(ClusterVersion(ClusterVersion::TRIALS.0 - 1), stateful(2));
    let slot_addresses = |world: &World| {
        world
            .state
            .service(id)
            .expect("it exists")
            .metadata
            .slot_addresses
            .len()
    };
    assert_eq!(slot_addresses(&world), 0);
    set_version(&mut world, ClusterVersion::LATEST);
    world.rounds(20);
    assert_eq!(slot_addresses(&world), 2);
    assert_eq!(addresses(&world, id), BTreeMap::new());
}
