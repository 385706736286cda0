//! Rollout progress of one slot.

use gantry_model::object::{Replica, Rollout, Slot};
use gantry_model::phase::Desired;

use crate::builder::PlanBuilder;
use crate::requirements::desired::was_scaled_in;
use crate::slots::overlap;
use crate::slots::placement_status::node_is_live;

/// The rollout status of one slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlotProgress {
    Fresh,
    Waiting {
        serves: bool,
    },
    InFlight,
    /// The new replica is ready, without traffic yet.
    Held,
    Settled,
}

pub(crate) fn progress(builder: &PlanBuilder<'_>, slot: Slot, rollout: &Rollout) -> SlotProgress {
    let replicas = builder.slot(slot);
    let Some(last) = replicas.last().filter(|last| !was_scaled_in(last)) else {
        return SlotProgress::Fresh;
    };
    if let Some(new) = replicas.iter().rev().find(|replica| is_new(replica, rollout)) {
        let known = rollout.failed.contains(&new.id) || new.created_at < rollout.started_at;
        let ended = new.observed.phase.is_terminal();
        let alone = !replicas.iter().any(|replica| blocks_slot(builder, replica, rollout));
        if new.held && new.is_ready() && !known {
            return SlotProgress::Held;
        }
        return if ended || known || (new.is_endpoint() && alone) {
            SlotProgress::Settled
        } else {
            SlotProgress::InFlight
        };
    }
    let stale: Vec<&&Replica> = replicas.iter().filter(|replica| replica.is_active()).collect();
    let at_rest = last.desired == Desired::Run && last.revision != rollout.to;
    if !stale.is_empty() || at_rest {
        return SlotProgress::Waiting {
            serves: stale.iter().any(|replica| {
                replica.is_endpoint() && node_is_live(builder.view, replica) && !is_bypassed(builder, replica)
            }),
        };
    }
    match last.desired {
        Desired::Run => SlotProgress::Settled,
        Desired::Drain | Desired::Stop | Desired::Remove if rollout.failed.contains(&last.id) => SlotProgress::Settled,
        Desired::Drain | Desired::Stop | Desired::Remove => SlotProgress::InFlight,
    }
}

/// Whether a ready replica gets no traffic, because it does not listen and another does.
fn is_bypassed(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    replica.observed.has_closed_ports()
        && overlap::must_listen(&builder.service.spec)
        && builder
            .replicas()
            .any(|other| other.is_endpoint() && !other.observed.has_closed_ports())
}

/// Whether the replica is one that the rollout wants to run. One that is inactive and older than the rollout does not count.
fn is_new(replica: &Replica, rollout: &Rollout) -> bool {
    let counts = replica.is_active() || replica.created_at >= rollout.started_at;
    replica.revision == rollout.to && replica.desired == Desired::Run && counts
}

/// Whether an old replica keeps its slot from settling. One that the rollout counts as failed does not.
fn blocks_slot(builder: &PlanBuilder<'_>, replica: &Replica, rollout: &Rollout) -> bool {
    is_old_and_alive(builder, replica, rollout.to) && !rollout.failed.contains(&replica.id)
}

pub(crate) fn is_old_and_alive(builder: &PlanBuilder<'_>, replica: &Replica, to: u32) -> bool {
    replica.revision != to && replica.holds_resources() && node_is_live(builder.view, replica)
}
