//! Which nodes can take the data of a replica.

use gantry_model::Name;
use gantry_model::spec::{
    MountKind, PortMode, PortSpec, Protocol, ServiceAffinity, ServiceAffinityRule, ServiceSpec, VOLUME_SLOT, VolumeRule,
};
use gantry_reconcile::volume_moves::MoveGroup;

use crate::data::with_data;
use crate::world::World;

/// Returns three members with a volume each, which `keep_apart` places on different nodes.
fn members(keep_apart: fn(&mut ServiceSpec)) -> ServiceSpec {
    let mut spec = with_data(3, VolumeRule::Stay);
    if let MountKind::Volume { node_name, .. } = &mut spec.template.containers[0].spec.mounts[0].kind {
        *node_name = Some(format!("data.{VOLUME_SLOT}"));
    }
    keep_apart(&mut spec);
    spec
}

fn one_per_node(spec: &mut ServiceSpec) {
    spec.placement.max_replicas_per_node = 1;
}

fn anti_affinity(spec: &mut ServiceSpec) {
    spec.placement.service_affinity.push(ServiceAffinity {
        service: Name::new("db").expect("a valid name"),
        within: None,
        rule: ServiceAffinityRule::AntiAffinity,
    });
}

fn host_port(spec: &mut ServiceSpec) {
    spec.ports.push(PortSpec {
        target: 80,
        published: Some(8000),
        published_last: None,
        protocol: Protocol::Tcp,
        mode: PortMode::Host,
        host_ip: None,
        interface: None,
        name: None,
    });
}

#[test]
fn the_volume_of_a_member_moves_only_to_a_node_without_another_member() {
    for keep_apart in [one_per_node, anti_affinity, host_port] {
        for node_count in [3, 4] {
            let (mut world, nodes) = World::with_nodes(node_count);
            world.apply_spec("db", members(keep_apart));
            world.rounds(10);
            let state = &world.state;
            assert_eq!(state.volumes("").count(), 3);
            let spare = nodes.iter().find(|node| state.replicas_on(**node).next().is_none());
            let record = state.volumes("").next().expect("a volume");
            let group = MoveGroup::of(state, record).expect("it can move");
            assert_eq!(group.choose_target(state).ok().as_ref(), spare);
            for node in state.nodes() {
                assert_eq!(group.check_target(state, node).is_ok(), Some(&node.id) == spare);
            }
            // A standby copy beside another member is better than none.
            let standby = group.choose_standby(state, None).expect("a node");
            assert!(spare.is_none_or(|spare| *spare == standby));
        }
    }
}
