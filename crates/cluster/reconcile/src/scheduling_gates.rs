//! Scheduling gates: a replica is not placed until a client has removed those of its template.

use std::sync::Arc;

use gantry_model::explain::{Explanation, WaitReason};
use gantry_model::spec::ServiceSpec;

/// Explains which gates of `spec` hold back a replica from which the `removed` ones are gone, if any.
pub(crate) fn explain(spec: &ServiceSpec, removed: &[String]) -> Option<Arc<Explanation>> {
    let gates = spec.placement.scheduling_gates.iter();
    let remaining: Vec<&str> = gates
        .filter(|gate| !removed.contains(gate))
        .map(String::as_str)
        .collect();
    if remaining.is_empty() {
        return None;
    }
    let summary = format!(
        "waiting for its scheduling gates to be removed: {}",
        remaining.join(", ")
    );
    Some(Arc::new(Explanation::new(WaitReason::Gated, summary, "")))
}
