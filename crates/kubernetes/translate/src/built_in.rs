//! The kinds of cluster-wide classes, each of which has constant objects beside the stored ones.

use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_state::State;
use serde_json::Value;

use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Write, document};

/// The handler of such a kind.
pub(crate) struct WithBuiltIns {
    /// The names of the constant objects.
    pub names: &'static [&'static str],
    /// Renders the constant object of this name.
    pub constant: fn(&State, &ResourceType, &str) -> Object,
    /// Why a constant object cannot be written.
    pub refusal: &'static str,
    /// Checks the write of a stored object, given the old and the new one.
    pub check: Check,
}

type Check = fn(&mut Write<'_>, &ResourceType, Option<&Value>, &Value) -> Result<(), Status>;

impl WithBuiltIns {
    fn is_constant(&self, name: &str) -> bool {
        self.names.contains(&name)
    }

    fn check_writable(&self, resource: &ResourceType, object: &Value) -> Result<(), Status> {
        match object.text("metadata.name") {
            name if self.is_constant(name) => Err(Status::forbidden(resource, name, self.refusal)),
            _ => Ok(()),
        }
    }
}

impl Handler for WithBuiltIns {
    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let constant = self
            .is_constant(&key.name)
            .then(|| document::entry(resource, key.clone()));
        constant.or_else(|| document::find(state, resource, key))
    }

    fn list(&self, state: &State, resource: &ResourceType, _: Option<&str>) -> Vec<Entry> {
        let mut entries = document::list(state, resource, None);
        entries.retain(|entry| !self.is_constant(&entry.key.name));
        entries.extend(
            self.names
                .iter()
                .map(|name| document::entry(resource, ObjectKey::new("", *name))),
        );
        entries
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        match self.is_constant(&entry.key.name) {
            true => Some((self.constant)(state, resource, &entry.key.name)),
            false => document::render(state, resource, entry),
        }
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, old, new, .. } = put;
        self.check_writable(resource, new)?;
        (self.check)(write, resource, old, new)?;
        document::put(write, resource, new)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        self.check_writable(resource, old)?;
        document::delete(write, resource, old, options)
    }
}
