//! Gives the [members](gantry_model::member) of a replicated database their tasks: to hand over before a planned stop, and to react to
//! the loss of another member.
//!
//! A plan first collects the members that an update, a drain, a move, a scale-in or a shutdown would stop. One of them is asked to hand
//! over. The request ends with its reason, so a cancelled change leaves the member running.
//!
//! **Invariant:** at most one member of a service has a handover, and the primary only if no standby waits for one.
//! Out of scope: whose turn it is ([`gantry_scheduler::Disruptions`]), and running the commands (`lifecycle`).

use gantry_model::event::EventKind;
use gantry_model::member::{Handover, HandoverStep, LostMember, MemberRole, MemberTasks};
use gantry_model::object::{NodeStatus, Replica, Rollout, Slot};
use gantry_model::volume_move::{CopyState, MovePhase, VolumeMove};
use gantry_model::{DurationMs, ReplicaId};
use gantry_scheduler::serves;
use gantry_state::Op;

use crate::builder::PlanBuilder;
use crate::slots::placement_status::node_is_live;
use crate::storage::move_group::users;

/// Interval at which a switchover checks whether all nodes have paused new connections. Clients wait meanwhile.
const ACKNOWLEDGEMENT_POLL_INTERVAL: DurationMs = DurationMs(20);

/// Interval at which the progress of a volume's copy is checked. The reports of its nodes do not queue the service.
const COPY_POLL_INTERVAL: DurationMs = DurationMs(500);

/// When a rollout replaces a slot, the earliest first. Each class can have its turn without those that follow it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    /// Nothing relies on it, so all such slots can be replaced at once.
    Unused,
    /// It has become unready during its handover.
    HandingOver,
    UnreadyPrimary,
    Standby,
    Primary,
}

fn precedence(builder: &PlanBuilder<'_>, slot: Slot) -> Precedence {
    let Some(replica) = builder.slot(slot).iter().find(|replica| replica.is_active()) else {
        return Precedence::Unused;
    };
    match (serves(builder.view.state, replica), is_primary(builder, replica)) {
        (true, true) => Precedence::Primary,
        (true, false) => Precedence::Standby,
        (false, true) => Precedence::UnreadyPrimary,
        (false, false) if replica.handover().is_some() => Precedence::HandingOver,
        (false, false) => Precedence::Unused,
    }
}

/// Whether the service takes turns, or still has members of a revision that did.
fn takes_turns(builder: &PlanBuilder<'_>) -> bool {
    builder.service.spec.takes_turns()
        || builder
            .replicas()
            .any(|replica| replica.is_active() && replica.is_member())
}

/// Orders the slots of a rollout, so that the primary comes last.
pub(crate) fn sort_by_role(builder: &PlanBuilder<'_>, slots: &mut [Slot]) {
    if !slots.is_empty() && takes_turns(builder) {
        slots.sort_by_key(|slot| precedence(builder, *slot));
    }
}

/// Removes the slots that must wait for their turn from the next batch of a rollout. If none is left, returns why.
pub(crate) fn limit_batch(builder: &mut PlanBuilder<'_>, batch: &mut Vec<Slot>) -> Option<String> {
    if batch.is_empty() || !takes_turns(builder) {
        return None;
    }
    let is_unused = |slot: &&Slot| precedence(builder, **slot) == Precedence::Unused;
    let free = batch.iter().take_while(is_unused).count();
    batch.truncate(free.max(1));
    let replica = builder
        .slot(*batch.first()?)
        .iter()
        .find(|replica| replica.is_active())?;
    let refusal = builder.request_turn(replica).err()?;
    batch.clear();
    Some(format!("{} keeps running: {refusal}", replica.name()))
}

/// Updates the tasks of all members. Call it after everything that stops replicas.
pub(crate) fn assign_tasks(builder: &mut PlanBuilder<'_>) {
    let members: Vec<&Replica> = builder
        .replicas()
        .filter(|replica| replica.is_member() || replica.extra.member_tasks.is_some())
        .collect();
    for replica in &members {
        let is_shutting_down = replica.observed.member().is_some_and(|status| status.is_leaving);
        if replica.is_active() && (is_shutting_down || awaits_volume_move(builder, replica)) {
            // The node or the move acts on the outcome.
            let _ = builder.request_turn(replica);
        }
    }
    let next = next_to_leave(builder, &members);
    let lost = lost_members(builder, &members);
    let survivor = survivor(builder, &members);
    for replica in members {
        let mut tasks = MemberTasks::default();
        if next == Some(replica.id) {
            tasks.handover = Some(handover(builder, replica));
        }
        if survivor == Some(replica.id) {
            tasks.lost.clone_from(&lost);
        }
        store(builder, replica, tasks);
    }
}

fn is_primary(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    builder.view.state.role_of(replica) == Some(MemberRole::Primary)
}

/// Whether a move or a restore has copied the replica's volumes, and only waits for it to stop.
fn awaits_volume_move(builder: &mut PlanBuilder<'_>, replica: &Replica) -> bool {
    let state = builder.view.state;
    let affects_replica = |record: &&VolumeMove| {
        let users = users(state, record.transfer.source, &record.keys);
        users.iter().any(|user| user.id == replica.id)
    };
    let mut copying = state.volume_moves().filter(|record| record.phase == MovePhase::Copying);
    let Some(record) = copying.find(affects_replica) else {
        return false;
    };
    builder.requeue_at(builder.view.now.after(COPY_POLL_INTERVAL));
    let target = state.node(record.transfer.target);
    let report = target.and_then(|node| node.move_report(record.id()));
    // A later pass of the copy must not cancel a handover that has begun.
    replica.handover().is_some()
        || report.is_some_and(|report| matches!(report.state, CopyState::Synced | CopyState::Staged))
}

