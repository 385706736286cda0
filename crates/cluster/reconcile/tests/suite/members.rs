//! Roles, handovers and turns of the members of a replicated database.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use gantry_model::member::{HandoverStatus, HandoverStep, MemberRole, MemberStatus};
use gantry_model::object::{Availability, NodeStatus, RelocationCause, RelocationRequest, Replica, Slot};
use gantry_model::phase::{ObservedContainer, Phase};
use gantry_model::spec::{
    ProbeAction, Replication, ServiceSpec, StartOrder, Stateful, UpdateConfig, UpdateOrder, VolumeRule,
};
use gantry_model::{DurationMs, Name, NodeId, ServiceId};
use gantry_reconcile::{Target, assess, converged, explain};
use gantry_state::Op;

use crate::data::with_data;
use crate::outages::outage_of;
use crate::world::World;
use crate::world::users::replicated;

pub fn members(replicas: u32) -> ServiceSpec {
    let command = |name: &str| vec![name.to_string()];
    let mut spec = replicated(replicas);
    spec.stateful = Some(Stateful {
        start: StartOrder::Parallel,
        exclusive: false,
    });
    spec.update.batches_mut().monitor = DurationMs::ZERO;
    spec.template.replication = Some(Box::new(Replication {
        role: Some(Replication::role_probe(ProbeAction::Exec(command("role")))),
        can_stop: command("can-stop"),
        switchover: command("switchover"),
        member_lost: command("member-lost"),
    }));
    spec
}

/// A database of three members on four nodes, whose agents do what the leader asks.
struct Database {
    world: World,
    id: ServiceId,
    primary: u32,
    epoch: u64,
    /// The error of every handover.
    error: Option<&'static str>,
    /// The slots whose machines are shutting down.
    leaving: BTreeSet<u32>,
    /// The slots whose replicas of the first revision are not ready.
    unready: BTreeSet<u32>,
    /// The switchovers and stops, in order.
    log: Vec<String>,
}

impl Database {
    fn start(primary: u32) -> Self {
        let (mut world, _) = World::with_nodes(4);
        let id = world.apply_spec("db", members(3));
        let mut database = Self {
            world,
            id,
            primary,
            epoch: 1,
            error: None,
            leaving: BTreeSet::new(),
            unready: BTreeSet::new(),
            log: Vec::new(),
        };
        database.run(10);
        database
    }

    fn member(&self, slot: u32) -> &Replica {
        let mut replicas = self.world.state.replicas_of(self.id);
        replicas
            .find(|replica| replica.slot == Slot::Index(slot) && replica.is_active())
            .expect("the slot is filled")
    }

    fn node(&self, slot: u32) -> NodeId {
        self.member(slot).node.expect("it is placed")
    }

    fn run(&mut self, rounds: usize) {
        for _ in 0..rounds {
            let before: Vec<Replica> = self.world.endpoints(self.id).into_iter().cloned().collect();
            // The agents of the world make every running replica ready, so no plan may come between their reports and ours.
            self.world.reconcile_all();
            let ids: Vec<_> = self.world.state.replicas().map(|replica| replica.id).collect();
            ids.into_iter().for_each(|id| self.world.agent_step(id));
            self.world.acknowledge_all();
            self.world.advance(DurationMs::secs(1));
            for old in &before {
                if !self.world.state.replica(old.id).is_some_and(Replica::is_active) {
                    self.log.push(format!("stop {} of {}", old.slot, before.len()));
                }
            }
            let running = self.world.state.replicas_of(self.id).filter(|replica| {
                replica.observed.phase == Phase::Running
                    && replica.node.is_some_and(|node| self.world.state.is_ready(node))
            });
            for replica in running.cloned().collect::<Vec<_>>() {
                self.answer(&replica);
            }
        }
    }

    /// Reports what the agent of a running member would.
    fn answer(&mut self, replica: &Replica) {
        let slot = number(replica);
        if replica.handover().is_some_and(|handover| handover.is_paused) && self.primary == slot {
            self.primary = if slot == 1 { 2 } else { 1 };
            self.epoch += 1;
            self.log.push(format!("switchover {slot}"));
        }
        let is_primary = self.primary == slot;
        let step = match self.error {
            Some(_) => HandoverStep::Waiting,
            None if is_primary => HandoverStep::Switching,
            None => HandoverStep::Done,
        };
        let status = MemberStatus {
            role: Some(if is_primary {
                MemberRole::Primary
            } else {
                MemberRole::Standby
            }),
            epoch: self.epoch,
            is_leaving: self.leaving.contains(&slot),
            handover: replica.handover().map(|handover| HandoverStatus {
                requested_at: handover.requested_at,
                step,
                error: self.error.unwrap_or_default().into(),
            }),
            ..MemberStatus::default()
        };
        self.report(replica.clone(), status);
        if step == HandoverStep::Switching && replica.handover().is_some() {
            self.world.acks.drained.insert(replica.id);
        }
    }

