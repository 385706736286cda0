//! The most that a service can use without another write, which is what a quota reserves for it.

use std::collections::BTreeMap;

use gantry_model::ServiceId;
use gantry_model::object::Service;
use gantry_model::spec::{Mode, ServiceSpec};
use gantry_state::State;

use crate::requirements::revisions::runnable_revisions;

/// Returns the sum of an amount over services. A cron job counts as one run, or as its unfinished runs if they amount to more.
pub(crate) fn sum_over_services<'a>(
    services: impl Iterator<Item = &'a Service>,
    amount: impl Fn(&Service) -> u64,
) -> u64 {
    let mut amounts: BTreeMap<ServiceId, (u64, u64)> = BTreeMap::new();
    for service in services {
        let (own, runs) = amounts.entry(service.owner.unwrap_or(service.id)).or_default();
        let sum = if service.owner.is_some() { runs } else { own };
        *sum = sum.saturating_add(amount(service));
    }
    let amounts = amounts.into_values().map(|(own, runs)| own.max(runs));
    amounts.fold(0, u64::saturating_add)
}

/// Returns the specs that the service runs or can return to without another write.
#[must_use]
pub fn live_specs<'a>(state: &'a State, service: &'a Service) -> Vec<&'a ServiceSpec> {
    let mut numbers = runnable_revisions(service, state.replicas_of(service.id));
    numbers.remove(&service.revision);
    let earlier = numbers
        .into_iter()
        .filter_map(|number| state.revision_of(service.id, number));
    std::iter::once(&*service.spec)
        .chain(earlier.map(|record| &*record.spec))
        .collect()
}

/// Returns whether the service has ended, and is a run of a cron job or a job that then releases its quota. Restarting or scaling it afterwards can reopen it.
fn is_finished_run(service: &Service) -> bool {
    let ended = service.job.ended.as_ref();
    (service.owner.is_some() || service.spec.behavior.ended_job_releases_quota())
        && service.job.revision == service.revision
        && ended.is_some_and(|end| end.at >= service.updated_at)
}

/// Returns the largest total of `per_replica` that the service can reach without another write. A rollout can stay on an earlier
/// revision indefinitely, and an automatic rollback restores one at the current replica count.
pub(crate) fn peak_total(state: &State, service: &Service, per_replica: impl Fn(&ServiceSpec) -> u64) -> u64 {
    if service.deleting || is_finished_run(service) {
        return 0;
    }
    let current = replicas_max(state, service);
    // With one revision, the replicas need not be read. An adoption adds a revision without a rollout.
    if service.rollout.is_none() && state.revisions_of(service.id).nth(1).is_none() {
        return current.saturating_mul(per_replica(&service.spec));
    }
    live_specs(state, service)
        .into_iter()
        .map(|spec| current.max(autoscale_max(spec)).saturating_mul(per_replica(spec)))
        .max()
        .unwrap_or(0)
}

/// Returns the largest number of replicas that the service may want at once.
#[must_use]
pub fn replicas_max(state: &State, service: &Service) -> u64 {
    if service.deleting || is_finished_run(service) {
        return 0;
    }
    let desired = match service.spec.mode {
        Mode::Replicated { replicas } => replicas,
        // A parallelism of 0 is unlimited.
        Mode::ReplicatedJob {
            completions,
            parallelism: 0,
        } => completions,
        Mode::ReplicatedJob {
            completions,
            parallelism,
        } => completions.min(parallelism),
        Mode::Global | Mode::GlobalJob => return state.nodes().count() as u64,
    };
    u64::from(desired).max(autoscale_max(&service.spec))
}

/// Returns the most that the service can take of the cluster's limit on replicas without another write, whether it gets them or not.
pub(crate) fn peak_demand(state: &State, service: &Service) -> u64 {
    let desired = state.counts().replicas_for(service.spec.mode);
    live_specs(state, service)
        .into_iter()
        .map(autoscale_max)
        .fold(desired, u64::max)
}

/// Returns the largest number of replicas that the autoscaler may choose, or 0 without one.
fn autoscale_max(spec: &ServiceSpec) -> u64 {
    let maximums = spec.autoscale.iter().flat_map(|autoscale| {
        autoscale
            .schedule
            .iter()
            .map(|bounds| bounds.max)
            .chain([autoscale.max])
    });
    u64::from(maximums.max().unwrap_or(0))
}
