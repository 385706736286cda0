//! Namespace quotas on the number of services and replicas, CPU and memory.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::{DataRecord, Replica, Service, TemplateChanges};
use gantry_model::phase::Desired;
use gantry_model::resource::{Kind, Quota, Resource, entries_size};
use gantry_model::spec::{Resources, ServiceSpec};
use gantry_model::{ApiError, ByteSize, Cause, DataId, ErrorCode, MilliCpu, Name, ServiceId};
use gantry_reconcile::{peak_total, replicas_max, sizes_in_effect, sum_over_services};
use gantry_state::{Claimant, Key, Op, State};

use crate::admission::{data, resources};

/// Maximum total size of the stored versions of a namespace's configs and secrets, which every server keeps in memory.
const DATA_BYTES_MAX: u64 = 64 << 20;

/// What a version counts for besides its content and labels.
const DATA_OVERHEAD_BYTES: usize = 1024;

/// A quantity that a quota limits.
#[derive(Clone, Copy)]
enum Quantity {
    Services,
    Replicas,
    Cpu,
    Memory,
}

/// Returns the totals of a namespace, as its quota counts them.
#[must_use]
pub fn quota_usage(state: &State, namespace: &Name) -> Quota {
    let total = |quantity: Quantity| Some(quantity.total(state, state.services_in(namespace)));
    Quota {
        services: total(Quantity::Services),
        replicas: total(Quantity::Replicas),
        cpu: total(Quantity::Cpu).map(MilliCpu),
        memory: total(Quantity::Memory).map(ByteSize),
    }
}

/// Checks the written services against the quota, and returns whether they increase a total that it limits.
pub(super) fn check(state: &State, namespace: &Name, quota: &Quota, written: &[&Service]) -> Result<bool, ApiError> {
    if written.is_empty() {
        return Ok(false);
    }
    let Quota {
        services,
        replicas,
        cpu,
        memory,
    } = *quota;
    let limits = [
        (Quantity::Services, services),
        (Quantity::Replicas, replicas),
        (Quantity::Cpu, cpu.map(|cpu| cpu.0)),
        (Quantity::Memory, memory.map(|memory| memory.0)),
    ];
    check_limits(state, namespace, limits, written)
}

/// Like [`check`], for the new sizes of a replica.
pub(super) fn check_resize(
    state: &State,
    replica: &Replica,
    changes: &TemplateChanges,
    quota: &Quota,
) -> Result<bool, ApiError> {
    let namespace = &replica.namespace;
    let limits = [
        (Quantity::Cpu, quota.cpu.map(|cpu| cpu.0)),
        (Quantity::Memory, quota.memory.map(|memory| memory.0)),
    ];
    let mut is_increased = false;
    for (quantity, limit) in limits {
        let before = quantity.surplus(state, replica, &replica.metadata().changes);
        let growth = quantity.surplus(state, replica, changes).saturating_sub(before);
        let Some(limit) = limit.filter(|_| growth > 0) else {
            continue;
        };
        let after = quantity
            .total(state, state.services_in(namespace))
            .saturating_add(growth);
        if after > limit {
            return Err(
                ApiError::exhausted(format!("namespace {namespace}"), quantity.exceeded(after, limit))
                    .caused_by(Cause::Quota)
                    .hint("scale down or delete services, or ask an administrator to raise the quota"),
            );
        }
        is_increased = true;
    }
    Ok(is_increased)
}

fn check_limits(
    state: &State,
    namespace: &Name,
    limits: impl IntoIterator<Item = (Quantity, Option<u64>)>,
    written: &[&Service],
) -> Result<bool, ApiError> {
    // A transaction can store a service twice, and the last write wins.
    let written: BTreeMap<ServiceId, &Service> = written.iter().map(|service| (service.id, *service)).collect();
    let mut is_increased = false;
    for (quantity, limit) in limits {
        let Some(limit) = limit else { continue };
        for service in written.values() {
            require_limit(state, service, quantity)?;
        }
        let kept = state
            .services_in(namespace)
            .filter(|service| !written.contains_key(&service.id));
        let before = quantity.total(state, state.services_in(namespace));
        let after = quantity.total(state, kept.chain(written.values().copied()));
        if after > before && after > limit {
            let cause = match quantity {
                Quantity::Replicas => Cause::ReplicaQuota {
                    requested: after,
                    limit,
                },
                _ => Cause::Quota,
            };
            let reason = quantity.exceeded(after, limit);
            return Err(ApiError::exhausted(format!("namespace {namespace}"), reason)
                .caused_by(cause)
                .hint(
                    "scale down or delete services, let rollouts complete, or ask an administrator to raise the quota",
                ));
        }
        check_stopping(state, namespace, &written, quantity, limit)?;
        is_increased |= after > before;
    }
    Ok(is_increased)
}

