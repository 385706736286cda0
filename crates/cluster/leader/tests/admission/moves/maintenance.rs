//! Planned stops, drains and removals of nodes lose no write of a volume with a standby copy.

use gantry_leader::volumes::retention;
use gantry_model::object::{Availability, NodeCondition, Suspension};
use gantry_model::volume_copy::{CopyKind, Lineage, VolumeCopy};
use gantry_model::volume_move::{MovePhase, MoveReport, Transfer};
use gantry_model::{DurationMs, MoveId, Timestamp, Uid};
use gantry_reconcile::usable_copies::{describe_any_data, describe_data_holding};
use gantry_reconcile::volume_moves::left_to_drain;
use gantry_reconcile::{Target, explain};
use gantry_state::Op;

use super::failover::{DATA, has_copy, lose_home, promote, with_standby, writes_elsewhere};
use super::world::{NODES, World};

/// Enough for a lease, the fencing of the replicas, and the wait for a source after an outage of both nodes.
const PROMOTION_ROUNDS: usize = 90;

fn with_automatic_promotion() -> World {
    with_standby(1, Some(DurationMs::secs(3_600)))
}

fn transfer(world: &World) -> Transfer {
    world.state().standby_of(DATA).expect("a standby copy").transfer.clone()
}

fn standby_node(world: &World) -> usize {
    transfer(world).target.0 as usize - 1
}

fn run_rounds(world: &mut World, rounds: usize) {
    (0..rounds).for_each(|_| world.round());
}

/// Has the volumes' node report a planned stop to the leader.
fn report_stop(world: &mut World, condition: Option<NodeCondition>, last_copy: Option<Timestamp>) {
    let home = world.home();
    let transfer = transfer(world);
    let machine = &mut world.machines[home];
    machine.conditions.extend(condition);
    machine
        .reports
        .insert(transfer.id, MoveReport::planned_stop(transfer, last_copy));
    world.report_facts(home);
}

/// Has the volumes' node announce a stop to the standby node.
fn tell_target(world: &mut World) {
    let target = standby_node(world);
    for report in world.machines[target].reports.values_mut() {
        report.set_follows_source(false);
    }
}

/// Has the volumes' node report only a condition, as an agent does that makes no last copy.
fn report_condition(world: &mut World, condition: NodeCondition) {
    let home = world.home();
    world.machines[home].conditions.insert(condition);
    world.report_facts(home);
}

fn drain_keeping_volumes(world: &mut World) {
    let id = world.machines[world.home()].id;
    let mut node = world.state().node(id).expect("registered").clone();
    node.availability = Availability::Drain;
    node.keeps_volumes = true;
    world.write(vec![Op::put(node)]);
}

fn suspend_services(world: &mut World, suspension: Option<Suspension>) {
    let services = world.state().services().cloned().map(|mut service| {
        service.suspension = suspension;
        Op::put(service)
    });
    world.write(services.collect());
}

/// Stops the services after the last copy, and starts them again once their node is off.
fn stop_services_until_power_off(world: &mut World) {
    let home = world.home();
    suspend_services(world, Some(Suspension::Stopped));
    world.run_until(|world| world.state().replicas().all(|replica| !replica.holds_resources()));
    assert_eq!(lose_home(world), home);
    suspend_services(world, None);
}

/// Boots the volumes' node again.
fn boot(world: &mut World, node: usize) {
    world.machines[node].conditions.clear();
    world.machines[node].crash();
    world.reconnect();
    world.set_availability(node, Availability::Active);
}

fn failure(world: &World) -> String {
    let standby = world.state().standby_of(DATA).expect("the copy is not promoted");
    standby.failure.clone().unwrap_or_default()
}

/// Something that happens right before the volumes' node goes down, and the reason for which the copy is then not promoted.
struct Case {
    event: fn(&mut World),
    reason: &'static str,
}

const PLANNED_STOPS: [Case; 9] = [
    Case {
        event: |world| report_stop(world, Some(NodeCondition::ShutDown), None),
        reason: "was shut down before the copy had its last writes",
    },
    Case {
        // The standby node has lost the last copy that it has confirmed.
        event: |world| report_stop(world, Some(NodeCondition::ShutDown), Some(Timestamp(u64::MAX))),
        reason: "was shut down before the copy had its last writes",
    },
    Case {
        event: |world| report_condition(world, NodeCondition::ShutDown),
        reason: "was shut down before the copy had its last writes",
    },
    Case {
        event: |world| report_condition(world, NodeCondition::ShuttingDown),
        reason: "was shut down before the copy had its last writes",
    },
    Case {
        event: |world| report_stop(world, None, None),
        reason: "had its agent stopped or restarted",
    },
    Case {
        event: tell_target,
        reason: "may have been stopped on purpose",
    },
    Case {
        // All machines were shut down together, and no leader has received a report.
        event: |world| {
            let target = standby_node(world);
            world.machines[target].crash();
        },
        reason: "may have been stopped on purpose",
    },
    Case {
        event: drain_keeping_volumes,
        reason: "drained for maintenance",
    },
    Case {
        event: stop_services_until_power_off,
        reason: "after its replicas were stopped",
    },
];

