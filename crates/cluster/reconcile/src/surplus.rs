//! Retains the replicas of removed slots until the desired slots can serve in their place.
//!
//! **Invariant:** a scale-in leaves as many serving replicas as the new count, or all of them if there are fewer,
//! unless a desired replica needs their capacity.

use std::collections::BTreeSet;

use gantry_model::ReplicaId;
use gantry_model::object::{Availability, Replica, Slot};
use gantry_model::phase::{Desired, Phase};

use crate::budget::serves;
use crate::builder::PlanBuilder;
use crate::overlap::{fits_instead, is_unschedulable};
use crate::plan::DesiredSlots;

/// Serving replicas of unwanted slots, lowest slot first.
pub(crate) fn serving<'a>(builder: &PlanBuilder<'a>, wanted: &DesiredSlots) -> Vec<&'a Replica> {
    let state = builder.view.state;
    let is_drained = |replica: &Replica| match replica.slot {
        Slot::Node(node) => state
            .node(node)
            .is_none_or(|node| node.availability == Availability::Drain),
        Slot::Index(_) => false,
    };
    let is_surplus =
        |replica: &&Replica| !wanted.contains(replica.slot) && serves(state, replica) && !is_drained(replica);
    builder.replicas().filter(is_surplus).collect()
}

/// Returns the surplus replicas that keep serving. Call this after planning the desired slots.
pub(crate) fn kept(builder: &PlanBuilder<'_>, wanted: &DesiredSlots) -> BTreeSet<ReplicaId> {
    let mut surplus = serving(builder, wanted);
    if surplus.is_empty() || builder.service.spec.mode.is_job() {
        return BTreeSet::new();
    }
    let is_filled = |slot: &&Slot| {
        let replicas = builder.slot(**slot);
        let is_done =
            |replica: &&Replica| replica.desired == Desired::Run && replica.observed.phase == Phase::Completed;
        let keeps_serving = |replica: &&Replica| serves(builder.view.state, replica) && !builder.is_retired(replica);
        replicas.iter().any(keeps_serving) || replicas.last().is_some_and(is_done)
    };
    let filled = wanted.slots.iter().filter(is_filled).count();
    // A global service has no count to maintain, and one broken node must not keep a replica on an ineligible one.
    let is_global = matches!(wanted.slots.first(), Some(Slot::Node(_)));
    if is_global && filled > 0 {
        return BTreeSet::new();
    }
    surplus.truncate(wanted.slots.len() - filled);
    let is_unwanted = |replica: &Replica| !wanted.contains(replica.slot);
    // Capacity that is about to be released may be enough.
    let is_releasing = builder.replicas().any(|replica| {
        let is_live = replica.holds_resources() && replica.node.is_some_and(|node| builder.view.state.is_ready(node));
        is_live && is_unwanted(replica) && surplus.binary_search_by_key(&replica.slot, |kept| kept.slot).is_err()
    });
    let pending = builder
        .replicas()
        .find(|replica| !is_unwanted(replica) && is_unschedulable(replica));
    if let Some(pending) = pending.filter(|_| !is_releasing)
        && let Some(place) = surplus
            .iter()
            .rposition(|replica| fits_instead(builder, pending, replica, is_unwanted))
    {
        surplus.remove(place);
    }
    surplus.into_iter().map(|replica| replica.id).collect()
}
