//! Members stop one at a time and only after their handover, and a switchover begins only when no node routes to the primary.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::ReplicaId;
use gantry_model::member::HandoverStep;
use gantry_model::object::{Replica, StopCause};
use gantry_model::phase::Desired;

use super::{Checker, RACE_MS};
use crate::script::Feature;
use crate::world::node::Node;

/// The truth about the database, and what the log has shown of its members.
#[derive(Debug, Default)]
pub struct Database {
    /// The primary of each epoch, from 1.
    pub primaries: Vec<ReplicaId>,
    /// Since when each member has been ready.
    ready_since: BTreeMap<ReplicaId, u64>,
    /// The index of the entry with which each member last asked for a pause.
    switching_since: BTreeMap<ReplicaId, usize>,
    handed_over: BTreeSet<ReplicaId>,
}

impl Database {
    /// Returns the current primary.
    #[must_use]
    pub fn primary(&self) -> Option<ReplicaId> {
        self.primaries.last().copied()
    }

    /// Begins a new epoch.
    pub fn promote(&mut self, member: ReplicaId) {
        self.primaries.push(member);
    }
}

impl Checker {
    pub(super) fn member_changed(&mut self, now: u64, index: usize, before: &Replica, after: &Replica, nodes: &[Node]) {
        if before.desired == Desired::Run && is_planned_stop(after) {
            self.check_turn(now, after);
        }
        if after.is_ready() {
            self.database.ready_since.entry(after.id).or_insert(now);
        } else {
            self.database.ready_since.remove(&after.id);
        }
        if after.is_at_handover_step(HandoverStep::Done) {
            self.database.handed_over.insert(after.id);
        }
        if after.is_at_handover_step(HandoverStep::Switching) && !before.is_at_handover_step(HandoverStep::Switching) {
            self.database.switching_since.insert(after.id, index);
        }
        let is_paused = |replica: &Replica| replica.handover().is_some_and(|handover| handover.is_paused);
        if is_paused(after) && !is_paused(before) && after.is_at_handover_step(HandoverStep::Switching) {
            self.check_pause(now, after, nodes);
        }
    }

    fn check_pause(&mut self, now: u64, primary: &Replica, nodes: &[Node]) {
        self.occurrences.features.insert(Feature::Roles);
        let since = self
            .database
            .switching_since
            .get(&primary.id)
            .copied()
            .unwrap_or_default();
        let router = nodes.iter().find(|node| {
            let endpoints = node.routes.get(&primary.service);
            endpoints.is_some_and(|endpoints| endpoints.contains(&primary.id)) && self.was_ready_since(node.id, since)
        });
        if let Some(node) = router {
            let message = format!(
                "{} may switch over while node {} routes to it",
                primary.object(),
                node.number
            );
            self.violation(now, "roles", message);
        }
    }

    /// Checks the stop of a member that has served for longer than a decision can be in flight.
    fn check_turn(&mut self, now: u64, member: &Replica) {
        let has_served = self
            .database
            .ready_since
            .get(&member.id)
            .is_some_and(|since| since + RACE_MS < now);
        let is_reachable = member.node.is_some_and(|node| {
            self.state.is_ready(node) && self.nodes_changed.get(&node).is_none_or(|at| at + RACE_MS < now)
        });
        let slots = self
            .state
            .service(member.service)
            .and_then(|service| service.spec.mode.slots());
        if !has_served || !is_reachable || slots.is_none_or(|slots| slots < 2) {
            return;
        }
        let has_handed_over = |replica: &Replica| self.database.handed_over.contains(&replica.id);
        let is_concurrent = |other: &&Replica| {
            let is_live = other.holds_resources() && other.node.is_some_and(|node| self.state.is_ready(node));
            other.slot != member.slot && is_live && is_planned_stop(other) && has_handed_over(other)
        };
        let concurrent = self.state.replicas_of(member.service).find(is_concurrent);
        let message = match concurrent {
            Some(other) => format!("{} and {} stop at the same time", member.object(), other.object()),
            None if has_handed_over(member) => return,
            None => format!(
                "{} stops without a handover: {}",
                member.object(),
                member.desired_reason
            ),
        };
        self.violation(now, "roles", message);
    }
}

fn is_planned_stop(replica: &Replica) -> bool {
    use StopCause::{Evicted, Preempted, Relocated, Replaced, Tainted};
    matches!(
        replica.desired_reason.cause(),
        Some(Evicted | Preempted | Relocated | Replaced | Tainted)
    )
}
