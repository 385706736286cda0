//! Counts the slots under a disruption budget.
//!
//! A slot is unavailable if no replica serves in it, for any reason. A replica and its successor count once. A replica of a slot that
//! was scaled in does not count, because it stops without asking.

use std::collections::BTreeSet;
use std::fmt;

use gantry_model::object::{RelocationCause, Replica, Service, Slot};
use gantry_model::resource::LabelSelector;
use gantry_model::spec::{Amount, Mode, SharedBudget};
use gantry_model::{ReplicaId, ServiceId, plural};
use gantry_state::State;

use crate::constraint::eligible;
use crate::tenant::Tenant;

/// The counts of a disruption budget, in slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BudgetStatus {
    /// Those that should serve.
    pub wanted: u32,
    /// Those that must serve. A shared budget may ask for more than there are.
    pub required: u32,
    /// Those that serve in the stored state.
    pub serving: u32,
    /// Of these, those that the stops decided since then take out of service.
    pub stopping: u32,
}

impl BudgetStatus {
    /// Returns the number of slots that may be unavailable.
    #[must_use]
    pub const fn allowed(self) -> u32 {
        self.wanted.saturating_sub(self.required)
    }

    /// Returns the number of further disruptions allowed. As in Kubernetes, a budget that wants no slot allows none.
    #[must_use]
    pub const fn remaining(self) -> u32 {
        match self.wanted {
            0 => 0,
            _ => (self.serving - self.stopping).saturating_sub(self.required),
        }
    }

    pub(super) const fn is_met(self) -> bool {
        self.serving - self.stopping >= self.required
    }
}

impl fmt::Display for BudgetStatus {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let allowed = self.allowed();
        let wanted = plural(self.wanted, "replica");
        let serving = self.serving;
        let verb = if serving == 1 { "is" } else { "are" };
        write!(
            formatter,
            "allows {allowed} of {wanted} to be unavailable, and {serving} {verb} serving"
        )
    }
}

/// Whether the replica is an endpoint on a ready node.
#[must_use]
pub fn serves(state: &State, replica: &Replica) -> bool {
    replica.is_endpoint() && replica.node.is_some_and(|node| state.is_ready(node))
}

/// Whether the replica serves, and no eviction of it has been granted. The last pod of a workload serves on after its eviction until its
/// successor does, but has used the budget already. Any other move uses none.
#[must_use]
pub fn is_available(state: &State, replica: &Replica) -> bool {
    let cause = replica.relocation().map(|relocation| relocation.request.cause);
    serves(state, replica) && cause != Some(RelocationCause::Eviction)
}

/// What a service's own budget is counted for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    Update,
    Eviction,
}

impl Purpose {
    /// Whether the replica keeps its slot in service.
    pub(super) fn counts(self, state: &State, replica: &Replica) -> bool {
        match self {
            Self::Update => serves(state, replica),
            Self::Eviction => is_available(state, replica),
        }
    }
}

/// Identifies a replica, and sorts beside the others of its slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReplicaKey {
    service: ServiceId,
    slot: Slot,
    id: ReplicaId,
}

impl ReplicaKey {
    pub(super) const fn of(replica: &Replica) -> Self {
        Self {
            service: replica.service,
            slot: replica.slot,
            id: replica.id,
        }
    }
}

/// The slots that serve under one budget.
#[derive(Debug, Clone, Default)]
pub(super) struct ServingSlots {
    replicas: BTreeSet<ReplicaKey>,
    /// The number of slots that `replicas` fill.
    count: u32,
    /// The slots in which all of `replicas` stop.
    stopping: BTreeSet<(ServiceId, Slot)>,
}

impl ServingSlots {
    fn insert(&mut self, replica: &Replica) {
        let key = ReplicaKey::of(replica);
        if self.in_slot_of(key).next().is_none() {
            self.count += 1;
        }
        self.replicas.insert(key);
    }

