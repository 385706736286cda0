//! Default values of the built-in types. Those that depend on no other field are in `table.txt`.

use std::sync::LazyLock;

use serde_json::{Value, json};

use crate::json::is_empty;
use crate::kind::KubeKind;
use crate::quantity::Quantity;
use crate::rules::{self, Table};
use crate::{Json, ResourceType};

/// The annotation that preceded `spec.storageClassName`, and takes precedence over it.
pub const STORAGE_CLASS: &str = "volume.beta.kubernetes.io/storage-class";

/// The labels that select the pods of a Job, each with the field that contains its value. The first is in the selector.
pub(crate) const JOB_LABELS: [(&str, &str); 4] = [
    ("batch.kubernetes.io/controller-uid", "metadata.uid"),
    ("batch.kubernetes.io/job-name", "metadata.name"),
    ("controller-uid", "metadata.uid"),
    ("job-name", "metadata.name"),
];

/// The annotation of `autoscaling/v1` with the metrics other than the CPU utilization.
pub(crate) const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";

/// The annotation that counts the templates of a DaemonSet.
pub(crate) const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

/// The strings with a default that normalization keeps if they are empty. Any other empty string was set deliberately.
const NEVER_OMITTED: [&str; 2] = ["apiGroup", "status"];

enum Action {
    Default(Value),
    Section(&'static str),
}

static TABLE: LazyLock<Table<Action>> = LazyLock::new(|| {
    let action = |text| serde_json::from_str(text).map_or(Action::Section(text), Action::Default);
    rules::parse(include_str!("table.txt"), action)
});

/// Fills in the defaults of a normalized object. Custom resources get theirs from their schema instead.
pub fn apply(resource: &ResourceType, object: &mut Value) {
    section(resource.built_in_kind().as_str(), object);
    match (resource.built_in_kind(), resource.version.as_str()) {
        (KubeKind::HorizontalPodAutoscaler, "v2") => section("AutoscalerV2", object.at_mut("spec")),
        (KubeKind::HorizontalPodAutoscaler, _) if object.at("metadata.annotations").get(METRICS).is_none() => {
            object.set_default("spec.targetCPUUtilizationPercentage", 80);
        }
        _ => {}
    }
}

/// Fills in the defaults that a Pod has and a pod template does not. The argument is the whole Pod.
pub fn pod(pod: &mut Value) {
    let spec = pod.at_mut("spec");
    spec.set_default("enableServiceLinks", true);
    let path = "terminationGracePeriodSeconds";
    if spec.integer(path).is_some_and(i64::is_negative) {
        spec.set(path, 1);
    }
    let is_on_host = spec.is_true("hostNetwork");
    for list in ["containers", "initContainers"] {
        for container in spec
            .items_mut(list)
            .iter_mut()
            .filter(|container| container.is_object())
        {
            fill(container, "resources.requests", "resources.limits");
            for port in container.items_mut("ports").iter_mut().filter(|_| is_on_host) {
                copy(port, "hostPort", "containerPort");
            }
        }
    }
    if !is_empty(spec.at("resources.limits")) {
        for name in ["cpu", "memory"] {
            if let Some(total) = total_request(spec, name) {
                spec.set_default(&format!("resources.requests.{name}"), total.to_string());
            }
        }
        fill(spec, "resources.requests", "resources.limits");
    }
}

/// Returns the largest total that the containers of a `PodSpec` request at the same time, if any of them has a request.
pub(crate) fn total_request(spec: &Value, name: &str) -> Option<Quantity> {
    let request = |container: &Value| Quantity::from_json(&container["resources"]["requests"][name]);
    let sum =
        |left: Option<Quantity>, right: Option<Quantity>| left.into_iter().chain(right).reduce(std::ops::Add::add);
    let mut sidecars = None;
    let mut peak = None;
    for container in spec.items("initContainers") {
        let total = sum(sidecars, request(container));
        peak = total.max(peak);
        if container["restartPolicy"] == "Always" {
            sidecars = total;
        }
    }
    spec.items("containers")
        .iter()
        .map(request)
        .fold(sidecars, sum)
        .max(peak)
}

fn section(name: &str, value: &mut Value) {
    if !value.is_object() {
        return;
    }
    match KubeKind::from_name(name) {
        KubeKind::Other => dependent(name, value),
        kind => dependent_of_kind(kind, value),
    }
    for (path, action) in TABLE.get(name).into_iter().flatten() {
        visit(value, path, action);
    }
}

fn visit(value: &mut Value, path: &[Vec<&str>], action: &Action) {
    let Some((keys, rest)) = path.split_first() else {
        if let Action::Section(name) = action {
            section(name, value);
        }
        return;
    };
    for key in keys {
        if let Some(key) = key.strip_suffix("[]") {
            for item in value.items_mut(key) {
                visit(item, rest, action);
            }
        } else if let (Action::Default(default), []) = (action, rest) {
            if value.is_object() && (value[key].is_null() || (value[key] == "" && NEVER_OMITTED.contains(key))) {
                value[key] = default.clone();
            }
        } else if let Some(child) = value.get_mut(key) {
            visit(child, rest, action);
        }
    }
}

/// Applies the defaults of a whole object that depend on other fields.
fn dependent_of_kind(kind: KubeKind, value: &mut Value) {
    match kind {
        KubeKind::Pod => pod(value),
        KubeKind::StatefulSet if !value.has("spec.updateStrategy.type") => {
            value.set("spec.updateStrategy.type", "RollingUpdate");
            value.set_default("spec.updateStrategy.rollingUpdate", json!({}));
        }
        KubeKind::ReplicationController => {
            copy(value, "spec.selector", "spec.template.metadata.labels");
            copy(value, "metadata.labels", "spec.template.metadata.labels");
        }
        KubeKind::Job => job(value),
        KubeKind::Secret => merge_string_data(value),
        KubeKind::CustomResourceDefinition => crate::custom::default_definition(value),
        KubeKind::DaemonSet if value.at("metadata.annotations").get(TEMPLATE_GENERATION).is_none() => {
            set_key(value, "metadata.annotations", TEMPLATE_GENERATION, "0".into());
        }
        KubeKind::NetworkPolicy => match value.items("spec.egress") {
            [] => value.set_default("spec.policyTypes", json!(["Ingress"])),
            _ => value.set_default("spec.policyTypes", json!(["Ingress", "Egress"])),
        },
        KubeKind::Namespace => label_namespace(value),
        KubeKind::FlowSchema => replace_zero(value, "spec.matchingPrecedence", 1000),
        _ => {}
    }
}

/// Like [`dependent_of_kind`], for the section of a part of an object.
fn dependent(name: &str, value: &mut Value) {
    match name {
        "PodSpec" => {
            copy(value, "serviceAccountName", "serviceAccount");
            value.set_or_omit("serviceAccount", value.at("serviceAccountName").clone());
        }
        "Container" => value.set_default("imagePullPolicy", pull_policy(value.text("image"))),
        "Volume" if is_only_name(value) => value.set("emptyDir", json!({})),
        "ResourceList" => round_up(value),
        "RollingUpdate" if value["type"] == "RollingUpdate" => value.set_default("rollingUpdate", json!({})),
        "ServiceSpec" => service(value),
        "ServicePort" => copy(value, "targetPort", "port"),
        "Queuing" => {
            for (field, default) in [("queues", 64), ("handSize", 8), ("queueLengthLimit", 50)] {
                replace_zero(value, field, default);
            }
        }
        "Limit" if value["type"] == "Container" => {
            fill(value, "default", "max");
            fill(value, "defaultRequest", "default");
            fill(value, "defaultRequest", "min");
        }
        "Subject" if matches!(value.text("kind"), "User" | "Group") => {
            value.set_default("apiGroup", "rbac.authorization.k8s.io");
        }
        _ => {}
    }
}

/// Sets the label that contains the name of a namespace.
pub(crate) fn label_namespace(namespace: &mut Value) {
    let name = namespace.at("metadata.name").clone();
    if !is_empty(&name) {
        set_key(namespace, "metadata.labels", "kubernetes.io/metadata.name", name);
    }
}

/// Sets an entry, whose key may contain dots, of the map at `path`.
pub(crate) fn set_key(object: &mut Value, path: &str, key: &str, value: Value) {
    match object.at_mut(path) {
        Value::Object(map) => drop(map.insert(key.into(), value)),
        other => *other = json!({key: value}),
    }
}

/// Copies the value at `from` to `to` if that is empty.
pub(crate) fn copy(value: &mut Value, to: &str, from: &str) {
    if is_empty(value.at(to)) && !is_empty(value.at(from)) {
        value.set(to, value.at(from).clone());
    }
}

/// Sets the default of a number that normalization does not omit.
fn replace_zero(value: &mut Value, path: &str, default: i64) {
    if is_empty(value.at(path)) {
        value.set(path, default);
    }
}

/// Copies the entries of the map at `from` that the map at `to` lacks.
fn fill(value: &mut Value, to: &str, from: &str) {
    for (key, entry) in value.at(from).as_object().cloned().unwrap_or_default() {
        if value.at(to).get(&key).is_none() {
            set_key(value, to, &key, entry);
        }
    }
}

fn merge_string_data(secret: &mut Value) {
    use base64::prelude::{BASE64_STANDARD, Engine};
    for (key, text) in secret.string_map("stringData") {
        set_key(secret, "data", &key, BASE64_STANDARD.encode(text).into());
    }
    secret.remove_at("stringData");
}

fn is_only_name(volume: &Value) -> bool {
    volume.as_object().into_iter().flatten().all(|(key, _)| key == "name")
}

/// An invalid reference, such as one with an upper-case repository, has no tag and so is not `latest`.
fn pull_policy(image: &str) -> &'static str {
    let (name, digest) = image.split_once('@').unwrap_or((image, ""));
    let last = name.rsplit('/').next().unwrap_or_default();
    let (repository, tag) = last.split_once(':').unwrap_or((last, ""));
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
    let is_part = |part: &str| part.starts_with(|first: char| first.is_ascii_alphanumeric());
    let is_valid =
        name.split('/').all(is_part) && repository.bytes().all(is_allowed) && !image.contains(['<', '$', '{', ' ']);
    let is_latest = tag == "latest" || (tag.is_empty() && digest.is_empty());
    if is_valid && is_latest {
        "Always"
    } else {
        "IfNotPresent"
    }
}

