//! Volume moves under crashes: exactly one copy is the volume, and a replica runs only on that one.

mod clones;
mod failover;
mod machine;
mod maintenance;
mod world;

use std::collections::BTreeSet;

use gantry_model::object::{Availability, IdentityRecord, Role};
use gantry_model::volume_move::{CopyState, MovePhase, MoveReport, Origin, Transfer};
use gantry_model::{DurationMs, MoveId};
use gantry_state::{Key, Op, Outcome, State, Transaction};

use world::{NODES, World};

/// Random steps before the faults end.
const STEPS: usize = 1_500;

/// The state of one random run.
struct Run {
    world: World,
    /// A user's request that is admitted and not yet committed.
    request: Option<Transaction>,
    backup: Option<State>,
    /// The phases in which something crashed.
    crashed_in: BTreeSet<String>,
}

impl Run {
    fn step(&mut self) {
        let world = &mut self.world;
        let node = world.random(NODES);
        world.now = world.now.after(DurationMs(50));
        match world.random(100) {
            0..24 => world.lead(),
            24..40 => world.receive(node),
            40..62 => world.act(node, false),
            62..76 => world.report_facts(node),
            76..84 => world.report_replicas(node),
            84..92 => world.run_replicas(node),
            92..94 => self.request = self.request.take().or_else(|| world.admit_move(node).ok()),
            94..96 => drop(self.request.take().map(|request| world.commit(&request))),
            _ => self.disturb(node),
        }
        self.world.check();
        // A backup that misses more than one move is outside the guarantee.
        let is_outdated = |backup: &mut State| {
            let moves = self.world.state().volume_moves();
            moves
                .filter(|volume_move| {
                    backup
                        .volume_move(volume_move.id())
                        .is_none_or(|old| !old.phase.has_ended())
                })
                .count()
                > 1
        };
        self.backup.take_if(is_outdated);
    }

    fn disturb(&mut self, node: usize) {
        let world = &mut self.world;
        let phase = world.phase().map(|phase| phase.to_string());
        match world.random(24) {
            0..7 => {
                self.crashed_in.extend(phase);
                world.machines[node].crash();
            }
            7..10 => world.crash_leader(),
            10 => world.act(node, true),
            11 => world.mark_down(node),
            12 => self.request = world.admit_cancel(),
            13 => world.set_availability(world.home(), Availability::Drain),
            14..18 => world.set_availability(node, Availability::Active),
            18..22 => self.backup = Some(world.state().clone()),
            _ => {
                if let Some(backup) = self.backup.take() {
                    self.request = None;
                    world.restore(backup);
                }
            }
        }
    }
}

fn run_seeds(seeds: std::ops::Range<u64>) {
    let mut crashed_in = BTreeSet::new();
    for seed in seeds {
        println!("seed {seed}");
        let mut run = Run {
            world: World::new(seed),
            request: None,
            backup: None,
            crashed_in,
        };
        (0..STEPS).for_each(|_| run.step());
        let world = &mut run.world;
        (0..NODES).for_each(|node| world.set_availability(node, Availability::Active));
        world.run_until(World::is_settled);
        let home = world.home();
        let written = world.written.len();
        world.set_availability(home, Availability::Drain);
        world.run_until(|world| world.home() != home && world.is_settled() && world.written.len() > written);
        assert!(world.machines[home].volumes.is_empty());
        crashed_in = run.crashed_in;
    }
    crashed_in.insert(MovePhase::Standby.to_string());
    assert_eq!(crashed_in.len(), MovePhase::ALL.len(), "{crashed_in:?}");
}

#[test]
fn one_copy_is_the_volume_whatever_crashes() {
    run_seeds(0..40);
}

#[test]
#[ignore = "takes minutes"]
fn one_copy_is_the_volume_in_many_runs() {
    run_seeds(40..3_000);
}

/// Starts a move, and returns its source and its target.
fn start_move(world: &mut World) -> (usize, usize) {
    let source = world.home();
    let target = (world.home() + 1) % NODES;
    world.commit(&world.admit_move(target).expect("admitted"));
    (source, target)
}

#[test]
fn of_two_concurrent_requests_one_commits() {
    let mut world = World::new(1);
    let [first, second] = [1, 2].map(|offset| world.admit_move((world.home() + offset) % NODES).expect("admitted"));
    assert!(matches!(world.commit(&first), Outcome::Committed { .. }));
    assert!(matches!(world.commit(&second), Outcome::Rejected(_)));

    world.run_until(|world| world.phase() == Some(MovePhase::Finalizing));
    let cancel = world.admit_cancel().expect("admitted");
    world.run_until(|world| world.phase() == Some(MovePhase::Activating));
    assert!(matches!(world.commit(&cancel), Outcome::Rejected(_)));
    assert_eq!(world.admit_cancel(), None);
}

