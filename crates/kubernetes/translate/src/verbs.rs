//! Reads and writes of objects of any type, with the rules that all types share.

use std::borrow::Cow;

use gantry_kube_objects::decode::DEPTH_MAX;
use gantry_kube_objects::json::{depth, format_time};
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status, strategy};
use gantry_model::{ApiError, Timestamp};
use gantry_state::{Key, State, Transaction};
use serde_json::Value;

use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Propagation, Put, Write, document, namespaces, support};

static QUOTAS: crate::policy::Quotas = crate::policy::Quotas(list);

/// Returns the handler of a type.
#[must_use]
pub fn handler_of(resource: &ResourceType) -> &'static dyn Handler {
    match resource.built_in_kind() {
        KubeKind::ConfigMap => &crate::front_proxy::ConfigMaps,
        KubeKind::ServiceAccount => &crate::provided::SERVICE_ACCOUNTS,
        KubeKind::Secret => &crate::data::Secrets,

        KubeKind::ValidatingAdmissionPolicy => &crate::admission_policies::Policies,
        KubeKind::ValidatingAdmissionPolicyBinding => &crate::admission_policies::Bindings,

        KubeKind::Deployment
        | KubeKind::StatefulSet
        | KubeKind::DaemonSet
        | KubeKind::ReplicationController
        | KubeKind::Job
        | KubeKind::CronJob => &crate::workloads::Workloads,
        KubeKind::ReplicaSet => &crate::workloads::REPLICA_SETS,
        KubeKind::ControllerRevision => &crate::workloads::CONTROLLER_REVISIONS,
        KubeKind::Pod => &crate::workloads::pods::Pods,
        KubeKind::PriorityClass => &crate::priority::CLASSES,
        KubeKind::RuntimeClass => &crate::runtime_classes::Classes,

        KubeKind::Service => &crate::network::Services,
        KubeKind::Endpoints => &crate::network::EndpointViews::Endpoints,
        KubeKind::EndpointSlice => &crate::network::EndpointViews::Slices,
        KubeKind::Ingress => &crate::network::Ingresses,
        KubeKind::IngressClass => &crate::network::INGRESS_CLASSES,
        KubeKind::ServiceCIDR => &crate::network::ServiceCidrs,
        KubeKind::IPAddress => &crate::network::IpAddresses,
        KubeKind::NetworkPolicy => &crate::network::NetworkPolicies,

        KubeKind::PersistentVolumeClaim => &crate::storage::Claims,
        KubeKind::PersistentVolume => &crate::storage::Volumes,
        KubeKind::CSIDriver => &crate::storage::csi::drivers::Drivers,
        KubeKind::StorageClass => &crate::storage::Classes,
        KubeKind::HorizontalPodAutoscaler | KubeKind::PodDisruptionBudget => &crate::policy::Policies,
        KubeKind::ResourceQuota => &QUOTAS,
        KubeKind::LimitRange => &crate::policy::LimitRanges,

        KubeKind::Namespace => &crate::namespaces::Namespaces,
        KubeKind::APIService => &crate::api_services::ApiServices,
        KubeKind::Node => &crate::nodes::Nodes,
        KubeKind::Lease => &crate::leases::Leases,
        KubeKind::FlowSchema | KubeKind::PriorityLevelConfiguration => &crate::flow_control::FlowControl,
        KubeKind::Event => &crate::events::Events,
        KubeKind::CertificateSigningRequest => &crate::certificates::SigningRequests,
        KubeKind::Role | KubeKind::ClusterRole => &crate::rbac::Roles,
        KubeKind::RoleBinding | KubeKind::ClusterRoleBinding => &crate::rbac::Bindings,

        _ if crate::gateway::needs_approval(resource) => &crate::gateway::WithApproval,
        _ if crate::network::is_traefik_type(resource) => &crate::network::TraefikObjects,
        _ => &crate::handler::Stored,
    }
}

