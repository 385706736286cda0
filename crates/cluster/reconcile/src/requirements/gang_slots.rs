//! Counts the slots that a gang has and those that it needs.
//!
//! **Invariant:** the counts follow from the records of services and replicas. Nothing else is stored for a gang.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::{Replica, Service, Slot};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::Mode;
use gantry_model::{ServiceId, Timestamp};
use gantry_state::State;

use crate::requirements::by_slot::ReplicasBySlot;
use crate::requirements::desired::{wanted, was_scaled_in};
use crate::requirements::job_results::JobResults;

/// The slots of all services of a gang.
#[derive(Debug, Default)]
pub(crate) struct GangSlots<'a> {
    /// The active replicas on ready nodes.
    pub(crate) running: Vec<&'a Replica>,
    /// Their slots.
    pub(crate) filled: BTreeSet<(ServiceId, Slot)>,
    /// The last placed replica of each slot that has had one since it was added.
    pub(crate) last_placed: BTreeMap<(ServiceId, Slot), &'a Replica>,
    /// The number of slots that are filled or have ended.
    pub(crate) present: usize,
    /// How many slots each service lacks. A job may ask for more, once some of its replicas have completed.
    pub(crate) vacancies: BTreeMap<ServiceId, usize>,
    /// The number of slots that the services run at once.
    pub(crate) size: usize,
    /// The size without the slots that have never been filled.
    started_size: usize,
    min_replicas: Option<u32>,
}

impl<'a> GangSlots<'a> {
    pub(crate) fn of(state: &'a State, members: &[&'a Service]) -> Self {
        let mut slots = Self::default();
        let unfinished = members
            .iter()
            .filter(|member| !has_finished(member) && member.spec.cron.is_none());
        let since = unfinished.map(|member| member.created_at).min().unwrap_or_default();
        for member in members.iter().filter(|member| member.suspension.is_none()) {
            match has_finished(member) {
                true => slots.add_finished(state, member, since),
                false => slots.add(state, member),
            }
        }
        slots
    }

    /// Whether the gang runs, and needs all its replicas. It then keeps its size until all added slots fit.
    pub(crate) fn grows_at_once(&self) -> bool {
        self.min_replicas.is_none() && !self.running.is_empty()
    }

    /// Returns the number of slots below which the gang cannot work.
    pub(crate) fn required(&self) -> usize {
        match self.min_replicas {
            Some(count) => count as usize,
            None if self.grows_at_once() => self.started_size,
            None => self.size,
        }
    }

    fn add(&mut self, state: &'a State, service: &Service) {
        let wanted = wanted(state, service).slots;
        let by_slot = ReplicasBySlot::of(state, service.id);
        let mut present = BTreeSet::new();
        if service.spec.mode.is_job() {
            let results = JobResults::of(state, service);
            present = &results.succeeded | &results.failed_slots;
        }
        let mut started: usize = 0;
        for &slot in &wanted {
            let replicas = by_slot.slot(slot);
            for replica in replicas.iter().copied().filter(|replica| is_running(state, replica)) {
                self.running.push(replica);
                self.filled.insert((service.id, slot));
                present.insert(slot);
            }
            if replicas.last().is_some_and(|last| ends_slot(service, last)) {
                present.insert(slot);
            }
            let last = replicas.iter().copied().rfind(|replica| replica.node.is_some());
            if let Some(last) = last.filter(|last| !was_scaled_in(last)) {
                self.last_placed.insert((service.id, slot), last);
                started += 1;
            }
        }
        let size = concurrent(service, wanted.len());
        self.size += size;
        self.started_size += started.min(size);
        self.present += present.len().min(size);
        if present.len() < size {
            self.vacancies.insert(service.id, size - present.len());
        }
        self.min_replicas = self.min_replicas.max(service.gang().and_then(|gang| gang.min_replicas));
    }

    /// Counts the completed replicas of a finished job. Those placed before `since`, when the oldest unfinished member was created,
    /// belong to an earlier run under the same name, such as that of a cron job.
    fn add_finished(&mut self, state: &State, service: &Service, since: Timestamp) {
        let completed = state
            .replicas_of(service.id)
            .filter(|replica| service.is_current(replica.revision) && replica.observed.phase == Phase::Completed)
            .filter(|replica| replica.assigned_at.get() >= Some(since))
            .count();
        self.size += completed;
        self.started_size += completed;
        self.present += completed;
    }
}

/// Returns how many of `slots` the service runs at once.
fn concurrent(service: &Service, slots: usize) -> usize {
    match service.spec.mode {
        Mode::ReplicatedJob { parallelism, .. } if parallelism > 0 => slots.min(parallelism as usize),
        Mode::ReplicatedJob { .. } | Mode::Replicated { .. } | Mode::Global | Mode::GlobalJob => slots,
    }
}

/// Whether the replica is active on a ready node.
fn is_running(state: &State, replica: &Replica) -> bool {
    replica.is_active() && replica.node.is_some_and(|node| state.is_ready(node))
}

fn has_finished(service: &Service) -> bool {
    service.job.ended.is_some() && service.job.revision == service.revision
}

/// Whether the newest replica of a slot has exited and gets no successor, so that waiting for one would never end.
fn ends_slot(service: &Service, last: &Replica) -> bool {
    let job = &service.spec.job;
    let is_retried = job.backoff_limit.is_some() || job.backoff_limit_per_slot.is_some();
    let phase = last.observed.phase;
    let has_exited = phase == Phase::Completed || (phase == Phase::Failed && !is_retried);
    has_exited && last.desired == Desired::Run && (service.is_current(last.revision) || !service.spec.mode.is_job())
}
