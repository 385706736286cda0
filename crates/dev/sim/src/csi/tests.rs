//! Single faults with their exact outcomes, the injected bugs, and a short campaign.

use gantry_model::csi::{CsiAttachment, CsiNodeDriver, CsiPhase};
use gantry_model::event::EventKind;
use gantry_model::fence::replacement_delay;
use gantry_model::object::{Availability, ClusterConfig, NodeCondition};
use gantry_model::{ByteSize, DurationMs, NodeId, ObjectRef};
use gantry_state::{Key, NewEvent, Op};

use super::world::{Bug, NODES, World};
use crate::models::csi_machine::Power;
use crate::models::csi_project::{DRIVER, Setup, claim};

const FENCED: Setup = Setup {
    is_leased: true,
    detach_fences: true,
    skips_attach: false,
};
const UNFENCED: Setup = Setup {
    detach_fences: false,
    ..FENCED
};
const UNLEASED: Setup = Setup {
    is_leased: false,
    ..FENCED
};
const UNATTACHED: Setup = Setup {
    skips_attach: true,
    ..FENCED
};

/// Returns a cluster, and the node that has the volume.
fn running(setup: Setup, bug: Option<Bug>) -> (World, NodeId) {
    let mut world = World::new(1, setup);
    world.bug = bug;
    let node = writer(&world);
    (world, node)
}

#[track_caller]
fn writer(world: &World) -> NodeId {
    assert_eq!(world.violation, None);
    assert_eq!(world.writers().len(), 1, "{}", world.explain());
    world.writers()[0]
}

fn violated(world: &World) -> Option<&'static str> {
    world.violation.as_ref().map(|violation| violation.invariant)
}

fn attachment(world: &World) -> &CsiAttachment {
    world.state.csi_attachments().next().expect("an attachment")
}

#[track_caller]
fn assert_explains(world: &World, text: &str) {
    assert!(world.explain().contains(text), "{}", world.explain());
}

fn drain(world: &mut World, node: NodeId) {
    world.edit_node(node, |record| record.set_availability(Availability::Drain));
    world.run(30);
}

/// Reports a changed driver, and returns why it is refused.
fn refusal(world: &mut World, node: NodeId, edit: impl FnOnce(&mut CsiNodeDriver)) -> Option<String> {
    let mut info = world.machine(node).info(node);
    edit(info.facts.csi.drivers.get_mut(DRIVER).expect("the driver"));
    world.register(&info);
    let stored = &world.state.node(node).expect("the node").facts.csi;
    assert_ne!(stored.drivers.is_empty(), stored.refused_drivers.is_empty());
    stored.refused_drivers.get(DRIVER).cloned()
}

#[test]
fn random_faults_violate_no_invariant() {
    let failures = crate::run_all(0..32, |seed| super::run(seed, None, false), 2, 3);
    assert_eq!(failures, [], "replay with gantry-sim --csi --seed N --trace");
}

#[test]
fn a_drain_moves_the_volume_only_after_the_unstage() {
    for setup in [UNLEASED, UNFENCED, UNATTACHED] {
        let (mut world, first) = running(setup, None);
        world.machine(first).is_unstage_stuck = true;
        drain(&mut world, first);
        assert_eq!(writer(&world), first);
        assert_explains(&world, "volume data: driver disks: waiting for NodeUnstageVolume");
        world.elect();
        world.machine(first).is_unstage_stuck = false;
        world.run(5);
        assert_ne!(writer(&world), first);
        assert!(!world.machine(first).has_disk);
    }
}

#[test]
fn an_early_release_is_detected() {
    let (mut world, first) = running(UNFENCED, Some(Bug::EarlyRelease));
    world.machine(first).is_unstage_stuck = true;
    drain(&mut world, first);
    assert_eq!(violated(&world), Some("writers"));
}

#[test]
fn a_leased_replica_leaves_a_hung_node_within_five_seconds_of_the_replacement_delay() {
    let (mut world, first) = running(FENCED, None);
    let lease = ClusterConfig::default().lease;
    let delay = lease + replacement_delay(lease, &world.state.services().next().unwrap().spec);
    world.set_power(first, Power::Hung);
    world.run(delay.0 / 1000 - 1);
    assert_eq!(writer(&world), first);
    world.run(6);
    assert_ne!(writer(&world), first);
}

#[test]
fn a_detach_that_does_not_fence_is_detected() {
    let (mut world, first) = running(FENCED, Some(Bug::NoFencing));
    world.set_power(first, Power::Hung);
    world.run(60);
    assert_eq!(violated(&world), Some("writers"));
}

