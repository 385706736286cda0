//! Isolation of what the controller cannot process, so that one service or report never stops the others.
//!
//! A service is quarantined when its stored spec is invalid, planning or placing it panics, its plan's preconditions can never hold,
//! or one of its operations exceeds a Raft entry. The reason is stored with the service. Its replicas stay as they are until a user
//! changes or deletes it, or a retry succeeds.
//!
//! A pass that fails as a whole (too large, or a panic in the scheduler or in `apply`) does not reveal the cause. Its services are then retried
//! one per transaction, and an oversized plan is written in ever smaller parts, until it fits or a single operation is left.

use std::collections::BTreeMap;

use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::Service;
use gantry_model::panic::{Panic, contain};
use gantry_model::validate::Violations;
use gantry_model::{DurationMs, ReplicaId, ServiceId, Timestamp};
use gantry_reconcile::{ServicePlan, View, reconcile_in_pass};
use gantry_scheduler::Disruptions;
use gantry_state::{Key, NewEvent, Op, Precondition, PreconditionFailure, State};

/// Time until a quarantined service is retried. The cause may be elsewhere, such as in a node's record, and may be gone
/// by then.
const RETRY_AFTER: DurationMs = DurationMs::secs(300);

/// Why a service is quarantined.
#[derive(Debug, thiserror::Error)]
pub(super) enum QuarantineReason {
    #[error("a change that it needs is too large for a Raft entry")]
    TooLarge,
    #[error("internal error: a change that it needs cannot be applied")]
    NotApplicable,
    #[error("invalid spec: {violations}")]
    InvalidSpec { violations: Violations },
    #[error("internal error: its plan is always rejected: {failure}")]
    AlwaysRejected { failure: Box<PreconditionFailure> },
    #[error(transparent)]
    Panic(#[from] Panic),
}

/// The controller's memory of failures. Only the reason of a quarantine is stored: a new leader retries at once.
#[derive(Debug, Default)]
pub(super) struct Quarantine {
    /// The state revision at which each service last passed validation.
    validated: BTreeMap<ServiceId, u64>,
    /// When each quarantined service is tried again.
    retry_at: BTreeMap<ServiceId, Timestamp>,
    /// Services that a failed pass was traced to, with the reason, until that is stored.
    culprits: BTreeMap<ServiceId, QuarantineReason>,
    /// Services of failed passes, with the number of operations that one transaction may hold for each.
    suspects: BTreeMap<ServiceId, usize>,
}

impl Quarantine {
    /// Returns the plan of a service, or the plan that stores or lifts its quarantine. `fault` is why the scheduler omits the service.
    /// The stops of a plan that is discarded here stay in `disruptions`, which only delays others until the next pass.
    pub(super) fn plan(
        &mut self,
        view: &View<'_>,
        disruptions: &mut Disruptions,
        id: ServiceId,
        fault: Option<&Panic>,
        ids: &mut dyn FnMut() -> ReplicaId,
    ) -> ServicePlan {
        let Some(service) = view.state.service(id) else {
            self.remove(id);
            return ServicePlan::default();
        };
        let is_quarantined = !service.quarantine.is_empty();
        if is_quarantined {
            self.culprits.remove(&id);
            if let Some(at) = self
                .retry_at
                .get(&id)
                .filter(|at| view.now < **at && at.since(view.now) <= RETRY_AFTER)
            {
                return ServicePlan {
                    wake_at: Some(*at),
                    ..ServicePlan::default()
                };
            }
        }
        let planned = match fault.filter(|_| !service.deleting) {
            Some(panic) => Err(panic.clone().into()),
            None => self.try_plan(view, disruptions, service, ids),
        };
        match planned {
            Ok(plan) if !is_quarantined => plan,
            Ok(_) => mark(view.state, service, ""),
            Err(reason) => {
                let at = view.now.after(RETRY_AFTER);
                self.retry_at.insert(id, at);
                ServicePlan {
                    wake_at: Some(at),
                    ..mark(view.state, service, truncate(&reason.to_string(), MESSAGE_BYTES_MAX))
                }
            }
        }
    }

    fn try_plan(
        &mut self,
        view: &View<'_>,
        disruptions: &mut Disruptions,
        service: &Service,
        ids: &mut dyn FnMut() -> ReplicaId,
    ) -> Result<ServicePlan, QuarantineReason> {
        if let Some(reason) = self.culprits.remove(&service.id) {
            return Err(reason);
        }
        let modified = view.state.modified(&Key::Service(service.id));
        // Deleting does not depend on the spec.
        if !service.deleting && self.validated.get(&service.id) != Some(&modified) {
            let valid = service.spec.validate();
            valid.map_err(|violations| QuarantineReason::InvalidSpec { violations })?;
            self.validated.insert(service.id, modified);
        }
        let plan = contain(|| reconcile_in_pass(view, disruptions, service.id, ids))?;
        // A plan rejected by the very state it was computed from would be retried forever.
        match plan
            .require
            .iter()
            .find_map(|precondition| view.state.check_precondition(precondition, 0))
        {
            Some(failure) => Err(QuarantineReason::AlwaysRejected {
                failure: Box::new(failure),
            }),
            None => Ok(plan),
        }
    }

    fn remove(&mut self, id: ServiceId) {
        self.validated.remove(&id);
        self.retry_at.remove(&id);
        self.culprits.remove(&id);
        self.suspects.remove(&id);
    }

    /// Returns how many operations a transaction may hold for a service that must be planned alone; `None` for any other service.
    pub(super) fn isolated(&self, id: ServiceId) -> Option<usize> {
        self.suspects.get(&id).copied()
    }

    /// Ends the isolation of a service. If its plan fails again, it is isolated again.
    pub(super) fn clear(&mut self, id: ServiceId) {
        self.suspects.remove(&id);
    }

    /// Makes a service of a failed pass be planned alone, with at most `ops_max` operations per transaction.
    pub(super) fn isolate(&mut self, id: ServiceId, ops_max: usize) {
        self.suspects.insert(id, ops_max);
    }

    /// Makes each service of a failed pass be planned alone, with its whole plan.
    pub(super) fn isolate_each(&mut self, services: &[ServiceId]) {
        for id in services {
            self.isolate(*id, usize::MAX);
        }
    }

    /// Makes the next plan of a service store its quarantine, because a failure has been traced to it.
    pub(super) fn blame(&mut self, id: ServiceId, reason: QuarantineReason) {
        self.suspects.remove(&id);
        self.culprits.insert(id, reason);
    }
}

/// Returns the plan that stores the reason of a quarantine, or lifts it if `reason` is empty.
fn mark(state: &State, service: &Service, reason: &str) -> ServicePlan {
    if service.quarantine == reason {
        return ServicePlan::default();
    }
    let event = match reason {
        "" => NewEvent::new(service.reference(), EventKind::QuarantineLifted, "is reconciled again"),
        _ => NewEvent::new(service.reference(), EventKind::Quarantined, reason),
    };
    let marked = Service {
        quarantine: reason.into(),
        ..service.clone()
    };
    let key = Key::Service(service.id);
    let modified = state.modified(&key);
    ServicePlan {
        require: vec![Precondition::Unchanged { key, modified }],
        ops: vec![Op::put(marked), Op::Record(event)],
        ..ServicePlan::default()
    }
}

#[cfg(test)]
mod tests;