    /// Adds the available replicas of a service that a selector matches.
    pub(super) fn insert_selected(&mut self, state: &State, service: &Service, selector: &LabelSelector) {
        for replica in state.replicas_of(service.id) {
            let is_scaled_in = matches!(service.spec.mode, Mode::Replicated { .. })
                && service.spec.position_of(replica.slot).is_none();
            if !is_scaled_in && is_available(state, replica) && selector.matches(&state.replica_labels(replica)) {
                self.insert(replica);
            }
        }
    }

    fn in_slot_of(&self, key: ReplicaKey) -> impl Iterator<Item = &ReplicaKey> {
        let first = ReplicaKey {
            id: ReplicaId(0),
            ..key
        };
        let last = ReplicaKey {
            id: ReplicaId(u64::MAX),
            ..key
        };
        self.replicas.range(first..=last)
    }

    /// Whether another replica keeps the slot in service.
    pub(super) fn has_substitute(&self, replica: &Replica, stopped: &BTreeSet<ReplicaKey>) -> bool {
        self.in_slot_of(ReplicaKey::of(replica))
            .any(|other| other.id != replica.id && !stopped.contains(other))
    }

    /// Updates the slot of a replica that has been added to `stopped`, or removed from it.
    pub(super) fn recount(&mut self, key: ReplicaKey, stopped: &BTreeSet<ReplicaKey>) {
        if !self.replicas.contains(&key) {
            return;
        }
        if self.in_slot_of(key).all(|other| stopped.contains(other)) {
            self.stopping.insert((key.service, key.slot));
        } else {
            self.stopping.remove(&(key.service, key.slot));
        }
    }

    /// Applies the stops that were decided before this count.
    pub(super) fn recount_all(&mut self, stopped: &BTreeSet<ReplicaKey>) {
        let known: Vec<ReplicaKey> = self.replicas.intersection(stopped).copied().collect();
        for key in known {
            self.recount(key, stopped);
        }
    }

    pub(super) fn status(&self, wanted: u32, required: u32) -> BudgetStatus {
        BudgetStatus {
            wanted,
            required,
            serving: self.count,
            stopping: saturate(self.stopping.len()),
        }
    }
}

/// The count of `x-gantry: {disruption: {max_unavailable}}`.
#[derive(Debug, Clone)]
pub(super) struct OwnCount {
    wanted: u32,
    allowed: u32,
    pub(super) slots: ServingSlots,
}

impl OwnCount {
    /// Counts a replicated or global service. A slot that a user has stopped, or that of a global service on a down node, is unavailable.
    /// An update leaves such slots alone and would wait for them forever, so it does not count them at all.
    pub(super) fn new(state: &State, service: &Service, max_unavailable: Amount, purpose: Purpose) -> Self {
        let mut wanted: BTreeSet<Slot> = match service.spec.mode {
            Mode::Replicated { .. } | Mode::ReplicatedJob { .. } => service.spec.numbered_slots().collect(),
            Mode::Global | Mode::GlobalJob => node_slots(state, service),
        };
        if purpose == Purpose::Update {
            wanted.retain(|slot| !service.metadata.stopped_slots.contains(slot));
        }
        let allowed = max_unavailable.of(saturate(wanted.len()));
        let mut slots = ServingSlots::default();
        for replica in state.replicas_of(service.id).filter(|replica| replica.is_active()) {
            if purpose == Purpose::Eviction && matches!(replica.slot, Slot::Node(_)) {
                wanted.insert(replica.slot);
            }
            if wanted.contains(&replica.slot) && purpose.counts(state, replica) {
                slots.insert(replica);
            }
        }
        Self {
            wanted: saturate(wanted.len()),
            allowed,
            slots,
        }
    }

    pub(super) fn status(&self) -> BudgetStatus {
        self.slots.status(self.wanted, self.wanted.saturating_sub(self.allowed))
    }
}

