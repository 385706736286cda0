//! PersistentVolumes: views of the native volumes of claims. Submitted ones are documents.

use gantry_auth::{Attributes, Authorizer, Scope, verb};
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::claim_volumes::volume_of_resource;
use gantry_model::object::VolumeRecord;
use gantry_model::resource::Kind;
use gantry_state::{Change, Key, State, Table};
use serde_json::Value;

use super::provisioned::{self, is_listed, record_named};
use super::reclaim::volume_name;
use super::{VOLUME_FINALIZER, binding, csi, mounts, records};
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document};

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
            Key::Volume(key) => provisioned::view(state, state.volume(key)?)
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
        let is_stored = document::stored(write.state(), resource, &ObjectKey::of(new)).is_some();
        if is_stored || new.text("spec.csi.driver") != provisioned::DRIVER {
            return put_submitted(write, resource, old, new);
        }
        let record = record_named(write.state(), name).filter(|_| new.text("spec.csi.volumeHandle") == name);
        let Some(record) = record.cloned() else {
            let why = "a volume of this driver must have the name and the volumeHandle of a deleted one whose data is retained";
            return Err(Status::forbidden(resource, name, why));
        };
        provisioned::put(write, &record, old, new)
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
            if !old.has("metadata.deletionTimestamp")
                && !binding::has_claim(write.state(), old)
                && !csi::has_attachments(write.state(), old)
            {
                let mut unprotected = old.clone();
                set_protection(&mut unprotected, false);
                document::put(write, resource, &unprotected)?;
            }
            return document::delete(write, resource, old, options);
        };
        provisioned::delete(write, &record, old)
    }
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
        if !is_same("spec.mountOptions") || !is_same("spec.nodeAffinity") {
            write.warn("changed mountOptions and nodeAffinity apply to the next claim of the volume");
        }
        // The controller of Kubernetes binds it to the same claim again.
        if !new.has("spec.claimRef") || (is_same("spec.claimRef.namespace") && is_same("spec.claimRef.name")) {
            stored.set("spec.claimRef", old.at("spec.claimRef").clone());
        }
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
    finalizers.retain(|finalizer| finalizer != VOLUME_FINALIZER);
    finalizers.extend(is_protected.then(|| VOLUME_FINALIZER.to_string()));
    volume.set_or_omit("metadata.finalizers", finalizers);
}

fn entry(state: &State, record: &VolumeRecord) -> Option<Entry> {
    is_listed(state, record).then(|| Entry {
        key: ObjectKey::new("", volume_name(state, record)),
        source: Key::Volume(record.key.clone()),
    })
}
