//! Counts the replicas under the disruption budgets that several services share.
//!
//! Out of scope: which disruptions a budget applies to (`reconcile` and `scheduler`).

use std::collections::BTreeSet;

use gantry_model::ServiceId;
use gantry_model::object::{Replica, Service, Slot};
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
    /// The status of each shared budget of a service. For each budget, it reads the namespace's services and the members' replicas.
    #[must_use]
    pub fn shared_budgets(&self, service: &Service, serves: &dyn Fn(&Replica) -> bool) -> Vec<SharedBudgetStatus> {
        let status_of = |budget: &SharedBudget| {
            let mut status = SharedBudgetStatus::default();
            for member in self.services_in(&service.namespace) {
                let Mode::Replicated { replicas } = member.spec.mode else {
                    continue;
                };
                let mut budgets = member.spec.placement.shared_budgets.iter();
                if member.deleting || !budgets.any(|other| other.name == budget.name) {
                    continue;
                }
                let serving = self.replicas_of(member.id).filter(|replica| serves(replica));
                let mut slots: BTreeSet<Slot> = serving.map(|replica| replica.slot).collect();
                slots.retain(|slot| matches!(slot, Slot::Index(number) if *number <= replicas));
                status.members.insert(member.id);
                status.wanted = status.wanted.saturating_add(replicas);
                status.serving = status
                    .serving
                    .saturating_add(u32::try_from(slots.len()).unwrap_or(replicas));
            }
            status.required = budget.required(status.wanted);
            status
        };
        service.spec.placement.shared_budgets.iter().map(status_of).collect()
    }
}