/// Fails if the write starts replicas while the stopping ones alone exceed the limit. They are not part of the total, so that a full
/// namespace can replace its services, but a long grace period keeps them running.
fn check_stopping(
    state: &State,
    namespace: &Name,
    written: &BTreeMap<ServiceId, &Service>,
    quantity: Quantity,
    limit: u64,
) -> Result<(), ApiError> {
    let starts_replicas = |service: &Service| {
        let stored = state.service(service.id);
        let same_revision = stored.filter(|stored| stored.revision == service.revision);
        replicas_max(state, service) > same_revision.map_or(0, |stored| replicas_max(state, stored))
    };
    if !written.values().copied().any(starts_replicas) {
        return Ok(());
    }
    let stopping = quantity.stopping(state, namespace);
    if stopping <= limit {
        return Ok(());
    }
    let name = quantity.name();
    let stopping = quantity.format(stopping);
    let limit = quantity.format(limit);
    let reason = format!("exceeded quota for {name}: {stopping} in use by stopping replicas, limited to {limit}");
    Err(ApiError::exhausted(format!("namespace {namespace}"), reason)
        .hint("wait until they have stopped, or ask an administrator to raise the quota"))
}

/// Limits the stored frontends of a namespace, and its gateways, each of which takes virtual IPs and ports like a service, to its number of services.
pub(super) fn check_frontends(state: &State, written: Claimant<'_>, quota: &Quota) -> Result<(), ApiError> {
    let namespace = written.namespace;
    let is_new = state.claimant(written.id).is_none();
    let (Some(limit), Some(frontend)) = (quota.services.filter(|_| is_new), written.frontend()) else {
        return Ok(());
    };
    let kind = if frontend.is_gateway {
        Kind::Gateway
    } else {
        Kind::Frontend
    };
    if (state.stored_claimants(kind, namespace).len() as u64) < limit {
        return Ok(());
    }
    let plural = kind.plural();
    let reason = format!("exceeded quota for {plural}: limited to {limit}, like services");
    Err(ApiError::exhausted(format!("namespace {namespace}"), reason)
        .hint(format!("delete {plural}, or ask an administrator to raise the quota")))
}

/// Checks the size of a namespace's configs and secrets after `ops`, which store `written`.
pub(super) fn check_data(state: &State, namespace: &Name, written: &[&Resource], ops: &[Op]) -> Result<(), ApiError> {
    if written.is_empty() {
        return Ok(());
    }
    let deleted = ops.iter().filter_map(|op| match op {
        Op::Delete(Key::Data(id)) => Some(*id),
        _ => None,
    });
    let deleted: BTreeSet<DataId> = deleted.collect();
    let size = |record: &DataRecord| {
        let labels: usize = record.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        DATA_OVERHEAD_BYTES + entries_size(&record.data) + labels
    };
    let mut total: usize = state
        .data_in(namespace)
        .filter(|record| !deleted.contains(&record.id))
        .map(size)
        .sum();
    for kind in [Kind::Config, Kind::Secret] {
        total += state
            .resources_in(kind, namespace.as_str())
            .map(resources::metadata_size)
            .sum::<usize>();
    }
    let before = total;
    for resource in written {
        total -= state
            .resource(&resource.key())
            .map_or(0, resources::metadata_size)
            .min(total);
        total += match data::version(resource).and_then(|id| state.data(id)) {
            Some(_) => resources::metadata_size(resource),
            None => DATA_OVERHEAD_BYTES + resources::size(resource),
        };
    }
    if total <= before || total as u64 <= DATA_BYTES_MAX {
        return Ok(());
    }
    let reason = format!("its configs and secrets would exceed {}", ByteSize(DATA_BYTES_MAX));
    Err(ApiError::exhausted(format!("namespace {namespace}"), reason)
        .hint("move large files into an image, or ask an administrator to apply the manifest"))
}

/// Fails if the write adds containers without a limit on the quantity.
fn require_limit(state: &State, service: &Service, quantity: Quantity) -> Result<(), ApiError> {
    let per_replica = |spec: &ServiceSpec| {
        let all = spec.template.all().map(|container| &container.resources);
        let count = all
            .filter(|resources| matches!(quantity.bounds(resources), Some((0, _))))
            .count();
        let volumes = quantity.volume_sizes(spec).filter(Option::is_none).count();
        (count + volumes) as u64
    };
    let unlimited = |service: &Service| peak_total(state, service, per_replica);
    if unlimited(service) <= state.service(service.id).map_or(0, unlimited) {
        return Ok(());
    }
    let name = quantity.name();
    if per_replica(&service.spec) == 0 {
        let reason = format!("cannot scale up under a {name} quota while a revision without a {name} limit is in use");
        return Err(ApiError::about(ErrorCode::Exhausted, service.reference(), reason)
            .hint("set the limit first, and scale up after the rollout has completed"));
    }
    let reason = format!("must set a {name} limit because its namespace has a {name} quota");
    Err(ApiError::about(ErrorCode::Exhausted, service.reference(), reason)
        .caused_by(Cause::LimitRequired)
        .hint("set deploy.resources.limits for every container, and a size for every shared volume in memory"))
}

