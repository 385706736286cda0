//! Standby copies and restores: replicas never run on two nodes, and always on a state that the volumes once had.

use gantry_leader::admission::volume_moves::{self, RestoreRequest};
use gantry_leader::volumes::backups::{self, Outcome};
use gantry_model::object::{BackupObstacle, IdentityRecord, Role};
use gantry_model::spec::{BackupPolicy, StandbyPolicy, VolumePolicy};
use gantry_model::volume_move::MovePhase;
use gantry_model::{ApiError, DurationMs, MoveId};
use gantry_state::{Key, Op};

use super::world::{NODES, World};
use crate::name;

pub(super) const DATA: &str = "shop_data";

fn policy(backup: Option<BackupPolicy>, standby: Option<StandbyPolicy>) -> VolumePolicy {
    VolumePolicy {
        volume: name("data"),
        class: None,
        needs_no_copy: false,
        size: None,
        backup,
        standby,
    }
}

pub(super) fn with_standby(seed: u64, promote_max_age: Option<DurationMs>) -> World {
    let standby = StandbyPolicy {
        every: DurationMs::secs(5),
        promote_max_age,
    };
    let mut world = World::with_policy(seed, &["data", "wal"], Some(policy(None, Some(standby))));
    world.run_until(has_copy);
    world
}

fn with_backups() -> World {
    let backup = BackupPolicy {
        to: "s3:https://s3.example.com/backups".to_string(),
        secret: name("restic"),
        schedule: Some("0 * * * *".parse().expect("valid")),
        keep: Default::default(),
        before: Vec::new(),
        after: Vec::new(),
    };
    let mut world = World::with_policy(1, &["data"], Some(policy(Some(backup), None)));
    let backup = world.machines[world.home()].volumes.clone();
    world.backup = backup;
    world.run_until(|world| world.state().volume(DATA).is_some_and(|volume| volume.backup.is_some()));
    world
}

pub(super) fn has_copy(world: &World) -> bool {
    let standby = world.state().standby_of(DATA);
    standby.is_some_and(|standby| world.state().standby_taken_at(standby).is_some())
}

/// Disconnects the volumes' node until it is declared down, and returns it.
pub(super) fn lose_home(world: &mut World) -> usize {
    let home = world.home();
    world.disconnect(home);
    world.run_until(|world| !world.state().is_ready(world.machines[home].id));
    home
}

pub(super) fn promote(world: &mut World, is_forced: bool) -> Result<(), ApiError> {
    let (_, decision) = volume_moves::promote(world.state(), world.now, MoveId(4), DATA, is_forced)?;
    world.commit(&decision.transaction);
    Ok(())
}

fn restore(world: &mut World, is_forced: bool) -> Result<(), ApiError> {
    let request = RestoreRequest {
        key: DATA.to_string(),
        target: None,
        is_forced,
    };
    let (_, decision) = volume_moves::restore(world.state(), world.now, MoveId(5), &request, world.now)?;
    world.commit(&decision.transaction);
    Ok(())
}

pub(super) fn writes_elsewhere(home: usize) -> impl Fn(&World) -> bool {
    move |world| world.home() != home && world.machines[world.home()].is_writing()
}

#[test]
fn automatic_promotion_never_runs_two_writers_whatever_crashes() {
    let mut replacements = 0;
    for seed in 0..12 {
        println!("seed {seed}");
        let mut world = with_standby(seed, Some(DurationMs::secs(3_600)));
        for _ in 0..4_000 {
            let node = world.random(NODES);
            world.now = world.now.after(DurationMs(100));
            match world.random(1_000) {
                0..250 => world.lead(),
                250..420 => world.receive(node),
                420..620 => world.act(node, false),
                620..780 => world.report_facts(node),
                780..880 => world.report_replicas(node),
                880..980 => world.run_replicas(node),
                980..988 => world.machines[node].crash(),
                988..991 => world.crash_leader(),
                991 => world.act(node, true),
                992..996 => world.disconnect(world.home()),
                996 => world.disconnect(node),
                _ => world.reconnect(),
            }
            world.check();
        }
        world.reconnect();
        let has_one_original = |world: &World| {
            world
                .machines
                .iter()
                .filter(|machine| !machine.volumes.is_empty())
                .count()
                == 1
        };
        world.run_until(|world| has_copy(world) && world.running() == 2 && has_one_original(world));
        replacements += world.replacements;
    }
    assert!(replacements >= 5, "only {replacements} promotions");
}

