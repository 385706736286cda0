//! Explains what moves and preemption can do for a pending replica. Replicas of other namespaces are counted, not named.

use gantry_model::explain::Filter;
use gantry_model::object::Replica;
use gantry_model::{Timestamp, plural};
use gantry_reconcile::{Target, replica_name, request_for};
use gantry_scheduler::{NoRoom, SchedulerCache, StoredResidents};
use gantry_state::State;

/// What moves can do, as a line of the explanation.
pub(super) enum Room {
    /// Moves have started or are planned, so the user has nothing to do.
    Expected(String),
    /// No moves help.
    Unavailable(String),
}

/// Describes the moves that make room for the target's first replica that lacks capacity, or why there are none.
pub(super) fn describe(state: &State, target: Target, now: Timestamp) -> Option<Room> {
    let pending = first_without_capacity(state, target)?;
    let moving: Vec<&Replica> = state
        .replicas_in_transition()
        .filter(|replica| moves_for(state, replica, pending))
        .collect();
    if let Some(node) = moving.first().and_then(|replica| replica.node) {
        return Some(Room::Expected(format!(
            "room is being made on node {} by moving {}",
            state.node_name(node),
            list(state, &moving, pending)
        )));
    }
    // Nothing moves for a gang, because room for one member would not start it.
    if state.service(pending.service)?.gang().is_some() {
        return None;
    }
    let request = request_for(state, pending, now)?;
    match SchedulerCache::from_state(state).plan_room(&request, &mut StoredResidents::new(state), now) {
        Ok(plan) if !plan.moves.is_empty() => {
            let movers: Vec<&Replica> = plan
                .moves
                .iter()
                .filter_map(|planned| state.replica(planned.request.replica))
                .collect();
            Some(Room::Expected(format!(
                "room will be made on node {} by moving {}, as the rate limit allows",
                state.node_name(plan.node),
                list(state, &movers, pending)
            )))
        }
        // The rejections of the nodes say it all.
        Ok(_) | Err(NoRoom::NoNode) => None,
        Err(reason) => Some(Room::Unavailable(format!("moves cannot make room: {reason}"))),
    }
}

/// Describes the budget that keeps the target's first replica without capacity from preempting others.
pub(super) fn describe_blocked_preemption(state: &State, target: Target, now: Timestamp) -> Option<String> {
    let pending = first_without_capacity(state, target)?;
    let request = request_for(state, pending, now)?;
    let (victim, refusal) = SchedulerCache::from_state(state).blocked_victim(state, &request, now)?;
    Some(match victim.namespace == pending.namespace {
        true => format!("cannot preempt {} yet: {refusal}", replica_name(state, victim)),
        false => "cannot preempt a replica of another namespace yet: its disruption budget forbids that".to_string(),
    })
}

fn first_without_capacity(state: &State, target: Target) -> Option<&Replica> {
    match target {
        Target::Service(id) => state.replicas_of(id).find(|replica| lacks_capacity(replica)),
        Target::Replica(id) => state.replica(id).filter(|replica| lacks_capacity(replica)),
    }
}

fn lacks_capacity(replica: &Replica) -> bool {
    let mut rejections = replica
        .explanation
        .iter()
        .flat_map(|explanation| &explanation.rejections);
    replica.is_active()
        && replica.node.is_none()
        && rejections.any(|rejection| {
            matches!(
                rejection.filter,
                Filter::Cpu | Filter::Memory | Filter::GenericResource | Filter::HostPort
            )
        })
}

/// Whether the replica is leaving its node for the service of `pending`.
fn moves_for(state: &State, replica: &Replica, pending: &Replica) -> bool {
    let beneficiary = replica
        .relocation()
        .and_then(|relocation| state.replica(relocation.request.beneficiary?));
    replica.holds_resources() && beneficiary.is_some_and(|beneficiary| beneficiary.service == pending.service)
}

fn list(state: &State, movers: &[&Replica], pending: &Replica) -> String {
    let own = movers.iter().filter(|replica| replica.namespace == pending.namespace);
    let mut names: Vec<String> = own.map(|replica| replica_name(state, replica)).collect();
    let others = movers.len() - names.len();
    if others > 0 {
        names.push(format!("{} of other namespaces", plural(others, "replica")));
    }
    names.join(", ")
}
