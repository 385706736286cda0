//! PersistentVolumes: views of the native volumes of claims. Submitted ones are documents.

use gantry_auth::{Attributes, Authorizer, Scope, verb};
use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_leader::admission::resources;
use gantry_model::Bytes64;
use gantry_model::claim_volumes::{claim_of, original_name, volume_of_resource};
use gantry_model::object::VolumeRecord;
use gantry_model::resource::{Kind, format_amount};
use gantry_state::{Change, Key, Object as Record, Op, State, Table};
use serde_json::{Value, json};

use super::reclaim::{self, DELETE, RETAIN, VOLUME_POLICY as POLICY, volume_name, written_metadata};
use super::{CLASS, PROVISIONED_BY, PROVISIONER, binding, mounts, records};
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, status_of, uid};

/// Unlike that of a provisioner, the name of a driver must be a DNS name.
const DRIVER: &str = "local.gantry.io";

/// The annotation with the name that `gantry volume` has for the data. Unlike the handle, that can change.
const NATIVE_NAME: &str = "gantry.io/volume";

/// The fields of the metadata that the record of a provisioned volume stores.
const WRITTEN_METADATA: [&str; 4] = ["name", "labels", "annotations", "deletionTimestamp"];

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
        document::find(state, resource, key)
            .or_else(|| record_named(state, &key.name).and_then(|record| entry(state, record)))
    }

    fn list(&self, state: &State, resource: &ResourceType, _: Option<&str>) -> Vec<Entry> {
        let mut entries = document::list(state, resource, None);
        entries.extend(state.volumes("").filter_map(|record| entry(state, record)));
        entries
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        match &entry.source {
            Key::Volume(key) => view(state, resource, state.volume(key)?)
                .filter(|object| object.value.text("metadata.name") == entry.key.name),
            _ => {
                let mut object = document::render(state, resource, entry)?;
                let phase = binding::shown_phase(&object.value).to_string();
                object.value.set("status.phase", phase);
                Some(object)
            }
        }
    }

    fn affected(&self, before: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let volume = match &change.key {
            Key::Resource(key) => volume_of_resource(key),
            _ => None,
        };
        let mut entries = Vec::from_iter(document::entry_of(resource, &change.key));
        for state in [before, after] {
            let mut changed: Vec<&VolumeRecord> = volume.iter().flat_map(|volume| records(state, volume)).collect();
            if let Key::Volume(key) = &change.key {
                changed.extend(state.volume(key));
            }
            entries.extend(changed.into_iter().filter_map(|record| entry(state, record)));
        }
        entries.dedup();
        entries
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, old, new, .. } = put;
        let name = new.text("metadata.name");
        let record = record_named(write.state(), name).filter(|record| is_listed(write.state(), record));
        let Some((record, old)) = record.cloned().zip(old) else {
            return put_submitted(write, resource, old, new);
        };
        let policy = new.text(POLICY);
        if fixed_fields(old) != fixed_fields(new) || ![DELETE, RETAIN].contains(&policy) {
            let why = "only the labels, annotations and reclaim policy (Delete or Retain) of a provisioned volume can be changed";
            return Err(Status::forbidden(resource, name, why));
        }
        if old.at("spec.claimRef") != new.at("spec.claimRef") {
            let claim = old.text("spec.claimRef.name");
            write.warn(format!(
                "spec.claimRef is unchanged: to bind a released volume, name it in spec.volumeName of a claim {claim:?}"
            ));
        }
        if old.at("metadata.labels") != new.at("metadata.labels")
            || old.at("metadata.annotations") != new.at("metadata.annotations")
        {
            store_metadata(write, &record, new)?;
        }
        match reclaim::claim_of_record(write.state(), &record) {
            _ if policy == old.text(POLICY) => Ok(()),
            Some(mut claim) => {
                claim.set(reclaim::POLICY, policy);
                document::put(write, ResourceType::named("PersistentVolumeClaim"), &claim)
            }
            None if policy == DELETE => delete_data(write, resource, name, &record),
            None => {
                let why = format!(
                    "it is being deleted: `gantry volume undelete {}` recovers it afterwards",
                    original_name(&record.name)
                );
                Err(Status::forbidden(resource, name, why))
            }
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
        let Some(record) = record.cloned() else {
            if !old.has("metadata.deletionTimestamp") && !binding::has_claim(write.state(), old) {
                let mut unprotected = old.clone();
                set_protection(&mut unprotected, false);
                document::put(write, resource, &unprotected)?;
            }
            return document::delete(write, resource, old, options);
        };
        if old.has("spec.claimRef.uid") {
            write.warn(format!(
                "it remains until its claim {:?} is deleted",
                old.text("spec.claimRef.name")
            ));
        } else if old.text(POLICY) == DELETE || record.lost.is_some() {
            return delete_data(write, resource, &key.name, &record);
        } else {
            write.warn(retained_data(write.state(), &record));
        }
        let mut deleted = old.clone();
        deleted.set_default("metadata.deletionTimestamp", format_time(write.env.now().0));
        store_metadata(write, &record, &deleted)
    }
}

