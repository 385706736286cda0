//! Warnings about objects that are valid but probably not what was intended.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::defaults::STORAGE_CLASS;
use crate::kind::KubeKind;
use crate::quantity::Quantity;
use crate::syntax::{is_label, is_label_value};
use crate::{Json, ResourceType};

/// Maximum number of warnings for one object, which bounds the size of the response headers.
const WARNINGS_MAX: usize = 32;

const MOUNTABLE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";

/// The sources of a PersistentVolume that Kubernetes has removed, as it spells them in a warning.
const REMOVED_SOURCES: [&str; 6] = [
    "cephfs",
    "glusterfs",
    "photonPersistentDisk",
    "rbd",
    "scaleIO",
    "storageOS",
];

/// Node labels that are no longer set, with their replacements.
const DEPRECATED_LABELS: [(&str, &str); 6] = [
    (
        "node-role.kubernetes.io/master",
        "node-role.kubernetes.io/control-plane",
    ),
    ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
    ("beta.kubernetes.io/os", "kubernetes.io/os"),
    ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
    (
        "failure-domain.beta.kubernetes.io/region",
        "topology.kubernetes.io/region",
    ),
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
];

/// Prefixes of the deprecated annotations of pods, with the fields that replace them. Only the first still has an effect.
const REPLACED_ANNOTATIONS: [(&str, &str); 6] = [
    (
        "container.apparmor.security.beta.kubernetes.io/",
        "securityContext.appArmorProfile",
    ),
    (
        "container.seccomp.security.alpha.kubernetes.io/",
        "securityContext.seccompProfile",
    ),
    (
        "seccomp.security.alpha.kubernetes.io/pod",
        "securityContext.seccompProfile",
    ),
    ("scheduler.alpha.kubernetes.io/critical-pod", "priorityClassName"),
    ("security.alpha.kubernetes.io/sysctls", "securityContext.sysctls"),
    ("security.alpha.kubernetes.io/unsafe-sysctls", "securityContext.sysctls"),
];

/// Returns the path of the `PodSpec` in a kind; empty if it has none.
#[must_use]
pub fn pod_path(kind: KubeKind) -> &'static str {
    match kind {
        KubeKind::Pod => "spec",
        KubeKind::PodTemplate => "template.spec",
        KubeKind::CronJob => "spec.jobTemplate.spec.template.spec",
        KubeKind::Deployment
        | KubeKind::ReplicaSet
        | KubeKind::ReplicationController
        | KubeKind::StatefulSet
        | KubeKind::DaemonSet
        | KubeKind::Job => "spec.template.spec",
        _ => "",
    }
}

/// `new` has its generation.
pub(super) fn of(resource: &ResourceType, old: Option<&Value>, new: &Value) -> Vec<String> {
    let kind = resource.built_in_kind();
    let mut warnings = Vec::new();
    let pod_path = pod_path(kind);
    let is_changed =
        |old: &Value| kind != KubeKind::Pod && old.at("metadata.generation") != new.at("metadata.generation");
    if !pod_path.is_empty() && old.is_none_or(is_changed) {
        volumes(new.at(pod_path), &mut |text| warnings.push(text));
        pod(new.at(pod_path), &mut |text| {
            warnings.push(format!("{pod_path}.{text}"))
        });
        let path = format!(
            "{}metadata.annotations",
            pod_path.strip_suffix("spec").unwrap_or_default()
        );
        warnings.extend(replaced_annotations(new, &path));
    }
    let names_pods = !pod_path.is_empty() && !matches!(kind, KubeKind::PodTemplate | KubeKind::DaemonSet);
    if names_pods && old.is_none() && !is_label(new.text("metadata.name")) {
        warnings.push("metadata.name: the host names of pods are made from it, so a DNS label is recommended".into());
    }
    let annotations = new.at("metadata.annotations");
    match kind {
        KubeKind::Service => service(&new["spec"], &mut |text| warnings.push(format!("spec.{text}"))),
        KubeKind::Ingress
            if old.is_none()
                && annotations.get("kubernetes.io/ingress.class").is_some()
                && !new.has("spec.ingressClassName") =>
        {
            warnings.push("annotation \"kubernetes.io/ingress.class\" is deprecated; use spec.ingressClassName".into());
        }
        KubeKind::PersistentVolumeClaim if is_fractional(new.at("spec.resources.requests.storage")) => {
            warnings.push("spec.resources.requests[storage]: is not a whole number of bytes".into());
        }
        KubeKind::PersistentVolume if new.text("spec.persistentVolumeReclaimPolicy") == "Recycle" => {
            warnings.push("spec.persistentVolumeReclaimPolicy: Recycle is deprecated; use a StorageClass".into());
        }
        KubeKind::ServiceAccount if annotations.get(MOUNTABLE_SECRETS).is_some() => {
            warnings.push(format!(
                "metadata.annotations[{MOUNTABLE_SECRETS}]: is deprecated; use separate namespaces"
            ));
        }
        _ => {}
    }
    if kind == KubeKind::PersistentVolume {
        let is_set = |source: &&str| new["spec"].has(source) || new["spec"].has(&source.to_lowercase());
        let removed = REMOVED_SOURCES.into_iter().filter(is_set);
        warnings.extend(removed.map(|source| format!("spec.{source}: is no longer supported by Kubernetes")));
    }
    if matches!(kind, KubeKind::PersistentVolume | KubeKind::PersistentVolumeClaim)
        && annotations.get(STORAGE_CLASS).is_some()
    {
        warnings.push(format!(
            "metadata.annotations[{STORAGE_CLASS}]: is deprecated; use spec.storageClassName"
        ));
    }
    warnings.truncate(WARNINGS_MAX);
    warnings
}

