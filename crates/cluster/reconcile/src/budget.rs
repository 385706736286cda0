//! Disruption budgets: `x-gantry: {disruption: {max_unavailable}}`, and those that services share.
//!
//! A slot is unavailable if it has no serving replica, for any reason. A drain or rollout that starts the successor
//! first uses none of the budget; one that must stop the old replica first does.
//!
//! **Invariant:** a plan never takes a replica out of service in violation of the budget, unless the user requested it
//! (scale-in, deletion, an update that cannot start first) or it is unavoidable (the node is gone).

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::fmt;

use gantry_model::object::{NodeStatus, Replica, Service, Slot};
use gantry_model::phase::Phase;
use gantry_model::spec::UpdateOrder;
use gantry_model::{NodeId, ServiceId, plural};
use gantry_state::{Op, SharedBudgetStatus, State};

use crate::desired::wanted;
use crate::plan::DesiredSlots;
use crate::volumes;

/// Why a replica would be taken out of service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disruption {
    /// It is outdated.
    Update,
    /// It must leave its node, or its volumes are moved or restored.
    Eviction,
}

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
    /// Returns the status of the budget that allows the fewest evictions, if the service has a budget.
    pub(crate) fn of(state: &State, service: &Service) -> Option<Self> {
        let strictest = shared(state, service)
            .into_iter()
            .min_by_key(SharedBudgetStatus::remaining);
        strictest.as_ref().map(Self::from).or_else(|| Self::own(state, service))
    }

    /// Returns the status of the budget that counts only the service's replicas.
    fn own(state: &State, service: &Service) -> Option<Self> {
        let budget = service.spec.placement.max_unavailable?;
        if service.spec.mode.is_job() {
            return None;
        }
        let DesiredSlots { slots, .. } = wanted(state, service);
        let serves = |replica: &&Replica| slots.contains(&replica.slot) && serves(state, replica);
        let own = state.replicas_of(service.id).filter(serves);
        let serving: BTreeSet<Slot> = own.map(|replica| replica.slot).collect();
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let wanted = count(slots.len());
        Some(Self {
            wanted,
            allowed: budget.of(wanted),
            serving: count(serving.len()),
        })
    }

    /// Returns the budget that applies to an update. A budget of zero would block it forever if it [`stops_first`].
    pub(crate) fn for_update(state: &State, service: &Service) -> Option<Self> {
        let budget = Self::own(state, service)?;
        let allowed = budget.allowed.max(u32::from(stops_first(state, service)));
        Some(Self { allowed, ..budget })
    }

    /// Describes the budget if it is exhausted.
    pub(crate) fn exhausted(self) -> Option<String> {
        (self.remaining() == 0).then(|| format!("its disruption budget {self}"))
    }

    /// Returns the number of further disruptions allowed.
    pub(crate) const fn remaining(self) -> u32 {
        self.serving.saturating_sub(self.wanted.saturating_sub(self.allowed))
    }
}

impl From<&SharedBudgetStatus> for Budget {
    fn from(status: &SharedBudgetStatus) -> Self {
        Self {
            wanted: status.wanted,
            allowed: status.wanted.saturating_sub(status.required),
            serving: status.serving,
        }
    }
}

impl fmt::Display for Budget {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let allowed = self.allowed;
        let wanted = plural(self.wanted, "replica");
        let serving = self.serving;
        let verb = if serving == 1 { "is" } else { "are" };
        write!(
            formatter,
            "allows {allowed} of {wanted} to be unavailable, and {serving} {verb} serving"
        )
    }
}

/// Returns the status of the budgets that the service shares.
pub(crate) fn shared(state: &State, service: &Service) -> Vec<SharedBudgetStatus> {
    state.shared_budgets(service, &|replica| serves(state, replica))
}

/// Whether a budget keeps a running replica of a job although it is not ready, as `IfHealthyBudget` does in Kubernetes. A replica is not
/// ready from the exit of its first container until it has completed, and an eviction in that time would count as a failure.
/// `is_unmet` caches the count for all replicas of the service.
pub(crate) fn protects_unready(state: &State, service: &Service, replica: &Replica, is_unmet: &OnceCell<bool>) -> bool {
    service.spec.mode.is_job()
        && replica.is_active()
        && replica.observed.phase == Phase::Running
        && !replica.is_ready()
        && !state.is_outside_shared_budgets(service, replica)
        && *is_unmet.get_or_init(|| {
            let mut budgets = service.spec.placement.shared_budgets.iter().zip(shared(state, service));
            budgets.any(|(budget, status)| !budget.always_evicts_unready && status.serving < status.required)
        })
}