/// Explains how to delete the data of a deleted volume. A later claim may take over its name.
fn retained_data(state: &State, record: &VolumeRecord) -> String {
    let name = &record.name;
    let node = state.node_name(record.node);
    let later = match record.key == *name {
        true => String::new(),
        false => format!(
            " until its claim is created again: it is then renamed to {}",
            record.key
        ),
    };
    format!("the data is retained; `gantry volume rm {name} --node {node}` deletes it{later}")
}

/// Stores the metadata of a provisioned volume in its record.
fn store_metadata(write: &mut Write<'_>, record: &VolumeRecord, volume: &Value) -> Result<(), Status> {
    let mut metadata = written_metadata(write.state(), record);
    for field in WRITTEN_METADATA {
        metadata.set_or_omit(field, volume.at("metadata").at(field).clone());
    }
    let updated = VolumeRecord {
        document: Bytes64(metadata.to_string().into_bytes()),
        ..record.clone()
    };
    write.depend_on(Key::Volume(record.key.clone()));
    write.add_ops(vec![Op::put(Record::Volume(Box::new(updated)))])
}

/// Deletes the data of the provisioned volume `name`.
fn delete_data(
    write: &mut Write<'_>,
    resource: &ResourceType,
    name: &str,
    record: &VolumeRecord,
) -> Result<(), Status> {
    let native = record.to_resource().ok_or_else(|| Status::not_found(resource, name))?;
    let admitted = resources::delete(write.state(), write.env, &native.key(), 0);
    let admitted = admitted.map_err(|error| status_of(resource, name, &error))?;
    write.add(admitted.transaction)
}

fn put_submitted(
    write: &mut Write<'_>,
    resource: &ResourceType,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), Status> {
    let forbidden = |why: &str| Status::forbidden(resource, new.text("metadata.name"), why);
    let mut stored = new.clone();
    if old.is_none() {
        set_protection(&mut stored, true);
    }
    if let Some(old) = old.filter(|old| binding::has_claim(write.state(), old)) {
        let is_same = |path: &str| old.at(path) == new.at(path);
        if new.has("spec.claimRef") && !(is_same("spec.claimRef.namespace") && is_same("spec.claimRef.name")) {
            return Err(forbidden(
                "it is bound: delete its claim before you change spec.claimRef",
            ));
        }
        if !is_same("spec.mountOptions") || !is_same("spec.nodeAffinity") {
            write.warn("changed mountOptions and nodeAffinity apply to the next claim of the volume");
        }
        stored.set("spec.claimRef", old.at("spec.claimRef").clone());
    }
    if old.is_none_or(|old| old.at("spec") != stored.at("spec")) {
        let host_access = Attributes::new(verb::USE, gantry_auth::resource::HOST_ACCESS, Scope::Cluster);
        let is_mountable = mounts::SOURCES.iter().any(|source| new.has(source));
        if is_mountable && !Authorizer::new(write.state().rbac()).allows(write.principal, &host_access) {
            return Err(forbidden(
                "pods of any Pod Security level can mount it, so it needs the permission 'use hostaccess'",
            ));
        }
        if let Some(obstacle) = mounts::obstacle(new) {
            write.warn(format!("no pod can mount this volume: {obstacle}"));
        }
    }
    document::put(write, resource, &stored)
}

