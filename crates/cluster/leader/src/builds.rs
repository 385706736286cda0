//! Whether a build of a namespace may run on a node, and within which limits.
//!
//! For example, an isolated namespace has a quota of 4 GiB, of which its services take 3 GiB. Its builds on a node then share 1 GiB.
//! They reserve nothing, so a build never keeps a service from being deployed.

use gantry_model::build::BuildLimits;
use gantry_model::object::Node;
use gantry_model::resource::Measure;
use gantry_model::{ApiError, ByteSize, MilliCpu, Name};
use gantry_reconcile::quota_room;
use gantry_scheduler::Tenant;
use gantry_state::State;

use crate::dispatch::build_egress;

/// With less, a step would be killed before its command has started.
const MEMORY_MIN: ByteSize = ByteSize::mib(32);

/// The kernel's smallest CPU quota is 1 ms, which is 0.01 CPUs with the period of 100 ms.
const CPU_MIN: MilliCpu = MilliCpu(10);

/// Returns the limits of a build of the namespace on a node.
///
/// # Errors
/// `ErrorCode::Denied` if the namespace may not use the node, and `ErrorCode::Exhausted` if it is isolated and its services use up its
/// quota.
pub fn admit(state: &State, namespace: &Name, node: &Node) -> Result<BuildLimits, ApiError> {
    Tenant::of(state, namespace).require(node)?;
    let mut limits = BuildLimits {
        egress: build_egress(state, namespace),
        ..BuildLimits::default()
    };
    let Some(settings) = state
        .namespace(namespace)
        .filter(|settings| settings.isolation.is_some())
    else {
        return Ok(limits);
    };
    let object = format!("namespace {namespace}");
    limits.isolation.clone_from(&settings.isolation);
    limits.cpu = quota_room(state, namespace, &Measure::cpu_limits()).map(MilliCpu);
    let memory_rooms = Measure::all_memory_limits().map(|measure| quota_room(state, namespace, &measure));
    limits.memory = memory_rooms.into_iter().flatten().min().map(ByteSize);
    let exhausted = if limits.memory.is_some_and(|left| left < MEMORY_MIN) {
        "memory"
    } else if limits.cpu.is_some_and(|left| left < CPU_MIN) {
        "CPU"
    } else {
        return Ok(limits);
    };
    let reason = format!("its services leave nothing of its {exhausted} quota for a build");
    Err(ApiError::exhausted(object, reason)
        .hint("scale down or delete services, deploy lower limits with --no-build, or ask an administrator to raise the quota"))
}
