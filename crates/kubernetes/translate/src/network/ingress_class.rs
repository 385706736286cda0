//! IngressClasses: the built-in one, and stored ones of other controllers.

use gantry_kube_objects::{Json, ResourceType};
use gantry_state::State;
use serde_json::{Value, json};

use crate::built_in::WithBuiltIns;
use crate::{Object, document, uid};

/// The name of the built-in class.
pub(super) const BUILT_IN: &str = "gantry";
/// The controller of the classes that the built-in ingress serves.
const CONTROLLER: &str = "gantry.io/ingress";
const ANNOTATION_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";

/// Returns the class of an Ingress if the built-in ingress does not serve it. A stored default class replaces the built-in one.
pub(super) fn foreign_class(state: &State, ingress: &Value) -> Option<String> {
    let named = [
        ingress.at("spec.ingressClassName"),
        &ingress["metadata"]["annotations"]["kubernetes.io/ingress.class"],
    ];
    let named = named.into_iter().find_map(Value::as_str);
    let classes = document::read_all(state, "IngressClass", None);
    let class = classes.iter().find(|class| match named {
        Some(name) => class.text("metadata.name") == name,
        None => class["metadata"]["annotations"][ANNOTATION_DEFAULT] == "true",
    });
    let name = match class {
        Some(class) => Some(class.text("metadata.name")).filter(|_| class.text("spec.controller") != CONTROLLER),
        None => named.filter(|name| *name != BUILT_IN),
    };
    name.map(str::to_string)
}

pub(crate) static INGRESS_CLASSES: WithBuiltIns = WithBuiltIns {
    names: &[BUILT_IN],
    constant: default_class,
    refusal: "it is built in",
    check: |_, _, _, _| Ok(()),
};

fn default_class(state: &State, resource: &ResourceType, name: &str) -> Object {
    let metadata =
        json!({"name": name, "uid": uid::of_view(0, "IngressClass"), "annotations": {ANNOTATION_DEFAULT: "true"}});
    let mut object = Object::constant(state, resource, metadata);
    object.value.set("spec.controller", CONTROLLER);
    object
}