/// Returns an object.
#[must_use]
pub fn get(state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Object> {
    let handler = handler_of(resource);
    handler.render(state, resource, &handler.find(state, resource, key)?)
}

/// Returns the entries of one namespace or of all, in order of namespace and name.
#[must_use]
pub fn list(state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
    let mut entries = handler_of(resource).list(state, resource, namespace);
    entries.sort_unstable();
    entries
}

/// Creates an object or, if `old` is its current rendering, updates it. `new` is valid and in its storage version, and has a uid.
/// Returns the object as it will read back, with revisions of the uncommitted write.
///
/// # Errors
/// Fails if the name is in use, the namespace is missing or being deleted, or the cluster cannot carry the object out.
pub fn put(
    write: &mut Write<'_>,
    resource: &ResourceType,
    subresource: &str,
    old: Option<&Value>,
    new: &Value,
) -> Result<Object, Status> {
    crate::lengths::check(resource, old, new)?;
    let handler = handler_of(resource);
    let key = ObjectKey::of(new);
    if old.is_none() {
        if resource.is_namespaced {
            namespaces::check_active(write, resource, &key)?;
        }
        check_definition(write, resource)?;
        if handler.find(write.state(), resource, &key).is_some() {
            return Err(name_in_use(write.state(), resource, new));
        }
    }
    // Managed fields are deeper than the fields that they describe, and a client must be able to send back what it has read.
    if depth(new) > DEPTH_MAX {
        let why = format!("the object, with its managed fields, is nested more than {DEPTH_MAX} levels deep");
        return Err(Status::bad_request(why));
    }
    if subresource.is_empty() {
        for warning in support::check(resource, new)? {
            write.warn(warning);
        }
    }
    crate::references::check(write, resource, old, new)?;
    crate::storage::authorize(write, resource, old, new)?;
    if subresource == "ephemeralcontainers" {
        crate::workloads::required::admit_ephemeral(write.state(), resource, new)?;
    }
    let mut new = unversioned(new);
    if old.is_none() && resource.built_in_kind() == KubeKind::Pod {
        crate::workloads::required::admit_pod(write.state(), resource, &new)?;
        crate::runtime_classes::admit_pod(write.state(), resource, new.to_mut())?;
    }
    if old.is_none_or(|old| unversioned(old) != new) {
        crate::policy::authorize(write, resource, &key)?;
        let put = Put {
            resource,
            subresource,
            old,
            new: &new,
        };
        handler.put(write, put)?;
    }
    if resource.built_in_kind() == KubeKind::IngressClass && old.is_none() {
        crate::network::follow_class(write, &key.name)?;
    }
    if resource.built_in_kind() == KubeKind::PersistentVolumeClaim {
        crate::workloads::pods::bind_first_consumer(write, &new)?;
    }
    if resource.built_in_kind() == KubeKind::ServiceAccount {
        crate::workloads::required::follow_account(write, old, &new)?;
    }
    if old.is_none() && resource.built_in_kind() == KubeKind::RuntimeClass {
        crate::workloads::required::follow_class(write, &key.name)?;
    }
    if old.is_none() && resource.built_in_kind() == KubeKind::Namespace {
        crate::provided::create_all(write, &key.name)?;
    }
    // An update that removes the last finalizer deletes the object.
    let revision = write.state().revision();
    let Some(mut object) = get(write.state(), resource, &key) else {
        return Ok(Object::new(new.into_owned(), revision));
    };
    // As if the kubelet overwrote the status right after this write.
    if subresource == "status" && resource.built_in_kind() == KubeKind::Pod {
        object.value.set("status", new.at("status").clone());
    }
    Ok(object)
}

/// Deletes the object whose current rendering is `old`. Returns the object if it remains until its deletion completes.
///
/// # Errors
/// Fails if the object cannot be deleted now.
pub fn delete(
    write: &mut Write<'_>,
    resource: &ResourceType,
    old: &Value,
    options: &DeleteOptions,
) -> Result<Option<Object>, Status> {
    crate::policy::authorize(write, resource, &ObjectKey::of(old))?;
    handler_of(resource).delete(write, resource, old, options)?;
    // kubectl waits until the returned uid is gone, so a successor of the same name must not be returned.
    let remains = |found: &Object| {
        found.value.at("metadata.uid") == old.at("metadata.uid") || found.value.has("metadata.deletionTimestamp")
    };
    Ok(get(write.state(), resource, &ObjectKey::of(old)).filter(remains))
}

/// Returns the object that a deletion is answered with, given how it was and how it remains; `None` for a `Status`.
///
/// Kubernetes answers before its controllers act on a deletion. Their steps may be part of the deletion here, so the response leaves them out.
#[must_use]
pub fn deletion_response(
    resource: &ResourceType,
    options: &DeleteOptions,
    (old, remaining): (Object, Option<Object>),
    now: Timestamp,
) -> Option<Object> {
    let kind = resource.built_in_kind();
    let is_gone = remaining.is_none();
    let conditions = old.value.at("status.conditions").clone();
    let mut object = remaining.unwrap_or(old);
    if kind == KubeKind::Namespace {
        object.value.set_or_omit("status.conditions", conditions);
    }
    let finalizer = match options.propagation_of(resource).filter(|_| kind != KubeKind::Event) {
        Some(Propagation::Orphan) => Some("orphan"),
        Some(Propagation::Foreground) => Some(document::FINALIZER_FOREGROUND),
        Some(Propagation::Background) | None => None,
    };
    let metadata = object.value.at_mut("metadata");
    let mut finalizers = metadata.strings("finalizers");
    let added = finalizer.map(String::from).filter(|added| !finalizers.contains(added));
    finalizers.extend(added);
    if finalizers.is_empty() && kind != KubeKind::Pod {
        return (!is_gone || strategy::returns_deleted_object(resource)).then_some(object);
    }
    metadata.set_or_omit("finalizers", finalizers);
    if !metadata.has("deletionTimestamp") {
        metadata.set("deletionTimestamp", format_time(now.millis()));
        metadata.set("deletionGracePeriodSeconds", 0);
        document::shift_generation(metadata, 1);
    }
    Some(object)
}

/// Checks a transaction of either API against the ResourceQuotas and LimitRanges, and makes it conflict with concurrent writes that
/// raise the same totals.
///
/// # Errors
/// [`gantry_model::ErrorCode::Exhausted`], naming the limit.
pub fn check_limits(state: &State, transaction: &mut Transaction) -> Result<(), ApiError> {
    crate::csi_volumes::quota::check_trash(state, transaction)?;
    QUOTAS.check(state, transaction)
}

/// kube-apiserver allocates the address and the node ports of a Service before it finds that the name is in use.
fn name_in_use(state: &State, resource: &ResourceType, new: &Value) -> Status {
    let key = ObjectKey::of(new);
    let existing = (resource.built_in_kind() == KubeKind::Service)
        .then(|| get(state, resource, &key))
        .flatten();
    match existing.and_then(|existing| strategy::allocated_twice(&existing.value["spec"], &new["spec"])) {
        Some(cause) => Status::invalid(resource, &key.name, &[cause]),
        None => Status::already_exists(resource, &key.name),
    }
}

fn unversioned(object: &Value) -> Cow<'_, Value> {
    let mut object = Cow::Borrowed(object);
    if object.at("metadata").get("resourceVersion").is_some() {
        object.to_mut().remove_at("metadata.resourceVersion");
    }
    object
}

/// Checks that the definition of a custom type is not being deleted.
fn check_definition(write: &mut Write<'_>, resource: &ResourceType) -> Result<(), Status> {
    if resource.definition.is_none() {
        return Ok(());
    }
    let name = ObjectKey::new("", resource.qualified_plural());
    let key = document::key_of(ResourceType::named(KubeKind::CustomResourceDefinition), &name);
    let found = write.state().resource(&key);
    if found.is_none_or(|found| found.metadata.deleted_at.is_some()) {
        let message = "create not allowed while custom resource definition is terminating";
        return Err(Status::method_not_allowed(message));
    }
    write.depend_on(Key::Resource(key));
    Ok(())
}
