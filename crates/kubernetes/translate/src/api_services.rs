//! APIServices: the stored ones, which pass an API version to another server, and views of the versions that this server serves.

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_auth::Principal;
use gantry_env::Env;
use gantry_kube_objects::discovery::local_service;
use gantry_kube_objects::json::format_time;
use gantry_kube_objects::types::Access;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status, custom};
use gantry_state::{Change, State, Transaction};
use serde_json::{Value, json};

use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Write, document, uid};

const KIND: KubeKind = KubeKind::APIService;
const AVAILABLE: &str = "Available";

/// The result of a check of another server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Availability {
    /// Whether the server has answered.
    pub is_available: bool,
    /// The reason of the condition, such as `MissingEndpoints`.
    pub reason: &'static str,
    /// The message of the condition.
    pub message: String,
}

/// The handler of APIServices.
pub(crate) struct ApiServices;

impl Handler for ApiServices {
    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let view = || local_type(state, &key.name).map(|_| document::entry(resource, key.clone()));
        document::find(state, resource, key).or_else(view)
    }

    fn list(&self, state: &State, resource: &ResourceType, _: Option<&str>) -> Vec<Entry> {
        let stored = document::list(state, resource, None).into_iter();
        let mut names: BTreeSet<String> = stored.map(|entry| entry.key.name).collect();
        names.extend(fixed_types().map(name_of));
        for entry in document::list(state, definitions(), None) {
            names.extend(defined_types(state, &entry).iter().map(name_of));
        }
        names
            .into_iter()
            .map(|name| document::entry(resource, ObjectKey::new("", name)))
            .collect()
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let mut object = document::render(state, resource, entry).or_else(|| view(state, resource, &entry.key.name))?;
        if !object.value.has("spec.service") {
            let condition = json!({
                "type": AVAILABLE,
                "status": "True",
                "lastTransitionTime": object.value.at("metadata.creationTimestamp"),
                "reason": "Local",
                "message": "Local APIServices are always available",
            });
            object.value.set("status.conditions", vec![condition]);
        }
        Some(object)
    }

    fn affected(&self, before: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let Some(definition) = document::entry_of(definitions(), &change.key) else {
            return document::entry_of(resource, &change.key).into_iter().collect();
        };
        let types = [before, after]
            .into_iter()
            .flat_map(|state| defined_types(state, &definition));
        types
            .map(|defined| document::entry(resource, ObjectKey::new("", name_of(&defined))))
            .collect()
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let name = put.new.text("metadata.name");
        if !put.new.has("spec.group") || fixed_types().any(|fixed| name_of(fixed) == name) {
            return Err(Status::forbidden(
                put.resource,
                name,
                "a built-in API cannot be replaced",
            ));
        }
        document::put(write, put.resource, put.new)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let key = ObjectKey::of(old);
        if document::stored(write.state(), resource, &key).is_none() {
            let why = "it shows an API that is built in or that a CustomResourceDefinition declares";
            return Err(Status::forbidden(resource, &key.name, why));
        }
        document::delete(write, resource, old, options)
    }
}

/// Returns whether another server may serve a built-in type instead. That is so for the metrics, which metrics-server provides.
#[must_use]
pub fn is_replaceable(resource: &ResourceType) -> bool {
    resource.access == Access::Read && !resource.group.is_empty()
}

/// Returns the APIService that passes an API version to another server.
#[must_use]
pub fn remote(state: &State, group: &str, version: &str) -> Option<Value> {
    document::read(state, KIND, "", &format!("{version}.{group}")).filter(|service| service.has("spec.service"))
}

/// Returns all APIServices of other servers.
#[must_use]
pub fn all_remote(state: &State) -> Vec<Value> {
    let mut services = document::read_all(state, KIND, None);
    services.retain(|service| service.has("spec.service"));
    services
}

/// Returns those whose servers may store objects. The APIs for metrics have none.
#[must_use]
pub fn with_objects(state: &State) -> Vec<Value> {
    let mut services = all_remote(state);
    services.retain(|service| !service.text("spec.group").ends_with("metrics.k8s.io"));
    services
}

