//! Decides which services are exclusive. `fence` enforces it.

use gantry_model::spec::{PodNaming, ServiceSpec};

/// Returns whether a slot must never have two running replicas. That also holds for the pod of a job and a pod with a stable name.
/// Unless its spec is exclusive too, such a pod has no lease: it keeps running, and its slot waits until the node returns or is removed.
#[must_use]
pub fn is_exclusive(spec: &ServiceSpec) -> bool {
    let naming = spec.template.pod.as_ref().map(|pod| &pod.naming);
    let is_unique = |naming: &PodNaming| spec.mode.is_job() || !matches!(naming, PodNaming::Generated { .. });
    spec.is_exclusive() || naming.is_some_and(is_unique)
}
