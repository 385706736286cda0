//! Counts the replicas under the disruption budgets that several services share.
//!
//! Out of scope: which disruptions a budget applies to (`reconcile` and `scheduler`).

use std::collections::BTreeSet;

use gantry_model::ServiceId;
use gantry_model::object::{Replica, Service, Slot};
use gantry_model::resource::LabelSelector;
use gantry_model::spec::{Mode, SharedBudget};

use crate::State;

/// The status of a [`SharedBudget`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SharedBudgetStatus {
    /// The services that share it.
    pub members: BTreeSet<ServiceId>,
    /// Their slots.
    pub wanted: u32,
    /// The slots that must serve.
    pub required: u32,
    /// The slots that are serving.
    pub serving: u32,
}

impl SharedBudgetStatus {
    /// Returns the number of further disruptions allowed.
    #[must_use]
    pub const fn remaining(&self) -> u32 {
        self.serving.saturating_sub(self.required)
    }
}

impl State {
    /// The status of each shared budget of a service, in order. For each budget, it reads the namespace's services and the members' replicas.
    ///
    /// Nothing states how many replicas of a job should run. So, as in Kubernetes 1.34, a budget that is relative to that number allows no
    /// disruption of a job. For other services, such a budget leaves the jobs out.
    #[must_use]
    pub fn shared_budgets(&self, service: &Service, serves: &dyn Fn(&Replica) -> bool) -> Vec<SharedBudgetStatus> {
        let status_of = |budget: &SharedBudget| {
            let selector = selector_of(budget);
            let mut status = SharedBudgetStatus::default();
            let is_relative = budget.is_relative();
            let is_job = service.spec.mode.is_job();
            for member in self.services_in(&service.namespace) {
                let mut budgets = member.spec.placement.shared_budgets.iter();
                if member.deleting || !budgets.any(|other| other.name == budget.name) {
                    continue;
                }
                let wanted = match member.spec.mode {
                    mode if is_relative && mode.is_job() != is_job => continue,
                    Mode::Replicated { .. } => self.selected_slots(member, &selector),
                    Mode::ReplicatedJob { .. } => {
                        let active = self.replicas_of(member.id).filter(|replica| replica.is_active());
                        let selected = active.filter(|replica| selector.matches(&self.replica_labels(replica)));
                        u32::try_from(selected.count()).unwrap_or(u32::MAX)
                    }
                    Mode::Global | Mode::GlobalJob => continue,
                };
                let is_desired = |slot: &Slot| member.spec.position_of(*slot).is_some();
                let serving = self.replicas_of(member.id).filter(|replica| serves(replica));
                let serving = serving.filter(|replica| selector.matches(&self.replica_labels(replica)));
                let serving: BTreeSet<Slot> = serving.map(|replica| replica.slot).filter(is_desired).collect();
                status.members.insert(member.id);
                status.wanted = status.wanted.saturating_add(wanted);
                status.serving = status
                    .serving
                    .saturating_add(u32::try_from(serving.len()).unwrap_or(wanted));
            }
            status.required = if is_relative && is_job {
                status.wanted
            } else {
                budget.required(status.wanted)
            };
            status
        };
        service.spec.placement.shared_budgets.iter().map(status_of).collect()
    }

    /// The number of desired slots of a service that a selector matches: by the labels of their replicas, or else of the template.
    #[must_use]
    pub fn selected_slots(&self, service: &Service, selector: &LabelSelector) -> u32 {
        let slots = service.spec.mode.slots().unwrap_or(0);
        let matches_template = selector.matches(&service.spec.template.labels);
        let differs = |replica: &&Replica| {
            replica.is_active()
                && service.spec.position_of(replica.slot).is_some()
                && selector.matches(&self.replica_labels(replica)) != matches_template
        };
        let exceptions = self.individual_replicas_of(service.id).filter(differs);
        let exceptions: BTreeSet<Slot> = exceptions.map(|replica| replica.slot).collect();
        let exceptions = u32::try_from(exceptions.len()).unwrap_or(slots);
        if matches_template {
            slots - exceptions
        } else {
            exceptions
        }
    }

    /// The replicas of a service whose labels are not from one of its templates, because they were relabeled or adopted.
    pub fn individual_replicas_of(&self, service: ServiceId) -> impl Iterator<Item = &Replica> {
        let replicas = self.replicas_of(service);
        replicas.filter(|replica| replica.is_relabeled() || replica.metadata().origin.is_some())
    }

    /// Whether the service has shared budgets, and none of them counts this replica.
    #[must_use]
    pub fn is_outside_shared_budgets(&self, service: &Service, replica: &Replica) -> bool {
        let budgets = &service.spec.placement.shared_budgets;
        let counts = |budget: &SharedBudget| selector_of(budget).matches(&self.replica_labels(replica));
        !budgets.is_empty() && !budgets.iter().any(counts)
    }
}

/// A malformed selector matches all replicas, which protects more than was asked for.
fn selector_of(budget: &SharedBudget) -> LabelSelector {
    LabelSelector::parse(&budget.selector).unwrap_or_default()
}