    fn report(&mut self, replica: Replica, status: MemberStatus) {
        let is_unready = replica.revision == 1 && self.unready.contains(&number(&replica));
        let is_member = self
            .world
            .state
            .revision_without_changes(&replica)
            .is_some_and(|revision| revision.spec.has_roles());
        let mut observed = replica.observed;
        observed.ready &= !is_unready;
        observed.sequence += 1;
        observed.pid = NonZeroU32::new(7);
        *observed.containers = vec![ObservedContainer {
            member: is_member.then(|| Box::new(status)),
            ..ObservedContainer::waiting(Name::new("db").expect("a valid name"))
        }];
        self.world.write(vec![Op::Observe {
            replica: replica.id,
            observed,
        }]);
    }

    fn claim(&mut self, slot: u32, role: Option<MemberRole>, epoch: u64) -> String {
        self.report(
            self.member(slot).clone(),
            MemberStatus {
                role,
                epoch,
                ..MemberStatus::default()
            },
        );
        self.outcome()
    }

    fn outcome(&self) -> String {
        let service = self.world.state.service(self.id).expect("it exists");
        self.world.state.primary(service).expect("it has roles").to_string()
    }

    fn update(&mut self) {
        self.world.apply_spec(
            "db",
            ServiceSpec {
                restart_generation: 1,
                ..members(3)
            },
        );
    }

    fn explanation(&self) -> String {
        let diagnosis = explain(&self.world.state, Target::Service(self.id)).expect("it exists");
        format!("{}; {}", diagnosis.summary, diagnosis.reasons.join("; "))
    }
}

fn number(replica: &Replica) -> u32 {
    (1..=3)
        .find(|number| replica.slot == Slot::Index(*number))
        .expect("there are three slots")
}

#[test]
fn the_highest_epoch_wins_and_a_tie_or_an_outdated_claim_leads_nowhere() {
    let mut database = Database::start(1);
    let primary = Some(MemberRole::Primary);
    assert_eq!(database.outcome(), "db.1 is the primary, in epoch 1");
    assert!(converged(&database.world.state, database.id).done);
    assert_eq!(
        database.claim(2, primary, 1),
        "no primary: db.1 and db.2 both claim that role in epoch 1"
    );
    assert!(!converged(&database.world.state, database.id).done);
    assert_eq!(database.claim(2, primary, 2), "db.2 is the primary, in epoch 2");

    let node = database.node(2);
    database.world.edit_node(node, |node| node.status = NodeStatus::Down);
    let outdated = "no primary: db.1 claims that role in epoch 1, but db.2 has reported epoch 2";
    assert_eq!(database.outcome(), outdated);
    assert!(database.explanation().contains(outdated));
    assert_eq!(database.claim(1, None, 1), "no primary: no member claims that role");
}

#[test]
fn an_update_takes_the_standbys_one_at_a_time_and_then_switches_over() {
    let mut database = Database::start(1);
    let mut all_at_once = ServiceSpec {
        restart_generation: 1,
        ..members(3)
    };
    all_at_once.update.batches_mut().set_parallelism(3);
    database.world.apply_spec("db", all_at_once);
    database.run(60);
    assert_eq!(
        database.log,
        ["stop 2 of 3", "stop 3 of 3", "switchover 1", "stop 1 of 3"]
    );
    assert!(converged(&database.world.state, database.id).done);
    assert!(
        database
            .world
            .state
            .replicas()
            .filter(|replica| replica.is_active())
            .all(|replica| replica.extra.member_tasks.is_none())
    );
}

#[test]
fn an_update_replaces_an_unready_primary_and_unready_standbys() {
    for unready in [vec![1], vec![2, 3]] {
        let mut database = Database::start(1);
        database.error = Some("lag");
        database.update();
        database.run(3);
        assert!(database.member(2).handover().is_some());
        database.unready.extend(unready);
        database.run(2);
        database.error = None;
        database.run(80);
        assert_eq!(
            database.log.first().map(String::as_str),
            Some("switchover 1"),
            "{:?}",
            database.log
        );
        assert!(
            converged(&database.world.state, database.id).done,
            "{}",
            database.explanation()
        );
    }
}

