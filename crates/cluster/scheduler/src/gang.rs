//! Places several replicas together or not at all, and finds the victims for all of them before any is preempted.
//!
//! **Invariant:** replicas that do not fit together reserve nothing.
//! Out of scope: which replicas belong together, and how many are needed (`reconcile`).

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_model::{Name, ReplicaId, ServiceId, Timestamp};
use gantry_state::State;

use crate::SchedulerCache;
use crate::allocation::Allocation;
use crate::disruptions::Disruptions;
use crate::place::Decision;
use crate::preempt::Preemption;
use crate::request::Request;

/// The nodes that the searches for one gang's victims may examine together. Each search examines all.
const PREEMPTION_WORK_MAX: usize = 250_000;

/// The capacity that a gang gets once the terminating replicas and its victims have exited.
#[derive(Debug, Default)]
pub struct GangRoom {
    /// The victims of each request that needs any.
    pub preemptions: Vec<(Request, Preemption)>,
    /// What the replicas will then hold.
    allocations: Vec<(ReplicaId, Allocation)>,
}

/// What may free capacity for a gang, besides the replicas that are terminating.
#[derive(Debug, Clone, Copy)]
pub enum RoomMeans<'a> {
    /// Preemption, as far as these budgets allow it. The search charges a copy of them.
    Preemption(&'a Disruptions),
    /// The exit of these replicas.
    ExitOf(&'a [ReplicaId]),
}

impl GangRoom {
    /// Makes its nomination keep out the gang's own priority too.
    pub fn exclude_equal_priority(&mut self) {
        for (_, held) in &mut self.allocations {
            let reservation = Arc::make_mut(&mut held.reservation);
            reservation.priority = reservation.priority.saturating_add(1);
        }
    }
}

impl SchedulerCache {
    /// Like [`Self::place`], if at least `needed` of the requests fit.
    ///
    /// # Errors
    /// Fewer fit. The decisions show which, and have been undone.
    pub fn place_together(
        &mut self,
        requests: &[Request],
        needed: usize,
        now: Timestamp,
    ) -> Result<Vec<Decision>, Vec<Decision>> {
        let decisions = self.place_with_retry(requests, now);
        if decisions.iter().filter(|decision| decision.result.is_ok()).count() >= needed {
            return Ok(decisions);
        }
        self.undo(&decisions);
        Err(decisions)
    }

    /// Tries the requests with an affinity twice, because it may be to a member that comes later in the batch.
    fn place_with_retry(&mut self, requests: &[Request], now: Timestamp) -> Vec<Decision> {
        let mut decisions = self.place(requests, now);
        let mut retried = Vec::new();
        let mut positions = Vec::new();
        for (position, (request, decision)) in requests.iter().zip(&decisions).enumerate() {
            let placement = &request.spec.placement;
            let has_affinity = !placement.service_affinity.is_empty() || !placement.label_affinity.is_empty();
            // A second batch would not know where the first has put a new volume.
            if decision.result.is_err() && has_affinity && request.volumes.is_independent() {
                retried.push(request.clone());
                positions.push(position);
            }
        }
        for (position, decision) in positions.into_iter().zip(self.place(&retried, now)) {
            decisions[position] = decision;
        }
        decisions
    }

    /// Whether any service has a lower priority than the request.
    #[must_use]
    pub fn outranks_any(&self, request: &Request) -> bool {
        self.lowest_priority()
            .is_some_and(|lowest| lowest < request.spec.placement.priority)
    }

    /// Returns how `needed` of the requests can fit, or `None` if not even `means` achieves that. It copies the cache.
    #[must_use]
    pub fn find_gang_room(
        &self,
        state: &State,
        requests: &[Request],
        needed: usize,
        means: RoomMeans<'_>,
        now: Timestamp,
    ) -> Option<GangRoom> {
        let mut what_if = self.clone();
        let mut disruptions = Disruptions::default();
        let mut searches_max = 0;
        match means {
            RoomMeans::Preemption(current) => {
                disruptions.clone_from(current);
                searches_max = PREEMPTION_WORK_MAX / self.nodes.len().max(1);
            }
            RoomMeans::ExitOf(leaving) => {
                for replica in leaving {
                    what_if.assume_exited(*replica);
                }
            }
        }
        for (replica, _) in self.allocations.iter().filter(|(_, held)| held.holds && !held.wanted) {
            what_if.assume_exited(replica);
        }
        let decisions = what_if.place_with_retry(requests, now);
        let mut fitting = decisions.iter().filter(|decision| decision.result.is_ok()).count();
        let mut room = GangRoom::default();
        let mut exhausted = BTreeSet::new();
        for (request, decision) in requests.iter().zip(decisions) {
            if fitting >= needed || decision.result.is_ok() || exhausted.contains(&request.service) {
                continue;
            }
            // The victims of an earlier request may have left enough for this one too.
            if what_if.place_alone(request, now) {
                fitting += 1;
            } else if room.preemptions.len() + exhausted.len() >= searches_max {
                break;
            } else if let Some(preemption) = what_if.preempt_and_place(state, &mut disruptions, request, now) {
                room.preemptions.push((request.clone(), preemption));
                fitting += 1;
            } else {
                exhausted.insert(request.service);
            }
        }
        for request in requests {
            let held = what_if.allocations.get(request.replica);
            room.allocations.extend(held.map(|held| (request.replica, held)));
        }
        (fitting >= needed).then_some(room)
    }

    fn place_alone(&mut self, request: &Request, now: Timestamp) -> bool {
        let decisions = self.place(std::slice::from_ref(request), now);
        decisions.iter().any(|decision| decision.result.is_ok())
    }

    /// Places a request as if its victims had exited. They stay if it does not fit even then.
    fn preempt_and_place(
        &mut self,
        state: &State,
        disruptions: &mut Disruptions,
        request: &Request,
        now: Timestamp,
    ) -> Option<Preemption> {
        let preemption = self.preempt(state, disruptions, request, now)?;
        for victim in &preemption.victims {
            self.assume_exited(*victim);
        }
        if self.place_alone(request, now) {
            return Some(preemption);
        }
        self.restore(state, &preemption.victims);
        disruptions.withdraw_all(state, &preemption.victims);
        None
    }

    /// Frees the resources of a replica. Its address stays in use.
    fn assume_exited(&mut self, replica: ReplicaId) {
        if let Some(held) = self.allocations.get(replica) {
            self.hold(
                replica,
                Allocation {
                    holds: false,
                    wanted: false,
                    ..held
                },
            );
        }
    }

    /// Marks the victims as terminating, and keeps lower priorities out of the room until [`Self::withdraw_nominations`].
    pub fn nominate_gang(&mut self, room: GangRoom) {
        for victim in room.preemptions.iter().flat_map(|(_, preemption)| &preemption.victims) {
            self.mark_terminating(*victim);
        }
        for (replica, held) in room.allocations {
            self.nominations.insert(replica, Allocation { address: None, ..held });
        }
    }

    /// Ends the nominations of the replicas of these services. Returns whether there were any.
    pub fn withdraw_nominations(&mut self, services: &BTreeSet<ServiceId>) -> bool {
        let before = self.nominations.len();
        self.nominations
            .retain(|_, nominee| !services.contains(&nominee.service));
        self.nominations.len() < before
    }

    /// Returns the namespace and the name of a service's gang.
    pub(crate) fn gang_of(&self, service: ServiceId) -> Option<(&Name, &str)> {
        let known = self.service_info.get(&service)?;
        Some((&known.namespace, known.spec.placement.gang.as_ref()?.name.as_str()))
    }
}
