//! Finds the routes and listeners that are not served as they are written. What is refused leaves no native rule, so only their status has the reason.

use gantry_kube_objects::Json;
use gantry_leader::admission::hosts::without_host;
use gantry_model::resource::{Kind, ResourceKey};
use gantry_model::spec::HostPattern;
use gantry_state::{Claimant, State};
use serde_json::Value;

use super::condition::{ACCEPTED, CONFLICTED, PROGRAMMED};
use super::route::hosts;
use super::subject::{CONTROLLER, Subject, Type, is_installed};

/// A route that a parent, or a part of one, does not serve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnattachedRoute {
    /// Its namespace.
    pub namespace: String,
    /// The name that its native route has or would have.
    pub name: String,
    /// Such as `HTTPRoute shop/web`.
    pub object: String,
    /// Its hosts; none if they are invalid.
    pub hosts: Vec<HostPattern>,
    /// Why the first such parent does not serve it.
    pub reason: String,
}

/// Returns those routes, in order of namespace, kind and name. The parents of other controllers do not count.
#[must_use]
pub fn unattached_routes(state: &State) -> Vec<UnattachedRoute> {
    if !is_installed(state) {
        return Vec::new();
    }
    let stored = state.resources_from(ResourceKey::new(Kind::Generic, "", ""));
    let routes = stored.filter_map(|(key, _)| Subject::stored_at(key).filter(|object| object.kind >= Type::GrpcRoute));
    routes.filter_map(|route| examine(state, &route)).collect()
}

/// Returns why the listener of a derived gateway is not programmed, with the namespace that has written the listener.
#[must_use]
pub fn listener_failure<'a>(state: &State, gateway: Claimant<'a>, listener: &'a str) -> Option<(&'a str, String)> {
    let (kind, namespace, owner, name) = match listener.split('/').collect::<Vec<_>>()[..] {
        [namespace, set, name, ..] => (Type::ListenerSet, namespace, set, name),
        _ => (
            Type::Gateway,
            gateway.namespace.as_str(),
            gateway.name.as_str(),
            without_host(listener),
        ),
    };
    let document = Subject::new(kind, namespace, owner).load(state)?;
    let status = document
        .body
        .items("status.listeners")
        .iter()
        .find(|status| status.text("name") == name)?;
    let is_failure = |condition: &&Value| (condition.text("type"), condition.text("status")) == (PROGRAMMED, "False");
    let message = status.items("conditions").iter().find(is_failure)?.text("message");
    Some((namespace, message.to_string()))
}

fn examine(state: &State, route: &Subject) -> Option<UnattachedRoute> {
    let document = route.load(state)?;
    let entries = document.body.items("status.parents").iter();
    let mut own = entries.filter(|entry| entry.text("controllerName") == CONTROLLER);
    let refusal = |entry: &Value| {
        let is_refusal = |condition: &&Value| {
            let verdict = (condition.text("type"), condition.text("status"));
            verdict == (ACCEPTED, "False") || verdict == (CONFLICTED, "True")
        };
        let message = entry.items("conditions").iter().find(is_refusal)?.text("message");
        Some(format!(
            "refused by {}: {message}",
            route.parent(entry.at("parentRef"))?
        ))
    };
    let references = document.spec().items("parentRefs");
    let missing = || {
        let mut parents = references.iter().filter_map(|reference| route.parent(reference));
        let parent = parents.find(|parent| state.resource(&parent.key()).is_none())?;
        Some(format!("its parent {parent} does not exist"))
    };
    let reason = match references {
        [] => "it has no spec.parentRefs".to_string(),
        _ => own.find_map(refusal).or_else(missing)?,
    };
    Some(UnattachedRoute {
        namespace: route.namespace.to_string(),
        name: route.derived_key().name.to_string(),
        object: route.to_string(),
        hosts: hosts(route.kind, document.spec()).unwrap_or_default(),
        reason,
    })
}
