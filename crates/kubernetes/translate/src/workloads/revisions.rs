//! The handlers of ReplicaSets and ControllerRevisions: of submitted ones, and of those in the history of a workload.

use std::collections::BTreeSet;

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::object::{Replica, Service};
use gantry_model::phase::Desired;
use gantry_model::resource::Resource;
use gantry_scheduler::Stop;
use gantry_state::{Change, Object as Record, State};
use serde_json::Value;

use super::history::{self, IS_REVISION, View};
use super::template::{LABEL_DELETED, LABEL_NAME, LABEL_REVISION, LABEL_UID};
use super::{Workloads, entry, identity, name_and_uid, services, written_status};
use crate::handler::Stored;
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Propagation, Put, Source, Write, document, uid};

/// The handler of a kind that has both views and submitted objects.
pub(crate) struct Revisions<Submitted> {
    submitted: Submitted,
}

pub(crate) static REPLICA_SETS: Revisions<Workloads> = Revisions { submitted: Workloads };

pub(crate) static CONTROLLER_REVISIONS: Revisions<Stored> = Revisions { submitted: Stored };

/// Returns whether a stored ReplicaSet or ControllerRevision is the document of a revision, and not a submitted object.
pub(crate) fn is_revision(resource: &ResourceType, stored: &Resource) -> bool {
    document::value_of(resource, stored).is_true(IS_REVISION)
}

/// Returns whether the revision of such a document has left the history of its workload.
pub(crate) fn has_left_history(state: &State, resource: &ResourceType, stored: &Resource) -> bool {
    let owners = stored.metadata.owners.iter();
    let mut hosts = owners.flat_map(|owner| history::owned_services(state, owner.uid));
    let Some(host) = hosts.find(|service| history::has_history(state, resource, service)) else {
        return false;
    };
    let key = ObjectKey::new(host.namespace.as_str(), stored.metadata.name.as_str());
    View::find(state, resource, &key).is_none()
}

/// Returns the entries of all revisions of a service, or of one.
fn entries(state: &State, resource: &ResourceType, service: &Service, only: Option<u32>) -> BTreeSet<Entry> {
    if !history::has_history(state, resource, service) {
        return BTreeSet::new();
    }
    let records = history::shown(state, service).filter(|record| only.is_none_or(|number| number == record.number));
    let names = records.filter_map(|record| name_and_uid(service, &record.spec));
    names
        .map(|(name, _)| entry(resource, service.namespace.as_str(), name))
        .collect()
}

impl<Submitted: Handler> Handler for Revisions<Submitted> {
    fn sources(&self) -> &'static [Source] {
        Workloads.sources()
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let view = || View::find(state, resource, key).map(|_| entry(resource, &key.namespace, key.name.as_str()));
        document::find(state, resource, key).or_else(view)
    }

    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        let mut all = BTreeSet::from_iter(document::list(state, resource, namespace));
        all.extend(services(state, namespace).flat_map(|service| entries(state, resource, service, None)));
        all.into_iter().collect()
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        if let Some(view) = View::find(state, resource, &entry.key) {
            return view.render(state, resource);
        }
        let mut object = self.submitted.render(state, resource, entry)?;
        object.value.remove_at(IS_REVISION);
        Some(object)
    }

    fn affected(&self, before: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let mut all = BTreeSet::from_iter(self.submitted.affected(before, after, resource, change));
        let record = change.after.as_deref().or(change.before.as_deref());
        for state in [before, after] {
            let (ids, only) = match record {
                Some(Record::Replica(replica)) => (vec![replica.service], Some(replica.revision)),
                Some(Record::Revision(revision)) => (vec![revision.service], None),
                Some(Record::Service(service)) => (vec![service.id], None),
                Some(Record::Status(status)) => (vec![status.service], None),
                Some(Record::Resource(stored)) => {
                    let owned = history::owned_services(state, stored.metadata.uid);
                    (owned.map(|service| service.id).collect(), None)
                }
                _ => (Vec::new(), None),
            };
            for service in ids.into_iter().filter_map(|id| state.service(id)) {
                all.extend(entries(state, resource, service, only));
            }
        }
        all.into_iter().collect()
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let state = write.state().clone();
        let key = ObjectKey::of(put.new);
        match View::find(&state, put.resource, &key).zip(put.old) {
            Some((view, old)) => update(write, put.resource, &view, old, put.new),
            None => self.submitted.put(write, put),
        }
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let state = write.state().clone();
        let key = ObjectKey::of(old);
        let Some(view) = View::find(&state, resource, &key) else {
            return self.submitted.delete(write, resource, old, options);
        };
        if document::stored(&state, resource, &key).is_some() {
            document::delete(write, resource, old, options)?;
        }
        if view.service.deleting {
            return Ok(());
        }
        if resource.built_in_kind() == KubeKind::ReplicaSet && options.propagation != Some(Propagation::Orphan) {
            stop_pods(write, &view.active(&state))?;
        }
        forget(write, resource, &view, old)
    }
}