/// Describes a budget that allows no eviction of the service's replicas, with its name if it is shared.
pub(crate) fn exhausted_for_evictions(state: &State, service: &Service) -> Option<String> {
    let budgets = &service.spec.placement.shared_budgets;
    if budgets.is_empty() {
        return Budget::own(state, service)?.exhausted();
    }
    budgets.iter().zip(shared(state, service)).find_map(|(budget, status)| {
        let counts = Budget::from(&status);
        (status.remaining() == 0).then(|| format!("its disruption budget {} {counts}", budget.name))
    })
}

/// Returns a budget of the service that forbids stopping all of `replicas`, which may belong to any services.
pub(crate) fn exceeded_by(state: &State, service: &Service, replicas: &[&Replica]) -> Option<Budget> {
    let is_exceeded = |budget: Budget, members: &BTreeSet<ServiceId>| {
        let is_counted = |replica: &&&Replica| members.contains(&replica.service) && serves(state, replica);
        replicas.iter().filter(is_counted).count() > budget.remaining() as usize
    };
    if service.spec.placement.shared_budgets.is_empty() {
        return Budget::own(state, service).filter(|budget| is_exceeded(*budget, &BTreeSet::from([service.id])));
    }
    shared(state, service).iter().find_map(|status| {
        let budget = Budget::from(status);
        is_exceeded(budget, &status.members).then_some(budget)
    })
}

/// Returns the services whose shared budgets `ops` use, by taking a replica of `service` out of service. Two such plans would each
/// count on the other's replica, so they must not be committed together.
#[must_use]
pub fn disrupted_budget_members(state: &State, service: ServiceId, ops: &[Op]) -> BTreeSet<ServiceId> {
    let is_disruption = |op: &Op| matches!(op, Op::SetDesiredState { replica, .. } if state.replica(*replica).is_some_and(Replica::is_endpoint));
    let service = state
        .service(service)
        .filter(|service| !service.spec.placement.shared_budgets.is_empty() && ops.iter().any(is_disruption));
    let budgets = service.into_iter().flat_map(|service| shared(state, service));
    budgets.flat_map(|status| status.members).collect()
}

/// Whether an update must stop a replica before its successor starts.
pub(crate) fn stops_first(state: &State, service: &Service) -> bool {
    let spec = &service.spec;
    let has_no_surge =
        spec.behavior.zero_surge_stops_first() && spec.update.limits().is_some_and(|limits| limits.surge(1) == 0);
    has_no_surge || crate::is_exclusive(spec) || volumes::has_single_writer(state, service)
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

/// Describes the budget if a drain of the nodes would wait for it, because a replica on them cannot start elsewhere first.
#[must_use]
pub fn drain_blocker(state: &State, service: &Service, nodes: &[NodeId]) -> Option<String> {
    let spec = &service.spec;
    let is_drained =
        |replica: &Replica| replica.node.is_some_and(|node| nodes.contains(&node)) && serves(state, replica);
    let cannot_overlap = crate::is_exclusive(spec) || !spec.placement.attached_volumes.is_empty();
    let must_stop = cannot_overlap && !spec.is_pinned() && state.replicas_of(service.id).any(is_drained);
    must_stop.then(|| exhausted_for_evictions(state, service))?
}

/// Describes the disruption budget if it forbids stopping the replica now.
#[must_use]
pub fn eviction_blocker(state: &State, replica: &Replica) -> Option<String> {
    let is_other_serving =
        |other: &Replica| other.slot == replica.slot && other.id != replica.id && serves(state, other);
    let service = state.service(replica.service)?;
    let is_counted = serves(state, replica) || protects_unready(state, service, replica, &OnceCell::new());
    if !is_counted || state.replicas_of(replica.service).any(is_other_serving) {
        return None;
    }
    exhausted_for_evictions(state, service)
}