/// Returns whether the last check of an APIService has failed.
#[must_use]
pub fn is_unavailable(service: &Value) -> bool {
    let mut conditions = service.items("status.conditions").iter();
    conditions.any(|condition| condition["type"] == AVAILABLE && condition["status"] == "False")
}

/// Returns the transaction that records a check of an APIService. It has no operations if the result is known already, or if the spec
/// is no longer the `checked` one.
#[must_use]
pub fn record(state: &State, env: &dyn Env, checked: &Value, result: &Availability) -> Transaction {
    let principal = Principal::task("aggregator");
    let mut write = Write::new(state, env, &principal, &[]);
    let current = document::read(state, KIND, "", checked.text("metadata.name"));
    if let Some(mut service) = current.filter(|current| current["spec"] == checked["spec"])
        && set_condition(&mut service, result, env.now().millis())
        && document::put(&mut write, ResourceType::named(KIND), &service).is_err()
    {
        return Transaction::new(env.now(), Vec::new());
    }
    write.finish().0
}

/// Returns whether the status or the reason has changed. A message alone does not, since it may differ in every check.
fn set_condition(service: &mut Value, result: &Availability, now_ms: u64) -> bool {
    let status = if result.is_available { "True" } else { "False" };
    let mut conditions = service.items("status.conditions").to_vec();
    let position = conditions.iter().position(|condition| condition["type"] == AVAILABLE);
    let old = position.map(|index| conditions.remove(index)).unwrap_or_default();
    if old["status"] == status && old["reason"] == result.reason {
        return false;
    }
    let kept = old["lastTransitionTime"].as_str().filter(|_| old["status"] == status);
    let since = kept.map_or_else(|| format_time(now_ms), String::from);
    let condition = json!({"type": AVAILABLE, "status": status, "lastTransitionTime": since, "reason": result.reason, "message": result.message});
    conditions.insert(position.unwrap_or(0), condition);
    service.set("status.conditions", conditions);
    true
}

fn definitions() -> &'static ResourceType {
    ResourceType::named(KubeKind::CustomResourceDefinition)
}

fn name_of(resource: &ResourceType) -> String {
    format!("{}.{}", resource.version, resource.group)
}

/// A replaceable type has no view, so that the chart of its server can create the APIService.
fn fixed_types() -> impl Iterator<Item = &'static ResourceType> {
    ResourceType::built_in()
        .iter()
        .filter(|resource| !is_replaceable(resource))
}

fn defined_types(state: &State, definition: &Entry) -> Vec<ResourceType> {
    let rendered = document::render(state, definitions(), definition);
    rendered.map_or_else(Vec::new, |object| custom::types_of(&Arc::new(object.value)))
}

/// Returns a type that this server serves in the API version of this name.
fn local_type(state: &State, name: &str) -> Option<ResourceType> {
    if let Some(fixed) = fixed_types().find(|fixed| name_of(fixed) == name) {
        return Some(fixed.clone());
    }
    let (_, group) = name.split_once('.')?;
    let mut entries = document::list(state, definitions(), None);
    entries.retain(|entry| entry.key.name.split_once('.').is_some_and(|(_, own)| own == group));
    let mut types = entries.iter().flat_map(|entry| defined_types(state, entry));
    types.find(|defined| name_of(defined) == name)
}

fn view(state: &State, resource: &ResourceType, name: &str) -> Option<Object> {
    let served = local_type(state, name)?;
    let managed = if served.definition.is_some() { "true" } else { "onstart" };
    let labels = json!({"kube-aggregator.kubernetes.io/automanaged": managed});
    let metadata = json!({"name": name, "uid": uid::of_view(0, &format!("{KIND} {name}")), "labels": labels});
    let mut object = Object::constant(state, resource, metadata);
    object.value.set("spec", local_service(&served));
    Some(object)
}
