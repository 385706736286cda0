//! ReplicaSets and ControllerRevisions: submitted ones, and views of the revisions of a service, one for each pod template.

use std::collections::BTreeSet;

use gantry_kube_objects::json::{format_time, from_string_map};
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::object::{Replica, RevisionRecord, Service};
use gantry_state::{Change, Key, Object as Record, State};
use serde_json::{Value, json};

use super::template::{self, ANNOTATION_REVISION};
use super::{Workloads, entry, identity, name_and_uid, pods, service_of, services, status};
use crate::handler::Stored;
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, uid};

/// The handler of a kind that has both views and submitted objects.
pub(crate) struct Revisions<Submitted> {
    /// The kinds whose revisions it shows.
    owners: &'static [&'static str],
    submitted: Submitted,
}

pub(crate) static REPLICA_SETS: Revisions<Workloads> = Revisions {
    owners: &["Deployment"],
    submitted: Workloads,
};

pub(crate) static CONTROLLER_REVISIONS: Revisions<Stored> = Revisions {
    owners: &["StatefulSet", "DaemonSet"],
    submitted: Stored,
};

/// The revisions of a service that have one template.
struct View<'a> {
    service: &'a Service,
    /// The latest of them.
    record: &'a RevisionRecord,
    numbers: BTreeSet<u32>,
    hash: &'a str,
}

/// Iterates over the revisions within the history limit, and over older ones that have pods. Those of ended replicas are still stored.
fn shown<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a RevisionRecord> {
    let kept = service.spec.revisions_kept.map_or(usize::MAX, |kept| kept.get().into());
    let old = state.revisions_of(service.id).count().saturating_sub(kept);
    let has_pods = move |number: u32| {
        state
            .replicas_of(service.id)
            .any(|replica| replica.revision == number && pods::is_visible(state, replica))
    };
    let records = state.revisions_of(service.id).enumerate();
    records
        .filter(move |(index, record)| *index >= old || record.number == service.revision || has_pods(record.number))
        .map(|(_, record)| record)
}

impl<Submitted> Revisions<Submitted> {
    fn view<'a>(&self, state: &'a State, key: &'a ObjectKey) -> Option<View<'a>> {
        let (name, hash) = key.name.rsplit_once('-')?;
        self.owners.iter().find_map(|kind| {
            let service = service_of(state, ResourceType::named(kind), &ObjectKey::new(&key.namespace, name))?;
            let has_hash = |record: &&RevisionRecord| template::hash_of(kind, &record.spec) == Some(hash);
            let records = || shown(state, service).filter(has_hash);
            let rank = |record: &&RevisionRecord| {
                (
                    record.number == service.revision,
                    template::revision_number(&record.spec),
                )
            };
            Some(View {
                service: service.kubernetes_owner().map(|_| service)?,
                record: records().max_by_key(rank)?,
                numbers: records().map(|record| record.number).collect(),
                hash,
            })
        })
    }

    /// Returns the entries of the selected revisions of a service.
    fn entries(&self, state: &State, resource: &ResourceType, service: &Service, only: Option<u32>) -> BTreeSet<Entry> {
        let (kind, _, _) = identity(service);
        if !self.owners.contains(&kind) || service.kubernetes_owner().is_none() {
            return BTreeSet::new();
        }
        let records = shown(state, service).filter(|record| only.is_none_or(|number| number == record.number));
        let names = records.filter_map(|record| Some(name_and_uid(service, template::hash_of(kind, &record.spec)?).0));
        names
            .map(|name| entry(resource, service.namespace.as_str(), name))
            .collect()
    }

    fn check_is_submitted(&self, state: &State, resource: &ResourceType, object: &Value) -> Result<(), Status> {
        let key = ObjectKey::of(object);
        let Some(view) = self
            .view(state, &key)
            .filter(|_| document::stored(state, resource, &key).is_none())
        else {
            return Ok(());
        };
        let (kind, name, _) = identity(view.service);
        let why = format!("it only shows a revision of {kind} \"{name}\": change that instead");
        Err(Status::forbidden(resource, &key.name, why))
    }
}