impl Quantity {
    const fn name(self) -> &'static str {
        match self {
            Self::Services => "services",
            Self::Replicas => "replicas",
            Self::Cpu => "CPU",
            Self::Memory => "memory",
        }
    }

    fn format(self, amount: u64) -> String {
        match self {
            Self::Services | Self::Replicas => amount.to_string(),
            Self::Cpu => MilliCpu(amount).to_string(),
            Self::Memory => ByteSize(amount).to_string(),
        }
    }

    fn exceeded(self, total: u64, limit: u64) -> String {
        let name = self.name();
        let total = self.format(total);
        let limit = self.format(limit);
        format!("exceeded quota for {name}: {total} requested in total, limited to {limit}")
    }

    /// Returns what a replica with these changes uses beyond its template.
    fn surplus(self, state: &State, replica: &Replica, changes: &TemplateChanges) -> u64 {
        if changes.desired().is_empty() || replica.observed.phase.is_terminal() {
            return 0;
        }
        state.revision_without_changes(replica).map_or(0, |revision| {
            let charged = changes.charge(&revision.spec, |spec| self.per_replica(spec));
            let held = sizes_in_effect(replica, &revision.spec).map_or(0, |spec| self.per_replica(&spec));
            charged.max(held).saturating_sub(self.per_replica(&revision.spec))
        })
    }

    /// Returns the setting that a container must have, which is 0 if unset, and its reservation; `None` for a count.
    fn bounds(self, resources: &Resources) -> Option<(u64, u64)> {
        match self {
            Self::Services | Self::Replicas => None,
            Self::Cpu => Some((resources.cpu_limit.map_or(0, |cpu| cpu.0), resources.cpu_reservation.0)),
            Self::Memory => Some((
                resources.memory_limit.map_or(0, |size| size.0),
                resources.memory_reservation.0,
            )),
        }
    }

    fn total<'a>(self, state: &State, services: impl Iterator<Item = &'a Service>) -> u64 {
        sum_over_services(services, |service| self.amount(state, service))
    }

    fn amount(self, state: &State, service: &Service) -> u64 {
        match self {
            Self::Services => {
                // A finalizer keeps the record, ports and virtual IPs of a deleted service indefinitely.
                let is_kept = !service.deleting || !service.metadata.finalizers.is_empty();
                u64::from(is_kept && service.owner.is_none())
            }
            Self::Replicas => peak_total(state, service, |_| 1),
            Self::Cpu | Self::Memory => state
                .replicas_of(service.id)
                .map(|replica| self.surplus(state, replica, &replica.metadata().changes))
                .fold(
                    peak_total(state, service, |spec| self.per_replica(spec)),
                    u64::saturating_add,
                ),
        }
    }

    /// Returns the amount in use by replicas that are meant to stop but may still run.
    fn stopping(self, state: &State, namespace: &Name) -> u64 {
        let mut total = 0_u64;
        for service in state.services_in(namespace) {
            let live = state
                .replicas_of(service.id)
                .filter(|replica| replica.holds_resources());
            for replica in live.filter(|replica| service.deleting || replica.desired != Desired::Run) {
                total = total.saturating_add(match self {
                    Self::Services => 0,
                    Self::Replicas => 1,
                    Self::Cpu | Self::Memory => state
                        .revision_without_changes(replica)
                        .map_or(0, |revision| self.per_replica(&revision.spec)),
                });
            }
        }
        total
    }

    /// Returns the largest sum over the containers that run at the same time.
    fn per_replica(self, spec: &ServiceSpec) -> u64 {
        let amount = |resources: &Resources| {
            self.bounds(resources)
                .map_or(0, |(limit, reserved)| limit.max(reserved))
        };
        let own = spec.template.resources.as_deref().map_or(0, amount);
        self.volume_sizes(spec)
            .flatten()
            .fold(own.max(spec.template.peak(amount)), u64::saturating_add)
    }

    /// Returns the sizes of the shared volumes that use this quantity.
    fn volume_sizes(self, spec: &ServiceSpec) -> impl Iterator<Item = Option<u64>> {
        let is_bound = spec.behavior.containers_share_limits;
        let all = spec.template.memory_volume_sizes().filter(move |_| !is_bound);
        let projected = is_bound.then(|| Some(spec.template.projected_size()));
        all.chain(projected).filter(move |_| matches!(self, Self::Memory))
    }
}