fn replaced_annotations(object: &Value, path: &str) -> Vec<String> {
    let keys = object.string_map(path).into_keys();
    keys.filter_map(|key| {
        let (_, field) = REPLACED_ANNOTATIONS
            .iter()
            .find(|(prefix, _)| key.starts_with(prefix))?;
        let effect = if *field == REPLACED_ANNOTATIONS[0].1 {
            ""
        } else {
            " and has no effect"
        };
        Some(format!("{path}[{key:.320}]: is deprecated{effect}; use {field}"))
    })
    .collect()
}

/// Returns whether a quantity is not an integer, which for bytes usually means that `m` was written for `M`.
fn is_fractional(value: &Value) -> bool {
    Quantity::from_json(value).is_some_and(|amount| amount.milli() % 1000 != 0)
}

fn service(spec: &Value, warn: &mut impl FnMut(&str)) {
    if spec["type"] != "ExternalName" && spec.has("externalName") {
        warn("externalName: is ignored unless spec.type is ExternalName");
    }
    if (spec["type"] == "ExternalName" || spec["clusterIP"] == "None") && spec.has("externalIPs") {
        warn("externalIPs: is ignored for headless and ExternalName Services");
    }
    if spec["clusterIP"] == "None" && spec["sessionAffinity"] == "ClientIP" {
        warn("sessionAffinity: is ignored for headless Services");
    }
}

fn pod(spec: &Value, warn: &mut impl FnMut(String)) {
    for (label, replacement) in DEPRECATED_LABELS
        .iter()
        .filter(|(label, _)| spec["nodeSelector"].get(label).is_some())
    {
        warn(format!("nodeSelector[{label}]: is deprecated; use {replacement:?}"));
    }
    for (list, key) in [("imagePullSecrets", "name"), ("hostAliases", "ip")] {
        for (index, value) in repeated(spec.items(list), key) {
            warn(format!("{list}[{index}].{key}: duplicate {key} {value:?}"));
        }
    }
    for (index, secret) in spec.items("imagePullSecrets").iter().enumerate() {
        if !secret.has("name") {
            warn(format!("imagePullSecrets[{index}].name: is empty"));
        }
    }
    for (index, constraint) in spec.items("topologySpreadConstraints").iter().enumerate() {
        if let Some(advice) = deprecation(constraint.text("topologyKey")) {
            warn(format!("topologySpreadConstraints[{index}].topologyKey: {advice}"));
        }
        if !constraint.has("labelSelector") {
            warn(format!(
                "topologySpreadConstraints[{index}].labelSelector: is missing, so no pod is selected"
            ));
        }
    }
    affinities(spec.at("affinity"), warn);
    containers(spec, warn);
}

/// Returns the warning about a node label if it is deprecated.
fn deprecation(label: &str) -> Option<String> {
    let (_, replacement) = DEPRECATED_LABELS.iter().find(|(deprecated, _)| *deprecated == label)?;
    Some(format!("{label} is deprecated; use {replacement:?}"))
}