#[test]
fn the_handover_of_a_past_shutdown_does_not_block_an_update() {
    let mut database = Database::start(1);
    database.leaving = [3].into();
    database.run(3);
    database.update();
    database.leaving.clear();
    database.run(60);
    assert_eq!(
        database.log,
        ["stop 2 of 3", "stop 3 of 3", "switchover 1", "stop 1 of 3"]
    );
}

#[test]
fn the_update_that_removes_the_commands_still_uses_them() {
    let mut database = Database::start(1);
    let mut plain = members(3);
    plain.template.replication = None;
    plain.stateful = Some(Stateful {
        start: StartOrder::Parallel,
        exclusive: true,
    });
    database.world.apply_spec("db", plain);
    database.run(5);
    assert_eq!(database.outcome(), "db.1 is the primary, in epoch 1");
    database.run(60);
    assert_eq!(
        database.log,
        ["stop 2 of 3", "stop 3 of 3", "switchover 1", "stop 1 of 3"]
    );
    let service = database.world.state.service(database.id).expect("it exists");
    assert!(!database.world.state.has_roles(service));
}

#[test]
fn a_failed_handover_keeps_the_member_running_and_is_explained() {
    let mut database = Database::start(1);
    database.error = Some("can_stop failed: lag");
    database.update();
    database.run(20);
    assert!(
        database
            .explanation()
            .contains("db.2 keeps running: can_stop failed: lag"),
        "{}",
        database.explanation()
    );
    database.world.advance(UpdateConfig::default().progress_deadline);
    database.run(3);
    let rollout = database.world.rollout(database.id);
    assert!(
        !rollout.is_running() && rollout.message.contains("can_stop failed: lag"),
        "{rollout:?}"
    );
    assert_eq!((database.log.len(), database.member(2).handover()), (0, None));
}

#[test]
fn a_drain_a_scale_in_and_an_eviction_hand_over_first() {
    let changes: [fn(&mut Database); 3] = [
        |database| {
            let node = database.node(3);
            database
                .world
                .edit_node(node, |node| node.availability = Availability::Drain);
        },
        |database| database.world.scale(database.id, 2),
        |database| {
            let request = RelocationRequest::new(RelocationCause::Eviction, "its pod was evicted");
            let replica = database.member(3).id;
            database.world.write(vec![Op::relocate(replica, request)]);
        },
    ];
    for change in changes {
        let mut database = Database::start(3);
        change(&mut database);
        database.run(30);
        assert_eq!(database.log, ["switchover 3", "stop 3 of 3"]);
    }
}

#[test]
fn a_handover_ends_with_the_loss_of_its_node() {
    let mut database = Database::start(1);
    database.leaving = [1].into();
    database.run(2);
    assert!(database.member(1).is_at_handover_step(HandoverStep::Switching));
    let node = database.node(1);
    database.world.edit_node(node, |node| node.status = NodeStatus::Down);
    database.run(1);
    assert_eq!(database.member(1).handover(), None);
}

#[test]
fn a_cancelled_drain_withdraws_its_request() {
    let mut database = Database::start(1);
    database.error = Some("lag");
    let node = database.node(2);
    database
        .world
        .edit_node(node, |node| node.availability = Availability::Drain);
    database.run(5);
    assert!(database.member(2).handover().is_some());
    database
        .world
        .edit_node(node, |node| node.availability = Availability::Active);
    database.run(2);
    assert_eq!(database.member(2).handover(), None);
}

#[test]
fn of_two_machines_that_shut_down_the_standby_goes_first() {
    let mut database = Database::start(3);
    database.leaving = [1, 3].into();
    database.run(5);
    assert!(database.member(1).is_at_handover_step(HandoverStep::Done));
    assert_eq!(database.member(3).handover(), None);
    database.leaving.remove(&1);
    database.run(5);
    assert_eq!(database.log, ["switchover 3"]);
}

