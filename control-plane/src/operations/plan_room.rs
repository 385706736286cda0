//! The moves that would make room for the pending replicas of a dry run.
//!
//! **Invariant:** a replica of another namespace is named only to a caller who may list it.

use std::collections::{BTreeMap, BTreeSet};

use gantry_auth::{Scope, resource, verb};
use gantry_model::{NodeId, ReplicaId, Timestamp};
use gantry_proto::api::PlannedMove;
use gantry_scheduler::{Disruptions, PlannedRelocation, Request, SchedulerCache, StoredResidents};
use gantry_state::State;

use super::explain::node_name;
use crate::context::current_call::Call;

/// The most searches of one dry run. Further replicas are shown as pending.
const SEARCHES_MAX: usize = 32;

/// The moves of a dry run, and their effect.
#[derive(Debug, Default)]
pub(super) struct Room {
    pub(super) moves: Vec<PlannedMove>,
    /// The nodes that pending replicas get after the moves.
    pub(super) nodes: BTreeMap<ReplicaId, NodeId>,
}

/// Plans for each request in turn, on a copy of the cache.
pub(super) fn plan(state: &State, cache: &SchedulerCache, pending: &[&Request], now: Timestamp) -> Room {
    let mut room = Room::default();
    if pending.is_empty() {
        return room;
    }
    let mut cache = cache.clone();
    let mut disruptions = Disruptions::default();
    let mut residents = StoredResidents::new(state);
    let mut without_room = BTreeSet::new();
    for &request in pending {
        if room.nodes.len() + without_room.len() == SEARCHES_MAX || without_room.contains(&request.service) {
            continue;
        }
        // The leader preempts first, and then needs no move.
        if cache.preempt(state, &mut disruptions, request, now).is_some() {
            without_room.insert(request.service);
            continue;
        }
        let found = cache.plan_room(request, &mut residents, now);
        for planned in found.iter().flat_map(|found| &found.moves) {
            if cache.assume_relocation(planned, now) {
                room.moves.push(describe(state, planned));
            }
        }
        let decision = found
            .ok()
            .and_then(|_| cache.place(std::slice::from_ref(request), now).pop());
        if let Some(binding) = decision.and_then(|decision| decision.result.ok()) {
            room.nodes.insert(request.replica, binding.node);
        } else {
            without_room.insert(request.service);
        }
    }
    room
}

/// Returns a move as the current caller may see it.
pub(super) fn describe(state: &State, planned: &PlannedRelocation) -> PlannedMove {
    let request = &planned.request;
    let scope = Scope::of(request.namespace.as_str());
    let is_visible = Call::current().is_some_and(|call| call.may(state, verb::LIST, resource::REPLICAS, scope));
    PlannedMove {
        replica: match is_visible {
            true => format!("{}/{}.{}", request.namespace, request.service_name, request.slot),
            false => String::new(),
        },
        source: node_name(state, planned.from),
        target: node_name(state, planned.to),
    }
}
