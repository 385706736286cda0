//! The ReplicaSets of a Deployment and the ControllerRevisions of a StatefulSet or DaemonSet: views of the revisions of its service.
//!
//! One that a client has written, or that the workload has adopted, also has a document. That holds its metadata and template, and has no
//! service of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_kube_objects::json::{format_time, from_string_map};
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::object::{Replica, RevisionRecord, Service};
use gantry_model::{ServiceId, Uid};
use gantry_state::{Key, Object as Record, Op, State};
use serde_json::{Value, json};

use super::template::{self, ANNOTATION_REVISION, LABEL_DELETED, LABEL_NAME};
use super::{entry, identity, name_and_uid, pods, service_of, services, status, written_status};
use crate::{Object, ObjectKey, Write, document, uid};

/// The field of a document that is deleted when its revisions leave the history.
pub(super) const IS_REVISION: &str = "isRevision";

/// The revisions of a service that appear as one object.
pub(super) struct View<'a> {
    pub(super) service: &'a Service,
    /// The current one, or else the latest.
    record: &'a RevisionRecord,
    pub(super) numbers: BTreeSet<u32>,
    pub(super) name: String,
    uid: String,
}

/// Returns the kinds whose revisions appear as objects of a type.
fn owner_kinds(resource: &ResourceType) -> &'static [KubeKind] {
    match resource.built_in_kind() {
        KubeKind::ReplicaSet => &[KubeKind::Deployment],
        _ => &[KubeKind::StatefulSet, KubeKind::DaemonSet],
    }
}

/// Whether the revisions of a service appear as objects of a type.
pub(super) fn has_history(state: &State, resource: &ResourceType, service: &Service) -> bool {
    let has_owner = service.managing_owner().is_some_and(|owner| state.has_uid(owner.uid));
    has_owner && owner_kinds(resource).contains(&identity(service).0)
}

/// Iterates over the services that an object owns.
pub(super) fn owned_services(state: &State, owner: Uid) -> impl Iterator<Item = &Service> {
    state.owned_by(owner).filter_map(|key| match key {
        Key::Service(id) => state.service(*id),
        _ => None,
    })
}

/// Iterates over the revisions within the history limit, and over older ones that have pods. Those of ended replicas are still stored.
pub(super) fn shown<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a RevisionRecord> {
    let kept = service.spec.revisions_kept.map_or(usize::MAX, |kept| kept.get().into());
    let old = state.revisions_of(service.id).count().saturating_sub(kept);
    let has_pods = move |number: u32| {
        state
            .replicas_of(service.id)
            .any(|replica| replica.revision == number && pods::is_visible(state, replica))
    };
    let records = state.revisions_of(service.id).enumerate();
    records
        .filter(move |(index, record)| {
            let is_kept = *index >= old && !record.spec.labels.contains_key(LABEL_DELETED);
            is_kept || record.number == service.revision || has_pods(record.number)
        })
        .map(|(_, record)| record)
}

/// Edits the labels of the specs of a service's revisions, which replaces no replica. `edit` also gets the number of the revision.
pub(super) fn relabel(
    write: &mut Write<'_>,
    id: ServiceId,
    edit: impl Fn(u32, &mut BTreeMap<String, String>),
) -> Result<(), Status> {
    let state = write.state().clone();
    let Some(mut service) = state.service(id).cloned() else {
        return Ok(());
    };
    let mut ops = Vec::new();
    for record in state.revisions_of(id) {
        let mut labels = record.spec.labels.clone();
        edit(record.number, &mut labels);
        if labels == record.spec.labels {
            continue;
        }
        if record.number == service.revision {
            Arc::make_mut(&mut service.spec).labels.clone_from(&labels);
        }
        let mut record = record.clone();
        Arc::make_mut(&mut record.spec).labels = labels;
        ops.push(Op::put(Record::Revision(record)));
    }
    if ops.is_empty() {
        return Ok(());
    }
    // Writing the service makes a concurrent plan that deletes one of these revisions fail.
    ops.push(Op::put(service));
    write.depend_on(Key::Service(id));
    write.add_ops(ops)
}

