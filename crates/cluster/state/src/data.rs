//! The versions of configs and secrets. They are derived from the resources, so a log entry holds new content once, and a
//! resource shares its values with its current version.

use std::sync::Arc;

use gantry_model::object::DataRecord;
use gantry_model::resource::Resource;
use gantry_model::spec::DataKind;
use gantry_model::{Name, Timestamp};

use crate::{Change, Key, Object, State};

impl State {
    /// All versions of the configs and secrets of a namespace.
    pub fn data_in<'a>(&'a self, namespace: &'a Name) -> impl Iterator<Item = &'a DataRecord> {
        let ids = [DataKind::Config, DataKind::Secret].map(|kind| self.indexes.data_in(kind, namespace));
        ids.into_iter().flatten().filter_map(|id| self.data(id))
    }

    /// Stores the version that a config or secret refers to, unless it exists.
    pub(crate) fn store_version(&mut self, resource: &Resource, at: Timestamp, changes: &mut Vec<Change>) {
        let metadata = &resource.metadata;
        let (Some((kind, object)), Some(namespace)) = (resource.data(), &metadata.namespace) else {
            return;
        };
        let Some(id) = object.version.filter(|id| self.data(*id).is_none()) else {
            return;
        };
        let newest = self.data_named(kind, namespace, &metadata.name);
        let record = DataRecord {
            id,
            kind,
            namespace: namespace.clone(),
            name: metadata.name.clone(),
            version: newest.map_or(1, |newest| newest.version.saturating_add(1)),
            data: object.data.clone(),
            binary_keys: object.binary_keys.clone(),
            labels: metadata.labels.clone(),
            created_at: at,
        };
        self.store(Key::Data(id), Arc::new(Object::Data(record)), changes);
    }

    /// Deletes the versions of a config or secret that was deleted.
    pub(crate) fn delete_versions_of(&mut self, deleted: &Object, changes: &mut Vec<Change>) {
        let Object::Resource(resource) = deleted else { return };
        let (Some((kind, _)), Some(namespace)) = (resource.data(), &resource.metadata.namespace) else {
            return;
        };
        let versions = self.indexes.versions(kind, namespace, &resource.metadata.name);
        for key in versions.map(Key::Data).collect::<Vec<Key>>() {
            self.delete(&key, changes);
        }
    }
}
