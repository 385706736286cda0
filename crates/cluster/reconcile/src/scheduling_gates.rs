//! What keeps a replica from the scheduler until a client acts: the scheduling gates of its template, another scheduler, and a change of
//! its images.

use std::sync::Arc;

use gantry_model::explain::{Blocker, Explanation, WaitReason};
use gantry_model::object::ReplicaMetadata;
use gantry_model::spec::ServiceSpec;

/// Explains what holds back a replica of `spec` that has this metadata, if anything.
pub(crate) fn explain(spec: &ServiceSpec, metadata: &ReplicaMetadata) -> Option<Arc<Explanation>> {
    let client = gates(spec, metadata).or_else(|| scheduler(spec, metadata));
    client.or_else(|| image(metadata)).map(Arc::new)
}

fn gates(spec: &ServiceSpec, metadata: &ReplicaMetadata) -> Option<Explanation> {
    let gates = spec.placement.scheduling_gates.iter();
    let remaining: Vec<&str> = gates
        .filter(|gate| !metadata.removed_gates.contains(gate))
        .map(String::as_str)
        .collect();
    if remaining.is_empty() {
        return None;
    }
    let summary = format!(
        "waiting for its scheduling gates to be removed: {}",
        remaining.join(", ")
    );
    Some(Explanation::new(WaitReason::Gated, summary, ""))
}

fn scheduler(spec: &ServiceSpec, metadata: &ReplicaMetadata) -> Option<Explanation> {
    let name = &spec.placement.scheduler;
    (!name.is_empty() && metadata.changes.node.is_none()).then(|| {
        let summary = format!("waiting for the scheduler {name} to bind it to a node");
        let hint = "check that this scheduler runs, or remove schedulerName from the template";
        Explanation::new(WaitReason::Scheduler, summary, hint)
    })
}

/// The container would otherwise start with the image of the template.
fn image(metadata: &ReplicaMetadata) -> Option<Explanation> {
    let missing = metadata
        .changes
        .images
        .iter()
        .find(|changed| changed.digest.is_none())?;
    let summary = format!("waiting for image {}", missing.image);
    Some(Explanation::new(WaitReason::Image(Blocker::Pending), summary, ""))
}
