//! StorageClasses. The built-in one is stored once a client changes its metadata, for example to unmark it as the default.

use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_state::State;
use serde_json::Value;

use super::{CLASS, CLASSES, DEFAULT_CLASS, default_class_name};
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Write, document};

/// The fields that validation lets a client change in other classes.
const FIXED_FIELDS: [&str; 4] = [
    "allowVolumeExpansion",
    "allowedTopologies",
    "mountOptions",
    "metadata.ownerReferences",
];

const CREATED_AT: &str = "metadata.creationTimestamp";

/// The handler of StorageClasses.
pub(crate) struct Classes;

impl Handler for Classes {
    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        CLASSES.find(state, resource, key)
    }

    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        CLASSES.list(state, resource, namespace)
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let object = CLASSES.render(state, resource, entry)?;
        if entry.key.name == CLASS
            && let Some(mut stored) = document::render(state, resource, entry)
        {
            stored.value.set(CREATED_AT, object.value.text(CREATED_AT));
            return Some(stored);
        }
        Some(object)
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Some(old) = put.old.filter(|old| old.text("metadata.name") == CLASS) else {
            return CLASSES.put(write, put);
        };
        if let Some(field) = FIXED_FIELDS
            .into_iter()
            .find(|field| old.at(field) != put.new.at(field))
        {
            let why = format!("it is built in, so {field} cannot change: create another class");
            return Err(Status::forbidden(put.resource, CLASS, why));
        }
        if put.new.at("metadata.annotations")[DEFAULT_CLASS] != "true" && default_class_name(write.state()) == CLASS {
            write.warn(format!(
                "claims without a class still get {CLASS} until you mark another class as the default"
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
        CLASSES.delete(write, resource, old, options)
    }
}
