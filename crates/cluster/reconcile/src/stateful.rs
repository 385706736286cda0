//! Ordered start and scale-in of stateful services.
//!
//! **Invariant:** with ordered start, no slot is filled for the first time before all lower slots serve, and none is
//! scaled in before all higher slots are gone. A previously filled slot is refilled immediately: the others depend on
//! it, whatever the order in which nodes fail.

use gantry_model::object::{Replica, Service, Slot};
use gantry_model::spec::StartOrder;

use crate::builder::PlanBuilder;
use crate::desired::was_scaled_in;
use crate::slot::is_terminating;
use crate::strategy;

/// Whether the service's slots start in order.
pub(crate) fn is_ordered(service: &Service) -> bool {
    let stateful = service.spec.stateful;
    stateful.is_some_and(|stateful| stateful.start == StartOrder::Ordered)
}

/// Whether the slot may be filled: it was filled before and not scaled in since, or all lower slots serve.
pub(crate) fn may_fill(builder: &PlanBuilder<'_>, slot: Slot, slots: &[Slot]) -> bool {
    let last = builder.slot(slot).last();
    let was_filled = last.is_some_and(|last| !was_scaled_in(last));
    if !is_ordered(builder.service) || was_filled {
        return true;
    }
    let mut lower = slots.iter().filter(|other| **other < slot);
    let is_available = |replica: &&Replica| strategy::is_available(builder.service, replica, builder.view.now);
    lower.all(|other| builder.slot(*other).iter().any(is_available))
}

/// Whether a replica of a removed slot may stop: no higher slot has a running replica. Evicted replicas on unreachable
/// nodes are ignored. A ready replica may also have to wait until those that are to remain are ready.
pub(crate) fn may_scale_in(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    if !is_ordered(builder.service) {
        return true;
    }
    let spec = &builder.service.spec;
    let is_unready = |index: u32| {
        !builder
            .slot(Slot::Index(index))
            .iter()
            .any(|replica| replica.is_endpoint())
    };
    if spec.behavior.scale_in_waits_for_readiness
        && replica.is_endpoint()
        && (1..=spec.mode.slots().unwrap_or(0)).any(is_unready)
    {
        return false;
    }
    let mut higher = builder.replicas().rev().take_while(|other| other.slot > replica.slot);
    !higher.any(|other| other.is_active() || is_terminating(builder, other))
}
