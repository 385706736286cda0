//! Finds the objects that a binding gives its policy as `params`.

use gantry_kube_objects::admission_policy::BoundPolicy;
use gantry_kube_objects::{Json, convert};
use gantry_model::resource::{LabelSelector, SelectorError};
use gantry_state::State;
use serde_json::Value;

use crate::admission_policies::parameter_type;
use crate::{ObjectKey, verbs};

/// Why a policy gets no `params` from its binding.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParameterError {
    /// The policy's `paramKind` is not served.
    #[error(
        "failed to configure policy: failed to find resource referenced by paramKind: '{api_version}, Kind={kind}'"
    )]
    UnknownKind {
        /// The group and version that it names.
        api_version: String,
        /// The kind that it names.
        kind: String,
    },
    /// The kind is namespaced, and neither the binding nor the request has a namespace.
    #[error("failed to configure binding: a cluster-scoped object needs paramRef.namespace")]
    MissingNamespace,
    /// The kind is cluster-scoped, and the binding names a namespace.
    #[error("failed to configure binding: a cluster-scoped paramKind has no paramRef.namespace")]
    UnexpectedNamespace,
    /// The binding's selector is invalid.
    #[error("failed to configure binding: {0}")]
    Selector(SelectorError),
    /// No object matches, and the binding requires one.
    #[error("failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction")]
    NotFound,
}

/// Returns the values of `params` for a request in a namespace, which is empty for a cluster-scoped object.
///
/// # Errors
/// Fails if the policy or the binding is misconfigured. The failure policy applies to that.
pub fn parameters(state: &State, bound: &BoundPolicy, namespace: &str) -> Result<Vec<Value>, ParameterError> {
    let kind = bound.policy.at("spec.paramKind");
    let reference = bound.binding.at("spec.paramRef");
    if kind.is_null() {
        return Ok(vec![Value::Null]);
    }
    let resource = parameter_type(state, kind).ok_or_else(|| ParameterError::UnknownKind {
        api_version: kind.text("apiVersion").to_string(),
        kind: kind.text("kind").to_string(),
    })?;
    if reference.is_null() {
        return Ok(vec![Value::Null]);
    }
    let namespace = match (resource.is_namespaced, reference.text("namespace")) {
        (true, "") if namespace.is_empty() => return Err(ParameterError::MissingNamespace),
        (true, "") => namespace,
        (false, given) if !given.is_empty() => return Err(ParameterError::UnexpectedNamespace),
        (_, given) => given,
    };
    let mut found = Vec::new();
    if reference.has("selector") {
        let selector = LabelSelector::from_json(reference.at("selector")).map_err(ParameterError::Selector)?;
        for entry in verbs::list(state, &resource, resource.is_namespaced.then_some(namespace)) {
            found.extend(verbs::get(state, &resource, &entry.key));
        }
        found.retain(|object| selector.matches_json(object.value.at("metadata.labels")));
    } else {
        let key = ObjectKey::new(namespace, reference.text("name"));
        found.extend(verbs::get(state, &resource, &key));
    }
    if found.is_empty() && reference.text("parameterNotFoundAction") == "Deny" {
        return Err(ParameterError::NotFound);
    }
    let objects = found.into_iter();
    Ok(objects
        .map(|object| convert::from_storage(&resource, object.versioned()))
        .collect())
}
