//! The status that a client writes for a workload.
//!
//! As in Kubernetes, it reads back as written until the controller has next looked at the workload. Only the conditions of types that
//! the controller does not set remain after that.

use std::sync::Arc;

use gantry_kube_objects::{Json, Status};
use gantry_model::object::Service;
use gantry_state::{Key, Op, State};
use serde_json::Value;

use crate::Write;

/// The types of conditions that are computed.
const COMPUTED_CONDITIONS: [&str; 8] = [
    "Available",
    "Progressing",
    "ReplicaFailure",
    "Suspended",
    "SuccessCriteriaMet",
    "Complete",
    "FailureTarget",
    "Failed",
];

/// The field of a document with the conditions that remain.
const CONDITIONS: &str = "status.conditions";

/// The fields of a document with the whole written status, and with the generation of the service whose status replaces it.
const WRITTEN: &str = "status.written";
const REPLACED_AT: &str = "status.replacedAt";

/// Returns the document of an object, which has only the conditions that remain of its status.
pub(super) fn to_document(object: &Value) -> Value {
    let conditions = object.items(CONDITIONS).iter();
    let kept = conditions.filter(|condition| !COMPUTED_CONDITIONS.contains(&condition.text("type")));
    let mut document = object.clone();
    document.remove_at("status");
    document.set_or_omit(CONDITIONS, kept.cloned().collect::<Value>());
    document
}

/// Adds a whole written status to a document, and makes the controller assess the service again.
pub(super) fn add(
    write: &mut Write<'_>,
    document: &mut Value,
    status: &Value,
    service: &Service,
) -> Result<(), Status> {
    let mut service = service.clone();
    service.set_spec(Arc::clone(&service.spec));
    document.set(WRITTEN, status.clone());
    document.set(REPLACED_AT, service.generation());
    write.depend_on(Key::Service(service.id));
    write.add_ops(vec![Op::put(service)])
}

/// Replaces what a document has of a written status with the status that clients see.
pub(super) fn show(state: &State, object: &mut Value, service: Option<&Service>, mut computed: Value) {
    let observed = service.map(|service| {
        state
            .status_of(service.id)
            .map_or(0, |status| status.observed_generation)
    });
    let generations = observed.zip(object.at(REPLACED_AT).as_u64());
    if generations.is_some_and(|(observed, replaced_at)| observed < replaced_at) {
        computed = object.at(WRITTEN).clone();
    } else if object.has(CONDITIONS) {
        let conditions = [computed.items("conditions"), object.items(CONDITIONS)].concat();
        computed.set("conditions", conditions);
    }
    object.set("status", computed);
}