#[test]
fn an_old_copy_is_not_promoted_automatically() {
    let mut world = with_standby(1, Some(DurationMs::secs(6)));
    let home = lose_home(&mut world);
    (0..60).for_each(|_| world.round());
    let failure = world
        .state()
        .standby_of(DATA)
        .and_then(|standby| standby.failure.clone());
    assert!(
        failure
            .as_ref()
            .is_some_and(|message| message.contains("the maximum is 6s")),
        "{failure:?}"
    );
    assert_eq!(world.home(), home);
    promote(&mut world, false).expect("the replicas are fenced");
    world.run_until(writes_elsewhere(home));
}

#[test]
fn a_manual_promotion_needs_a_source_that_is_known_to_be_off() {
    let mut world = with_standby(1, None);
    assert!(promote(&mut world, true).unwrap_err().reason.contains("its node is up"));
    let home = lose_home(&mut world);
    (0..400).for_each(|_| world.round());
    assert!(
        promote(&mut world, false)
            .unwrap_err()
            .reason
            .contains("may still be running")
    );
    world.machines[home].stop_replicas();
    promote(&mut world, true).expect("forced");
    world.run_until(writes_elsewhere(home));
    world.reconnect();
    world.run_until(|world| world.machines[home].volumes.is_empty() && has_copy(world));
}

#[test]
fn a_source_that_returns_in_time_keeps_its_newer_data() {
    let mut world = with_standby(1, Some(DurationMs::secs(60)));
    let home = lose_home(&mut world);
    world.run_until(|world| world.phase() == Some(MovePhase::Stopping));
    world.reconnect();
    world.run_until(|world| world.running() == 2 && has_copy(world));
    assert_eq!((world.home(), world.replacements), (home, 0));
}

#[test]
fn a_cancelled_promotion_leaves_the_successors_waiting_for_the_former_replicas() {
    let mut world = with_standby(1, None);
    let home = lose_home(&mut world);
    promote(&mut world, true).expect("forced");
    world.run_until(|world| world.phase() == Some(MovePhase::Finalizing));
    world.commit(&world.admit_cancel().expect("admitted"));
    let former = world.state().replicas_on(world.machines[home].id);
    assert_eq!(former.filter(|replica| replica.holds_resources()).count(), 2);
    world.reconnect();
    world.run_until(|world| world.running() == 2 && has_copy(world));
    assert_eq!((world.home(), world.replacements), (home, 0));
}

#[test]
fn the_last_copy_outlives_its_services() {
    let mut world = with_standby(1, None);
    lose_home(&mut world);
    let deleted = world.state().services().cloned().map(|mut service| {
        service.deleting = true;
        Op::put(service)
    });
    world.write(deleted.collect());
    (0..30).for_each(|_| world.round());
    assert!(has_copy(&world));
    world.reconnect();
    world.run_until(|world| world.machines.iter().all(|machine| machine.staged.is_empty()));
}

#[test]
fn replicas_wait_for_the_promotion_after_their_node_is_removed() {
    let mut world = with_standby(1, None);
    let home = lose_home(&mut world);
    world.machines[home].stop_replicas();
    let id = world.machines[home].id;
    let mut identity = IdentityRecord::new(Role::Agent, &id.to_string(), "source", world.now, world.now);
    identity.revoked_at = Some(world.now);
    world.write(vec![Op::Delete(Key::Node(id)), Op::put(identity)]);
    (0..60).for_each(|_| world.round());
    assert_eq!(world.running(), 0);
    promote(&mut world, false).expect("nothing runs");
    world.run_until(writes_elsewhere(home));
}

#[test]
fn a_restore_in_place_stops_and_restarts_the_replicas() {
    let mut world = with_backups();
    let home = world.home();
    restore(&mut world, false).expect("admitted");
    assert!(restore(&mut world, false).is_err());
    world.run_until(World::is_settled);
    assert_eq!(
        (world.home(), world.replacements, world.phase()),
        (home, 1, Some(MovePhase::Done))
    );
}

#[test]
fn a_restore_replaces_a_lost_node() {
    let mut world = with_backups();
    let home = lose_home(&mut world);
    assert!(
        restore(&mut world, false)
            .unwrap_err()
            .reason
            .contains("may still be running")
    );
    world.machines[home].stop_replicas();
    restore(&mut world, true).expect("forced");
    world.run_until(writes_elsewhere(home));
    world.reconnect();
    world.run_until(|world| world.is_settled() && world.machines[home].volumes.is_empty());
}