#[test]
fn no_leader_promotes_a_copy_that_lacks_the_writes_before_a_planned_stop() {
    for (index, case) in PLANNED_STOPS.iter().enumerate() {
        println!("case {index}: {}", case.reason);
        let mut world = with_automatic_promotion();
        (case.event)(&mut world);
        let home = lose_home(&mut world);
        world.crash_leader();
        run_rounds(&mut world, PROMOTION_ROUNDS);
        assert_eq!((world.home(), world.replacements), (home, 0));
        assert!(failure(&world).contains(case.reason), "{}", failure(&world));
        let findings = retention::findings(world.state());
        let finding = findings.iter().find(|finding| finding.reason.contains(case.reason));
        let remedy = &finding.expect("a finding of `doctor`").remedy.text;
        assert!(
            remedy.contains("volume promote") && remedy.contains("loses"),
            "{remedy}"
        );

        boot(&mut world, home);
        world.run_until(|world| world.running() == 2 && failure(world).is_empty());
        assert_eq!((world.home(), world.replacements), (home, 0));
    }
}

#[test]
fn a_withheld_promotion_is_explained_and_left_to_the_operator() {
    let mut world = with_automatic_promotion();
    report_stop(&mut world, Some(NodeCondition::ShutDown), None);
    let home = lose_home(&mut world);
    run_rounds(&mut world, PROMOTION_ROUNDS);
    let service = world.state().services().next().expect("a service");
    let diagnosis = format!("{:?}", explain(world.state(), Target::Service(service.id)));
    assert!(
        diagnosis.contains("not promoted automatically") && diagnosis.contains("volume promote"),
        "{diagnosis}"
    );
    promote(&mut world, false).expect("the replicas are fenced");
    world.run_until(writes_elsewhere(home));
    assert!(has_event(&world, "any later writes are lost"));
}

#[test]
fn an_announcement_that_the_target_reports_late_ends_an_automatic_promotion() {
    let mut world = with_automatic_promotion();
    let target = standby_node(&world);
    let home = lose_home(&mut world);
    world.run_until(|world| world.phase() == Some(MovePhase::Stopping));
    for report in world.machines[target].reports.values_mut() {
        report.set_follows_source(false);
    }
    run_rounds(&mut world, PROMOTION_ROUNDS);
    assert_eq!((world.home(), world.replacements), (home, 0));
    assert!(failure(&world).contains("stopped on purpose"), "{}", failure(&world));
    promote(&mut world, false).expect("the replicas are fenced");
    world.run_until(writes_elsewhere(home));
}

#[test]
fn an_unplaced_replica_is_explained_with_the_standby_copy() {
    let mut world = with_automatic_promotion();
    stop_services_until_power_off(&mut world);
    run_rounds(&mut world, PROMOTION_ROUNDS);
    let service = world.state().services().next().expect("a service");
    let mut active = world
        .state()
        .replicas_of(service.id)
        .filter(|replica| replica.is_active());
    assert!(active.all(|replica| replica.node.is_none()));
    let diagnosis = explain(world.state(), Target::Service(service.id)).expect("it exists");
    assert!(diagnosis.hint.text.contains("volume promote"), "{diagnosis:?}");
}

#[test]
fn the_last_copy_of_a_shutdown_may_lack_the_writes_of_replicas_without_a_lease() {
    let mut world = with_standby(1, None);
    let home = world.home();
    world.machines[home].stop_replicas();
    report_stop(&mut world, Some(NodeCondition::ShutDown), Some(Timestamp(1)));
    lose_home(&mut world);
    let findings = format!("{:?}", retention::findings(world.state()));
    assert!(findings.contains("unless that node has booted"), "{findings}");
    promote(&mut world, true).expect("forced");
    world.run_until(writes_elsewhere(home));
    assert!(has_event(&world, "any later writes are lost"));
}

fn has_event(world: &World, text: &str) -> bool {
    world.state().events().any(|event| event.message.contains(text))
}