/// Rounds quantities up to thousandths.
fn round_up(list: &mut Value) {
    for (_, value) in list.as_object_mut().into_iter().flatten() {
        if let Some(exact) = Quantity::from_json(value) {
            let rounded = Quantity::from_milli(exact.milli());
            if rounded > exact {
                *value = rounded.to_string().into();
            }
        }
    }
}

fn job(job: &mut Value) {
    copy(job, "metadata.labels", "spec.template.metadata.labels");
    let spec = job.at_mut("spec");
    if !spec.has("parallelism") {
        spec.set_default("completions", 1);
    }
    if spec.has("backoffLimitPerIndex") {
        spec.set_default("backoffLimit", i32::MAX);
    }
    if spec.has("podFailurePolicy") {
        spec.set_default("podReplacementPolicy", "Failed");
    }
}

/// Returns whether a Service with this spec can be reached from outside the cluster.
pub(crate) fn is_external(spec: &Value) -> bool {
    match spec.text("type") {
        "ClusterIP" => !spec.items("externalIPs").is_empty(),
        other => matches!(other, "NodePort" | "LoadBalancer"),
    }
}

fn service(spec: &mut Value) {
    match spec.text("sessionAffinity") {
        "None" => drop(spec.remove_at("sessionAffinityConfig")),
        "ClientIP" => spec.set_default("sessionAffinityConfig.clientIP.timeoutSeconds", 10_800),
        _ => {}
    }
    if is_external(spec) {
        spec.set_default("externalTrafficPolicy", "Cluster");
    }
    if spec["type"] == "LoadBalancer" {
        spec.set_default("allocateLoadBalancerNodePorts", true);
    }
    if matches!(spec.text("type"), "ClusterIP" | "NodePort" | "LoadBalancer") {
        spec.set_default("internalTrafficPolicy", "Cluster");
    }
}