/// Stores the metadata and the conditions of a view. Its workload determines the rest.
fn update(
    write: &mut Write<'_>,
    resource: &ResourceType,
    view: &View<'_>,
    old: &Value,
    new: &Value,
) -> Result<(), Status> {
    let (kind, owner, _) = identity(view.service);
    let is_changed = |path: &str| old.at(path) != new.at(path);
    if is_changed("spec.template") {
        let why = format!("its template is a revision of {kind} \"{owner}\": change that instead");
        return Err(Status::forbidden(resource, &view.name, why));
    }
    if is_changed("spec.replicas") || is_changed("spec.minReadySeconds") {
        write.warn(format!(
            "spec: {kind} \"{owner}\" resets this change: change that instead"
        ));
    }
    let mut stored = written_status::to_document(new);
    stored.set(IS_REVISION, true);
    if resource.built_in_kind() == KubeKind::ReplicaSet {
        stored.set("spec.replicas", 0);
    }
    // The workload would adopt it again at once.
    let mut owners = new.items("metadata.ownerReferences").to_vec();
    let controller = view.controller();
    owners.retain(|owner| !owner.is_true("controller") && owner.at("uid") != controller.at("uid"));
    owners.insert(0, controller);
    stored.set("metadata.ownerReferences", owners);
    document::put(write, resource, &stored)?;
    history::relabel(write, view.service.id, |number, labels| {
        if is_changed("revision") && view.numbers.contains(&number) {
            labels.insert(LABEL_REVISION.to_string(), new.at("revision").to_string());
        }
    })
}

fn stop_pods(write: &mut Write<'_>, replicas: &[&Replica]) -> Result<(), Status> {
    let stops = replicas.iter().map(|replica| {
        let desired = if replica.holds_resources() {
            Desired::Drain
        } else {
            Desired::Stop
        };
        Stop::forced(replica.id).into_op(desired, "its ReplicaSet was deleted")
    });
    write.add_ops(stops.collect())
}

/// Removes a view from the history. While the workload needs its template, it returns with another uid, unless a submitted
/// ControllerRevision with the same data takes its place.
fn forget(write: &mut Write<'_>, resource: &ResourceType, view: &View<'_>, old: &Value) -> Result<(), Status> {
    let controller = view.controller();
    let is_substitute = |other: &Value| {
        let mut owners = other.items("metadata.ownerReferences").iter();
        other.at("data") == old.at("data")
            && other.text("metadata.name") != view.name
            && owners.any(|owner| owner.at("uid") == controller.at("uid"))
    };
    let mut substitute = None;
    if view.is_current() && resource.built_in_kind() == KubeKind::ControllerRevision {
        let others = document::read_all(
            write.state(),
            resource.built_in_kind(),
            Some(view.service.namespace.as_str()),
        );
        substitute = others.into_iter().find(is_substitute);
    }
    let mut added = vec![(LABEL_UID, uid::generate(write.env))];
    if let Some(mut substitute) = substitute {
        added = vec![
            (LABEL_NAME, substitute.text("metadata.name").to_string()),
            (LABEL_UID, substitute.text("metadata.uid").to_string()),
            (LABEL_REVISION, substitute.at("revision").to_string()),
        ];
        substitute.set(IS_REVISION, true);
        document::put(write, resource, &substitute)?;
    } else if !view.is_current() {
        added.push((LABEL_DELETED, "true".to_string()));
    }
    history::relabel(write, view.service.id, |number, labels| {
        if view.numbers.contains(&number) {
            labels.extend(added.iter().map(|(key, value)| (key.to_string(), value.clone())));
        }
    })
}
