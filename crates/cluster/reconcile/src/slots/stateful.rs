//! Ordered start and scale-in of stateful services.
//!
//! **Invariant:** with ordered start, no slot is filled for the first time before all lower slots serve, and none is
//! scaled in before all higher slots are gone. A previously filled slot is refilled immediately: the others depend on
//! it, whatever the order in which nodes fail.

use gantry_model::explain::Filter;
use gantry_model::object::{Replica, Service, Slot};
use gantry_model::spec::StartOrder;

use crate::builder::PlanBuilder;
use crate::requirements::desired::was_scaled_in;
use crate::requirements::strategy;
use crate::slots::backoff::BACKOFF_FIRST;
use crate::slots::overlap;
use crate::slots::slot::is_terminating;

/// The scheduler filters that the kubelet also checks when it admits a pod.
const ADMISSION_FILTERS: [Filter; 4] = [Filter::Cpu, Filter::Memory, Filter::GenericResource, Filter::HostPort];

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
    lower.all(|other| has_available_replica(builder, *other))
}

/// Whether the slot has an available replica.
fn has_available_replica(builder: &PlanBuilder<'_>, slot: Slot) -> bool {
    let mut replicas = builder.slot(slot).iter();
    replicas.any(|replica| strategy::is_available(builder.service, replica, builder.view.now))
}

/// Whether a replica of a removed slot may stop: no higher removed slot has a running replica. Evicted replicas on unreachable
/// nodes are ignored. It may also have to wait until those that are to remain are ready, and an unready one until all lower ones are.
pub(crate) fn may_scale_in(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    if !is_ordered(builder.service) {
        return true;
    }
    let spec = &builder.service.spec;
    if spec.behavior.scale_in_waits_for_readiness() && awaits_readiness(builder, replica) {
        return false;
    }
    let higher = builder.replicas().rev().take_while(|other| other.slot > replica.slot);
    let mut higher = higher.filter(|other| spec.position_of(other.slot).is_none());
    !higher.any(|other| other.is_active() || is_terminating(builder, other))
}

/// Whether a slot that is to remain does not serve, or neither this replica nor a lower one does.
fn awaits_readiness(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    let mut remaining = builder.service.spec.numbered_slots();
    let mut lower = builder
        .replicas()
        .filter(|other| other.slot < replica.slot && other.is_active());
    remaining.any(|slot| !builder.slot(slot).iter().any(|other| other.is_endpoint()))
        || (!replica.is_endpoint() && lower.any(|other| !other.is_endpoint()))
}

/// Deletes the replicas that the node of their template has no room for, so that the next plan replaces them. The interval doubles.
pub(crate) fn replace_rejected(builder: &mut PlanBuilder<'_>) {
    if !builder.service.spec.behavior.replaces_rejected_replicas {
        return;
    }
    for replica in builder.replicas().filter(|replica| has_no_room(replica)) {
        let waited = replica.created_at.since(builder.service.updated_at);
        let due = replica.created_at.after(waited.max(BACKOFF_FIRST));
        if due <= builder.view.now {
            builder.delete_replica(replica);
        } else {
            builder.requeue_at(due);
        }
    }
}

/// Whether the replica is unschedulable for a reason for which a kubelet would reject it.
fn has_no_room(replica: &Replica) -> bool {
    let mut rejections = replica.explanation.iter().flat_map(|why| &why.rejections);
    overlap::is_unschedulable(replica) && rejections.any(|rejection| ADMISSION_FILTERS.contains(&rejection.filter))
}