#[test]
fn one_survivor_is_notified_of_a_lost_member_and_no_other_stops_meanwhile() {
    let mut database = Database::start(1);
    let node = database.node(1);
    database.world.edit_node(node, |node| node.status = NodeStatus::Down);
    database.run(1);
    let lost = &database
        .member(3)
        .extra
        .member_tasks
        .as_ref()
        .expect("it is notified")
        .lost;
    assert_eq!(
        (lost[0].slot, lost[0].role),
        (Slot::Index(1), Some(MemberRole::Primary))
    );
    assert_eq!(database.member(2).extra.member_tasks, None);

    let drained = database.node(2);
    database
        .world
        .edit_node(drained, |node| node.availability = Availability::Drain);
    database.run(30);
    assert!(database.log.is_empty(), "{:?}", database.log);
    assert!(
        database
            .explanation()
            .contains("db.2 keeps running: its turn comes when db.1 is ready")
    );
    database.world.edit_node(node, |node| node.status = NodeStatus::Ready);
    database.run(30);
    assert_eq!(database.log, ["stop 2 of 3"]);
    assert_eq!(database.member(3).extra.member_tasks, None);
}

#[test]
fn the_members_of_a_group_never_overlap_even_without_volumes() {
    let (mut world, _) = World::with_nodes(3);
    let mut spec = replicated(1);
    spec.update.batches_mut().order = UpdateOrder::StartFirst;
    spec.placement.disruption_group = Name::new("zk").ok();
    let id = world.apply_spec("zk1", spec.clone());
    world.rounds(15);
    spec.restart_generation += 1;
    world.apply_spec("zk1", spec);
    for _ in 0..30 {
        world.rounds(1);
        let running = world.state.replicas_of(id).filter(|replica| replica.holds_resources());
        assert!(running.count() <= 1, "{:#?}", world.describe());
    }
    assert!(converged(&world.state, id).done);
}

#[test]
fn the_services_of_a_disruption_group_take_turns() {
    for (group, fewest_ready) in [(Name::new("zk").ok(), 2), (None, 0)] {
        let (mut world, _) = World::with_nodes(3);
        let mut spec = with_data(1, VolumeRule::default());
        spec.placement.disruption_group = group;
        let apply = |world: &mut World, spec: &ServiceSpec| {
            ["zk1", "zk2", "zk3"].map(|name| world.apply_spec(name, spec.clone()))
        };
        apply(&mut world, &spec);
        world.rounds(15);
        spec.restart_generation += 1;
        let ids = apply(&mut world, &spec);
        let ready = (0..60).map(|_| {
            world.rounds(1);
            ids.iter().map(|id| world.endpoints(*id).len()).sum::<usize>()
        });
        assert_eq!(ready.min(), Some(fewest_ready));
        assert!(ids.iter().all(|id| converged(&world.state, *id).done));
    }
}

#[test]
fn a_survivor_is_notified_of_an_interrupted_primary_until_another_has_the_role() {
    let mut database = Database::start(3);
    let interrupted = MemberStatus {
        epoch: 1,
        interrupted_at: Some(database.world.now),
        ..MemberStatus::default()
    };
    database.report(database.member(3).clone(), interrupted);
    database.world.reconcile_all();
    assert_eq!(database.member(3).extra.member_tasks, None);
    let tasks = database.member(2).extra.member_tasks.as_ref();
    let lost = tasks.expect("it is notified").lost[0];
    assert_eq!((lost.slot, lost.role), (Slot::Index(3), Some(MemberRole::Primary)));

    database.claim(1, Some(MemberRole::Primary), 2);
    database.world.reconcile_all();
    assert_eq!(database.member(2).extra.member_tasks, None);
}

#[test]
fn the_status_says_why_a_handover_waits() {
    let mut database = Database::start(1);
    database.error = Some("can_stop failed: no synchronous standby");
    database.update();
    database.run(5);
    let state = &database.world.state;
    let service = state.service(database.id).expect("it exists");
    let summary = assess(state, service, database.world.now).status.summary;
    assert!(
        summary.contains("keeps running: can_stop failed: no synchronous standby"),
        "{summary}"
    );
}

#[test]
fn an_eviction_that_waits_is_explained_as_one() {
    let mut database = Database::start(1);
    database.error = Some("can_stop failed: no synchronous standby");
    let request = RelocationRequest::new(RelocationCause::Eviction, "its pod was evicted");
    database.world.write(vec![Op::relocate(database.member(2).id, request)]);
    database.run(5);
    let explanation = database.explanation();
    assert!(
        explanation.contains("db.2 was evicted, and serves until it can be replaced"),
        "{explanation}"
    );
}

#[test]
fn the_loss_of_a_new_primary_is_an_outage_at_once() {
    let mut database = Database::start(1);
    database.claim(1, None, 1);
    let world = &mut database.world;
    let found = outage_of(world, database.id).expect("an outage");
    assert_eq!(found.reason, "no primary: no member claims that role");
}
