//! What the server changes in an object after defaulting and before validation, and how the types differ in writes.

mod certificates;
mod service;
mod warnings;

use std::collections::BTreeSet;

use serde_json::{Value, json};

pub use self::service::allocated_twice;
pub use self::warnings::pod_path;
use crate::defaults::{self, JOB_LABELS, set_key};
use crate::json::is_empty;
use crate::kind::KubeKind;
use crate::quantity::Quantity;
use crate::syntax::is_label_value;
use crate::{Json, ResourceType, convert, custom};

/// Keeps a deleted VolumeAttributesClass while a claim or a volume refers to it.
pub const ATTRIBUTES_FINALIZER: &str = "kubernetes.io/vac-protection";

/// Prepares an object for creation or, with `old`, for an update of it or of its `status` subresource. Returns warnings for the client.
///
/// `old` must be in the same version as `new`, whose UID, name and creation time are already set.
pub fn prepare(resource: &ResourceType, subresource: &str, old: Option<&Value>, new: &mut Value) -> Vec<String> {
    match old {
        Some(old) if resource.built_in_kind() == KubeKind::CertificateSigningRequest => {
            certificates::prepare_update(subresource, old, new);
        }
        Some(old) if subresource == "status" => {
            keep_all_but_status(resource, old, new);
            return Vec::new();
        }
        Some(old) if matches!(subresource, "ephemeralcontainers" | "resize") => keep_rest_of_pod(subresource, old, new),
        Some(old) if resource.has_subresource("status") => restore(old, new, "status"),
        None if resource.has_subresource("status") => reset_status(resource, new),
        _ => {}
    }
    match (resource.built_in_kind(), old) {
        (KubeKind::Service, _) => service::prepare(old.map(|old| &old["spec"]), new.at_mut("spec")),
        (KubeKind::HorizontalPodAutoscaler, _) if resource.version == "v1" => {
            *new = convert::from_storage(resource, convert::to_storage(resource, new.take()));
        }
        (KubeKind::Job, None) => generate_selector(new),
        (KubeKind::Namespace, None) => create_namespace(new),
        (KubeKind::Namespace, Some(old)) if subresource != "finalize" => restore(old, new, "spec"),
        (KubeKind::PersistentVolumeClaim, None) if !new.has("spec.dataSourceRef.namespace") => {
            defaults::copy(new, "spec.dataSourceRef", "spec.dataSource");
            defaults::copy(new, "spec.dataSource", "spec.dataSourceRef");
        }
        (KubeKind::VolumeAttributesClass, None) => {
            let mut finalizers = new.strings("metadata.finalizers");
            finalizers.retain(|finalizer| finalizer != ATTRIBUTES_FINALIZER);
            finalizers.push(ATTRIBUTES_FINALIZER.to_string());
            new.set("metadata.finalizers", finalizers);
        }
        (KubeKind::ServiceAccount, _) => {
            for secret in new.items_mut("secrets") {
                secret
                    .as_object_mut()
                    .into_iter()
                    .for_each(|fields| fields.retain(|key, _| key == "name"));
            }
        }
        _ => {}
    }
    set_generation(resource, old, new);
    let mut warnings = warnings::of(resource, old, new);
    warnings.extend(remove_duplicate_owners(new));
    warnings
}

/// Keeps the first of identical owner references, and returns a warning if there were others.
fn remove_duplicate_owners(object: &mut Value) -> Option<String> {
    let owners = object.existing_mut("metadata.ownerReferences")?.as_array_mut()?;
    let count = owners.len();
    let mut seen = BTreeSet::new();
    owners.retain(|owner| seen.insert(owner.to_string()));
    (owners.len() < count).then(|| ".metadata.ownerReferences contains duplicate entries; they were removed".into())
}

/// Returns whether an update without a `resourceVersion` is accepted.
#[must_use]
pub fn allows_unconditional_update(resource: &ResourceType) -> bool {
    let needs_version = matches!(
        resource.built_in_kind(),
        KubeKind::APIService
            | KubeKind::CSIDriver
            | KubeKind::CSINode
            | KubeKind::CSIStorageCapacity
            | KubeKind::CustomResourceDefinition
            | KubeKind::Lease
            | KubeKind::PodDisruptionBudget
            | KubeKind::RuntimeClass
            | KubeKind::VolumeAttachment
            | KubeKind::Other
    );
    !needs_version && resource.group != "admissionregistration.k8s.io"
}

