//! Rejects the combinations of [`Behavior`] that no kind of workload has, because nothing tests them.

use super::field::Field;
use crate::spec::{Behavior, Semantics};

pub(super) fn check_behavior(at: Field<'_>, behavior: &Behavior) {
    match behavior.semantics {
        Semantics::Docker if *behavior == Behavior::default() => {}
        Semantics::Docker => at.reject_with(
            "Docker's semantics have no options",
            "leave the other fields unset, or create the workload through the Kubernetes API",
        ),
        Semantics::Kubernetes => check_workload_kind(at, behavior),
    }
}

/// Checks the fields that follow from the kind of workload. Those that follow from the pod are independent of each other.
fn check_workload_kind(at: Field<'_>, behavior: &Behavior) {
    // Only a DaemonSet enforces its constraints after the placement, and its slots are not unique.
    if behavior.unique_slots && !behavior.constraints_only_at_placement {
        at.key("unique_slots").reject("requires constraints_only_at_placement");
    }
    // Only a StatefulSet replaces rejected replicas.
    if behavior.replaces_rejected_replicas && !(behavior.unique_slots && behavior.limits_bind_replicas) {
        at.key("replaces_rejected_replicas")
            .reject("requires unique_slots and limits_bind_replicas");
    }
    // Only a bare pod changes its images in place, and quotas decide when that pod is written.
    if behavior.updates_images_in_place && (!behavior.unique_slots || behavior.limits_bind_replicas) {
        at.key("updates_images_in_place")
            .reject("requires unique_slots, and excludes limits_bind_replicas");
    }
}
