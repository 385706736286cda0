//! Finds the objects that a binding gives its policy as `params`.

use gantry_kube_objects::admission_policy::BoundPolicy;
use gantry_kube_objects::{Json, convert};
use gantry_model::resource::LabelSelector;
use gantry_state::State;
use serde_json::Value;

use crate::admission_policies::parameter_type;
use crate::{ObjectKey, verbs};

/// Returns the values of `params` for a request in a namespace, which is empty for a cluster-scoped object.
///
/// # Errors
/// Fails if the policy or the binding is misconfigured. The failure policy applies to that.
pub fn parameters(state: &State, bound: &BoundPolicy, namespace: &str) -> Result<Vec<Value>, String> {
    let kind = bound.policy.at("spec.paramKind");
    let reference = bound.binding.at("spec.paramRef");
    if kind.is_null() {
        return Ok(vec![Value::Null]);
    }
    let resource = parameter_type(state, kind).ok_or_else(|| {
        let name = format!("{}, Kind={}", kind.text("apiVersion"), kind.text("kind"));
        format!("failed to configure policy: failed to find resource referenced by paramKind: '{name}'")
    })?;
    if reference.is_null() {
        return Ok(vec![Value::Null]);
    }
    let misconfigured = |why: &str| format!("failed to configure binding: {why}");
    let namespace = match (resource.is_namespaced, reference.text("namespace")) {
        (true, "") if namespace.is_empty() => {
            return Err(misconfigured("a cluster-scoped object needs paramRef.namespace"));
        }
        (true, "") => namespace,
        (false, given) if !given.is_empty() => {
            return Err(misconfigured("a cluster-scoped paramKind has no paramRef.namespace"));
        }
        (_, given) => given,
    };
    let mut found = Vec::new();
    if reference.has("selector") {
        let selector = LabelSelector::from_json(reference.at("selector")).map_err(|why| misconfigured(&why))?;
        for entry in verbs::list(state, &resource, resource.is_namespaced.then_some(namespace)) {
            found.extend(verbs::get(state, &resource, &entry.key));
        }
        found.retain(|object| selector.matches_json(object.value.at("metadata.labels")));
    } else {
        let key = ObjectKey::new(namespace, reference.text("name"));
        found.extend(verbs::get(state, &resource, &key));
    }
    if found.is_empty() && reference.text("parameterNotFoundAction") == "Deny" {
        return Err(misconfigured(
            "no params found for policy binding with `Deny` parameterNotFoundAction",
        ));
    }
    let objects = found.into_iter();
    Ok(objects
        .map(|object| convert::from_storage(&resource, object.versioned()))
        .collect())
}