#[test]
fn other_volumes_stay_on_a_hung_node_until_it_is_out_of_service() {
    for setup in [UNFENCED, UNLEASED, UNATTACHED] {
        let (mut world, first) = running(setup, None);
        world.set_power(first, Power::Hung);
        world.run(600);
        assert_eq!(writer(&world), first);
        assert_explains(&world, "node.kubernetes.io/out-of-service");
        let state = &world.state;
        let node = state.node(first).unwrap();
        let replica = state.replicas_on(first).next().unwrap();
        assert!(!gantry_reconcile::may_abandon(
            state,
            node,
            replica,
            DurationMs::secs(600)
        ));
        assert_eq!(gantry_leader::attachments::findings(state).len(), 1);

        world.take_out_of_service(first);
        world.run(5);
        assert_ne!(writer(&world), first);
        assert!(!world.state.replicas_on(first).any(|replica| replica.holds_resources()));
    }
}

#[test]
fn a_removed_node_loses_the_volume() {
    let (mut world, first) = running(UNLEASED, None);
    world.set_power(first, Power::Off);
    world.write(gantry_reconcile::remove_node(&world.state, first));
    world.run(10);
    assert_ne!(writer(&world), first);
}

#[test]
fn a_node_that_was_shut_down_loses_only_an_unstaged_volume() {
    for is_unstaged in [true, false] {
        let (mut world, first) = running(UNFENCED, None);
        world.set_power(first, Power::Off);
        if is_unstaged {
            world.machine(first).unstage();
        }
        let mut info = world.machine(first).info(first);
        info.facts.conditions.insert(NodeCondition::ShutDown);
        world.register(&info);
        world.run(60);
        assert_eq!(attachment(&world).node != first, is_unstaged);
    }
}

#[test]
fn a_failed_detach_is_explained_and_repeated() {
    let (mut world, first) = running(FENCED, None);
    world.is_driver_down = true;
    drain(&mut world, first);
    let number = first.0;
    let failure = format!("driver disks: ControllerUnpublishVolume for node n{number}: timed out");
    assert_explains(&world, &failure);
    assert_eq!(world.state.events().filter(|event| event.message == failure).count(), 1);
    world.is_driver_down = false;
    super::check_convergence(&mut world);
    assert_eq!(violated(&world), None);
}

#[test]
fn a_forgotten_detach_is_detected() {
    let (mut world, first) = running(FENCED, Some(Bug::ForgetDetach));
    world.is_driver_down = true;
    drain(&mut world, first);
    world.is_driver_down = false;
    super::check_convergence(&mut world);
    assert_eq!(violated(&world), Some("leak"));
}

#[test]
fn a_prompt_successor_keeps_the_attachment() {
    let (mut world, first) = running(UNLEASED, None);
    let uid = attachment(&world).uid;
    world.scale(0);
    let has_stopped = (0..30).any(|_| {
        world.run(1);
        world.writers().is_empty()
    });
    assert!(has_stopped);
    world.scale(1);
    world.run(10);
    assert_eq!((writer(&world), attachment(&world).uid), (first, uid));
}

#[test]
fn an_expansion_reaches_the_node() {
    let (mut world, node) = running(FENCED, None);
    for size in [Some(ByteSize::mib(64)), None] {
        world.write(vec![claim(size)]);
        world.run(2);
        assert_eq!(world.machine(node).assigned.as_ref().unwrap().expand_to, size);
    }
}

/// Restores a backup from before the volume has moved to a node that is hung now. Returns that node.
fn restore_with_hung_writer(world: &mut World) -> NodeId {
    let backup = world.state.clone();
    let first = writer(world);
    drain(world, first);
    let second = writer(world);
    world.set_power(second, Power::Hung);
    world.restore(&backup);
    world.run(60);
    second
}

#[test]
fn a_restore_withholds_the_volume_until_its_last_node_has_released_it() {
    for setup in [
        UNLEASED,
        Setup {
            skips_attach: true,
            ..UNLEASED
        },
    ] {
        let (mut world, first) = running(setup, None);
        let second = restore_with_hung_writer(&mut world);
        assert_eq!(writer(&world), second);
        assert_explains(&world, "has not reported since the restore");
        world.machine(second).is_unstage_stuck = true;
        world.repair(second);
        world.run(10);
        assert_eq!(
            (attachment(&world).node, attachment(&world).phase),
            (second, CsiPhase::Releasing)
        );
        world.machine(second).is_unstage_stuck = false;
        world.run(10);
        assert_eq!(writer(&world), first);
        assert!(!world.machine(second).has_disk);
    }
}