fn affinities(affinity: &Value, warn: &mut impl FnMut(String)) {
    const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    let required = format!("{REQUIRED}.nodeSelectorTerms");
    for (list, field) in [
        (required.as_str(), "matchExpressions"),
        (PREFERRED, "preference.matchExpressions"),
    ] {
        for (index, term) in affinity["nodeAffinity"].items(list).iter().enumerate() {
            for (position, expression) in term.items(field).iter().enumerate() {
                let mut warn = |text: String| {
                    warn(format!(
                        "affinity.nodeAffinity.{list}[{index}].{field}[{position}].{text}"
                    ))
                };
                if let Some(advice) = deprecation(expression.text("key")) {
                    warn(format!("key: {advice}"));
                }
                let mut values = expression.items("values").iter();
                if let Some(invalid) = values.position(|value| !is_label_value(value.text(""))) {
                    warn(format!("values[{invalid}]: is not a valid label value"));
                }
            }
        }
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        for (list, field) in [
            (REQUIRED, "labelSelector"),
            (PREFERRED, "podAffinityTerm.labelSelector"),
        ] {
            for (index, term) in affinity[kind].items(list).iter().enumerate() {
                if !term.has(field) {
                    warn(format!(
                        "affinity.{kind}.{list}[{index}].{field}: is missing, so no pod is selected"
                    ));
                }
            }
        }
    }
}

fn volumes(spec: &Value, warn: &mut impl FnMut(String)) {
    for volume in spec.items("volumes") {
        let subject = || {
            let source = match (volume.get("configMap"), volume.get("secret")) {
                (Some(source), _) => format!("ConfigMap {:?}", source.text("name")),
                (_, Some(source)) => format!("Secret {:?}", source.text("secretName")),
                _ if volume.has("projected") => "Projected".to_string(),
                _ => "DownwardAPI".to_string(),
            };
            format!("volume {:?} ({source})", volume.text("name"))
        };
        let projected = volume.items("projected.sources");
        if projected
            .iter()
            .any(|source| source.as_object().is_none_or(serde_json::Map::is_empty))
        {
            warn(format!("{} has no sources provided", subject()));
        }
        let mut paths = Vec::new();
        for source in projected.iter().chain([volume]) {
            let items = ["configMap.items", "secret.items", "downwardAPI.items"]
                .into_iter()
                .flat_map(|list| source.items(list));
            let files = items.chain([source.at("serviceAccountToken"), source.at("clusterTrustBundle")]);
            paths.extend(
                files
                    .filter_map(|file| file["path"].as_str())
                    .map(|path| format!("{}/", path.trim_end_matches('/'))),
            );
        }
        paths.sort_unstable();
        for (outer, inner) in paths.iter().zip(paths.iter().skip(1)) {
            if inner.starts_with(outer) {
                let [outer, inner] = [outer, inner].map(|path| path.trim_end_matches('/'));
                warn(format!("{}: overlapping paths: {inner:?} with {outer:?}", subject()));
            }
        }
    }
}

fn containers(spec: &Value, warn: &mut impl FnMut(String)) {
    let mut numbers = BTreeSet::new();
    let mut names = BTreeSet::new();
    for list in ["initContainers", "containers"] {
        for (index, container) in spec.items(list).iter().enumerate() {
            let mut warn = |text: String| warn(format!("{list}[{index}].{text}"));
            for (index, name) in repeated(container.items("env"), "name") {
                warn(format!(
                    "env[{index}]: hides previous definition of {name:?}, which may be dropped when using apply"
                ));
            }
            for (bound, name) in ["limits", "requests"]
                .iter()
                .flat_map(|bound| [(bound, "memory"), (bound, "ephemeral-storage")])
            {
                if is_fractional(&container["resources"][bound][name]) {
                    warn(format!("resources.{bound}[{name}]: is not a whole number of bytes"));
                }
            }
            for (index, port) in container.items("ports").iter().enumerate() {
                if !numbers.insert((port.integer("containerPort"), port.text("protocol"))) {
                    warn(format!("ports[{index}]: duplicate port definition"));
                }
                if port.has("hostIP") && !port.has("hostPort") {
                    warn(format!("ports[{index}]: hostIP has no effect without hostPort"));
                }
                if port.has("name") && !names.insert(port.text("name")) {
                    warn(format!("ports[{index}]: duplicate port name; Services use the first"));
                }
            }
        }
    }
}

/// Returns the index and the value of the items whose field `key` repeats that of an earlier one.
fn repeated<'a>(items: &'a [Value], key: &str) -> Vec<(usize, &'a str)> {
    let mut seen = BTreeSet::new();
    let values = items.iter().map(|item| item.text(key));
    values.enumerate().filter(|(_, value)| !seen.insert(*value)).collect()
}
