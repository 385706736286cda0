//! The quota in a namespace's native settings, which is a view of the ResourceQuota [`NAME`].
//!
//! For example, `gantry namespace update shop --max-replicas 4` creates that ResourceQuota with `pods: 4`. If an administrator then adds
//! `secrets: 9` with kubectl, `--unset max-replicas` removes only `pods`. Removing the last key deletes the ResourceQuota.
//!
//! **Invariant:** a write of that ResourceQuota also writes the namespace's settings, so their version covers the view.
//! Out of scope: usage and enforcement (`usage`, `quota`).

use gantry_kube_objects::json::from_string_map;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_leader::admission::resources;
use gantry_model::resource::{Kind, NamespaceSpec, Quota, Resource, ResourceKey, Spec, format_amount};
use gantry_model::{ApiError, ByteSize, MilliCpu, Name};
use gantry_reconcile::resource_quotas;
use gantry_state::{Key, Op, State, Transaction};
use serde_json::{Value, json};

use super::usage::{self, KEY_FRONTENDS, KEY_GATEWAYS, KEY_SERVICES};
use crate::input::amount;
use crate::{DeleteOptions, ObjectKey, Write, document, status_of};

/// The name of the ResourceQuota that the native API reads and writes.
pub const NAME: &str = usage::NATIVE_NAME;

const KEY_REPLICAS: &str = "pods";
const KEY_CPU: &str = "limits.cpu";
const KEY_MEMORY: &str = "limits.memory";

/// One entry in `spec.hard` of a ResourceQuota.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limit {
    /// The name of the ResourceQuota.
    pub quota: String,
    /// What is limited, such as `requests.cpu`.
    pub key: String,
    /// The maximum, as a quantity of Kubernetes.
    pub hard: String,
    /// Whether only the pods or claims in the quota's scopes count.
    pub is_scoped: bool,
}

/// Returns the native quota of a namespace.
#[must_use]
pub fn read(state: &State, namespace: &Name) -> Quota {
    let stored = document::read(state, KubeKind::ResourceQuota, namespace.as_str(), NAME);
    let Some(object) = stored.filter(|object| !object.has("metadata.deletionTimestamp")) else {
        return Quota::default();
    };
    let hard = object.at("spec.hard");
    Quota {
        services: hard.get(KEY_SERVICES).and_then(|count| amount(KEY_SERVICES, count)),
        replicas: hard.get(KEY_REPLICAS).and_then(|count| amount(KEY_REPLICAS, count)),
        cpu: hard.get(KEY_CPU).and_then(|cpu| amount("cpu", cpu)).map(MilliCpu),
        memory: hard
            .get(KEY_MEMORY)
            .and_then(|size| amount("memory", size))
            .map(ByteSize),
    }
}

/// Returns the limits of the namespace's ResourceQuotas that [`read`] does not show.
#[must_use]
pub fn other_limits(state: &State, namespace: &Name) -> Vec<Limit> {
    let mut limits = Vec::new();
    for stored in resource_quotas(state, namespace) {
        let name = stored.metadata.name.as_str();
        let object = document::value_of(ResourceType::named(KubeKind::ResourceQuota), stored);
        let entries = object.string_map("spec.hard");
        for (key, hard) in &entries {
            let has_native_field = match key.as_str() {
                KEY_SERVICES | KEY_REPLICAS | KEY_CPU | KEY_MEMORY => true,
                KEY_FRONTENDS | KEY_GATEWAYS => entries.get(KEY_SERVICES) == Some(hard),
                _ => false,
            };
            if name != NAME || !has_native_field {
                limits.push(Limit {
                    quota: name.to_string(),
                    key: key.clone(),
                    hard: hard.clone(),
                    is_scoped: usage::is_scoped(&object),
                });
            }
        }
    }
    limits
}

/// Adds a native write of a namespace's settings, and the change of its quota. `None` keeps the quota, unless the settings are removed.
///
/// # Errors
/// Fails if the quota changes, and it is invalid or being deleted, or the caller may not update the namespace.
pub fn write_settings(
    write: &mut Write<'_>,
    namespace: &Name,
    settings: Transaction,
    quota: Option<Quota>,
) -> Result<(), ApiError> {
    let object = format!("namespace {namespace}");
    write
        .add(settings)
        .map_err(|status| ApiError::internal(object.clone(), status.message))?;
    let current = read(write.state(), namespace);
    let requested = match write.state().namespace(namespace) {
        Some(_) => quota.unwrap_or(current),
        None => Quota::default(),
    };
    if requested == current {
        return Ok(());
    }
    write.authorize_namespace_update(namespace.as_str())?;
    requested
        .validate()
        .map_err(|violations| violations.into_error(object.clone()))?;
    change(write, namespace, current, requested).map_err(|status| ApiError::invalid(object, status.message))
}

