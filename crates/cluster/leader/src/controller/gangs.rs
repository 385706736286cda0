//! Places the gangs of the services that a pass has reconciled.
//!
//! **Invariant:** this is the last step of a pass, so no limit on the size of a transaction divides a gang's placements.

use std::collections::BTreeSet;

use gantry_model::{ServiceId, Timestamp};
use gantry_reconcile::{WaitingGang, waiting_gangs};
use gantry_scheduler::{Decision, GangRoom};
use gantry_state::{State, Transaction};

use super::op_effects::{assumed_replica, service_record};
use super::pass::Pass;
use super::{Controller, OPS_PER_PASS, preparation};

/// Maximum gangs per pass. The search for victims copies the scheduler cache for each.
const GANGS_PER_PASS: usize = 16;

/// Approximate maximum size of one gang's explanations in a transaction. Writing them triggers the pass that writes the rest.
const EXPLANATION_BYTES_MAX: usize = 32 << 10;

impl Controller {
    /// Adds the next step of each waiting gang that has a service in this pass.
    pub(super) fn place_gangs(&mut self, pass: &mut Pass<'_>) {
        let view = pass.view;
        let state = view.state;
        for (index, mut gang) in waiting_gangs(state, &pass.services).into_iter().enumerate() {
            let first = gang.members[0].id;
            if index >= GANGS_PER_PASS || pass.transaction.ops.len() >= OPS_PER_PASS {
                self.work.put_back(std::iter::once(first));
                continue;
            }
            self.work.mark_unschedulable(first);
            let services: BTreeSet<ServiceId> = gang.members.iter().map(|member| member.id).collect();
            // The write of those changes queues the gang again.
            if changes_any(state, pass.transaction, &services) || !gang.collect_requests(&view) {
                continue;
            }
            // An earlier placement in this transaction may have decided the node of a volume.
            let has_volumes = gang.requests.iter().any(|request| !request.volumes.is_independent());
            if has_volumes && !pass.transaction.ops.is_empty() {
                self.work.wake_by(first, Timestamp::ZERO);
                continue;
            }
            let was_nominated = self.cache.withdraw_nominations(&services);
            let is_nominated = self.place_gang(&gang, pass);
            if was_nominated && !is_nominated {
                self.work.note_capacity_change();
            }
        }
    }

    /// Adds the next step of a gang. Returns whether room is kept for it.
    fn place_gang(&mut self, gang: &WaitingGang<'_>, pass: &mut Pass<'_>) -> bool {
        let state = pass.view.state;
        let plan = gang.decide(&pass.view, &mut self.cache, &pass.disruptions);
        if let Some(at) = plan.wake_at {
            self.work.wake_by(gang.members[0].id, at);
        }
        pass.transaction.require.extend(plan.require);
        record(state, &plan.decisions, pass.transaction);
        // An earlier gang of this pass was placed because it is then complete, which a stop in the same transaction would make wrong.
        let mut disrupted = plan.disrupted;
        disrupted.extend(plan.room.iter().flat_map(|room| preempted_gangs(state, room)));
        if changes_any(state, pass.transaction, &disrupted) {
            self.work.wake_by(gang.members[0].id, Timestamp::ZERO);
            return false;
        }
        let Some(room) = plan.room else { return false };
        if awaits_images(state, &room, pass.transaction) {
            return false;
        }
        let preemptions = room
            .preemptions
            .iter()
            .flat_map(|(_, preemption)| preemption.ops(state));
        for stop in preemptions.chain(plan.stops) {
            // The gang was granted the stop by a copy of the budgets.
            if let Some(replica) = assumed_replica(&stop).and_then(|id| state.replica(id)) {
                self.cache.mark_terminating(replica.id);
                pass.disruptions.note_stopped(state, replica);
            }
            pass.transaction.ops.push(stop);
        }
        self.cache.nominate_gang(room);
        true
    }
}

/// Returns all services of the gangs that lose a replica for this room.
fn preempted_gangs(state: &State, room: &GangRoom) -> BTreeSet<ServiceId> {
    let victims = room.preemptions.iter().flat_map(|(_, preemption)| &preemption.victims);
    victims
        .filter_map(|victim| state.service(state.replica(*victim)?.service))
        .flat_map(|service| state.gang_members(service))
        .map(|member| member.id)
        .collect()
}

/// Returns whether any preemption has to wait for images, which spares the victims of all. Asks their nodes to prepare the images.
fn awaits_images(state: &State, room: &GangRoom, transaction: &mut Transaction) -> bool {
    let mut is_delayed = false;
    for (request, preemption) in &room.preemptions {
        is_delayed |= preparation::delay_preemption(state, request, preemption, transaction);
    }
    is_delayed
}

/// Whether the transaction writes one of the services or stops one of their replicas, so that the stored counts are outdated.
fn changes_any(state: &State, transaction: &Transaction, services: &BTreeSet<ServiceId>) -> bool {
    let replicas = transaction.ops.iter().filter_map(assumed_replica);
    let owners = replicas.filter_map(|id| Some(state.replica(id)?.service));
    let mut changed = owners.chain(transaction.ops.iter().filter_map(service_record));
    changed.any(|service| services.contains(&service))
}

/// Adds all placements, and as many changed explanations as fit.
fn record(state: &State, decisions: &[Decision], transaction: &mut Transaction) {
    let mut bytes = 0;
    for decision in decisions {
        if (decision.result.is_ok() || bytes < EXPLANATION_BYTES_MAX)
            && let Some(op) = decision.op(state)
        {
            if let Err(why) = &decision.result {
                bytes += serde_json::to_vec(why).map_or(0, |json| json.len());
            }
            transaction.ops.push(op);
        }
    }
}

#[cfg(test)]
mod tests;
