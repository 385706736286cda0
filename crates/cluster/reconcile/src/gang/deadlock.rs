//! Stops incomplete gangs that hold the room which another incomplete gang needs.
//!
//! **Invariant:** a gang is stopped only within its disruption budgets, and only if one of at least its priority then becomes complete.
//! **Invariant:** of two incomplete gangs, at least one may stop the other.

use std::collections::BTreeSet;

use gantry_model::object::{Availability, Replica, StopCause, StopReason};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::GANG_REPLICAS_MAX;
use gantry_model::{ReplicaId, ServiceId};
use gantry_scheduler::{Disruption, Disruptions, GangRoom, RoomMeans, SchedulerCache, Stop, StopRefusal};
use gantry_state::State;

use super::{GangPlan, Group, Search, WaitingGang, waiting_gangs};
use crate::plan::View;

/// Maximum number of other gangs that one search examines. Each may cost two copies of the scheduler cache.
const CANDIDATES_MAX: usize = 16;

impl WaitingGang<'_> {
    /// Adds the stops after which the overdue group fits, or explains that a budget forbids them.
    pub(super) fn break_deadlock(&self, search: Search<'_>, group: &Group, plan: &mut GangPlan) {
        let Search {
            view,
            cache,
            disruptions,
        } = search;
        let candidates = self.candidates(view, cache);
        let all: Vec<&WaitingGang<'_>> = candidates.iter().collect();
        if room_without(view, cache, group, &all).is_none() {
            return;
        }
        let mut victims = within_budgets(view.state, disruptions, &all);
        let Some(mut room) = room_without(view, cache, group, &victims) else {
            for why in plan
                .decisions
                .iter_mut()
                .filter_map(|decision| decision.result.as_mut().err())
            {
                why.summary += "; a disruption budget forbids stopping the incomplete gang that holds the room";
            }
            return;
        };
        for index in (0..victims.len()).rev() {
            let spared = victims.remove(index);
            match room_without(view, cache, group, &victims) {
                Some(smaller) => room = smaller,
                None => victims.insert(index, spared),
            }
        }
        if victims.iter().any(|victim| victim.can_recover(search)) {
            return;
        }
        let mut disruptions = disruptions.clone();
        for victim in victims {
            let stops = victim.request_stops(view.state, &mut disruptions);
            victim.stop(
                stops.expect("the budgets have allowed these gangs and others to stop"),
                plan,
            );
        }
        plan.room = Some(room);
    }

    /// Returns the overdue gangs that may be stopped for this one, the least important first.
    fn candidates<'a>(&self, view: &View<'a>, cache: &SchedulerCache) -> Vec<WaitingGang<'a>> {
        let state = view.state;
        let own = self.members[0];
        let services: Vec<ServiceId> = state.services_with_gang().collect();
        let mut others = waiting_gangs(state, &services);
        let has_external_loss = self.has_external_loss(state);
        others.retain(|other| {
            other.members[0].id != own.id
                && other.priority() <= self.priority()
                && (has_external_loss || self.may_stop_without_loss(state, other))
                && !other.slots.running.is_empty()
                && other.slots.present < other.slots.required()
                && !other.pending.iter().any(|replica| cache.is_nominated(replica.id))
        });
        let mut candidates = Vec::new();
        let mut stops_left = GANG_REPLICAS_MAX as usize;
        for mut other in others.into_iter().rev().take(CANDIDATES_MAX) {
            if other.slots.running.len() <= stops_left && other.collect_requests(view) && other.is_overdue(view) {
                stops_left -= other.slots.running.len();
                candidates.push(other);
            }
        }
        candidates
    }

    /// Whether `other` may be stopped for this gang even if this gang has no external loss.
    /// An editor can make a gang incomplete at will, which must not take the room of another namespace's gang after a failure.
    fn may_stop_without_loss(&self, state: &State, other: &WaitingGang<'_>) -> bool {
        other.members[0].namespace == self.members[0].namespace
            || other.priority() < self.priority()
            || !other.has_external_loss(state)
    }

    /// Whether the gang would be complete but for what its own namespace does not control.
    fn has_external_loss(&self, state: &State) -> bool {
        let mut lost = BTreeSet::new();
        for pending in &self.pending {
            let slot = (pending.service, pending.slot);
            if !self.slots.filled.contains(&slot)
                && let Some(last) = self.slots.last_placed.get(&slot)
                && last.revision == pending.revision
                && (has_lost_node(state, last) || was_preempted_by_other_namespace(last))
            {
                lost.insert(slot);
            }
        }
        self.slots.present + lost.len() >= self.slots.required()
    }

    fn is_overdue(&self, view: &View<'_>) -> bool {
        let [completing, ..] = self.groups();
        self.repair_deadline(view, &completing)
            .is_some_and(|deadline| deadline <= view.now)
    }

    /// Whether the gang has room, and only has not been decided since.
    fn can_recover(&self, search: Search<'_>) -> bool {
        let [completing, ..] = self.groups();
        search
            .room_by_preemption(&completing.requests, completing.needed)
            .is_some()
    }

    /// Requests the stops of all running replicas. After a refusal, `disruptions` still has the stops that preceded it.
    fn request_stops(&self, state: &State, disruptions: &mut Disruptions) -> Result<Vec<Stop>, StopRefusal> {
        self.slots
            .running
            .iter()
            .map(|replica| disruptions.request_stop(state, replica, Disruption::Eviction))
            .collect()
    }

    fn stop(&self, stops: Vec<Stop>, plan: &mut GangPlan) {
        let message = format!(
            "gang {} is incomplete, and another gang needs its room to become complete",
            self.name
        );
        let reason = StopReason::new(StopCause::Evicted, message);
        for stop in stops {
            // Even an unready replica may be in the routes.
            plan.stops.push(stop.into_op(Desired::Drain, reason.clone()));
        }
        plan.disrupted.extend(self.members.iter().map(|member| member.id));
    }
}

