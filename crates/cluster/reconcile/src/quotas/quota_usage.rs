//! What the replicas of a namespace use of a quota. Admission, the reconciler, statuses and builds all use these totals.
//!
//! For example, a Deployment and a Compose service each want three replicas, and each runs a fourth during an update. The Deployment
//! counts as four, because the reconciler checks each of its replicas. The Compose service counts as three: it was admitted as a whole,
//! and if its fourth replica counted, scaling it to four would raise no total and pass in a full namespace.

use gantry_model::Name;
use gantry_model::object::{Replica, Service};
use gantry_model::phase::{Desired, Phase};
use gantry_model::resource::{Measure, ReplicaQuota};
use gantry_model::spec::ServiceSpec;
use gantry_state::State;

use crate::quotas::peak_usage::{peak_total, replicas_max, sum_over_services};

/// When a quota decides about the replicas of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Accounting {
    /// When each is due, as for a Deployment. The service counts with the replicas that it has.
    PerReplica,
    /// When the pod that the service stands for is written. It counts until it has ended.
    SinglePod,
    /// When the service is written. It counts with the most that it can use without another write.
    Whole,
}

impl Accounting {
    /// Returns how a service is counted.
    pub(crate) fn of(state: &State, service: &Service) -> Self {
        // An automatic rollback restores the source of a rollout without a check.
        let rollout = service.rollout.as_deref().filter(|rollout| rollout.is_open());
        let source = rollout.and_then(|rollout| state.revision_of(service.id, rollout.from));
        if service.spec.behavior.limits_bind_replicas
            && source.is_none_or(|source| source.spec.behavior.limits_bind_replicas)
        {
            Self::PerReplica
        } else if service.metadata.single_replica.is_some() && replicas_max(state, service) <= 1 {
            Self::SinglePod
        } else {
            Self::Whole
        }
    }
}

/// Returns a total of a quota.
#[must_use]
pub fn quota_usage(state: &State, namespace: &Name, quota: &ReplicaQuota, measure: &Measure) -> u64 {
    let meter = Meter { state, quota, measure };
    sum_over_services(state.services_in(namespace), |service| meter.service(service))
}

/// Returns what [`quota_usage`] leaves out: the replicas of [`Accounting::Whole`] services that are meant to stop but may still run.
pub(crate) fn stopping_usage(state: &State, namespace: &Name, quota: &ReplicaQuota, measure: &Measure) -> u64 {
    let meter = Meter { state, quota, measure };
    let services = state.services_in(namespace);
    services
        .filter(|service| Accounting::of(state, service) == Accounting::Whole)
        .map(|service| meter.sum(service, |replica| is_stopping(service, replica)))
        .fold(0, u64::saturating_add)
}

/// Computes the parts of one total.
struct Meter<'a> {
    state: &'a State,
    quota: &'a ReplicaQuota,
    measure: &'a Measure,
}