/// Chooses among the members that should stop: one whose switchover has begun, else one whose turn it is. Of those a standby goes first,
/// preferably the one that was already asked.
fn next_to_leave(builder: &PlanBuilder<'_>, members: &[&Replica]) -> Option<ReplicaId> {
    let leaving = members
        .iter()
        .filter(|replica| replica.is_active() && !builder.is_retired(replica))
        // The last report of a node that is down may be from the middle of a handover.
        .filter(|replica| node_is_live(builder.view, replica))
        .filter(|replica| builder.leaving.contains(&replica.id) || continues_handover(builder, replica));
    let next = leaving.max_by_key(|replica| {
        let is_switching = replica.is_at_handover_step(HandoverStep::Switching);
        (
            is_switching,
            builder.leaving.contains(&replica.id),
            !is_primary(builder, replica),
            replica.handover().is_some(),
            replica.slot,
        )
    })?;
    Some(next.id)
}

/// Whether a handover stays in force although it is not the member's turn right now. A switchover makes the other members unready for a
/// moment. That must neither cancel it, nor let the former primary stop without asking `can_stop` again.
fn continues_handover(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    let service = builder.service;
    let is_outdated =
        replica.revision != service.revision && service.rollout.as_deref().is_some_and(Rollout::is_running);
    let must_stop = is_outdated || builder.awaiting_turn.contains(&replica.id);
    replica.is_at_handover_step(HandoverStep::Switching)
        || (replica.handover().is_some() && must_stop && !is_primary(builder, replica))
}

/// Returns the request for a member, which permits its switchover once no node sends it new connections.
fn handover(builder: &mut PlanBuilder<'_>, replica: &Replica) -> Handover {
    let Some(stored) = replica.handover() else {
        return Handover {
            requested_at: builder.view.now,
            is_paused: false,
        };
    };
    let is_switching = replica.is_at_handover_step(HandoverStep::Switching);
    let is_paused = is_switching && (stored.is_paused || builder.view.acks.drained(replica));
    if is_switching && !is_paused {
        builder.requeue_at(builder.view.now.after(ACKNOWLEDGEMENT_POLL_INTERVAL));
    }
    if is_paused && !stored.is_paused {
        let message = format!(
            "{} hands the role of primary over; new connections wait",
            replica.name()
        );
        builder.record(EventKind::Switchover, message);
    }
    Handover { is_paused, ..stored }
}

fn lost_members(builder: &PlanBuilder<'_>, members: &[&Replica]) -> Vec<LostMember> {
    let active = members.iter().filter(|replica| replica.is_active());
    active.filter_map(|replica| loss(builder, replica)).collect()
}

/// Returns how a member was lost, if it was. A machine that reboots within its lease is never down, but the database would wait just
/// as long for the primary that it ran. So it would for a primary that has crashed.
fn loss(builder: &PlanBuilder<'_>, replica: &Replica) -> Option<LostMember> {
    let state = builder.view.state;
    let node = state.node(replica.node?)?;
    if node.status == NodeStatus::Down {
        return Some(LostMember {
            slot: replica.slot,
            role: replica.claimed_role(),
            down_since: node.status_since,
        });
    }
    let interrupted_at = replica.observed.member()?.interrupted_at?;
    let has_successor = state.primary(builder.service)?.member().is_some();
    (!has_successor).then_some(LostMember {
        slot: replica.slot,
        role: Some(MemberRole::Primary),
        down_since: interrupted_at,
    })
}

/// Chooses the member that is notified of the lost ones. It stays the same while it runs, because claims come and go during a failover.
fn survivor(builder: &PlanBuilder<'_>, members: &[&Replica]) -> Option<ReplicaId> {
    let state = builder.view.state;
    let can_be_notified = |replica: &&&Replica| {
        let commands = builder.spec_without_changes(replica).template.replication.as_deref();
        commands.is_some_and(|commands| !commands.member_lost.is_empty())
            && replica.is_active()
            && replica.observed.pid.is_some()
            && replica.node.is_some_and(|node| state.is_ready(node))
            && loss(builder, replica).is_none()
    };
    let survivor = members.iter().filter(can_be_notified).max_by_key(|replica| {
        let was_notified = replica
            .extra
            .member_tasks
            .as_ref()
            .is_some_and(|tasks| !tasks.lost.is_empty());
        (was_notified, replica.is_ready(), replica.slot)
    })?;
    Some(survivor.id)
}

/// Writes the tasks of a member if they have changed.
fn store(builder: &mut PlanBuilder<'_>, replica: &Replica, tasks: MemberTasks) {
    let stored = replica.extra.member_tasks.as_deref().cloned().unwrap_or_default();
    if tasks == stored {
        return;
    }
    for lost in tasks.lost.iter().filter(|lost| !stored.lost.contains(lost)) {
        let role = lost.role.map(|role| format!(", a {role},")).unwrap_or_default();
        let name = &replica.service_name;
        let message = format!("{name}.{}{role} is lost; notifying {}", lost.slot, replica.name());
        builder.record(EventKind::Warning, message);
    }
    builder.push(Op::SetMemberTasks {
        replica: replica.id,
        tasks: (tasks != MemberTasks::default()).then(|| Box::new(tasks)),
    });
}