impl<Submitted: Handler> Handler for Revisions<Submitted> {
    fn sources(&self) -> &'static [Source] {
        Workloads.sources()
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let view = || {
            self.view(state, key)
                .map(|_| entry(resource, &key.namespace, key.name.as_str()))
        };
        document::find(state, resource, key).or_else(view)
    }

    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        let live = services(state, namespace)
            .filter(|service| service.kubernetes_owner().is_some_and(|owner| state.has_uid(owner.uid)));
        let mut entries = BTreeSet::from_iter(document::list(state, resource, namespace));
        entries.extend(live.flat_map(|service| self.entries(state, resource, service, None)));
        entries.into_iter().collect()
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let submitted = self.submitted.render(state, resource, entry);
        submitted.or_else(|| self.view(state, &entry.key)?.render(state, resource))
    }

    fn affected(&self, before: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let mut entries = BTreeSet::from_iter(self.submitted.affected(before, after, resource, change));
        let record = change.after.as_deref().or(change.before.as_deref());
        for state in [before, after] {
            let (ids, only) = match record {
                Some(Record::Replica(replica)) => (vec![replica.service], Some(replica.revision)),
                Some(Record::Revision(revision)) => (vec![revision.service], None),
                Some(Record::Service(service)) => (vec![service.id], None),
                Some(Record::Status(status)) => (vec![status.service], None),
                Some(Record::Resource(stored)) => {
                    let owned = state.owned_by(stored.metadata.uid);
                    let ids = owned.filter_map(|key| if let Key::Service(id) = key { Some(*id) } else { None });
                    (ids.collect(), None)
                }
                _ => (Vec::new(), None),
            };
            for service in ids.into_iter().filter_map(|id| state.service(id)) {
                entries.extend(self.entries(state, resource, service, only));
            }
        }
        entries.into_iter().collect()
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, new, .. } = put;
        self.check_is_submitted(write.state(), resource, new)?;
        self.submitted.put(write, put)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        self.check_is_submitted(write.state(), resource, old)?;
        self.submitted.delete(write, resource, old, options)
    }
}

impl View<'_> {
    fn render(&self, state: &State, resource: &ResourceType) -> Option<Object> {
        let service = self.service;
        let spec = &self.record.spec;
        let (kind, owner, owner_uid) = identity(service);
        let (name, uid) = name_and_uid(service, self.hash);
        let mut value = json!({"kind": resource.kind, "apiVersion": resource.api_version(), "metadata": {
            "name": name,
            "namespace": service.namespace.as_str(),
            "uid": uid,
            "creationTimestamp": format_time(self.record.created_at.0),
            "labels": from_string_map(&spec.template.labels),
            "ownerReferences": [document::owner_reference(kind, owner.as_str(), &uid::format(owner_uid))],
        }});
        value.set_or_omit("metadata.annotations", from_string_map(&template::annotations(spec)));
        let mut version = state.modified(&Key::Revision(service.id, self.record.number));
        let pods = template::of_spec(spec)?;
        if kind == "Deployment" {
            value.set("spec.template", pods);
            version = version.max(self.add_replicas(state, &mut value));
        } else {
            // `kubectl rollout undo` sends the data as a strategic merge patch.
            value.set("data.spec.template", template::without_hash(kind, pods));
            value.set("data.spec.template.$patch", "replace");
            value.set("revision", template::revision_number(spec));
        }
        Some(Object::new(value, version))
    }

    /// Completes a ReplicaSet, and returns the revision of the last change of its counts.
    fn add_replicas(&self, state: &State, value: &mut Value) -> u64 {
        let service = self.service;
        let spec = &self.record.spec;
        let is_own = |replica: &Replica| self.numbers.contains(&replica.revision);
        let replicas = || state.replicas_of(service.id).filter(|replica| is_own(replica));
        let active = status::count(replicas().filter(|replica| replica.is_active()));
        let ready = status::count(replicas().filter(|replica| replica.is_endpoint()));
        let desired = service.spec.mode.slots().unwrap_or(0);
        let has_all = self.record.number == service.revision
            && !service.rollout.as_ref().is_some_and(|rollout| rollout.is_open());
        let annotations = [
            (ANNOTATION_REVISION, template::revision_number(spec)),
            (
                "deployment.kubernetes.io/desired-replicas",
                spec.mode.slots().unwrap_or(0),
            ),
        ];
        for (key, number) in annotations {
            template::set_entry(value, "metadata.annotations", key, number.to_string());
        }
        value.set("metadata.generation", 1);
        value.set("spec.replicas", if has_all { desired } else { active });
        let (kind, owner, _) = identity(service);
        if let Some(deployment) = document::read(state, "Deployment", service.namespace.as_str(), owner.as_str()) {
            value.set("spec.selector", deployment.at("spec.selector").clone());
        }
        if let Some(key) = template::hash_label(kind) {
            template::set_entry(value, "spec.selector.matchLabels", key, self.hash);
        }
        value.set_or_omit("spec.minReadySeconds", spec.update.monitor.0 / 1000);
        value.set(
            "status",
            status::replica_set(active, ready, status::count_available(state, service, is_own)),
        );
        value.set("status.observedGeneration", 1);
        if self.record.number == service.revision {
            status::add_replica_failure(value.at_mut("status"), state, service);
        }
        let keys = replicas().map(|replica| Key::Replica(replica.id));
        let keys = keys.chain([Key::Service(service.id), Key::Status(service.id)]);
        keys.map(|key| state.modified(&key)).max().unwrap_or(0)
    }
}
