//! A shared budget as the Kubernetes API shows and enforces it, with the counts of `count`.
//!
//! For the pods of workloads that serve, it decides as drains and preemption do. It keeps three rules of Kubernetes that they lack:
//!
//! - The pods of DaemonSets count.
//! - A pod without a workload is not expected back, because an eviction deletes it. A drain starts it again elsewhere.
//! - While the budget is not met, it keeps every running pod that is not ready, not only those of jobs.

use gantry_model::object::{Replica, Service};
use gantry_model::spec::SharedBudget;
use gantry_state::State;

use super::Stop;
use super::count::{BudgetStatus, ServingSlots, is_available, selected_slots, selector_of};

/// A PodDisruptionBudget with its counts.
#[derive(Debug, Clone)]
pub struct PodBudget {
    budget: SharedBudget,
    status: BudgetStatus,
}

/// Why a [`PodBudget`] refuses an eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodRefusal {
    /// The pod belongs to a Job, and the budget is relative to a count that no Job has.
    RelativeToJob,
    /// The budget allows no further disruption.
    Exhausted,
}

impl PodBudget {
    /// Counts the budget over the services that it selects.
    pub fn new<'a>(state: &State, budget: SharedBudget, services: impl Iterator<Item = &'a Service>) -> Self {
        let selector = selector_of(&budget);
        let is_relative = refers_to_counts(&budget);
        let mut wanted = 0_u32;
        let mut slots = ServingSlots::default();
        for service in services {
            if is_relative && is_job_workload(service) {
                continue;
            }
            if !is_relative || !lacks_workload(service) {
                wanted = wanted.saturating_add(selected_slots(state, service, &selector));
            }
            slots.insert_selected(state, service, &selector);
        }
        let status = slots.status(wanted, budget.required(wanted));
        Self { budget, status }
    }

    /// Returns the counts.
    #[must_use]
    pub const fn status(&self) -> BudgetStatus {
        self.status
    }

    /// Grants the eviction of a running pod that the budget selects. `announced` is the number of other available pods whose
    /// eviction a client has announced.
    ///
    /// # Errors
    /// Returns why the pod must stay.
    pub fn evict(&self, state: &State, replica: &Replica, announced: u32) -> Result<Stop, PodRefusal> {
        let is_uncounted =
            refers_to_counts(&self.budget) && state.service(replica.service).is_some_and(is_job_workload);
        let is_healthy_budget = !is_uncounted && self.status.required > 0 && self.status.is_met();
        let is_free = !is_available(state, replica) && (self.budget.always_evicts_unready || is_healthy_budget);
        if !is_free && is_uncounted {
            return Err(PodRefusal::RelativeToJob);
        }
        if !is_free && self.status.remaining() <= announced {
            return Err(PodRefusal::Exhausted);
        }
        Ok(Stop { replica: replica.id })
    }
}

/// Whether the budget has a limit that refers to the counts that workloads want.
const fn refers_to_counts(budget: &SharedBudget) -> bool {
    (budget.max_unavailable.is_some() || budget.min_available.is_some()) && budget.is_relative()
}

/// Whether the service is a Job, as opposed to a submitted pod that runs to completion.
fn is_job_workload(service: &Service) -> bool {
    service.spec.mode.is_job() && service.metadata.single_replica.is_none()
}

fn lacks_workload(service: &Service) -> bool {
    let single = service.metadata.single_replica.as_ref();
    single.is_some_and(|single| single.is_adoptable)
}
