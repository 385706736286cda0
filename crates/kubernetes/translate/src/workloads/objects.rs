//! The handler of the objects that own a service.

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::object::{Service, Suspension};
use gantry_model::resource::Kind;
use gantry_model::spec::Mode;
use gantry_state::{Change, Key, State, Table};
use serde_json::Value;

use super::template::{self, ANNOTATION_REVISION};
use super::{
    cron_runs, entry, identity, is_view, job_spec, job_status, kind_by_mode, replica_sets, service, service_of,
    services, status, views, written_status,
};
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Propagation, Put, Source, Write, document};

/// Deployments, StatefulSets, DaemonSets, ReplicationControllers, Jobs and CronJobs.
pub(crate) struct Workloads;

impl Handler for Workloads {
    fn sources(&self) -> &'static [Source] {
        &[
            Source::Resources(Kind::Generic),
            Source::Table(Table::Service),
            Source::Table(Table::Status),
            Source::Table(Table::Revision),
            Source::Table(Table::Replica),
        ]
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let view = || service_of(state, resource, key).map(|_| entry(resource, &key.namespace, key.name.as_str()));
        document::find(state, resource, key).or_else(view)
    }

    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        let views = services(state, namespace)
            .filter(|service| is_view(service) && kind_by_mode(service) == resource.built_in_kind());
        let views = views.map(|service| entry(resource, service.namespace.as_str(), service.name.as_str()));
        let mut entries = document::list(state, resource, namespace);
        entries.extend(views.filter(|view| state.get(&view.source).is_none()));
        entries
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let service = service_of(state, resource, &entry.key);
        let stored = document::render(state, resource, entry);
        let mut object = stored.or_else(|| service.map(|service| views::render(state, resource, service)))?;
        if let Some(service) = service {
            show_native_changes(&mut object.value, resource, service);
            let keys = [Key::Service(service.id), Key::Status(service.id)].into_iter();
            let keys = keys.chain(job_status::runs(state, service).map(|run| Key::Service(run.id)));
            object.version = keys.map(|key| state.modified(&key)).fold(object.version, u64::max);
            // The service also changes with its rollout, which must not make every update conflict.
            object.written = object
                .written
                .max(state.modified(&Key::Revision(service.id, service.revision)));
        }
        if job_spec::is_managed_elsewhere(&object.value) {
            object.value.set_default("status", serde_json::json!({}));
            return Some(object);
        }
        let status = status::of(state, &object.value, service);
        written_status::show(state, &mut object.value, service, status);
        Some(object)
    }

    fn affected(&self, before: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let (Key::Service(id) | Key::Status(id)) = change.key else {
            return document::entry_of(resource, &change.key).into_iter().collect();
        };
        let services = [before, after].into_iter().flat_map(|state| {
            let service = state.service(id);
            service
                .into_iter()
                .chain(service.and_then(|run| state.service(run.owner?)))
        });
        let entries = services.filter_map(|service| {
            let (kind, name, _) = identity(service);
            (kind == resource.built_in_kind()).then(|| entry(resource, service.namespace.as_str(), name.as_str()))
        });
        let mut entries: Vec<Entry> = entries.collect();
        entries.dedup();
        entries
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put {
            resource,
            subresource,
            old,
            new,
        } = put;
        let key = ObjectKey::of(new);
        let existing = service_of(write.state(), resource, &key).cloned();
        if let (Some(service), None) = (&existing, document::stored(write.state(), resource, &key)) {
            return match subresource {
                "scale" => service::scale(write, resource, service, new),
                "" | "status" if cron_runs::is_writable(service) => {
                    cron_runs::update(write, resource, service, old.unwrap_or(new), new)
                }
                _ => Err(views::read_only(resource, service)),
            };
        }
        // Its controller runs the pods, and owns the whole status.
        if job_spec::is_managed_elsewhere(new) {
            return document::put(write, resource, new);
        }
        let mut stored = written_status::to_document(new);
        if resource.built_in_kind() == KubeKind::Deployment {
            document::remove_annotation(&mut stored, ANNOTATION_REVISION);
        }
        if let Some(service) = existing
            .as_ref()
            .filter(|service| subresource == "status" && !service.deleting)
        {
            written_status::add(write, &mut stored, new.at("status"), service)?;
        }
        document::put(write, resource, &stored)?;
        if subresource == "status" {
            return Ok(());
        }
        match existing.filter(|service| subresource == "scale" && service.spec.autoscale.is_none() && !service.deleting)
        {
            Some(service) => {
                service::scale(write, resource, &service, new)?;
                crate::policy::reconfigure(write, service.id)
            }
            None if resource.built_in_kind() == KubeKind::Deployment => {
                replica_sets::adopt_matching(write, &key)?;
                service::put(write, resource, new)
            }
            None if resource.built_in_kind() == KubeKind::ReplicaSet => {
                service::put(write, resource, new)?;
                replica_sets::offer(write, new)
            }
            None => service::put(write, resource, new),
        }
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let key = ObjectKey::of(old);
        let is_stored = document::stored(write.state(), resource, &key).is_some();
        if is_stored
            && resource.built_in_kind() == KubeKind::Deployment
            && options.propagation == Some(Propagation::Orphan)
        {
            replica_sets::orphan(write, old)?;
        }
        match service_of(write.state(), resource, &key)
            .filter(|_| !is_stored)
            .cloned()
        {
            Some(run) if cron_runs::is_writable(&run) && !run.metadata.finalizers.is_empty() => {
                cron_runs::mark_deleted(write, &run)
            }
            Some(run) if run.is_cron_run() => {
                cron_runs::report_deletion(write, &run)?;
                service::delete(write, resource, &run, None)
            }
            Some(service) => Err(views::read_only(resource, &service)),
            None => service::delete_with_object(write, resource, old, options),
        }
    }
}

/// Shows what the autoscaler and the native API may have changed since the object was stored.
fn show_native_changes(object: &mut Value, resource: &ResourceType, service: &Service) {
    let kind = resource.built_in_kind();
    let spec = &service.spec;
    if let Mode::Replicated { replicas } = spec.mode {
        object.set("spec.replicas", replicas);
    }
    if let Some(cron) = &spec.cron {
        object.set("spec.suspend", cron.suspend);
    } else if kind == KubeKind::Job
        && object.integer("spec.parallelism") != Some(0)
        && !job_spec::is_managed_elsewhere(object)
    {
        object.set("spec.suspend", service.suspension == Some(Suspension::Stopped));
    }
    // The view of a CronJob's run already has its template, with the labels of that run.
    let Some(current) = template::of_spec(spec).filter(|_| !service.is_cron_run()) else {
        return;
    };
    if kind == KubeKind::Deployment {
        let revision = template::revision_number(spec).to_string();
        template::set_entry(object, "metadata.annotations", ANNOTATION_REVISION, revision);
    }
    let path = if kind == KubeKind::CronJob {
        "spec.jobTemplate.spec.template"
    } else {
        "spec.template"
    };
    let current = template::without_hash(kind, current);
    if !object.is_true("spec.paused") && current != template::without_hash(kind, object.at(path).clone()) {
        object.set(path, current);
    }
}
