//! How disruption budgets shape a rollout, and what they make a drain wait for.
//!
//! A drain or rollout that starts the successor first uses none of the budget; one that must stop the old replica first does.
//!
//! **Invariant:** a plan never takes a replica out of service in violation of the budget, unless the user requested it
//! (scale-in, deletion, an update that cannot start first) or it is unavoidable (the node is gone).
//! Out of scope: counting a budget, and granting a stop ([`Disruptions`]).

use gantry_model::NodeId;
use gantry_model::object::{Replica, Service};
use gantry_model::spec::UpdateOrder;
pub(crate) use gantry_scheduler::serves;
use gantry_scheduler::{BudgetRefusal, BudgetStatus, Disruption, Disruptions, has_budget};
use gantry_state::State;

use crate::storage::volumes;

/// Returns the disruption that an update of the service is.
pub(crate) fn update_of(state: &State, service: &Service) -> Disruption {
    // Only a budget asks for `stops_first`, which reads the service's volumes.
    let stops_first = has_budget(service) && stops_first(state, service);
    Disruption::Update { stops_first }
}

/// Whether an update must stop a replica before its successor starts.
pub(crate) fn stops_first(state: &State, service: &Service) -> bool {
    let spec = &service.spec;
    let has_no_surge =
        spec.behavior.zero_surge_stops_first() && spec.update.limits().is_some_and(|limits| limits.surge(1) == 0);
    has_no_surge || crate::is_exclusive(spec) || volumes::has_single_writer(state, service)
}

/// Forces start-first order if the budget is zero.
pub(crate) fn order(budget: Option<BudgetStatus>, order: UpdateOrder) -> UpdateOrder {
    match budget.map(BudgetStatus::allowed) {
        Some(0) => UpdateOrder::StartFirst,
        Some(_) | None => order,
    }
}

/// Describes a service's own budget if it is exhausted.
pub(crate) fn describe_exhausted(status: BudgetStatus) -> Option<String> {
    (status.remaining() == 0).then(|| BudgetRefusal { name: None, status }.to_string())
}

/// Describes the budget if it keeps an update from stopping another replica.
pub(crate) fn update_blocker(state: &State, service: &Service) -> Option<String> {
    describe_exhausted(Disruptions::default().own_status(state, service, update_of(state, service))?)
}

/// Describes the disruption budget if it forbids stopping the replica now.
#[must_use]
pub fn eviction_blocker(state: &State, replica: &Replica) -> Option<String> {
    first_eviction_blocker(state, std::iter::once(replica))
}

/// Like [`eviction_blocker`], for the first of these replicas that could not stop even alone.
pub(crate) fn first_eviction_blocker<'a>(
    state: &State,
    mut replicas: impl Iterator<Item = &'a Replica>,
) -> Option<String> {
    let mut disruptions = Disruptions::default();
    let refusal = replicas.find_map(|replica| disruptions.check(state, replica, Disruption::Eviction).err())?;
    Some(refusal.to_string())
}

/// Describes the budget if a drain of the nodes would wait for it, because a replica on them cannot start elsewhere first.
#[must_use]
pub fn drain_blocker(state: &State, service: &Service, nodes: &[NodeId]) -> Option<String> {
    let spec = &service.spec;
    let cannot_overlap = crate::is_exclusive(spec) || !spec.placement.attached_volumes.is_empty();
    if !cannot_overlap || spec.is_pinned() {
        return None;
    }
    let drained = state
        .replicas_of(service.id)
        .filter(|replica| replica.node.is_some_and(|node| nodes.contains(&node)));
    first_eviction_blocker(state, drained)
}