impl<'a> View<'a> {
    /// Returns the views of a service.
    pub(super) fn all(state: &'a State, service: &'a Service) -> Vec<Self> {
        let rank = |record: &RevisionRecord| {
            (
                record.number == service.revision,
                template::revision_number(&record.spec),
            )
        };
        let mut views: Vec<Self> = Vec::new();
        for record in shown(state, service) {
            let Some((name, uid)) = name_and_uid(service, &record.spec) else {
                continue;
            };
            let Some(view) = views.iter_mut().find(|view| view.name == name) else {
                views.push(Self {
                    service,
                    record,
                    numbers: BTreeSet::from([record.number]),
                    name,
                    uid,
                });
                continue;
            };
            view.numbers.insert(record.number);
            if rank(record) >= rank(view.record) {
                view.record = record;
                view.uid = uid;
            }
        }
        views
    }

    /// Returns the view of this name, unless that is the name of a ReplicaSet with its own service.
    pub(super) fn find(state: &'a State, resource: &ResourceType, key: &'a ObjectKey) -> Option<Self> {
        let search = |service: &'a Service| {
            let views = has_history(state, resource, service).then(|| Self::all(state, service))?;
            views.into_iter().find(|view| view.name == key.name)
        };
        if let Some(stored) = document::stored(state, resource, key) {
            let owners = stored.metadata.owners.iter();
            let mut hosts = owners.flat_map(|owner| owned_services(state, owner.uid));
            return hosts
                .find_map(search)
                .filter(|_| service_of(state, resource, key).is_none());
        }
        let by_prefix = owner_kinds(resource).iter().filter_map(|kind| {
            let (name, _) = key.name.rsplit_once('-')?;
            service_of(state, ResourceType::named(*kind), &ObjectKey::new(&key.namespace, name))
        });
        let has_name = |record: &RevisionRecord| record.spec.labels.get(LABEL_NAME) == Some(&key.name);
        let by_label = services(state, Some(&key.namespace));
        let by_label = by_label.filter(|service| state.revisions_of(service.id).any(has_name));
        by_prefix.chain(by_label).find_map(search)
    }

    /// Whether it has the current template of its workload.
    pub(super) const fn is_current(&self) -> bool {
        self.record.number == self.service.revision
    }

    /// Returns its active replicas.
    pub(super) fn active(&self, state: &'a State) -> Vec<&'a Replica> {
        let replicas = state.replicas_of(self.service.id);
        replicas
            .filter(|replica| replica.is_active() && self.numbers.contains(&replica.revision))
            .collect()
    }

    /// Returns the reference to its workload.
    pub(super) fn controller(&self) -> Value {
        let (kind, owner, owner_uid) = identity(self.service);
        document::owner_reference(kind, owner.as_str(), &uid::format(owner_uid))
    }

    pub(super) fn render(&self, state: &State, resource: &ResourceType) -> Option<Object> {
        let spec = &self.record.spec;
        let entry = entry(resource, self.service.namespace.as_str(), self.name.as_str());
        let mut object = document::render(state, resource, &entry).or_else(|| self.derive(state, resource))?;
        object.written = object
            .written
            .max(state.modified(&Key::Revision(self.service.id, self.record.number)));
        object.version = object.written;
        let value = &mut object.value;
        value.remove_at(IS_REVISION);
        // A document may be younger than the object that it was first written for.
        let created_at = format_time(self.record.created_at.0);
        if created_at.as_str() < value.text("metadata.creationTimestamp") {
            value.set("metadata.creationTimestamp", created_at);
        }
        for (key, text) in template::annotations(spec) {
            template::set_entry(value, "metadata.annotations", &key, text);
        }
        if resource.built_in_kind() == KubeKind::ReplicaSet {
            object.version = object.version.max(self.add_replicas(state, value));
        } else {
            value.set("revision", template::revision_number(spec));
        }
        Some(object)
    }

    /// Returns what the document would hold.
    fn derive(&self, state: &State, resource: &ResourceType) -> Option<Object> {
        let service = self.service;
        let spec = &self.record.spec;
        let (kind, owner, _) = identity(service);
        let mut value = json!({"kind": resource.kind, "apiVersion": resource.api_version(), "metadata": {
            "name": self.name,
            "namespace": service.namespace.as_str(),
            "uid": self.uid,
            "creationTimestamp": format_time(self.record.created_at.0),
            "labels": from_string_map(&spec.template.labels),
            "ownerReferences": [self.controller()],
        }});
        let pods = template::of_spec(spec)?;
        if template::is_mutated(spec) {
            value.set_or_omit("metadata.labels", pods.at("metadata.labels").clone());
        }
        if kind != KubeKind::Deployment {
            // `kubectl rollout undo` sends the data as a strategic merge patch, and compares its bytes with those of a Go map.
            value.set("data.spec.template", template::without_hash(kind, pods));
            value.set("data.spec.template.$patch", "replace");
            value.at_mut("data").sort_all_objects();
            return Some(Object::new(value, 0));
        }
        value.set("metadata.generation", 1);
        value.set("spec.template", pods);
        if let Some(deployment) = document::read(state, kind, service.namespace.as_str(), owner.as_str()) {
            value.set("spec.selector", deployment.at("spec.selector").clone());
        }
        if let Some((key, hash)) = template::hash_label(kind).zip(template::hash_of(kind, spec)) {
            template::set_entry(&mut value, "spec.selector.matchLabels", key, hash);
        }
        Some(Object::new(value, 0))
    }

    /// Completes a ReplicaSet, and returns the revision of the last change of its counts.
    fn add_replicas(&self, state: &State, value: &mut Value) -> u64 {
        let service = self.service;
        let spec = &self.record.spec;
        let is_own = |replica: &Replica| self.numbers.contains(&replica.revision);
        let replicas = || state.replicas_of(service.id).filter(|replica| is_own(replica));
        let active = status::count(replicas().filter(|replica| replica.is_active()));
        let ready = status::count(replicas().filter(|replica| replica.is_endpoint()));
        let has_all = self.is_current() && !service.rollout.as_ref().is_some_and(|rollout| rollout.is_open());
        let scaled = if active > 0 { &service.spec } else { spec };
        let desired = scaled.mode.slots().unwrap_or(0);
        let surge = service
            .spec
            .update
            .limits()
            .map_or(0, |limits| limits.surge(desired as usize));
        let revision = Some(template::revision_number(spec)).filter(|number| *number > 0);
        let annotations = [
            (ANNOTATION_REVISION, revision),
            ("deployment.kubernetes.io/desired-replicas", Some(desired.into())),
            (
                "deployment.kubernetes.io/max-replicas",
                Some(u64::from(desired) + surge as u64),
            ),
        ];
        for (key, number) in annotations {
            if let Some(number) = number {
                template::set_entry(value, "metadata.annotations", key, number.to_string());
            }
        }
        value.set("spec.replicas", if has_all { desired } else { active });
        value.set_or_omit("spec.minReadySeconds", spec.update.monitor().0 / 1000);
        let mut computed = status::replica_set(active, ready, status::count_available(state, service, is_own));
        computed.set("observedGeneration", value.at("metadata.generation").clone());
        if self.is_current() {
            status::add_replica_failure(&mut computed, state, service);
        }
        written_status::show(state, value, None, computed);
        let keys = replicas().map(|replica| Key::Replica(replica.id));
        let keys = keys.chain([Key::Service(service.id), Key::Status(service.id)]);
        keys.map(|key| state.modified(&key)).max().unwrap_or(0)
    }
}
