//! PersistentVolumes: views of the native volumes of claims. Submitted ones are only stored.

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_leader::admission::resources;
use gantry_model::object::VolumeRecord;
use gantry_model::resource::Kind;
use gantry_reconcile::pod_claims::{claim_of, volume_of_resource};
use gantry_state::{Change, Key, Object as Record, State, Table};
use serde_json::{Value, json};

use super::{CLASS, PROVISIONER, records, volume_name};
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Source, Write, document, status_of, uid};

pub(crate) struct Volumes;

impl Handler for Volumes {
    fn sources(&self) -> &'static [Source] {
        &[
            Source::Resources(Kind::Generic),
            Source::Table(Table::Volume),
            Source::Table(Table::Node),
        ]
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        document::find(state, resource, key).or_else(|| record_named(state, &key.name).and_then(entry))
    }

    fn list(&self, state: &State, resource: &ResourceType, _: Option<&str>) -> Vec<Entry> {
        let mut entries = document::list(state, resource, None);
        entries.extend(state.volumes("").filter_map(entry));
        entries
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        match &entry.source {
            Key::Volume(key) => view(state, resource, state.volume(key)?),
            _ => document::render(state, resource, entry),
        }
    }

    fn affected(&self, _: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        if let Key::Resource(key) = &change.key
            && let Some(volume) = volume_of_resource(key)
        {
            return records(after, &volume).filter_map(entry).collect();
        }
        match change.after.as_deref().or(change.before.as_deref()) {
            Some(Record::Volume(record)) => entry(record).into_iter().collect(),
            _ => document::entry_of(resource, &change.key).into_iter().collect(),
        }
    }

    fn put(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        _: &str,
        _: Option<&Value>,
        new: &Value,
    ) -> Result<(), Status> {
        let name = new.text("metadata.name");
        match record_named(write.state(), name) {
            Some(_) => Err(Status::forbidden(
                resource,
                name,
                "a provisioned volume can only be deleted",
            )),
            None => document::put(write, resource, new),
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
        let record = record_named(write.state(), &key.name)
            .filter(|_| document::stored(write.state(), resource, &key).is_none());
        let Some(native) = record.and_then(VolumeRecord::to_resource) else {
            return document::delete(write, resource, old, options);
        };
        if old.has("spec.claimRef.uid") {
            return Err(Status::forbidden(
                resource,
                &key.name,
                "it is bound: delete its claim first",
            ));
        }
        let admitted = resources::delete(write.state(), write.env, &native.key(), 0);
        write.add(
            admitted
                .map_err(|error| status_of(resource, &key.name, &error))?
                .transaction,
        )
    }
}

fn record_named<'a>(state: &'a State, name: &str) -> Option<&'a VolumeRecord> {
    let mut all = state.volumes("");
    all.find(|record| claim_of(&record.name).is_some() && volume_name(&record.key) == name)
}

fn entry(record: &VolumeRecord) -> Option<Entry> {
    claim_of(&record.name).map(|_| Entry {
        key: ObjectKey::new("", volume_name(&record.key)),
        source: Key::Volume(record.key.clone()),
    })
}

fn view(state: &State, resource: &ResourceType, record: &VolumeRecord) -> Option<Object> {
    let (namespace, name) = claim_of(&record.name)?;
    let annotations = json!({"pv.kubernetes.io/provisioned-by": PROVISIONER});
    let metadata = json!({"name": volume_name(&record.key), "uid": uid::of_view(record.node.0, &record.key), "annotations": annotations});
    let mut value = Object::constant(state, resource, metadata).value;
    let spec = json!({
        "csi": {"driver": PROVISIONER, "volumeHandle": record.name},
        "accessModes": ["ReadWriteOnce"],
        "claimRef": {"kind": "PersistentVolumeClaim", "namespace": namespace, "name": name, "apiVersion": "v1"},
        "persistentVolumeReclaimPolicy": "Retain",
        "storageClassName": CLASS,
        "volumeMode": "Filesystem",
    });
    value.set("spec", spec);
    if let Some(node) = state.node(record.node) {
        let host = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]});
        value.set(
            "spec.nodeAffinity.required.nodeSelectorTerms",
            json!([{"matchExpressions": [host]}]),
        );
    }
    let (claims, key) = (
        ResourceType::named("PersistentVolumeClaim"),
        ObjectKey::new(namespace, name),
    );
    let claim = document::stored(state, claims, &key).map(|stored| document::value_of(claims, stored));
    if let Some(claim) = &claim {
        value.set("spec.claimRef.uid", claim.text("metadata.uid"));
        value.set("spec.capacity.storage", claim.text("spec.resources.requests.storage"));
    }
    let status = match &record.lost {
        Some(why) => json!({"phase": "Failed", "message": why}),
        None => json!({"phase": if claim.is_some() { "Bound" } else { "Released" }}),
    };
    value.set("status", status);
    value.set_or_omit(
        "metadata.deletionTimestamp",
        record.deleted_at.map(|at| format_time(at.0)),
    );
    let written = state.modified(&Key::Volume(record.key.clone()));
    let version = written.max(state.modified(&Key::Resource(document::key_of(claims, &key))));
    Some(Object {
        value,
        version,
        written,
    })
}
