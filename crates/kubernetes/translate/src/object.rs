//! The names and renderings of objects, and the options of their deletion.

use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::resource::Kind;
use gantry_state::{Key, State, Table};
use serde_json::Value;

/// The name of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey {
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    /// The name.
    pub name: String,
}

/// An object before it is rendered. Entries sort by namespace and name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Entry {
    /// The object's name.
    pub key: ObjectKey,
    /// The record that it is rendered from.
    pub source: Key,
}

/// A rendered object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// The object in its storage version, without `metadata.resourceVersion`.
    pub value: Value,
    /// The revision of the last change of anything that it was rendered from.
    pub version: u64,
    /// The revision of the last change of what a client can write. An update of an older version always conflicts.
    pub written: u64,
}

/// A part of the state whose history is retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The stored resources of a kind.
    Resources(Kind),
    /// A table.
    Table(Table),
}

/// The options of a deletion.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// What happens to dependents; `None` is the kind's default.
    pub propagation: Option<Propagation>,
    /// Replaces the grace period of a pod, in seconds.
    pub grace_period_seconds: Option<u64>,
    /// Whether this is an eviction, which must respect disruption budgets.
    pub is_eviction: bool,
}

/// What happens to the dependents of a deleted object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Propagation {
    /// They are deleted afterwards.
    Background,
    /// The object remains until they have been deleted.
    Foreground,
    /// They are kept.
    Orphan,
}

impl DeleteOptions {
    /// Returns the requested propagation, or else `Orphan` if that is the default of the type.
    #[must_use]
    pub fn propagation_of(&self, resource: &ResourceType) -> Option<Propagation> {
        let orphans = matches!(
            resource.built_in_kind(),
            KubeKind::Job | KubeKind::ReplicationController
        );
        self.propagation.or(orphans.then_some(Propagation::Orphan))
    }
}

impl ObjectKey {
    /// Creates a key.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    /// Returns the key in an object's metadata.
    #[must_use]
    pub fn of(object: &Value) -> Self {
        Self::new(object.text("metadata.namespace"), object.text("metadata.name"))
    }
}

impl Object {
    /// Returns an object whose last change, at this revision, was one that a client can write.
    #[must_use]
    pub const fn new(value: Value, version: u64) -> Self {
        Self {
            value,
            version,
            written: version,
        }
    }

    /// Returns a built-in object, which is as old as the cluster and never changes.
    #[must_use]
    pub fn constant(state: &State, resource: &ResourceType, mut metadata: Value) -> Self {
        let created_at = state.cluster().map_or(0, |cluster| cluster.created_at.0);
        metadata.set("creationTimestamp", gantry_kube_objects::json::format_time(created_at));
        let value =
            serde_json::json!({"kind": resource.kind, "apiVersion": resource.api_version(), "metadata": metadata});
        Self::new(value, 1)
    }

    /// Returns the object with its resource version.
    #[must_use]
    pub fn versioned(mut self) -> Value {
        self.value
            .set("metadata.resourceVersion", crate::version::encode(self.version));
        self.value
    }
}
