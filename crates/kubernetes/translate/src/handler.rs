//! How the objects of each kind are found, rendered and written.

use std::collections::BTreeMap;

use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::resource::Kind;
use gantry_state::{Change, Key, State, Table};
use serde_json::Value;

use crate::{Write, document};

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
    /// The revision of the last change of what a client can write. An update of an older version conflicts.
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

/// Renders the entries of one state.
pub type Renderer<'a> = Box<dyn FnMut(&Entry) -> Option<Object> + Send + 'a>;

/// Encodes the entries of one state as items of a list: JSON with a resource version, and without `kind` and `apiVersion`. `None` means
/// that the entry must be rendered instead.
pub type Encoder<'a> = Box<dyn FnMut(&Entry) -> Option<Vec<u8>> + Send + 'a>;

/// The behavior of a kind. The default methods store objects as documents without any effect.
pub trait Handler: Sync {
    /// Returns everything that the other read methods depend on.
    fn sources(&self) -> &'static [Source] {
        &[Source::Resources(Kind::Generic)]
    }

    /// Returns the entry of an object if it exists.
    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        document::find(state, resource, key)
    }

    /// Returns the entries of one namespace or of all, in any order.
    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        document::list(state, resource, namespace)
    }

    /// Returns an object; `None` if it does not exist in this state, which need not be the one that the entry is from.
    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        document::render(state, resource, entry)
    }

    /// Returns a function that is like [`Self::render`], but may share work between the objects of a list.
    fn renderer<'a>(&'a self, state: &'a State, resource: &'a ResourceType) -> Renderer<'a> {
        Box::new(move |entry| self.render(state, resource, entry))
    }

    /// Returns a function that encodes the objects for which that is much cheaper than rendering them.
    fn encoder<'a>(&'a self, _state: &'a State) -> Encoder<'a> {
        Box::new(|_| None)
    }

    /// Returns the labels of an object if that is much cheaper than rendering it, so that a selector can skip it.
    fn labels<'a>(&self, state: &'a State, entry: &Entry) -> Option<&'a BTreeMap<String, String>> {
        let Key::Resource(key) = &entry.source else {
            return None;
        };
        state.resource(key).map(|found| &found.metadata.labels)
    }

    /// Returns the objects that a change of one of the sources may have created, changed or deleted. Too many are harmless.
    fn affected(&self, _before: &State, _after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        document::entry_of(resource, &change.key).into_iter().collect()
    }

    /// Creates or updates a valid object. `subresource` is empty, `status` or `scale`; `new` is always the whole object.
    ///
    /// # Errors
    /// Fails if the cluster cannot carry the object out.
    fn put(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        _subresource: &str,
        _old: Option<&Value>,
        new: &Value,
    ) -> Result<(), Status> {
        document::put(write, resource, new)
    }

    /// Deletes an object, or starts its deletion.
    ///
    /// # Errors
    /// Fails if the object cannot be deleted now.
    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        document::delete(write, resource, old, options)
    }
}

/// The handler of custom resources and of other kinds that are only stored.
pub(crate) struct Stored;

impl Handler for Stored {}

/// Returns the handler of a type.
#[must_use]
pub fn of(resource: &ResourceType) -> &'static dyn Handler {
    match resource.built_in_kind() {
        "ConfigMap" => &crate::provided::CONFIG_MAPS,
        "ServiceAccount" => &crate::provided::SERVICE_ACCOUNTS,
        "Secret" => &crate::data::Secrets,

        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => &crate::webhooks::Configurations,

        "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicationController" | "Job" | "CronJob" => {
            &crate::workloads::Workloads
        }
        "ReplicaSet" => &crate::workloads::REPLICA_SETS,
        "ControllerRevision" => &crate::workloads::CONTROLLER_REVISIONS,
        "Pod" => &crate::workloads::pods::Pods,
        "PriorityClass" => &crate::workloads::priority::PriorityClasses,

        "Service" => &crate::network::Services,
        "Endpoints" => &crate::network::EndpointViews::Endpoints,
        "EndpointSlice" => &crate::network::EndpointViews::Slices,
        "Ingress" => &crate::network::Ingresses,
        "IngressClass" => &crate::network::IngressClasses,
        "NetworkPolicy" => &crate::network::NetworkPolicies,

        "PersistentVolumeClaim" => &crate::storage::Claims,
        "PersistentVolume" => &crate::storage::Volumes,
        "StorageClass" => &crate::storage::Classes,
        "HorizontalPodAutoscaler" | "PodDisruptionBudget" | "ResourceQuota" => &crate::policy::Policies,

        "Namespace" => &crate::namespaces::Namespaces,
        "Node" => &crate::nodes::Nodes,
        "Event" => &crate::events::Events,
        "Role" | "ClusterRole" => &crate::rbac::Roles,
        "RoleBinding" | "ClusterRoleBinding" => &crate::rbac::Bindings,

        _ => &Stored,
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
    /// Returns a built-in object, which is as old as the cluster and never changes.
    #[must_use]
    pub fn constant(state: &State, resource: &ResourceType, mut metadata: Value) -> Self {
        let created_at = state.cluster().map_or(0, |cluster| cluster.created_at.0);
        metadata.set("creationTimestamp", gantry_kube_objects::json::format_time(created_at));
        let value =
            serde_json::json!({"kind": resource.kind, "apiVersion": resource.api_version(), "metadata": metadata});
        Self {
            value,
            version: 1,
            written: 1,
        }
    }

    /// Returns the object with its resource version.
    #[must_use]
    pub fn versioned(mut self) -> Value {
        self.value
            .set("metadata.resourceVersion", crate::version::encode(self.version));
        self.value
    }
}