/// Adds or removes the finalizer that keeps a bound volume.
fn set_protection(volume: &mut Value, is_protected: bool) {
    let mut finalizers = volume.strings("metadata.finalizers");
    finalizers.retain(|finalizer| finalizer != binding::VOLUME_FINALIZER);
    finalizers.extend(is_protected.then(|| binding::VOLUME_FINALIZER.to_string()));
    volume.set_or_omit("metadata.finalizers", finalizers);
}

/// Returns what a client cannot change in a provisioned volume.
fn fixed_fields(volume: &Value) -> [Value; 2] {
    let mut volume = volume.clone();
    volume.remove_at(POLICY);
    volume.remove_at("spec.claimRef");
    ["spec", "metadata.finalizers"].map(|path| volume.at(path).clone())
}

pub(super) fn record_named<'a>(state: &'a State, name: &str) -> Option<&'a VolumeRecord> {
    let mut all = state.volumes("");
    all.find(|record| claim_of(&record.name).is_some() && volume_name(state, record) == name)
}

/// Returns whether a record has a PersistentVolume. A deleted one remains while it is bound.
fn is_listed(state: &State, record: &VolumeRecord) -> bool {
    let is_deleted = || written_metadata(state, record).has("deletionTimestamp");
    claim_of(&record.name).is_some() && (!is_deleted() || reclaim::claim_of_record(state, record).is_some())
}

fn entry(state: &State, record: &VolumeRecord) -> Option<Entry> {
    is_listed(state, record).then(|| Entry {
        key: ObjectKey::new("", volume_name(state, record)),
        source: Key::Volume(record.key.clone()),
    })
}

fn view(state: &State, resource: &ResourceType, record: &VolumeRecord) -> Option<Object> {
    let (namespace, name) = claim_of(&record.name).filter(|_| is_listed(state, record))?;
    let own_name = volume_name(state, record);
    let claim = reclaim::claim_of_record(state, record);
    let policy = match &claim {
        Some(claim) => reclaim::policy(state, claim),
        None if record.deleted_at.is_some() => DELETE,
        None => RETAIN,
    };
    let mut metadata = written_metadata(state, record);
    let former_claim = metadata.remove_at(reclaim::FORMER_CLAIM);
    metadata.set("name", own_name.as_str());
    metadata.set("uid", uid::of_view(0, &own_name));
    metadata.at_mut("annotations")[PROVISIONED_BY] = PROVISIONER.into();
    metadata.at_mut("annotations")[NATIVE_NAME] = record.name.as_str().into();
    let mut value = Object::constant(state, resource, metadata).value;
    if let Some(at) = record.created_at {
        value.set("metadata.creationTimestamp", format_time(at.0));
    }
    // An adopted volume has had no claim.
    let size = record.requested_size.or_else(|| state.volume_size(record));
    let spec = json!({
        "csi": {"driver": DRIVER, "volumeHandle": own_name},
        "capacity": {"storage": format_amount("storage", size.map_or(1, |size| size.0.max(1)))},
        "accessModes": ["ReadWriteOnce"],
        "claimRef": {"kind": "PersistentVolumeClaim", "namespace": namespace, "name": name, "apiVersion": "v1"},
        "persistentVolumeReclaimPolicy": policy,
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
    let claims = ResourceType::named("PersistentVolumeClaim");
    let key = ObjectKey::new(namespace, name);
    if let Some(claim) = &claim {
        value.set("spec.claimRef.uid", claim.text("metadata.uid"));
        value.set("spec.capacity.storage", claim.text("spec.resources.requests.storage"));
    }
    if let Some(requested) = claim.as_ref().map(|claim| claim.at("spec")).or(former_claim.as_ref()) {
        for field in reclaim::CLAIM_FIELDS {
            value.at_mut("spec").set_or_omit(field, requested.at(field).clone());
        }
    }
    let status = match &record.lost {
        Some(why) => json!({"phase": "Failed", "message": why}),
        None if claim.is_some() => json!({"phase": "Bound"}),
        None if record.is_released() => json!({"phase": "Released"}),
        None => json!({"phase": "Available"}),
    };
    value.set("status", status);
    if let Some(at) = record.deleted_at {
        value.set("metadata.deletionTimestamp", format_time(at.0));
    }
    let written = state.modified(&Key::Volume(record.key.clone()));
    let version = written.max(state.modified(&Key::Resource(document::key_of(claims, &key))));
    Some(Object {
        value,
        version,
        written,
    })
}
