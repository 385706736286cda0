//! FlowSchemas and PriorityLevelConfigurations. They are stored with their status, but each caller has a share of the server instead.

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_state::Key;
use serde_json::{Value, json};

use crate::{DeleteOptions, Handler, ObjectKey, Put, Write, document};

const SCHEMA: KubeKind = KubeKind::FlowSchema;
const LEVEL: KubeKind = KubeKind::PriorityLevelConfiguration;
const LEVEL_NAME: &str = "spec.priorityLevelConfiguration.name";

/// The handler of both kinds.
pub(crate) struct FlowControl;

impl Handler for FlowControl {
    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        if put.resource.built_in_kind() == SCHEMA {
            return put_schema(write, put.new.clone());
        }
        document::put(write, put.resource, put.new)?;
        follow_level(write, put.new)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        document::delete(write, resource, old, options)?;
        if resource.built_in_kind() == LEVEL {
            follow_level(write, old)
        } else {
            Ok(())
        }
    }
}

/// Updates the schemas that refer to a level.
fn follow_level(write: &mut Write<'_>, level: &Value) -> Result<(), Status> {
    write.depend_on_all(ResourceType::named(SCHEMA), "");
    let schemas = document::read_all(write.state(), SCHEMA, None).into_iter();
    let mut referring = schemas.filter(|schema| schema.at(LEVEL_NAME) == level.at("metadata.name"));
    referring.try_for_each(|schema| put_schema(write, schema))
}

/// Stores a schema with the condition `Dangling`, which is true if its level does not exist.
fn put_schema(write: &mut Write<'_>, mut schema: Value) -> Result<(), Status> {
    let level = document::key_of(ResourceType::named(LEVEL), &ObjectKey::new("", schema.text(LEVEL_NAME)));
    let (status, reason, predicate) = match write.state().resource(&level) {
        Some(_) => ("False", "Found", "exists"),
        None => ("True", "NotFound", "does not exist"),
    };
    write.depend_on(Key::Resource(level));
    let message = format!("the {LEVEL} {:?} {predicate}", schema.text(LEVEL_NAME));
    let mut conditions = schema.items("status.conditions").to_vec();
    conditions.retain(|condition| condition["type"] != "Dangling" || condition.text("message") == message);
    if conditions.iter().all(|condition| condition["type"] != "Dangling") {
        let now = format_time(write.env.now().millis());
        conditions.push(json!({"type": "Dangling", "status": status, "lastTransitionTime": now, "reason": reason, "message": message}));
    }
    schema.set("status.conditions", conditions);
    document::put(write, ResourceType::named(SCHEMA), &schema)
}