/// Returns the slots of a global service on the nodes that accept a new replica of it.
fn node_slots(state: &State, service: &Service) -> BTreeSet<Slot> {
    let spec = &service.spec;
    let digest = spec.template.first().spec.image_digest.as_deref();
    let image = digest.and_then(|digest| state.image(digest));
    let platform = image.map(|image| image.platform.as_str());
    let tenant = Tenant::of(state, &service.namespace);
    state
        .nodes()
        .filter(|node| node.is_schedulable_for(&spec.placement) && eligible(node, spec, tenant, platform).is_ok())
        .map(|node| Slot::Node(node.id))
        .collect()
}

/// The count of a [`SharedBudget`], over the services of a namespace that have a budget of its name.
///
/// Nothing states how many replicas of a job should run. So, as in Kubernetes 1.34, a budget that is relative to that number allows no
/// disruption of a job. It has one count for its jobs, and another for the other services.
#[derive(Debug, Clone)]
pub(super) struct SharedCount {
    budget: SharedBudget,
    selector: LabelSelector,
    /// It is the count of a relative budget's jobs.
    protects_jobs: bool,
    wanted: u32,
    pub(super) slots: ServingSlots,
}

impl SharedCount {
    /// Counts a budget of `service`. It reads the namespace's services, and the replicas of those that share the budget.
    pub(super) fn new(state: &State, service: &Service, budget: &SharedBudget) -> Self {
        let mut count = Self {
            budget: budget.clone(),
            selector: selector_of(budget),
            protects_jobs: protects_job(service, budget),
            wanted: 0,
            slots: ServingSlots::default(),
        };
        for member in state.services_in(&service.namespace) {
            if shares(member, budget) && protects_job(member, budget) == count.protects_jobs {
                let wanted = selected_slots(state, member, &count.selector);
                count.wanted = count.wanted.saturating_add(wanted);
                count.slots.insert_selected(state, member, &count.selector);
            }
        }
        count
    }

    /// Whether this is the count that [`Self::new`] would make for another service of the namespace.
    pub(super) fn applies_to(&self, service: &Service, budget: &SharedBudget) -> bool {
        self.budget == *budget && self.protects_jobs == protects_job(service, budget)
    }

    pub(super) fn selects(&self, state: &State, replica: &Replica) -> bool {
        self.selector.matches(&state.replica_labels(replica))
    }

    pub(super) fn status(&self) -> BudgetStatus {
        let required = if self.protects_jobs {
            self.wanted
        } else {
            self.budget.required(self.wanted)
        };
        self.slots.status(self.wanted, required)
    }
}

fn shares(service: &Service, budget: &SharedBudget) -> bool {
    let mut budgets = service.spec.placement.shared_budgets.iter();
    !service.deleting && service.spec.mode.slots().is_some() && budgets.any(|other| other.name == budget.name)
}

fn protects_job(service: &Service, budget: &SharedBudget) -> bool {
    service.spec.mode.is_job() && budget.is_relative()
}

/// A malformed selector matches all replicas, which protects more than was asked for.
pub(super) fn selector_of(budget: &SharedBudget) -> LabelSelector {
    LabelSelector::parse(&budget.selector).unwrap_or_default()
}

/// Returns how many slots of a service should serve under a selector. Without a replica count, those are the slots that are filled.
pub(super) fn selected_slots(state: &State, service: &Service, selector: &LabelSelector) -> u32 {
    let Mode::Replicated { replicas } = service.spec.mode else {
        let filled: BTreeSet<Slot> = state
            .replicas_of(service.id)
            .filter(|replica| replica.is_active() && selector.matches(&state.replica_labels(replica)))
            .map(|replica| replica.slot)
            .collect();
        return saturate(filled.len());
    };
    // A slot is selected by the labels of its replica, or else of the template.
    let matches_template = selector.matches(&service.spec.template.labels);
    let exceptions: BTreeSet<Slot> = state
        .individual_replicas_of(service.id)
        .filter(|replica| replica.is_active() && service.spec.position_of(replica.slot).is_some())
        .filter(|replica| selector.matches(&state.replica_labels(replica)) != matches_template)
        .map(|replica| replica.slot)
        .collect();
    if matches_template {
        replicas - saturate(exceptions.len())
    } else {
        saturate(exceptions.len())
    }
}

fn saturate(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}
