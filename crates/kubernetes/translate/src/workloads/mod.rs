//! Deployments and the other objects that run pods. See `docs/kubernetes/workloads.md`.
//!
//! Each is a document that owns one service. Its pods and revisions are views of that service's replicas and revisions. A service
//! without such an owner, as from a Compose file or a CronJob, is itself a view.

mod eviction;
mod objects;
mod pod_status;
pub mod pods;
pub(crate) mod priority;
pub(crate) mod problems;
mod revisions;
mod service;
mod spec;
mod status;
mod template;
mod views;

use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::object::Service;
use gantry_model::spec::Mode;
use gantry_model::{Name, Uid};
use gantry_state::{Key, State};
use serde_json::Value;

use crate::{Entry, ObjectKey, Write, document, uid};

pub(crate) use objects::Workloads;
pub(crate) use revisions::{CONTROLLER_REVISIONS, REPLICA_SETS};

/// Returns the service that runs the pods of an object.
#[must_use]
pub fn service_of<'a>(state: &'a State, resource: &ResourceType, key: &ObjectKey) -> Option<&'a Service> {
    let Some(stored) = document::stored(state, resource, key) else {
        let service = state.service_named(&Name::new(&key.namespace).ok()?, &Name::new(&key.name).ok()?)?;
        return (views::is_view(service) && kind_by_mode(service) == resource.kind).then_some(service);
    };
    let uid = stored.metadata.uid;
    state.owned_by(uid).find_map(|dependent| {
        let Key::Service(id) = dependent else { return None };
        let service = state.service(*id)?;
        let is_own = service.kubernetes_owner()?.uid == uid && service.namespace.as_str() == key.namespace;
        is_own.then_some(service)
    })
}

/// Returns the kind, name and uid of the object that a service appears as.
#[must_use]
pub fn object_of(_state: &State, service: &Service) -> (&'static str, String, String) {
    let (kind, name, uid) = identity(service);
    (kind, name.to_string(), uid::format(uid))
}

fn identity(service: &Service) -> (&'static str, &Name, Uid) {
    let owned = service.kubernetes_owner().and_then(|owner| {
        let gantry_model::resource::OwnerKind::Generic(generic) = &owner.kind else {
            return None;
        };
        Some((document::built_in_type(generic)?.kind.as_str(), &owner.name, owner.uid))
    });
    owned.unwrap_or_else(|| (kind_by_mode(service), &service.name, Uid(service.id.0)))
}

fn kind_by_mode(service: &Service) -> &'static str {
    match service.spec.mode {
        Mode::Replicated { .. } => "Deployment",
        Mode::Global => "DaemonSet",
        Mode::ReplicatedJob { .. } | Mode::GlobalJob if service.spec.cron.is_some() => "CronJob",
        Mode::ReplicatedJob { .. } | Mode::GlobalJob => "Job",
    }
}

/// Whether the service has outlived its object, which was deleted with the policy `Orphan`.
fn is_orphan(service: &Service) -> bool {
    !service.spec.source.is_empty() && service.owner.is_none() && service.kubernetes_owner().is_none()
}

/// Returns the entry of an object that is found by its name. It is the same whether the object is stored or a view.
fn entry(resource: &ResourceType, namespace: &str, name: impl Into<String>) -> Entry {
    let key = ObjectKey::new(namespace, name);
    let source = Key::Resource(document::key_of(resource, &key));
    Entry { key, source }
}

/// Iterates over the services of one namespace or of all.
fn services<'a>(state: &'a State, namespace: Option<&'a str>) -> impl Iterator<Item = &'a Service> {
    let from = state.services_from(namespace.unwrap_or_default(), "");
    from.take_while(move |service| namespace.is_none_or(|namespace| service.namespace.as_str() == namespace))
}

/// Stores an object without the status, which is computed.
fn put_document(write: &mut Write<'_>, resource: &ResourceType, subresource: &str, new: &Value) -> Result<(), Status> {
    if subresource == "status" {
        let why = "Gantry computes its status, which cannot be written";
        return Err(Status::forbidden(resource, new.text("metadata.name"), why));
    }
    let mut stored = new.clone();
    stored.remove_at("status");
    document::put(write, resource, &stored)
}