#[test]
fn replicas_resume_on_a_drained_node_until_the_move_is_retried() {
    let mut world = World::new(1);
    let source = world.home();
    world.set_availability(source, Availability::Drain);
    world.run_until(|world| world.phase() == Some(MovePhase::Finalizing));
    let failed = world.state().move_of("shop_data").expect("a move").transfer.target;
    world.mark_down(failed.0 as usize - 1);
    (0..4).for_each(|_| world.lead());
    assert_eq!((world.phase(), world.running()), (Some(MovePhase::Aborted), 0));
    world.run_until(|world| world.running() == 2);
    assert_eq!((world.phase(), world.home()), (Some(MovePhase::Aborted), source));
    world.run_until(|world| world.phase() == Some(MovePhase::Done));
    assert_ne!(world.machines[world.home()].id, failed);
}

#[test]
fn failures_before_a_successful_move_do_not_delay_the_next_drain() {
    let mut world = World::new(1);
    let source = world.home();
    let mut delays_s = Vec::new();
    for _ in 0..2 {
        world.set_availability(source, Availability::Drain);
        world.run_until(|world| world.phase() == Some(MovePhase::Finalizing));
        let target = world.state().move_of("shop_data").expect("a move").transfer.target;
        world.mark_down(target.0 as usize - 1);
        (0..4).for_each(|_| world.lead());
        let failed_at = world.now;
        world.run_until(|world| world.home() != source && world.is_settled());
        let started_at = world.state().move_of("shop_data").expect("a move").started_at;
        delays_s.push(started_at.since(failed_at).0 / 1000);
        world.set_availability(source, Availability::Active);
        world.commit(&world.admit_move(source).expect("admitted"));
        world.run_until(|world| world.home() == source && world.is_settled());
    }
    assert!(delays_s.iter().all(|delay| (8..18).contains(delay)), "{delays_s:?}");
}

#[test]
fn removing_the_target_before_it_activates_returns_the_volumes() {
    let mut world = World::new(1);
    let (source, target) = start_move(&mut world);
    world.run_until(|world| world.phase() == Some(MovePhase::Activating));
    let id = world.machines[target].id;
    let mut identity = IdentityRecord::new(Role::Agent, &id.to_string(), "target", world.now, world.now);
    identity.revoked_at = Some(world.now);
    world.write(vec![Op::Delete(Key::Node(id)), Op::put(identity)]);
    world.run_until(|world| world.running() == 2);
    assert_eq!((world.phase(), world.home()), (Some(MovePhase::Aborted), source));
}

#[test]
fn a_node_cannot_take_a_volume_by_reporting_a_move() {
    let mut world = World::new(1);
    world.restore(world.state().clone());
    let home = world.home();
    let other = (world.home() + 1) % NODES;
    let transfer = Transfer {
        id: MoveId(7),
        source: world.machines[home].id,
        target: world.machines[other].id,
        origin: Origin::Source,
        names: ["shop_data".to_string()].into(),
        prefixes: BTreeSet::new(),
        adopted: Default::default(),
        clone_of: None,
    };
    let forged = MoveReport::new(transfer, CopyState::Activated);
    world.machines[other].reports.insert(MoveId(7), forged);
    world.run_until(|world| {
        assert_eq!((world.home(), world.running()), (home, 2));
        world.phase() == Some(MovePhase::Aborted)
    });
}

#[test]
fn a_move_that_has_failed_before_a_recovery_ends() {
    let mut world = World::new(1);
    let (source, _) = start_move(&mut world);
    world.receive(source);
    world.act(source, true);
    world.restore(world.state().clone());
    world.run_until(World::is_settled);
    assert_eq!((world.phase(), world.home()), (Some(MovePhase::Aborted), source));
}

#[test]
fn replicas_do_not_start_on_a_target_that_has_discarded_its_copy() {
    let mut world = World::new(1);
    let (source, target) = start_move(&mut world);
    world.run_until(|world| world.phase() == Some(MovePhase::Activating));
    let backup = world.state().clone();
    world.restore(backup.clone());
    world.run_until(World::is_settled);
    world.restore(backup);
    (0..6).for_each(|_| world.lead());
    let placed = world.state().replicas_on(world.machines[target].id).count();
    world.run_until(World::is_settled);
    assert_eq!((placed, world.home()), (0, source));
}

#[test]
fn the_record_of_an_ended_move_expires() {
    let mut world = World::new(1);
    start_move(&mut world);
    world.run_until(World::is_settled);
    world.round();
    assert_eq!(world.phase(), Some(MovePhase::Done));
    world.now = world.now.after(DurationMs::secs(3_600));
    world.run_until(|world| world.phase().is_none());
}