/// Writes the keys of the fields that differ, and keeps everything else that the ResourceQuota has.
fn change(write: &mut Write<'_>, namespace: &Name, current: Quota, requested: Quota) -> Result<(), Status> {
    let resource = ResourceType::named(KubeKind::ResourceQuota);
    let stored = document::read(write.state(), KubeKind::ResourceQuota, namespace.as_str(), NAME);
    let mut object = stored.unwrap_or_else(|| {
        let metadata = json!({"name": NAME, "namespace": namespace.as_str()});
        json!({"kind": KubeKind::ResourceQuota, "apiVersion": resource.api_version(), "metadata": metadata})
    });
    if object.has("metadata.deletionTimestamp") {
        return Err(Status::forbidden(
            resource,
            NAME,
            "it is being deleted; remove its finalizers first",
        ));
    }
    let mut hard = object.string_map("spec.hard");
    for ((key, before), (_, after)) in entries(current).into_iter().zip(entries(requested)) {
        if before != after {
            hard.remove(key);
            hard.extend(after.map(|quantity| (key.to_string(), quantity)));
        }
    }
    if hard.is_empty() {
        document::delete(write, resource, &object, &DeleteOptions::default())?;
    } else {
        object.set("spec.hard", from_string_map(&hard));
        usage::record_replica_quota(&mut object)?;
        document::put(write, resource, &object)?;
    }
    rewrite_settings(write, namespace.as_str())
}

/// Returns the keys of `spec.hard` that a native quota stands for, with their quantities.
fn entries(quota: Quota) -> [(&'static str, Option<String>); 6] {
    let services = quota.services.map(|count| count.to_string());
    [
        // A frontend or gateway takes virtual IPs and ports as a service does.
        (KEY_FRONTENDS, services.clone()),
        (KEY_GATEWAYS, services.clone()),
        (KEY_SERVICES, services),
        (KEY_REPLICAS, quota.replicas.map(|count| count.to_string())),
        (KEY_CPU, quota.cpu.map(|cpu| format_amount("cpu", cpu.0))),
        (KEY_MEMORY, quota.memory.map(|size| format_amount("memory", size.0))),
    ]
}

/// Keeps the view true when the Kubernetes API stores a ResourceQuota.
pub(super) fn follow_put(write: &mut Write<'_>, resource: &ResourceType, object: &Value) -> Result<(), Status> {
    let key = ObjectKey::of(object);
    if key.name != NAME {
        return Ok(());
    }
    if usage::is_scoped(object) {
        let why = "the quota with this name limits the whole namespace, and cannot have scopes";
        return Err(Status::forbidden(resource, NAME, why));
    }
    let namespace = Name::new(key.namespace.as_str()).map_err(Status::internal)?;
    if write.state().namespace(&namespace).is_some() {
        return rewrite_settings(write, &key.namespace);
    }
    let settings = Resource::new(None, namespace, Spec::Namespace(NamespaceSpec::default()));
    let admitted = resources::create(write.state(), write.env, &settings);
    write.add(admitted.map_err(|error| status_of(resource, NAME, &error))?.transaction)
}

/// Like [`follow_put`], for a deletion.
pub(super) fn follow_deletion(write: &mut Write<'_>, key: &ObjectKey) -> Result<(), Status> {
    if key.name != NAME {
        return Ok(());
    }
    rewrite_settings(write, &key.namespace)
}

/// Stores the settings of a namespace as they are. Watchers then get the new quota, and an update based on the old one conflicts.
fn rewrite_settings(write: &mut Write<'_>, namespace: &str) -> Result<(), Status> {
    let key = ResourceKey::new(Kind::Namespace, "", namespace);
    let ops = Vec::from_iter(write.state().resource(&key).cloned().map(Op::put));
    write.depend_on(Key::Resource(key));
    write.add_ops(ops)
}