/// Whether the replica was interrupted because its node has failed, or was removed or drained.
fn has_lost_node(state: &State, replica: &Replica) -> bool {
    let node = replica.node.and_then(|id| state.node(id));
    let is_gone = node.is_none_or(|node| !state.is_ready(node.id) || node.availability == Availability::Drain);
    let was_interrupted = replica.is_active()
        || replica.observed.phase == Phase::Lost
        || replica.is_stopped_by_node()
        || matches!(
            replica.desired_reason.cause(),
            Some(StopCause::NodeDown | StopCause::Evicted)
        );
    is_gone && was_interrupted
}

fn was_preempted_by_other_namespace(replica: &Replica) -> bool {
    let preemptor = replica.desired_reason.preempted_by();
    preemptor.is_some_and(|service| service.namespace.as_str() != replica.namespace.as_str())
}

/// Returns where a group that has no room fits once these gangs have exited.
fn room_without(
    view: &View<'_>,
    cache: &SchedulerCache,
    group: &Group,
    gangs: &[&WaitingGang<'_>],
) -> Option<GangRoom> {
    if gangs.is_empty() {
        return None;
    }
    let running = gangs.iter().flat_map(|gang| &gang.slots.running);
    let leaving: Vec<ReplicaId> = running.map(|replica| replica.id).collect();
    cache.find_gang_room(
        view.state,
        &group.requests,
        group.needed,
        RoomMeans::ExitOf(&leaving),
        view.now,
    )
}

/// Selects gangs that the disruption budgets allow to stop together.
fn within_budgets<'a, 'b>(
    state: &State,
    disruptions: &Disruptions,
    gangs: &[&'a WaitingGang<'b>],
) -> Vec<&'a WaitingGang<'b>> {
    let mut charged = disruptions.clone();
    let mut allowed = Vec::new();
    for &gang in gangs {
        let mut attempt = charged.clone();
        if gang.request_stops(state, &mut attempt).is_ok() {
            charged = attempt;
            allowed.push(gang);
        }
    }
    allowed
}