#[test]
fn the_last_copy_of_a_shutdown_is_promoted_with_every_write() {
    // The limit on the age does not apply, and neither does a restart of the standby node.
    let mut world = with_standby(1, Some(DurationMs::secs(6)));
    let home = world.home();
    let target = standby_node(&world);
    world.act(target, false);
    let written = world.written.clone();
    world.machines[home].stop_replicas();
    world.machines[target].crash();
    let last_copy = world.now;
    world.now = world.now.after(DurationMs::secs(20));
    report_stop(&mut world, Some(NodeCondition::ShutDown), Some(last_copy));
    lose_home(&mut world);
    world.crash_leader();
    world.run_until(writes_elsewhere(home));
    assert!(world.written.starts_with(&written));
    assert!(has_event(&world, "with every write") && !has_event(&world, "are lost"));
}

#[test]
fn the_copy_of_a_stopped_service_is_promoted_only_when_it_starts() {
    let mut world = with_automatic_promotion();
    suspend_services(&mut world, Some(Suspension::Stopped));
    run_rounds(&mut world, 20);
    let home = lose_home(&mut world);
    run_rounds(&mut world, PROMOTION_ROUNDS);
    assert!(failure(&world).contains("are stopped"), "{}", failure(&world));
    suspend_services(&mut world, None);
    world.run_until(writes_elsewhere(home));
}

/// Returns what `node rm` names, what a drain names and whether it waits for that, and what keeps a pool's machine.
fn obstacles(world: &World, node: usize) -> (String, Vec<(String, bool)>, Option<String>) {
    let state = world.state();
    let node = state.node(world.machines[node].id).expect("registered");
    let drain = left_to_drain(state, node.id).into_iter();
    (
        describe_data_holding(state, node).join(", "),
        drain.map(|volume| (volume.reason, !volume.stays)).collect(),
        describe_any_data(state, node),
    )
}

#[test]
fn the_target_of_an_aborted_move_is_not_needed_once_it_has_cleaned_up() {
    let mut world = World::new(1);
    let target = (world.home() + 1) % NODES;
    world.commit(&world.admit_move(target).expect("admitted"));
    assert!(obstacles(&world, target).2.is_some());
    world.commit(&world.admit_cancel().expect("admitted"));
    run_rounds(&mut world, 10);
    assert_eq!(world.phase(), Some(MovePhase::Aborted));
    assert_eq!(obstacles(&world, target).2, None);
}

#[test]
fn the_node_of_a_standby_copy_is_needed_while_the_original_is_unreachable() {
    let mut world = with_standby(1, None);
    let target = standby_node(&world);
    let (removal, drain, _) = obstacles(&world, target);
    assert_eq!((removal.as_str(), drain.len()), ("", 0));

    let home = lose_home(&mut world);
    world.set_availability(target, Availability::Drain);
    run_rounds(&mut world, 10);
    let volume = world.state().volume(DATA).expect("a record").describe();
    let last = format!("the standby copy of {volume}, whose own node n{home} is down");
    let (removal, drain, pool) = obstacles(&world, target);
    assert!(removal.contains(&last), "{removal}");
    assert!(
        drain.iter().any(|(reason, waits)| reason.contains(&last) && !waits),
        "{drain:?}"
    );
    assert!(pool.is_some_and(|reason| reason.contains(&last)));

    world.reconnect();
    let (removal, drain, _) = obstacles(&world, target);
    assert_eq!(removal, "");
    assert!(drain.iter().all(|(_, waits)| *waits) && !drain.is_empty(), "{drain:?}");
    world.run_until(|world| has_copy(world) && standby_node(world) != target);
    assert_eq!(obstacles(&world, target).1, []);
}

#[test]
fn a_drain_names_a_standby_copy_that_no_other_node_can_take() {
    let mut world = with_standby(1, None);
    let home = world.home();
    let target = standby_node(&world);
    for other in (0..NODES).filter(|other| *other != home) {
        world.set_availability(other, Availability::Drain);
    }
    run_rounds(&mut world, 10);
    let (_, drain, _) = obstacles(&world, target);
    assert!(
        drain
            .iter()
            .any(|(reason, waits)| reason.contains("cannot be replaced") && !waits),
        "{drain:?}"
    );
}

#[test]
fn the_copy_on_a_drained_node_is_promoted_and_moves_on() {
    let mut world = with_automatic_promotion();
    let target = standby_node(&world);
    let home = lose_home(&mut world);
    // The leader may already have proposed the promotion.
    world.crash_leader();
    assert!(has_copy(&world));
    world.set_availability(target, Availability::Drain);
    world.run_until(|world| world.home() != target && writes_elsewhere(home)(world));
    assert_eq!(world.replacements, 1);
}

