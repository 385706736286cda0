//! PriorityClasses, and the priority of pods.

use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::spec::Placement;
use gantry_state::State;
use serde_json::{Value, json};

use crate::built_in::WithBuiltIns;
use crate::{Handler, Object, ObjectKey, document, uid};

/// The classes that every Kubernetes cluster has.
const BUILT_IN: [(&str, i64); 2] = [
    ("system-cluster-critical", 2_000_000_000),
    ("system-node-critical", 2_000_001_000),
];

/// The fields of a pod that follow from its class.
pub(crate) const DERIVED_FIELDS: [&str; 2] = ["spec.priority", "spec.preemptionPolicy"];

const DEFAULT_POLICY: &str = "PreemptLowerPriority";

/// The handler of PriorityClasses.
pub(crate) static CLASSES: WithBuiltIns = WithBuiltIns {
    names: &[BUILT_IN[0].0, BUILT_IN[1].0],
    constant: system_class,
    refusal: "a system priority class cannot be changed",
    check: |_, _, _, _| Ok(()),
};

/// Returns the class of this name, or for an empty name the default class, if it exists.
pub(crate) fn class(state: &State, name: &str) -> Option<Value> {
    if name.is_empty() {
        let all = document::read_all(state, KubeKind::PriorityClass, None).into_iter();
        return all
            .filter(|class| class.is_true("globalDefault"))
            .min_by_key(|class| class.integer("value"));
    }
    let resource = ResourceType::named(KubeKind::PriorityClass);
    let entry = CLASSES.find(state, resource, &ObjectKey::new("", name))?;
    Some(CLASSES.render(state, resource, &entry)?.value)
}

/// Gives a placement the priority and the preemption policy of a class.
pub(crate) fn apply(class: &Value, placement: &mut Placement) {
    let value = class.integer("value").and_then(|value| i32::try_from(value).ok());
    placement.priority = value.unwrap_or(0).max(-i32::MAX);
    placement.priority_class = class.text("metadata.name").to_string();
    placement.never_preempts = class.text("preemptionPolicy") == "Never";
}

/// Shows the priority that a pod has from its class.
pub(crate) fn show(pod: &mut Value, placement: &Placement) {
    if !placement.priority_class.is_empty() {
        pod.set("spec.priorityClassName", placement.priority_class.as_str());
    }
    pod.set("spec.priority", placement.priority);
    let policy = if placement.never_preempts {
        "Never"
    } else {
        DEFAULT_POLICY
    };
    pod.set("spec.preemptionPolicy", policy);
}

/// Why the priority of a new pod is rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PriorityError {
    #[error("no PriorityClass with name {0} was found")]
    UnknownClass(String),
    #[error("{path} is {requested}, but must be omitted or be {derived}, as in the pod's PriorityClass")]
    Conflict {
        path: &'static str,
        requested: String,
        derived: String,
    },
}

/// Gives a new pod the name, priority and preemption policy of its class, or returns why it is rejected.
pub(crate) fn admit(state: &State, pod: &mut Value) -> Result<(), PriorityError> {
    let name = pod.text("spec.priorityClassName");
    let mut placement = Placement::default();
    match class(state, name) {
        Some(class) => apply(&class, &mut placement),
        None if name.is_empty() => {}
        None => return Err(PriorityError::UnknownClass(name.to_string())),
    }
    let requested = DERIVED_FIELDS.map(|path| pod.at(path).clone());
    show(pod, &placement);
    for (path, value) in DERIVED_FIELDS.into_iter().zip(requested) {
        let derived = pod.at(path);
        if !value.is_null() && value != *derived {
            return Err(PriorityError::Conflict {
                path,
                requested: value.to_string(),
                derived: derived.to_string(),
            });
        }
    }
    Ok(())
}

fn system_class(state: &State, resource: &ResourceType, name: &str) -> Object {
    let mut object = Object::constant(state, resource, json!({"name": name, "uid": uid::of_view(0, name)}));
    let value = BUILT_IN.iter().find(|(own, _)| *own == name).map(|(_, value)| *value);
    object.value.set("value", value);
    object.value.set("preemptionPolicy", DEFAULT_POLICY);
    object
}
