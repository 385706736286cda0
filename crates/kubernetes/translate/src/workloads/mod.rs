//! Deployments and the other objects that run pods. See `docs/reference/kubernetes/workloads.md`.
//!
//! Each is a document that owns one service. Its pods and revisions are views of that service's replicas and revisions. A service
//! without such an owner, as from a Compose file or a CronJob, is itself a view.

mod cron_runs;
mod demand;
mod history;
mod host_access;
pub(crate) mod injection;
mod job_spec;
mod job_status;
mod objects;
pub(crate) mod pod_events;
mod pod_status;
pub mod pods;
mod replica_sets;
pub(crate) mod required;
mod revisions;
mod service;
mod spec;
mod status;
mod template;
mod updates;
mod views;
mod written_status;

use gantry_kube_objects::{ResourceType, Status};
use gantry_model::object::Service;
use gantry_model::spec::ServiceSpec;
use gantry_state::State;
use serde_json::Value;

use crate::appearance::{identity, is_view, kind_by_mode};
use crate::{Entry, ObjectKey, Write, document, uid};

pub use crate::appearance::{object_of, service_of};
pub(crate) use objects::Workloads;
pub(crate) use revisions::{CONTROLLER_REVISIONS, REPLICA_SETS, has_left_history, is_revision};
pub(crate) use template::{is_mutated, of_pods as pod_template};

/// Whether the service has outlived its object, which was deleted with the policy `Orphan`.
pub(crate) fn is_orphan(service: &Service) -> bool {
    !service.spec.source.is_empty() && !service.is_cron_run() && service.managing_owner().is_none()
}

/// Returns the entry of an object that is found by its name. It is the same whether the object is stored or a view.
fn entry(resource: &ResourceType, namespace: &str, name: impl Into<String>) -> Entry {
    document::entry(resource, ObjectKey::new(namespace, name))
}

/// Iterates over the services of one namespace or of all.
fn services<'a>(state: &'a State, namespace: Option<&'a str>) -> impl Iterator<Item = &'a Service> {
    let from = state.services_from(namespace.unwrap_or_default(), "");
    from.take_while(move |service| namespace.is_none_or(|namespace| service.namespace.as_str() == namespace))
}

/// Stores an object without the status, which is computed.
fn put_document(write: &mut Write<'_>, resource: &ResourceType, subresource: &str, new: &Value) -> Result<(), Status> {
    document::put(write, resource, &document::without_status(resource, subresource, new)?)
}

/// Returns the name and uid of the ReplicaSet or ControllerRevision of a revision with this spec, if the workload has a history.
fn name_and_uid(service: &Service, spec: &ServiceSpec) -> Option<(String, String)> {
    let (kind, owner, _) = identity(service);
    template::hash_label(kind).filter(|_| !spec.source.is_empty())?;
    let label = |key: &str| spec.labels.get(key).cloned();
    let name = label(template::LABEL_NAME).or_else(|| Some(format!("{owner}-{}", template::hash_of(kind, spec)?)))?;
    let uid = label(template::LABEL_UID).unwrap_or_else(|| uid::of_storable_view(service.id.0, &name));
    Some((name, uid))
}
