//! Disruption budgets: `x-gantry: {disruption: {max_unavailable}}`.
//!
//! A slot is unavailable if it has no serving replica, for any reason. A drain or rollout that starts the successor
//! first uses none of the budget; one that must stop the old replica first does.
//!
//! **Invariant:** a plan never takes a replica out of service in violation of the budget, unless the user requested it
//! (scale-in, deletion) or it is unavoidable (the node is gone).

use std::collections::BTreeSet;

use gantry_model::object::{NodeStatus, Replica, Service, Slot};
use gantry_model::plural;
use gantry_model::spec::UpdateOrder;
use gantry_state::State;

use crate::desired::wanted;
use crate::plan::DesiredSlots;
use crate::volumes;

/// The status of a service's disruption budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Budget {
    /// Slots that should serve.
    pub(crate) wanted: u32,
    /// Slots that may be unavailable.
    pub(crate) allowed: u32,
    /// Slots that are serving.
    pub(crate) serving: u32,
}

impl Budget {
    /// Returns the service's budget status, if it has a budget.
    pub(crate) fn of(state: &State, service: &Service) -> Option<Self> {
        let budget = service.spec.placement.max_unavailable?;
        if service.spec.mode.is_job() {
            return None;
        }
        let DesiredSlots { slots, .. } = wanted(state, service);
        let serves = |one: &&Replica| slots.contains(&one.slot) && serves(state, one);
        let own = state.replicas_of(service.id).filter(serves);
        let serving: BTreeSet<Slot> = own.map(|one| one.slot).collect();
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let wanted = count(slots.len());
        let exclusive = crate::is_exclusive(&service.spec) || volumes::has_single_writer(state, service);
        Some(Self {
            wanted,
            // An exclusive replica cannot overlap its successor, so a budget of zero would block its replacement
            // forever.
            allowed: budget.of(wanted).max(u32::from(exclusive)),
            serving: count(serving.len()),
        })
    }

    /// Returns the number of further disruptions allowed.
    pub(crate) const fn remaining(self) -> u32 {
        self.serving.saturating_sub(self.wanted.saturating_sub(self.allowed))
    }
}

/// Forces start-first order if the budget is zero.
pub(crate) const fn order(budget: Option<Budget>, order: UpdateOrder) -> UpdateOrder {
    match budget {
        Some(Budget { allowed: 0, .. }) => UpdateOrder::StartFirst,
        Some(_) | None => order,
    }
}

/// Whether the replica is an endpoint on a ready node.
pub(crate) fn serves(state: &State, replica: &Replica) -> bool {
    let node = replica.node.and_then(|node| state.node(node));
    replica.is_endpoint() && node.is_some_and(|node| node.status == NodeStatus::Ready)
}

/// Describes the budget if it is exhausted.
pub(crate) fn exhausted(state: &State, service: &Service) -> Option<String> {
    let budget = Budget::of(state, service).filter(|budget| budget.remaining() == 0)?;
    let verb = if budget.serving == 1 { "is" } else { "are" };
    Some(format!(
        "its disruption budget allows {} of {} to be unavailable, and {} {verb} serving",
        budget.allowed,
        plural(budget.wanted, "replica"),
        budget.serving
    ))
}

/// Describes the disruption budget if it forbids stopping the replica now.
#[must_use]
pub fn eviction_blocker(state: &State, replica: &Replica) -> Option<String> {
    let is_other_serving = |one: &Replica| one.slot == replica.slot && one.id != replica.id && serves(state, one);
    if !serves(state, replica) || state.replicas_of(replica.service).any(is_other_serving) {
        return None;
    }
    exhausted(state, state.service(replica.service)?)
}
