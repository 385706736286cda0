//! Keeps the stored statuses of services current.
//!
//! A service is assessed after it was reconciled. An idle controller does that at once. A busy one waits until the service
//! has been queued for [`DELAY_MAX`], so the many states that a service passes through under load cost one write.
//!
//! **Invariant:** a status is written only if it differs from the stored one, and writing it queues no work.

use std::collections::{BTreeSet, VecDeque};

use gantry_model::object::{ConditionKind, ServiceStatus};
use gantry_model::panic::contain;
use gantry_model::{DurationMs, ServiceId, Timestamp};
use gantry_reconcile::assess;
use gantry_state::State;

use super::queue::RequeueTimers;
use crate::Clocks;

/// How long a busy controller postpones a status.
const DELAY_MAX: DurationMs = DurationMs::secs(1);

/// Maximum services assessed per pass.
const SERVICES_MAX: usize = 250;

/// Approximate maximum size of the text of the statuses in one transaction.
const TEXT_BYTES_MAX: usize = 128 * 1024;

/// The services whose status may be outdated.
#[derive(Debug, Default)]
pub struct StatusWriter {
    /// Services with the monotonic time at which they were queued, oldest first.
    queue: VecDeque<(ServiceId, DurationMs)>,
    queued: BTreeSet<ServiceId>,
    expirations: RequeueTimers,
}

/// Whether the stored status of a service reports that a quota holds it up.
pub fn is_refused(state: &State, service: ServiceId) -> bool {
    let status = state.status_of(service);
    status.is_some_and(|status| status.condition(ConditionKind::CreationRefused).is_some())
}

impl StatusWriter {
    /// Queues the services that are not queued yet.
    pub fn mark(&mut self, services: &[ServiceId], monotonic: DurationMs) {
        let new = services.iter().filter(|service| self.queued.insert(**service));
        self.queue.extend(new.map(|service| (*service, monotonic)));
    }

    pub fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns when the first status expires.
    pub fn next_wake(&self) -> Option<Timestamp> {
        self.expirations.next()
    }

    /// Assesses the services that are due, and returns the statuses to write.
    pub fn take_changed(
        &mut self,
        state: &State,
        Clocks { now, monotonic }: Clocks,
        is_idle: bool,
    ) -> Vec<ServiceStatus> {
        while let Some(expired) = self.expirations.take(now) {
            self.mark(&[expired], monotonic);
        }
        let mut changed = Vec::new();
        let mut bytes = 0;
        for _ in 0..SERVICES_MAX {
            let is_due =
                |(_, since): &(ServiceId, DurationMs)| is_idle || monotonic.saturating_sub(*since) >= DELAY_MAX;
            let Some((id, _)) = self.queue.front().copied().filter(is_due) else {
                break;
            };
            self.queue.pop_front();
            self.queued.remove(&id);
            let service = state.service(id);
            let assessment = service.and_then(|service| contain(|| assess(state, service, now)).ok());
            self.expirations
                .set(id, assessment.as_ref().and_then(|assessment| assessment.expires_at));
            let status = assessment.map(|assessment| assessment.status);
            let Some(status) = status.filter(|status| state.status_of(id) != Some(status)) else {
                continue;
            };
            bytes += status.summary.len()
                + status
                    .conditions
                    .iter()
                    .map(|condition| condition.message.len())
                    .sum::<usize>();
            changed.push(status);
            if bytes > TEXT_BYTES_MAX {
                break;
            }
        }
        changed
    }
}
