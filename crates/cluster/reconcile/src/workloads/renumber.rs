//! Chooses the replicas that a scale-in keeps, in the order of a Kubernetes ReplicaSet, and moves them to the slots that remain.
//!
//! **Invariant:** two slots exchange all their records, so each keeps a consistent history.
//! **Invariant:** only the slots of a service with a selector are exchanged, and none that names a replica or locates its data.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use gantry_model::Timestamp;
use gantry_model::object::Slot;
use gantry_model::phase::Phase;
use gantry_model::spec::Mode;
use gantry_state::Op;

use crate::builder::PlanBuilder;
use crate::plan::DesiredSlots;
use crate::requirements::budget;
use crate::requirements::revisions::ignores_revisions;
use crate::workloads::replica_adoption;

/// The annotation of a replica with a number. Among ready replicas, those with lower numbers are scaled in first.
const ANNOTATION_DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Maximum number of exchanges in one plan, which bounds its size.
const EXCHANGES_MAX: usize = 64;

/// How much a replica is worth keeping. Earlier fields take precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_placed: bool,
    is_running: bool,
    serves: bool,
    is_current: bool,
    cost: i32,
    age: Reverse<Timestamp>,
}

/// Exchanges removed slots with remaining ones whose replicas rank lower. Returns whether there are any; the next plan then scales in.
pub(crate) fn keep_best(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots) -> bool {
    let service = builder.service;
    if service.metadata.selector.is_none() || !matches!(service.spec.mode, Mode::Replicated { .. }) {
        return false;
    }
    let removed: BTreeSet<Slot> = builder
        .replicas()
        .filter(|replica| replica.is_active() && !wanted.contains(replica.slot))
        .map(|replica| replica.slot)
        .collect();
    let mut revisions = builder.view.state.revisions_of(service.id);
    if removed.is_empty()
        || service.spec.template.identity.has_stable_names()
        || revisions.any(|revision| replica_adoption::slot_obstacle(&service.namespace, &revision.spec).is_some())
    {
        return false;
    }
    let mut removed: Vec<_> = removed
        .into_iter()
        .map(|slot| (Reverse(rank(builder, slot)), slot))
        .collect();
    let mut remaining: Vec<_> = wanted
        .slots
        .iter()
        .map(|slot| (rank(builder, *slot), Reverse(*slot)))
        .collect();
    removed.sort_unstable();
    remaining.sort_unstable();
    let mut has_exchanged = false;
    for ((Reverse(best), high), (worst, Reverse(low))) in removed.into_iter().zip(remaining).take(EXCHANGES_MAX) {
        if best > worst {
            move_records(builder, high, low);
            move_records(builder, low, high);
            has_exchanged = true;
        }
    }
    has_exchanged
}

/// Returns the rank of the slot's best active replica.
fn rank(builder: &PlanBuilder<'_>, slot: Slot) -> Option<Rank> {
    let service = builder.service;
    let active = builder.slot(slot).iter().filter(|replica| replica.is_active());
    let ranks = active.map(|replica| {
        let cost = replica.metadata().annotations.set.get(ANNOTATION_DELETION_COST);
        Rank {
            is_placed: replica.node.is_some(),
            is_running: replica.observed.phase == Phase::Running,
            serves: budget::serves(builder.view.state, replica),
            is_current: replica.revision == service.revision || ignores_revisions(service),
            cost: cost.and_then(|cost| cost.parse().ok()).unwrap_or(0),
            age: Reverse(replica.created_at),
        }
    });
    ranks.max()
}

fn move_records(builder: &mut PlanBuilder<'_>, from: Slot, to: Slot) {
    builder.require_unchanged_service();
    for replica in builder.slot(from) {
        // A replica that is released meanwhile must not return.
        builder.require_unchanged_metadata(replica);
        builder.push(Op::Transfer {
            replica: replica.id,
            service: replica.service,
            slot: to,
            revision: replica.revision,
        });
    }
}
