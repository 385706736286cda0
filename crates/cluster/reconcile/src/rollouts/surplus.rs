//! Retains the replicas of removed slots until the desired slots can serve in their place.
//!
//! **Invariant:** a scale-in leaves as many serving replicas as the new count, or all of them if there are fewer,
//! unless a desired replica needs their capacity.

use std::collections::BTreeSet;

use gantry_model::ReplicaId;
use gantry_model::object::{Availability, Replica, Slot};
use gantry_model::phase::{Desired, Phase};
use gantry_state::State;

use crate::builder::PlanBuilder;
use crate::plan::DesiredSlots;
use crate::requirements::budget::serves;
use crate::slots::overlap::{fits_instead, is_unschedulable};

/// Serving replicas of unwanted slots, lowest slot first.
pub(crate) fn serving<'a>(builder: &PlanBuilder<'a>, wanted: &DesiredSlots) -> Vec<&'a Replica> {
    let state = builder.view.state;
    builder
        .replicas()
        .filter(|replica| !wanted.contains(replica.slot) && serves(state, replica) && !is_drained(state, replica.slot))
        .collect()
}

/// Whether it is the slot of a global service on a node that is drained or removed.
fn is_drained(state: &State, slot: Slot) -> bool {
    match slot {
        Slot::Node(node) => state
            .node(node)
            .is_none_or(|node| node.availability == Availability::Drain),
        Slot::Index(_) => false,
    }
}

/// Whether a slot needs no substitute: a replica serves in it after this plan, or its last one has completed.
fn is_filled(builder: &PlanBuilder<'_>, slot: Slot) -> bool {
    let replicas = builder.slot(slot);
    let is_done = replicas
        .last()
        .is_some_and(|last| last.desired == Desired::Run && last.observed.phase == Phase::Completed);
    is_done
        || replicas
            .iter()
            .any(|replica| serves(builder.view.state, replica) && !builder.is_retired(replica))
}

/// Returns the surplus replicas that keep serving. Call this after planning the desired slots.
pub(crate) fn kept(builder: &PlanBuilder<'_>, wanted: &DesiredSlots) -> BTreeSet<ReplicaId> {
    let mut surplus = serving(builder, wanted);
    if surplus.is_empty() || builder.service.spec.mode.is_job() {
        return BTreeSet::new();
    }
    let filled = wanted.slots.iter().filter(|slot| is_filled(builder, **slot)).count();
    // A global service has no count to maintain, and one broken node must not keep a replica on an ineligible one.
    let is_global = matches!(wanted.slots.first(), Some(Slot::Node(_)));
    if is_global && filled > 0 {
        return BTreeSet::new();
    }
    surplus.truncate(wanted.slots.len() - filled);
    // Capacity that is about to be released may be enough.
    let is_releasing = builder.replicas().any(|replica| {
        let is_live = replica.holds_resources() && replica.node.is_some_and(|node| builder.view.state.is_ready(node));
        is_live
            && !wanted.contains(replica.slot)
            && surplus.binary_search_by_key(&replica.slot, |kept| kept.slot).is_err()
    });
    let pending = builder
        .replicas()
        .find(|replica| wanted.contains(replica.slot) && is_unschedulable(replica));
    if let Some(pending) = pending.filter(|_| !is_releasing)
        && let Some(place) = surplus
            .iter()
            .rposition(|replica| fits_instead(builder, pending, replica, |other| !wanted.contains(other.slot)))
    {
        surplus.remove(place);
    }
    surplus.into_iter().map(|replica| replica.id).collect()
}