#[test]
fn a_restore_waits_for_a_node_that_lacked_the_driver_in_the_backup() {
    let (mut world, first) = running(UNATTACHED, None);
    for other in (1..=NODES).map(NodeId).filter(|other| *other != first) {
        world.edit_node(other, |record| record.facts.csi.drivers.clear());
    }
    let second = restore_with_hung_writer(&mut world);
    assert_ne!(second, first);
    assert_eq!(writer(&world), second);
}

#[test]
fn the_volume_of_a_node_that_joins_again_after_a_restore_is_recorded() {
    let (mut world, node) = running(UNATTACHED, None);
    let backup = world.state.clone();
    world.restore(&backup);
    let mut cluster = world.state.cluster().unwrap().clone();
    cluster.recovery.as_mut().unwrap().is_reconciled = true;
    let lost = Key::CsiAttachment(attachment(&world).key());
    world.write(vec![Op::put(cluster), Op::Delete(lost), Op::Delete(Key::Node(node))]);
    assert_eq!(world.state.csi_attachments().count(), 0);
    let refused = NewEvent::new(ObjectRef::node(node.to_string()), EventKind::UnknownNode, "refused");
    world.write(vec![Op::Record(refused)]);
    let info = world.machine(node).info(node);
    world.register(&info);
    assert_eq!(attachment(&world).node, node);
}

#[test]
fn a_node_that_claims_a_volume_after_a_restore_does_not_get_it() {
    let (mut world, owner) = running(UNLEASED, None);
    let forger = (1..=NODES).map(NodeId).find(|node| *node != owner).unwrap();
    let backup = world.state.clone();
    world.machine(forger).journal = Some(gantry_model::Uid(1));
    world.machine(forger).is_unstage_stuck = true;
    world.restore(&backup);
    for _ in 0..20 {
        world.run(1);
        assert!(!world.machine(forger).has_disk);
    }
    assert!(world.state.csi_attachments_on(forger).next().unwrap().is_unverified);
}

#[test]
fn trust_in_restored_attachments_is_detected() {
    let (mut world, _) = running(UNATTACHED, Some(Bug::NoSuspension));
    restore_with_hung_writer(&mut world);
    assert_eq!(violated(&world), Some("writers"));
}

#[test]
fn a_topology_adds_no_label_that_is_the_operators() {
    let (mut world, _) = running(FENCED, None);
    let node = NodeId(1);
    world.edit_node(node, |record| {
        drop(record.labels.insert("region".to_string(), "eu".to_string()))
    });
    for (key, value, is_accepted) in [
        ("topology.kubernetes.io/zone", "a", true),
        ("topology.kubernetes.io/zone", "b", false),
        ("example.com/rack", "$(id)", false),
        ("kubernetes.io/hostname", "n1", true),
        ("kubernetes.io/hostname", "n2", false),
        ("region", "eu", true),
        ("tier", "secure", false),
        ("node-restriction.kubernetes.io/tier", "secure", false),
        ("gantry.capacity.example.com/gpu", "8", false),
    ] {
        let topology = [(key.to_string(), value.to_string())];
        let reason = refusal(&mut world, node, |driver| driver.topology = topology.into());
        assert_eq!(reason.is_none(), is_accepted, "{key}={value}: {reason:?}");
    }
    assert_eq!(
        Vec::from_iter(world.state.node(node).unwrap().labels.values()),
        ["eu", "a"]
    );
}

#[test]
fn a_topology_does_not_copy_the_label_of_another_node() {
    let (mut world, _) = running(FENCED, None);
    world.edit_node(NodeId(2), |record| {
        record.labels.insert("example.com/pci".to_string(), "a".to_string());
    });
    for (node, key, is_accepted) in [
        (1, "example.com/pci", false),
        (2, "example.com/rack", true),
        (1, "example.com/rack", true),
    ] {
        let topology = [(key.to_string(), "a".to_string())];
        let reason = refusal(&mut world, NodeId(node), |driver| driver.topology = topology.into());
        assert_eq!(reason.is_none(), is_accepted, "{node} {key}: {reason:?}");
    }
}

#[test]
fn a_node_id_is_unique_and_fixed_while_volumes_are_attached() {
    let (mut world, first) = running(FENCED, None);
    let other = NodeId(first.0 % NODES + 1);
    let take_id = |driver: &mut CsiNodeDriver| driver.node_id = format!("n{}", { first.0 });
    let change_id = |driver: &mut CsiNodeDriver| driver.node_id = "new".to_string();
    assert!(
        refusal(&mut world, other, take_id)
            .unwrap()
            .contains("the same node ID")
    );
    assert!(refusal(&mut world, first, change_id).unwrap().contains("has changed"));
    assert!(refusal(&mut world, other, take_id).is_some(), "the attachment has it");
    assert_eq!(refusal(&mut world, other, change_id), None);
}
