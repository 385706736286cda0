//! Conversion between the versions of a resource and the one that is stored: `autoscaling/v2`, the core `Event`, or the storage version
//! of a CustomResourceDefinition.

mod annotations;

use serde_json::{Value, json};

use crate::defaults::{METRICS, set_key};
use crate::kind::KubeKind;
use crate::{Json, ResourceType};

/// The fields of an Event that have different names in `events.k8s.io` and in the core group.
const EVENT_FIELDS: [(&str, &str); 7] = [
    ("regarding", "involvedObject"),
    ("note", "message"),
    ("reportingController", "reportingComponent"),
    ("deprecatedSource", "source"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
];

/// The fields of an autoscaler that `autoscaling/v1` lacks, and the annotations that carry them as JSON.
const ANNOTATED: [(&str, &str); 4] = [
    ("spec.metrics", METRICS),
    ("spec.behavior", "autoscaling.alpha.kubernetes.io/behavior"),
    (
        "status.currentMetrics",
        "autoscaling.alpha.kubernetes.io/current-metrics",
    ),
    ("status.conditions", "autoscaling.alpha.kubernetes.io/conditions"),
];

/// The CPU utilization fields of `autoscaling/v1`, with the list and the field of its item that replace them.
const CPU: [(&str, &str, &str); 2] = [
    ("spec.targetCPUUtilizationPercentage", "spec.metrics", "target"),
    (
        "status.currentCPUUtilizationPercentage",
        "status.currentMetrics",
        "current",
    ),
];

/// Converts an object of type `resource` to the stored version.
#[must_use]
pub fn to_storage(resource: &ResourceType, mut object: Value) -> Value {
    if let Some(definition) = &resource.definition {
        if let Some(stored) = definition
            .items("spec.versions")
            .iter()
            .find(|version| version.is_true("storage"))
        {
            object.set("apiVersion", format!("{}/{}", resource.group, stored.text("name")));
        }
    } else if resource.group == "events.k8s.io" {
        rename(&mut object, EVENT_FIELDS);
        object.set_default("reportingComponent", "");
        object.set_default("reportingInstance", "");
        object.set("apiVersion", "v1");
    } else if resource.group == "autoscaling" && resource.version == "v1" {
        autoscaler_to_v2(&mut object);
    }
    object
}

/// Converts a stored object to the type `resource`.
#[must_use]
pub fn from_storage(resource: &ResourceType, mut object: Value) -> Value {
    match (resource.built_in_kind(), resource.version.as_str()) {
        (KubeKind::Event, _) if !resource.group.is_empty() => {
            rename(&mut object, EVENT_FIELDS.map(|(new, core)| (core, new)));
            for field in ["reportingController", "reportingInstance"] {
                object.set_or_omit(field, object[field].clone());
            }
        }
        (KubeKind::HorizontalPodAutoscaler, "v1") => autoscaler_to_v1(&mut object),
        (KubeKind::Other, _) => {}
        _ => return object,
    }
    object.set("apiVersion", resource.api_version());
    object
}

fn rename(object: &mut Value, fields: [(&str, &str); 7]) {
    for (from, to) in fields {
        if let Some(value) = object.remove_at(from) {
            object.set(to, value);
        }
    }
}

fn autoscaler_to_v2(object: &mut Value) {
    object.set("apiVersion", "autoscaling/v2");
    for (path, key) in ANNOTATED {
        let annotations = object
            .existing_mut("metadata.annotations")
            .and_then(Value::as_object_mut);
        let text = annotations.and_then(|annotations| annotations.shift_remove(key));
        if let Some(value) = text.and_then(|text| serde_json::from_str::<Value>(text.as_str()?).ok()) {
            object.set(path, annotations::decode(path, value));
        }
    }
    object.set_or_omit("metadata.annotations", object.at("metadata.annotations").clone());
    if !object.has("spec.metrics") {
        object.set_default(CPU[0].0, 80);
    }
    for (field, list, part) in CPU {
        // The annotation with the current metrics has all of them.
        if let Some(percent) = object
            .remove_at(field)
            .filter(|_| part == "target" || !object.has(list))
        {
            let mut metric = json!({"type": "Resource", "resource": {"name": "cpu", part: {}}});
            if part == "target" {
                metric.set("resource.target.type", "Utilization");
            }
            metric["resource"][part]["averageUtilization"] = percent;
            object.set(list, [object.items(list), &[metric]].concat());
        }
    }
    object.set_or_omit("status.currentReplicas", object.at("status.currentReplicas").clone());
    object.set_default("status.currentMetrics", Value::Null);
}

fn autoscaler_to_v1(object: &mut Value) {
    for (field, list, part) in CPU {
        let mut metrics = object.items(list).to_vec();
        let is_cpu = |metric: &Value| {
            metric.text("resource.name") == "cpu" && metric["resource"][part].has("averageUtilization")
        };
        if let Some(index) = metrics.iter().position(is_cpu) {
            object.set(field, metrics[index]["resource"][part]["averageUtilization"].clone());
            if part == "target" {
                metrics.remove(index);
            }
        }
        object.set_or_omit(list, metrics);
    }
    for (path, key) in ANNOTATED {
        if let Some(value) = object.remove_at(path) {
            set_key(
                object,
                "metadata.annotations",
                key,
                annotations::encode(path, value).to_string().into(),
            );
        }
    }
    object.set_default("status.currentReplicas", 0);
}
