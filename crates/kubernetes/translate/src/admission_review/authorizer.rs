//! Answers the questions that expressions ask of `authorizer`.

use gantry_auth::{Attributes, Authorizer, Principal, Scope};
use gantry_kube_objects::Json;
use gantry_state::State;
use serde_json::Value;

/// Returns whether the roles allow what the spec of a `SubjectAccessReview` describes.
#[must_use]
pub fn is_authorized(state: &State, spec: &Value) -> bool {
    let authorizer = Authorizer::new(state.rbac());
    let principal = Principal {
        name: spec.text("user").to_string(),
        groups: spec.strings("groups"),
    };
    if let Some(asked) = spec.get("nonResourceAttributes") {
        return authorizer.allows_path(&principal, asked.text("verb"), asked.text("path"));
    }
    let asked = spec.at("resourceAttributes");
    let resource = format!("{}/{}", asked.text("resource"), asked.text("subresource"));
    let scope = Scope::of(asked.text("namespace"));
    let permission = Attributes {
        api_group: asked.text("group").to_string(),
        ..Attributes::new(asked.text("verb"), resource.trim_end_matches('/'), scope).named(asked.text("name"))
    };
    authorizer.allows(&principal, &permission)
}
