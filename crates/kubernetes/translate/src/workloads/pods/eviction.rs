//! Deletes or evicts the pod of a replica. The replica is drained and stopped, and its service replaces it.

use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::limits::DURATION_MAX;
use gantry_model::object::{Node, RelocationCause, RelocationRequest, Replica, Service, StopCause, StopReason};
use gantry_model::phase::Desired;
use gantry_model::spec::ServiceSpec;
use gantry_model::{DurationMs, NodeId};
use gantry_reconcile::is_exclusive;
use gantry_scheduler::Stop;
use gantry_state::{Key, Op, State};
use serde_json::json;

use crate::policy::{EvictionError, request_eviction};
use crate::workloads::{is_orphan, pods, service};
use crate::{DeleteOptions, Write};

/// Decides the stop of a pod's replica. A deletion forces it. An eviction fails with 429, which clients retry, while a disruption budget
/// forbids it.
pub(super) fn decide_stop(
    write: &mut Write<'_>,
    resource: &ResourceType,
    name: &str,
    replica: &Replica,
    options: &DeleteOptions,
) -> Result<Stop, Status> {
    if !options.is_eviction {
        return Ok(Stop::forced(replica.id));
    }
    let pod_named = |state: &State, pod: &str| pods::replica_named(state, replica.namespace.as_str(), pod).cloned();
    let why = match request_eviction(write, replica, &pod_named) {
        Ok(stop) => return Ok(stop),
        Err(EvictionError::Failed(status)) => return Err(status),
        Err(EvictionError::Refused(why)) => why,
    };
    let message = "Cannot evict pod as it would violate the pod's disruption budget.";
    let mut status = Status::new(429, "TooManyRequests", message).about(resource, name);
    status
        .details
        .set("causes", json!([{"reason": "DisruptionBudget", "message": why}]));
    Err(status)
}

/// Stops the replica of a pod that is not stored.
pub(super) fn stop(
    write: &mut Write<'_>,
    resource: &ResourceType,
    replica: &Replica,
    stop: Stop,
    options: &DeleteOptions,
) -> Result<(), Status> {
    let state = write.state().clone();
    let Some(service) = state.service(replica.service) else {
        return Ok(());
    };
    let is_other =
        |other: &Replica| other.id != replica.id && other.desired == Desired::Run && pods::is_visible(&state, other);
    let is_last = !state.replicas_of(service.id).any(is_other);
    if is_last && (service.deleting || is_orphan(service)) {
        return service::delete(write, resource, service, options.grace_period_seconds);
    }
    if let Some(seconds) = options.grace_period_seconds {
        set_grace_period(write, replica, DurationMs::secs(seconds.min(DURATION_MAX.0 / 1000)))?;
    }
    if replica.desired > Desired::Run || service.deleting {
        return Ok(());
    }
    // The reconciler replaces a member after its turn and its handover.
    let relocates = (replica.is_member() && replica.is_active())
        || (!is_orphan(service) && should_relocate(&state, service, replica));
    let op = if options.is_eviction && relocates {
        Op::relocate(
            replica.id,
            RelocationRequest::new(RelocationCause::Eviction, "its pod was evicted"),
        )
    } else {
        stop_operation(replica, stop, options)
    };
    // Writing the service makes concurrent evictions conflict.
    write.depend_on(Key::Service(service.id));
    write.depend_on(Key::Replica(replica.id));
    write.add_ops(vec![op, Op::put(service.clone())])
}

/// Returns the operation that drains a replica, with the cause that its pod shows and its Job judges it by.
pub(super) fn stop_operation(replica: &Replica, stop: Stop, options: &DeleteOptions) -> Op {
    // A replica that is not ready now may be by the time this is committed.
    let desired = if replica.holds_resources() {
        Desired::Drain
    } else {
        Desired::Stop
    };
    let reason = if options.is_eviction {
        StopReason::new(StopCause::Evicted, "its pod was evicted")
    } else {
        StopReason::new(StopCause::Deleted, "its pod was deleted")
    };
    stop.into_op(desired, reason)
}

/// As in Kubernetes, a later request can only shorten the period.
fn set_grace_period(write: &mut Write<'_>, replica: &Replica, period: DurationMs) -> Result<(), Status> {
    let stopping = write
        .state()
        .effective_spec(replica)
        .filter(|_| replica.desired > Desired::Run);
    let current = replica
        .metadata()
        .stop_timeout
        .or(stopping.as_deref().map(ServiceSpec::shutdown_time));
    if current.is_some_and(|current| current <= period) {
        return Ok(());
    }
    let mut metadata = Box::new(replica.metadata().clone());
    metadata.stop_timeout = Some(period);
    let replica = replica.id;
    write.depend_on(Key::Replica(replica));
    write.add_ops(vec![Op::SetMetadata { replica, metadata }])
}

/// Explains why the pod of a replica remains although its node is down.
pub(crate) fn explain_unreachable(state: &State, replica: &Replica) -> Option<String> {
    let is_stranded = |node: &NodeId| replica.holds_resources() && !state.is_ready(*node);
    let node = &state.node(replica.node.filter(is_stranded)?)?.name;
    let spec = &*state.effective_spec(replica)?;
    let waits = spec.is_pinned() || (is_exclusive(spec) && !spec.is_leased());
    let successor = if waits { ", and is not replaced," } else { "" };
    Some(format!(
        "node {node} is unreachable: the pod remains{successor} until the node returns, even after a forced deletion; \
         if the machine is permanently off, run `gantry node rm {node}`"
    ))
}

/// Whether the replica is the last one that serves, on a node that is being drained, so that its successor should start first.
fn should_relocate(state: &State, service: &Service, replica: &Replica) -> bool {
    let spec = &service.spec;
    let may_overlap = !is_exclusive(spec) && !spec.is_single_writer();
    let may_move = replica.slot.index().is_some() && !spec.mode.is_job() && may_overlap && !spec.is_pinned();
    let is_cordoned = replica
        .node
        .and_then(|id| state.node(id))
        .is_some_and(|node| !node.is_schedulable());
    let stays = |other: &Replica| other.id != replica.id && other.is_endpoint() && other.relocation_reason().is_none();
    // An eviction that has failed in this way stops the pod when it is repeated.
    let earlier = replica.extra.relocation.as_ref();
    let may_try = earlier.is_none_or(|earlier| earlier.cancelled && earlier.request.cause != RelocationCause::Eviction);
    may_move
        && is_cordoned
        && replica.is_endpoint()
        && may_try
        && state.nodes().any(Node::is_schedulable)
        && !state.replicas_of(service.id).any(stays)
}
