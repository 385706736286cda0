//! What a quota must have room for before a workload of a gang creates its first replica. Pending replicas count against quotas, so two
//! gangs would otherwise each take a part of one, and wait for the rest.
//!
//! Pods without a workload are admitted one by one. While another gang waits for such pods, a pod needs room for the rest of its own
//! gang. As in the banker's algorithm, the gang that was admitted last can then complete, and frees the room for the one before it.

use std::collections::BTreeSet;

use gantry_model::object::{Replica, Service};
use gantry_model::resource::{Measure, ReplicaQuota};
use gantry_state::State;

use crate::requirements::gang_slots::GangSlots;

/// The replicas that a gang has yet to create. If it has none so far, also those of the gangs that have begun.
#[derive(Default)]
pub(crate) struct GangDemand<'a> {
    missing: Vec<(&'a Service, usize)>,
    /// Whether the gang's workloads have fewer slots than its minimum, so that its demand is unknown.
    pub(crate) lacks_members: bool,
}

impl<'a> GangDemand<'a> {
    /// Returns the demand, which is empty unless the service is in a gang and has no active replica.
    pub(crate) fn of(state: &'a State, service: &Service) -> Self {
        let mut demand = Self::default();
        if service.gang().is_none() || !is_workload(service) || has_begun(state, service) {
            return demand;
        }
        let members: Vec<&Service> = state.gang_members(service).collect();
        let slots = GangSlots::of(state, &members);
        demand.add(state, &members, &slots);
        if !members.iter().any(|member| has_begun(state, member)) {
            demand.lacks_members = slots.size < slots.required();
            let mut seen = BTreeSet::new();
            for other in state.services_in(&service.namespace) {
                if let Some(gang) = other.gang()
                    && !other.deleting
                    && count_pending(state, other) > 0
                    && seen.insert(&gang.name)
                {
                    let begun: Vec<&Service> = state.gang_members(other).collect();
                    demand.add(state, &begun, &GangSlots::of(state, &begun));
                }
            }
        }
        demand
    }

    fn add(&mut self, state: &State, members: &[&'a Service], slots: &GangSlots<'_>) {
        let pending: usize = members.iter().map(|member| count_pending(state, member)).sum();
        let mut left = slots.required().saturating_sub(slots.present + pending);
        for &member in members.iter().filter(|member| is_workload(member)) {
            let vacancies = slots.vacancies.get(&member.id).copied().unwrap_or(0);
            let count = vacancies.saturating_sub(count_pending(state, member)).min(left);
            left -= count;
            self.missing.push((member, count));
        }
    }

    /// Returns what the replicas would add to one total of a quota.
    pub(crate) fn total(&self, quota: &ReplicaQuota, measure: &Measure) -> u64 {
        let counted = self.missing.iter().filter(|(member, _)| quota.applies_to(&member.spec));
        counted
            .map(|(member, count)| measure.of(&member.spec).saturating_mul(*count as u64))
            .fold(0, u64::saturating_add)
    }
}

/// Returns how many pods the gang of a new pod still lacks, and another gang that also waits for pods, if there are both.
pub(crate) fn find_competitor<'a>(state: &'a State, pod: &'a Service) -> Option<(usize, &'a str)> {
    let own = pod.gang().filter(|_| pod.metadata.single_replica.is_some())?;
    let missing = Some(count_unsubmitted(state, pod)).filter(|missing| *missing > 0)?;
    let mut seen = BTreeSet::from([own.name.as_str()]);
    for other in state.services_in(&pod.namespace) {
        if let Some(gang) = other.gang()
            && other.metadata.single_replica.is_some()
            && seen.insert(gang.name.as_str())
            && count_unsubmitted(state, other) > 0
        {
            return Some((missing, gang.name.as_str()));
        }
    }
    None
}

/// Returns how many pods have yet to be submitted before the waiting members of a service's gang can start.
fn count_unsubmitted(state: &State, service: &Service) -> usize {
    let members: Vec<&Service> = state.gang_members(service).collect();
    let slots = GangSlots::of(state, &members);
    match slots.vacancies.is_empty() {
        true => 0,
        false => slots.required().saturating_sub(slots.size),
    }
}

/// Whether quotas apply to the service when it creates replicas, instead of when it is admitted.
fn is_workload(service: &Service) -> bool {
    service.spec.behavior.limits_bind_replicas && service.metadata.single_replica.is_none()
}

fn has_begun(state: &State, service: &Service) -> bool {
    state.replicas_of(service.id).any(Replica::is_active)
}

fn count_pending(state: &State, service: &Service) -> usize {
    state
        .replicas_of(service.id)
        .filter(|replica| replica.is_active() && replica.node.is_none())
        .count()
}