/// Has a node list a copy of the volume, which the current standby copy's move has left unless it is the original.
fn list_copy(world: &mut World, node: usize, kind: CopyKind, lineage: &Lineage) {
    let copy = VolumeCopy {
        volume: DATA.to_string(),
        kind,
        lineage: lineage.clone(),
        at: world.now,
        user: String::new(),
    };
    let name = kind.copy_name(transfer(world).id, DATA);
    world.machines[node].copies.insert(name, copy);
    world.report_facts(node);
}

fn third_node(world: &World) -> usize {
    let mut others = (0..NODES).filter(|node| *node != world.home() && *node != standby_node(world));
    others.next().expect("there are three nodes")
}

#[test]
fn an_old_copy_is_offered_if_nothing_else_is_left() {
    let mut world = with_standby(1, None);
    let home = world.home();
    let target = standby_node(&world);
    let third = third_node(&world);
    let lineage = Lineage::new(Uid(7));
    list_copy(&mut world, home, CopyKind::Current, &lineage);
    list_copy(&mut world, third, CopyKind::Old, &lineage);
    lose_home(&mut world);
    world.machines[target].reports.clear();
    world.report_facts(target);
    let service = world.state().services().next().expect("a service");
    let diagnosis = explain(world.state(), Target::Service(service.id)).expect("it exists");
    assert!(diagnosis.hint.text.contains("volume adopt"), "{diagnosis:?}");
    let findings = format!("{:?}", retention::findings(world.state()));
    assert!(findings.contains("but an older copy on node"), "{findings}");
}

#[test]
fn an_old_copy_is_needed_unless_a_node_that_is_up_has_a_newer_one() {
    let mut world = with_standby(1, None);
    let home = world.home();
    let target = standby_node(&world);
    let third = third_node(&world);
    let old = Lineage::new(Uid(7));
    let current = old.advance(MoveId(300), &[]);
    list_copy(&mut world, home, CopyKind::Current, &current);
    list_copy(&mut world, third, CopyKind::Old, &old);
    assert_eq!(obstacles(&world, third).0, "");

    lose_home(&mut world);
    assert!(obstacles(&world, third).0.contains("the old copy of volume shop_data"));
    list_copy(&mut world, target, CopyKind::Standby, &current);
    assert_eq!(obstacles(&world, third).0, "");
    assert!(
        obstacles(&world, target)
            .0
            .contains("the standby copy of volume shop_data")
    );
}

#[test]
fn a_replaced_standby_copy_is_kept_until_its_successor_is_complete() {
    let mut world = with_standby(1, None);
    let home = world.home();
    let target = standby_node(&world);
    let third = third_node(&world);
    let lineage = Lineage::new(Uid(7));
    list_copy(&mut world, home, CopyKind::Current, &lineage);
    list_copy(&mut world, target, CopyKind::Standby, &lineage);
    // It is chosen before its lease expires, and makes no copy.
    world.disconnect(third);
    world.set_availability(target, Availability::Drain);
    world.run_until(|world| world.machines[target].reports.is_empty() && world.state().standby_of(DATA).is_some());
    assert_eq!((standby_node(&world), has_copy(&world)), (third, false));
    assert_eq!(retention::expendable(world.state(), world.now).len(), 0);
    assert_eq!(obstacles(&world, target).1.len(), 1);

    world.reconnect();
    world.run_until(has_copy);
    assert_eq!(retention::expendable(world.state(), world.now).len(), 1);
    assert_eq!(obstacles(&world, target).1.len(), 0);
}

#[test]
fn a_standby_copy_that_is_being_replaced_is_named_as_the_reason_for_no_promotion() {
    let mut world = with_automatic_promotion();
    let home = world.home();
    let target = standby_node(&world);
    let third = third_node(&world);
    let lineage = Lineage::new(Uid(7));
    list_copy(&mut world, home, CopyKind::Current, &lineage);
    list_copy(&mut world, target, CopyKind::Standby, &lineage);
    world.disconnect(home);
    world.set_availability(target, Availability::Drain);
    world.run_until(|world| !world.state().is_ready(world.machines[home].id));
    run_rounds(&mut world, 10);
    assert_eq!((standby_node(&world), has_copy(&world)), (third, false));
    assert!(failure(&world).contains("is being replaced"), "{}", failure(&world));
}
