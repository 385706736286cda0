//! Chooses the replicas that a scale-in keeps, and moves them to the slots that remain.
//!
//! Replicas that serve are kept first. Among those, the domains of the service's spread and then the nodes take turns, so that what
//! remains is as evenly spread as it can be. A project's service then keeps those with the most clients, and a Kubernetes workload the
//! oldest, as a ReplicaSet does. Otherwise the highest slots go.
//!
//! **Invariant:** two slots exchange all their records, so each keeps a consistent history.
//! **Invariant:** no slot is exchanged that names a replica or locates its data.
//! **Invariant:** the choice converges: ties go to the lower slot, so a second choice keeps the same replicas.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use gantry_model::Timestamp;
use gantry_model::demand::Clients;
use gantry_model::object::{Replica, Slot};
use gantry_model::phase::Phase;
use gantry_model::spec::{ConstraintKey, Mode};
use gantry_scheduler::attribute;
use gantry_state::Op;

use crate::builder::PlanBuilder;
use crate::plan::DesiredSlots;
use crate::requirements::budget;
use crate::requirements::revisions::ignores_revisions;
use crate::slots::{clients, overlap};
use crate::workloads::replica_adoption;

/// The annotation of a replica with a number. Among ready replicas, those with lower numbers are scaled in first.
const ANNOTATION_DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Maximum number of exchanges in one plan, which bounds its size.
const EXCHANGES_MAX: usize = 64;

/// How much a replica is worth keeping, wherever it runs. Earlier fields take precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Fitness {
    is_placed: bool,
    is_running: bool,
    serves: bool,
    is_current: bool,
    cost: i32,
}

/// A slot's claim to be kept. The lowest is the strongest, and earlier fields take precedence.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// `None` for a slot without an active replica.
    fitness: Reverse<Option<Fitness>>,
    /// The number of stronger claims in each of its domains, from the outermost to its node.
    crowding: Vec<usize>,
    clients: Reverse<Clients>,
    /// Only set for a Kubernetes workload.
    created_at: Option<Timestamp>,
    slot: Slot,
}

/// A slot with its best active replica.
struct Candidate<'a> {
    rank: Rank,
    replica: Option<&'a Replica>,
}

/// Exchanges removed slots with remaining ones whose replicas rank lower. Returns whether the scale-in must wait for the next plan.
pub(crate) fn keep_best(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots) -> bool {
    let removed: BTreeSet<Slot> = builder
        .replicas()
        .filter(|replica| replica.is_active() && !wanted.contains(replica.slot))
        .map(|replica| replica.slot)
        .collect();
    if removed.is_empty() || !may_exchange(builder) {
        return false;
    }
    if clients::has_equal_replicas(builder.service) && clients::awaits_counts(builder) {
        return true;
    }
    let ranked = rank(builder, wanted.slots.iter().chain(&removed).copied());
    let (kept, surplus) = ranked.split_at(wanted.slots.len());
    let rescued = kept.iter().filter(|slot| removed.contains(slot));
    let given_up = surplus.iter().rev().filter(|slot| !removed.contains(slot));
    let mut has_exchanged = false;
    for (high, low) in rescued.zip(given_up).take(EXCHANGES_MAX) {
        move_records(builder, *high, *low);
        move_records(builder, *low, *high);
        has_exchanged = true;
    }
    has_exchanged
}

/// Returns whether nothing but their numbers distinguishes the slots.
fn may_exchange(builder: &PlanBuilder<'_>) -> bool {
    let service = builder.service;
    let mut revisions = builder.view.state.revisions_of(service.id);
    if !matches!(service.spec.mode, Mode::Replicated { .. })
        || service.spec.template.identity.has_stable_names()
        || revisions.any(|revision| replica_adoption::slot_obstacle(&service.namespace, &revision.spec).is_some())
    {
        return false;
    }
    // The batches and the stages of a project's rollout are sets of slots.
    let is_rolled_out = |replica: &Replica| replica.revision == service.revision && !replica.held;
    service.metadata.selector.is_some()
        || (clients::has_equal_replicas(service)
            && overlap::is_service_stateless(builder)
            && !clients::knows_its_slot(&service.spec)
            && builder
                .replicas()
                .filter(|replica| replica.is_active())
                .all(is_rolled_out))
}

/// Returns the slots, the one that is most worth keeping first.
fn rank(builder: &PlanBuilder<'_>, slots: impl Iterator<Item = Slot>) -> Vec<Slot> {
    let mut candidates = Vec::from_iter(slots.map(|slot| candidate(builder, slot)));
    let preferences = builder.service.spec.placement.preferences.iter();
    let mut levels = Vec::from_iter(preferences.map(|preference| preference.key().clone()));
    levels.push(ConstraintKey::NodeId);
    while !levels.is_empty() {
        add_crowding(builder, &mut candidates, &levels);
        levels.pop();
    }
    candidates.sort_unstable_by(|left, right| left.rank.cmp(&right.rank));
    candidates.into_iter().map(|candidate| candidate.rank.slot).collect()
}

/// Numbers the candidates of each domain by their ranks so far. A domain is the nodes that agree in all `keys`.
fn add_crowding(builder: &PlanBuilder<'_>, candidates: &mut [Candidate<'_>], keys: &[ConstraintKey]) {
    candidates.sort_unstable_by(|left, right| left.rank.cmp(&right.rank));
    let mut counts = BTreeMap::new();
    for candidate in candidates {
        let node = candidate
            .replica
            .and_then(|replica| builder.view.state.node(replica.node?));
        let domain = node.map(|node| Vec::from_iter(keys.iter().map(|key| attribute(node, key))));
        let count = counts.entry(domain).or_insert(0);
        // Replicas without a node crowd nothing, and must not lose their order by slot.
        candidate
            .rank
            .crowding
            .insert(0, if node.is_some() { *count } else { 0 });
        *count += 1;
    }
}

fn candidate<'a>(builder: &PlanBuilder<'a>, slot: Slot) -> Candidate<'a> {
    let service = builder.service;
    let active = builder.slot(slot).iter().copied().filter(|replica| replica.is_active());
    let replica = active.max_by_key(|replica| fitness(builder, replica));
    let counts = builder.view.acks.clients(service);
    let clients = replica
        .zip(counts)
        .and_then(|(replica, counts)| counts.get(&replica.id));
    let rank = Rank {
        fitness: Reverse(replica.map(|replica| fitness(builder, replica))),
        crowding: Vec::new(),
        clients: Reverse(clients.copied().unwrap_or_default()),
        created_at: replica
            .filter(|_| service.metadata.selector.is_some())
            .map(|replica| replica.created_at),
        slot,
    };
    Candidate { rank, replica }
}

fn fitness(builder: &PlanBuilder<'_>, replica: &Replica) -> Fitness {
    let service = builder.service;
    let cost = replica.metadata().annotations.set.get(ANNOTATION_DELETION_COST);
    Fitness {
        is_placed: replica.node.is_some(),
        is_running: replica.observed.phase == Phase::Running,
        serves: budget::serves(builder.view.state, replica),
        is_current: replica.revision == service.revision || ignores_revisions(service),
        cost: cost.and_then(|cost| cost.parse().ok()).unwrap_or(0),
    }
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