/// Returns whether an immediate deletion is answered with the object rather than with a `Status`.
#[must_use]
pub fn returns_deleted_object(resource: &ResourceType) -> bool {
    matches!(
        resource.built_in_kind(),
        KubeKind::Namespace
            | KubeKind::PersistentVolume
            | KubeKind::PersistentVolumeClaim
            | KubeKind::Pod
            | KubeKind::PodTemplate
            | KubeKind::ResourceQuota
            | KubeKind::Service
            | KubeKind::ServiceAccount
            | KubeKind::StorageClass
            | KubeKind::CSIDriver
            | KubeKind::CSINode
            | KubeKind::VolumeAttachment
            | KubeKind::VolumeAttributesClass
    )
}

/// Returns the `status.qosClass` of a Pod with this spec. The requests must have been defaulted.
#[must_use]
pub fn qos_class(spec: &Value) -> &'static str {
    let containers = spec.items("containers").iter().chain(spec.items("initContainers"));
    let holders: Vec<&Value> = if is_empty(&spec["resources"]) {
        containers.collect()
    } else {
        vec![spec]
    };
    let mut has_any = false;
    let mut is_guaranteed = true;
    for (holder, name) in holders
        .iter()
        .flat_map(|container| [(container, "cpu"), (container, "memory")])
    {
        let amount =
            |list: &str| Quantity::from_json(&holder["resources"][list][name]).map_or(0, |quantity| quantity.milli());
        let request = amount("requests");
        let limit = amount("limits");
        has_any |= request > 0 || limit > 0;
        is_guaranteed &= limit > 0 && request == limit;
    }
    match (has_any, is_guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

/// Makes the value at `path` what it is in `old`.
fn restore(old: &Value, new: &mut Value, path: &str) {
    match old.at(path) {
        Value::Null => drop(new.remove_at(path)),
        value => new.set(path, value.clone()),
    }
}

/// Built-in types accept most changes of metadata with their status; custom types accept none.
fn keep_all_but_status(resource: &ResourceType, old: &Value, new: &mut Value) {
    let submitted = std::mem::replace(new, old.clone());
    for path in ["status", "metadata.managedFields", "metadata.resourceVersion"] {
        restore(&submitted, new, path);
    }
    let kind = resource.built_in_kind();
    if kind != KubeKind::Other {
        restore(&submitted, new, "metadata.annotations");
    }
    if !matches!(kind, KubeKind::Other | KubeKind::Deployment) {
        restore(&submitted, new, "metadata.labels");
        restore(&submitted, new, "metadata.finalizers");
    }
}

/// Undoes the changes that a subresource of a pod ignores. Validation rejects a resize of other containers than the pod has.
fn keep_rest_of_pod(subresource: &str, old: &Value, new: &mut Value) {
    let submitted = std::mem::replace(new, old.clone());
    for path in ["metadata.managedFields", "metadata.resourceVersion"] {
        restore(&submitted, new, path);
    }
    if subresource == "ephemeralcontainers" {
        return restore(&submitted, new, "spec.ephemeralContainers");
    }
    for list in ["spec.containers", "spec.initContainers"] {
        if submitted.items(list).len() != old.items(list).len() {
            restore(&submitted, new, list);
            continue;
        }
        for (container, resized) in new.items_mut(list).iter_mut().zip(submitted.items(list)) {
            for field in ["name", "resources", "resizePolicy"] {
                restore(resized, container, field);
            }
        }
    }
}

fn reset_status(resource: &ResourceType, new: &mut Value) {
    let status = match resource.built_in_kind() {
        KubeKind::Other => match custom::default_status(resource) {
            Some(status) => status,
            None => return drop(new.remove_at("status")),
        },
        KubeKind::Node | KubeKind::CustomResourceDefinition => return,
        KubeKind::Pod => json!({"phase": "Pending", "qosClass": qos_class(&new["spec"])}),
        KubeKind::Namespace => json!({"phase": "Active"}),
        KubeKind::PersistentVolumeClaim => json!({"phase": "Pending"}),
        KubeKind::PersistentVolume => {
            json!({"phase": "Pending", "lastPhaseTransitionTime": new.at("metadata.creationTimestamp")})
        }
        KubeKind::VolumeAttachment => json!({"attached": false}),
        KubeKind::Service | KubeKind::Ingress => json!({"loadBalancer": {}}),
        KubeKind::ReplicaSet | KubeKind::ReplicationController => json!({"replicas": 0}),
        KubeKind::StatefulSet => json!({"replicas": 0, "availableReplicas": 0}),
        KubeKind::DaemonSet => {
            json!({"currentNumberScheduled": 0, "numberMisscheduled": 0, "desiredNumberScheduled": 0, "numberReady": 0})
        }
        KubeKind::PodDisruptionBudget => {
            json!({"disruptionsAllowed": 0, "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0})
        }
        KubeKind::HorizontalPodAutoscaler if resource.version == "v1" => {
            json!({"currentReplicas": 0, "desiredReplicas": 0})
        }
        KubeKind::HorizontalPodAutoscaler => json!({"desiredReplicas": 0, "currentMetrics": null}),
        _ => json!({}),
    };
    new.set("status", status);
}

fn set_generation(resource: &ResourceType, old: Option<&Value>, new: &mut Value) {
    let counted: &[&str] = match resource.built_in_kind() {
        KubeKind::Other | KubeKind::PriorityClass => &[],
        KubeKind::Deployment => &["spec", "metadata.annotations"],
        KubeKind::PodTemplate => &["template"],
        KubeKind::CSIDriver if old.is_some() => &["spec"],
        KubeKind::EndpointSlice => &["endpoints", "ports", "metadata.labels"],
        KubeKind::MutatingWebhookConfiguration | KubeKind::ValidatingWebhookConfiguration => &["webhooks"],
        KubeKind::ValidatingAdmissionPolicy | KubeKind::ValidatingAdmissionPolicyBinding => &["spec"],
        KubeKind::FlowSchema | KubeKind::PriorityLevelConfiguration => &["spec"],
        KubeKind::Pod
        | KubeKind::ReplicationController
        | KubeKind::ReplicaSet
        | KubeKind::StatefulSet
        | KubeKind::DaemonSet
        | KubeKind::Job
        | KubeKind::CronJob => &["spec"],
        KubeKind::Ingress
        | KubeKind::IngressClass
        | KubeKind::NetworkPolicy
        | KubeKind::PodDisruptionBudget
        | KubeKind::CustomResourceDefinition => &["spec"],
        _ => return old.into_iter().for_each(|old| restore(old, new, "metadata.generation")),
    };
    let generation = old.map_or(1, |old| {
        let mut keys = [old, &*new]
            .into_iter()
            .filter_map(Value::as_object)
            .flat_map(|fields| fields.keys());
        let is_changed = match resource.definition {
            Some(_) => keys.any(|key| key != "metadata" && key != "apiVersion" && old[key] != new[key]),
            None => counted.iter().any(|path| old.at(path) != new.at(path)),
        };
        let previous = old.integer("metadata.generation").unwrap_or(0);
        previous.saturating_add(is_changed.into())
    });
    new.set_or_omit("metadata.generation", generation);
    if resource.built_in_kind() == KubeKind::DaemonSet {
        set_template_generation(old, new);
    }
}

fn set_template_generation(old: Option<&Value>, new: &mut Value) {
    let key = defaults::TEMPLATE_GENERATION;
    let stored = old.unwrap_or(new).at("metadata.annotations")[key].as_str();
    let stored = stored.and_then(|text| text.parse::<i64>().ok()).unwrap_or(1).max(1);
    let is_changed = old.is_some_and(|old| old.at("spec.template") != new.at("spec.template"));
    let generation = stored.saturating_add(is_changed.into());
    set_key(new, "metadata.annotations", key, generation.to_string().into());
}

fn create_namespace(namespace: &mut Value) {
    defaults::label_namespace(namespace);
    let mut finalizers = namespace.strings("spec.finalizers");
    if !finalizers.iter().any(|finalizer| finalizer == "kubernetes") {
        finalizers.push("kubernetes".into());
    }
    namespace.set("spec.finalizers", finalizers);
}

fn generate_selector(job: &mut Value) {
    if job.is_true("spec.manualSelector") {
        return;
    }
    let labels = "spec.template.metadata.labels";
    let is_inherited = job.at("metadata.labels") == job.at(labels);
    let in_template = JOB_LABELS.map(|label| (labels, label));
    for (path, (key, source)) in in_template
        .into_iter()
        .chain([("spec.selector.matchLabels", JOB_LABELS[0])])
    {
        if job.at(path).get(key).is_none() {
            set_key(job, path, key, job.text(source).into());
        }
    }
    // kube-apiserver gives a Job without labels those of its template only after validation.
    if is_inherited && (job.has("metadata.labels") || is_label_value(job.text("metadata.name"))) {
        job.set("metadata.labels", job.at(labels).clone());
    }
}