#[test]
fn a_failed_backup_is_retried_and_becomes_overdue() {
    let mut world = with_backups();
    let status = |world: &World| {
        world
            .state()
            .volume(DATA)
            .and_then(|volume| volume.backup.clone())
            .expect("a status")
    };
    let is_due = |world: &World| !backups::due(world.state(), world.now).is_empty();
    let report = |world: &mut World, outcome| {
        let volume = world.state().volume(DATA).expect("a volume");
        let transaction = backups::record(world.state(), world.now, volume, outcome).expect("a policy");
        world.commit(&transaction);
        transaction.ops.len() - 1
    };
    assert!(!is_due(&world));
    world.now = world.now.after(DurationMs::secs(3_600));
    assert!(is_due(&world));
    assert_eq!(report(&mut world, Outcome::Failed("denied".to_string())), 1);
    assert_eq!(
        report(&mut world, Outcome::Failed("denied".to_string())),
        0,
        "a repeated failure is no event"
    );
    assert!(!is_due(&world));
    world.now = world.now.after(DurationMs::secs(300));
    assert!(is_due(&world) && !status(&world).is_overdue);
    world.now = world.now.after(DurationMs::secs(3_600));
    world.run_until(|world| status(world).is_overdue);
    let saved = Outcome::Saved {
        taken_at: world.now,
        is_manual: false,
    };
    report(&mut world, saved);
    assert_eq!(
        (is_due(&world), status(&world).is_overdue, status(&world).failure),
        (false, false, None)
    );
}

#[test]
fn snapshots_are_checked_at_once_and_then_daily_and_damage_outlasts_backups() {
    let mut world = with_backups();
    let is_due = |world: &World| backups::due_checks(world.state(), world.now) == [DATA];
    assert!(is_due(&world));
    let volume = world.state().volume(DATA).expect("a volume");
    let damaged = backups::record_check(
        world.state(),
        world.now,
        volume,
        None,
        Outcome::Damaged("a pack".to_string()),
    );
    world.commit(&damaged.expect("a policy"));
    world.now = world.now.after(DurationMs::secs(23 * 3_600));
    let saved = Outcome::Saved {
        taken_at: world.now,
        is_manual: false,
    };
    let volume = world.state().volume(DATA).expect("a volume");
    let saved = backups::record(world.state(), world.now, volume, saved);
    world.commit(&saved.expect("a policy"));
    assert!(!is_due(&world));
    let status = world.state().volume(DATA).and_then(|volume| volume.backup.as_ref());
    assert!(status.is_some_and(|status| status.is_damaged));
    world.now = world.now.after(DurationMs::secs(3_600));
    assert!(is_due(&world));
}

#[test]
fn a_check_that_began_before_a_backup_failed_does_not_hide_its_obstacle() {
    let mut world = with_backups();
    let volume = |world: &World| world.state().volume(DATA).expect("a volume").clone();
    let obstacle = |world: &World| volume(world).backup.expect("a status").obstacle;
    let check = |world: &World, failed_at| {
        backups::record_check(world.state(), world.now, &volume(world), failed_at, Outcome::Intact)
    };
    let failed_at = backups::last_failure(&volume(&world));
    let missing = Outcome::Blocked(BackupObstacle::MissingRepository);
    let blocked = backups::record(world.state(), world.now, &volume(&world), missing);
    world.commit(&blocked.expect("a policy"));
    assert_eq!(check(&world, failed_at), None);
    assert_eq!(obstacle(&world), Some(BackupObstacle::MissingRepository));
    assert_eq!(backups::due_checks(world.state(), world.now), [DATA]);

    let repeated = check(&world, backups::last_failure(&volume(&world)));
    world.commit(&repeated.expect("the repeated check counts"));
    assert_eq!(obstacle(&world), None);
}

#[test]
fn a_standby_copy_leaves_a_reserved_node_unless_it_may_be_the_last() {
    for is_home_lost in [false, true] {
        let mut world = with_standby(1, None);
        let home = if is_home_lost {
            lose_home(&mut world)
        } else {
            world.home()
        };
        for other in (0..NODES).filter(|other| *other != home) {
            let mut node = world
                .state()
                .node(world.machines[other].id)
                .expect("registered")
                .clone();
            node.labels.insert("gantry.reserved-for/bank".into(), "true".into());
            world.write(vec![Op::put(node)]);
        }
        for _ in 0..30 {
            world.round();
        }
        assert_eq!(has_copy(&world), is_home_lost);
    }
}
