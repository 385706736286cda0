//! IngressClasses: the built-in one, and stored ones of other controllers.

use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_state::State;
use serde_json::{Value, json};

use super::entry;
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Write, document, uid};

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

pub(crate) struct IngressClasses;

impl Handler for IngressClasses {
    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let built_in = (key.name == BUILT_IN).then(|| entry(resource, key.clone()));
        built_in.or_else(|| document::find(state, resource, key))
    }

    fn list(&self, state: &State, resource: &ResourceType, _: Option<&str>) -> Vec<Entry> {
        let mut entries = document::list(state, resource, None);
        entries.retain(|entry| entry.key.name != BUILT_IN);
        entries.push(entry(resource, ObjectKey::new("", BUILT_IN)));
        entries
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        if entry.key.name != BUILT_IN {
            return document::render(state, resource, entry);
        }
        let metadata = json!({"name": BUILT_IN, "uid": uid::of_view(0, "IngressClass"), "annotations": {ANNOTATION_DEFAULT: "true"}});
        let mut object = Object::constant(state, resource, metadata);
        object.value.set("spec.controller", CONTROLLER);
        Some(object)
    }

    fn put(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        _: &str,
        _: Option<&Value>,
        new: &Value,
    ) -> Result<(), Status> {
        check_writable(resource, new)?;
        document::put(write, resource, new)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        check_writable(resource, old)?;
        document::delete(write, resource, old, options)
    }
}

fn check_writable(resource: &ResourceType, class: &Value) -> Result<(), Status> {
    match class.text("metadata.name") {
        BUILT_IN => Err(Status::forbidden(resource, BUILT_IN, "it is built in")),
        _ => Ok(()),
    }
}