impl Meter<'_> {
    /// Returns what a service adds to the total.
    fn service(&self, service: &Service) -> u64 {
        match Accounting::of(self.state, service) {
            Accounting::PerReplica => self.actual(service),
            Accounting::SinglePod if has_failed_for_good(self.state, service) => self.actual(service),
            Accounting::SinglePod => self.actual(service).max(self.peak(service)),
            Accounting::Whole => {
                let surpluses = self.state.replicas_of(service.id).map(|replica| self.surplus(replica));
                let reserved = surpluses.fold(self.peak(service), u64::saturating_add);
                reserved.max(self.sum(service, |replica| self.counts_as_ended(service, replica)))
            }
        }
    }

    /// Returns what the existing replicas of a service use.
    fn actual(&self, service: &Service) -> u64 {
        self.sum(service, |replica| {
            is_counted(self.state, replica) || self.counts_as_ended(service, replica)
        })
    }

    /// Returns the most that the templates of a service can use.
    fn peak(&self, service: &Service) -> u64 {
        peak_total(self.state, service, |spec| self.amount(spec))
    }

    fn counts_as_ended(&self, service: &Service, replica: &Replica) -> bool {
        *self.measure == Measure::CountWithEnded && has_ended(service, replica)
    }

    /// Returns what the selected replicas of a service use.
    fn sum(&self, service: &Service, is_selected: impl Fn(&Replica) -> bool) -> u64 {
        let selected = self
            .state
            .replicas_of(service.id)
            .filter(|replica| is_selected(replica));
        selected
            .map(|replica| self.charge(replica))
            .fold(0, u64::saturating_add)
    }

    /// Returns what a replica uses, at the largest of its requested, granted and reported sizes.
    fn charge(&self, replica: &Replica) -> u64 {
        let Some(revision) = self.state.revision_without_changes(replica) else {
            return 0;
        };
        let charge = replica
            .metadata()
            .changes
            .charge(&revision.spec, |spec| self.amount(spec));
        charge.max(sizes_in_effect(replica, &revision.spec).map_or(0, |spec| self.amount(&spec)))
    }

    /// Returns what a resized replica uses beyond its template.
    fn surplus(&self, replica: &Replica) -> u64 {
        if replica.metadata().changes.desired().is_empty() || replica.observed.phase.is_terminal() {
            return 0;
        }
        let revision = self.state.revision_without_changes(replica);
        revision.map_or(0, |revision| {
            self.charge(replica).saturating_sub(self.amount(&revision.spec))
        })
    }

    /// Returns what one replica of a spec uses.
    fn amount(&self, spec: &ServiceSpec) -> u64 {
        if self.quota.applies_to(spec) {
            self.measure.of(spec)
        } else {
            0
        }
    }
}

fn is_stopping(service: &Service, replica: &Replica) -> bool {
    replica.holds_resources() && (service.deleting || replica.desired != Desired::Run)
}

/// Returns the spec of a resized replica with the sizes that its node reports. A limit is not lowered below the usage, so these can
/// exceed the granted ones for any time.
fn sizes_in_effect(replica: &Replica, spec: &ServiceSpec) -> Option<ServiceSpec> {
    if replica.metadata().changes.granted.is_empty() || replica.node.is_none() {
        return None;
    }
    let mut spec = spec.clone();
    for container in spec.template.all_mut() {
        let observed = replica
            .observed
            .containers
            .iter()
            .find(|observed| observed.name == container.name);
        if let Some(reported) = observed.and_then(|observed| observed.resources.as_deref()) {
            container.resources = container.resources.resized(reported);
        }
    }
    Some(spec)
}

/// A replica counts until it has ended. One that was given up with its node does not hold up its successor.
fn is_counted(state: &State, replica: &Replica) -> bool {
    replica.is_active() || (replica.holds_resources() && replica.node.is_some_and(|node| state.is_ready(node)))
}

/// Whether a replica is kept as the result of a job or of a single pod. The failed replica of another service is only history, and must
/// not hold up its successor.
fn has_ended(service: &Service, replica: &Replica) -> bool {
    (service.spec.mode.is_job() || service.metadata.single_replica.is_some())
        && !service.deleting
        && service.is_current(replica.revision)
        && replica.desired == Desired::Run
        && matches!(replica.observed.phase, Phase::Completed | Phase::Failed)
}

/// Whether the single replica that the service stands for has ended by itself, and gets no successor.
fn has_failed_for_good(state: &State, service: &Service) -> bool {
    !service.spec.mode.is_job()
        && state
            .replicas_of(service.id)
            .any(|replica| has_failed_by_itself(service, replica))
}

/// Whether a replica of the current revision has failed without having been stopped.
fn has_failed_by_itself(service: &Service, replica: &Replica) -> bool {
    replica.revision == service.revision && replica.desired == Desired::Run && replica.observed.phase == Phase::Failed
}
