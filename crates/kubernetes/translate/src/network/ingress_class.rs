//! IngressClasses: the built-in one, and stored ones of other controllers.

use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_state::State;
use serde_json::{Value, json};

use crate::built_in::WithBuiltIns;
use crate::{Object, document, uid};

/// The name of the built-in class.
pub(crate) const BUILT_IN: &str = "gantry";
/// The usual class of ingress-nginx, which is served unless an IngressClass gives it to another controller.
pub(crate) const NGINX: &str = "nginx";
/// The class of Traefik on k3s, which is served like [`NGINX`].
pub(crate) const TRAEFIK: &str = "traefik";
/// The controller of the classes that the built-in ingress serves.
pub(crate) const CONTROLLER: &str = "gantry.io/ingress";
const ANNOTATION_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";

/// Gives a new Ingress without a class the newest stored default class, like the admission plugin DefaultIngressClass.
pub(super) fn set_default_class(state: &State, ingress: &mut Value) {
    if named_class(ingress).is_some() {
        return;
    }
    let classes = document::read_all(state, KubeKind::IngressClass, None);
    let defaults = classes.iter().rev().filter(|class| is_default(class));
    if let Some(class) = defaults.max_by_key(|class| class.text("metadata.creationTimestamp")) {
        ingress.set("spec.ingressClassName", class.text("metadata.name"));
    }
}

pub(crate) fn named_class(ingress: &Value) -> Option<&str> {
    let annotation = &ingress["metadata"]["annotations"]["kubernetes.io/ingress.class"];
    ingress.at("spec.ingressClassName").as_str().or(annotation.as_str())
}

pub(crate) fn is_default(class: &Value) -> bool {
    class["metadata"]["annotations"][ANNOTATION_DEFAULT] == "true"
}

/// Returns the class of an Ingress if the built-in ingress does not serve it. A stored default class replaces the built-in one.
pub(super) fn foreign_class(state: &State, ingress: &Value) -> Option<String> {
    let named = named_class(ingress);
    let classes = document::read_all(state, KubeKind::IngressClass, None);
    let class = classes.iter().find(|class| match named {
        Some(name) => class.text("metadata.name") == name,
        None => is_default(class),
    });
    let name = match class {
        Some(class) => (class.text("spec.controller") != CONTROLLER).then(|| class.text("metadata.name")),
        None => named.filter(|name| ![BUILT_IN, NGINX, TRAEFIK].contains(name)),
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
    let metadata = json!({"name": name, "uid": uid::of_view(0, KubeKind::IngressClass.as_str()), "annotations": {ANNOTATION_DEFAULT: "true"}});
    let mut object = Object::constant(state, resource, metadata);
    object.value.set("spec.controller", CONTROLLER);
    object
}
