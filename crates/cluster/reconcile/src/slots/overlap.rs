//! Overlap of old and new replicas: when a rollout defaults to start-first, and what happens if both do not fit.

use gantry_model::explain::Filter;
use gantry_model::object::{Replica, Slot};
use gantry_model::spec::{Mode, MountKind, PortMode, ServiceSpec, UpdateConfig, UpdateOrder};
use gantry_model::version::ClusterVersion;
use gantry_scheduler::has_devices_for;

use crate::builder::PlanBuilder;
use crate::requirements::{budget, strategy};
use crate::storage::{volumes, writable_layers};

/// Scheduler filters that a replica can pass once another replica of its service has left the node.
const CAPACITY_FILTERS: [Filter; 4] = [
    Filter::Cpu,
    Filter::Memory,
    Filter::HostPort,
    Filter::MaxReplicasPerNode,
];

/// The order of a rollout over `slots` slots. Stop-first that is only the default becomes start-first if one batch would stop
/// every replica of a stateless service that takes requests, unless the successors take over their writable layers. So it does if the
/// batches grow.
pub(crate) fn order(builder: &PlanBuilder<'_>, config: &UpdateConfig, slots: usize) -> UpdateOrder {
    let stops_all = strategy::batch(config, slots) >= slots && !config.allow_downtime;
    if (stops_all && should_overlap(builder)) || has_growing_batches(builder, config) {
        return UpdateOrder::StartFirst;
    }
    budget::order(builder.budget, strategy::order(config))
}

/// Whether Gantry chooses the pace of the rollout: new replicas start first, in batches that grow.
pub(crate) fn has_growing_batches(builder: &PlanBuilder<'_>, config: &UpdateConfig) -> bool {
    config.has_default_pace() && may_surge(builder) && should_overlap(builder)
}

/// Whether the cluster and the kind of service allow a rollout to add replicas that the manifest has not asked for.
pub(crate) fn may_surge(builder: &PlanBuilder<'_>) -> bool {
    builder.view.state.cluster_version() >= Some(ClusterVersion::TRIALS)
        && matches!(builder.service.spec.mode, Mode::Replicated { .. })
        && builder.service.gang().is_none()
}

/// Whether the service takes requests, and can overlap.
pub(crate) fn should_overlap(builder: &PlanBuilder<'_>) -> bool {
    let mut specs = builder
        .replicas()
        .map(|replica| builder.spec_without_changes(replica))
        .chain([&builder.service.spec]);
    specs.any(|spec| takes_requests(spec)) && can_overlap(builder)
}

/// Whether new replicas can run beside all outgoing ones, which share no data, writable layer or host port with them.
pub(crate) fn can_overlap(builder: &PlanBuilder<'_>) -> bool {
    let service = builder.service;
    let mut outgoing = builder
        .replicas()
        .filter(|replica| replica.revision != service.revision && replica.holds_resources());
    is_service_stateless(builder)
        && outgoing.all(|replica| {
            let old = builder.spec_without_changes(replica);
            !writable_layers::continues(builder.view.state, service, replica, service.revision)
                && is_stateless(old)
                && !(has_host_port(old) && has_host_port(&service.spec))
        })
}

fn takes_requests(spec: &ServiceSpec) -> bool {
    let is_exposed = !(spec.ports.is_empty() && spec.ingress.is_empty() && spec.expose.is_empty());
    is_exposed || spec.template.first().spec.healthcheck.is_some() || spec.template.first().has_readiness_check()
}

/// Whether the current spec is stateless and mounts no shipped file that a replica has modified.
pub(crate) fn is_service_stateless(builder: &PlanBuilder<'_>) -> bool {
    is_stateless(&builder.service.spec) && !volumes::has_modified_files(builder.view.state, builder.service)
}

/// Returns whether a replica of the spec gets traffic, and replaces another, only if it listens on its ports as the others do.
#[must_use]
pub fn must_listen(spec: &ServiceSpec) -> bool {
    spec.behavior.listens_before_it_replaces() && is_stateless(spec)
}

/// Whether a replica has nothing that a second one would compete for: writable storage, devices, the node's network, an identity.
pub(crate) fn is_stateless(spec: &ServiceSpec) -> bool {
    let mut mounts = spec.containers().flat_map(|container| &container.mounts);
    let writes = mounts.any(|mount| !mount.read_only && !matches!(mount.kind, MountKind::Tmpfs { .. }));
    let has_devices = spec
        .containers()
        .any(|container| !container.devices.is_empty() || !container.cdi_devices.is_empty());
    !writes
        && !spec.takes_turns()
        && !spec.placement.image_volumes
        && !has_devices
        && !spec.host_network
        && spec
            .external_joins()
            .all(|join| join.kind == gantry_model::spec::JoinKind::ReadOnlyVolumes)
        && spec.stateful.is_none()
        && spec.reserved_generic().is_empty()
}

/// A second replica would have to run on another node, which clients of the host port would not reach.
fn has_host_port(spec: &ServiceSpec) -> bool {
    spec.ports.iter().any(|port| port.mode == PortMode::Host)
}

/// Whether the scheduler found no node for the replica.
pub(crate) fn is_unschedulable(replica: &Replica) -> bool {
    let refused = replica.explanation.as_deref();
    replica.is_active() && replica.node.is_none() && refused.is_some_and(|why| !why.rejections.is_empty())
}

/// Whether the scheduler found no devices for `pending`, and the node of `outgoing` has none, even once its stopping replicas have exited.
pub(crate) fn lacks_devices_beside(builder: &PlanBuilder<'_>, pending: &Replica, outgoing: &Replica) -> bool {
    let state = builder.view.state;
    let mut rejections = pending.explanation.iter().flat_map(|why| &why.rejections);
    let node = outgoing.node.and_then(|id| state.node(id));
    rejections.any(|rejection| rejection.filter == Filter::GenericResource)
        && node.is_some_and(|node| !has_devices_for(state, node, &builder.effective_spec(pending), &Replica::is_active))
}

/// Whether `pending` fits on the node of `outgoing`, by constraints, CPU, memory and devices, once the service's replicas
/// selected by `leaves` have exited.
pub(crate) fn fits_instead(
    builder: &PlanBuilder<'_>,
    pending: &Replica,
    outgoing: &Replica,
    leaves: impl Fn(&Replica) -> bool,
) -> bool {
    let state = builder.view.state;
    let spec = &*builder.effective_spec(pending);
    let node = outgoing.node.and_then(|id| state.node(id));
    let Some(node) = node.filter(|node| builder.can_place_on(node, spec)) else {
        return false;
    };
    let mut rejections = pending.explanation.iter().flat_map(|why| &why.rejections);
    if !rejections.any(|rejection| CAPACITY_FILTERS.contains(&rejection.filter))
        && !lacks_devices_beside(builder, pending, outgoing)
    {
        return false;
    }
    let stays =
        |replica: &&Replica| replica.holds_resources() && !(replica.service == pending.service && leaves(replica));
    let remaining = state.replicas_on(node.id).filter(stays);
    let (mut cpu, mut memory) = spec.reserved();
    for other in remaining.filter_map(|replica| state.effective_spec(replica)) {
        let reserved = other.reserved();
        cpu += reserved.0;
        memory += reserved.1;
    }
    let is_bound_elsewhere = matches!(pending.slot, Slot::Node(id) if id != node.id);
    !is_bound_elsewhere
        && cpu <= node.facts.cpu
        && memory <= node.facts.memory
        && has_devices_for(state, node, spec, &|replica| stays(&replica))
}
