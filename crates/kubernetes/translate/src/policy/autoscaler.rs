//! HorizontalPodAutoscalers as the autoscaling settings of their targets.

pub(super) mod usage;

use gantry_kube_objects::{Json, ResourceType};
use gantry_model::object::Service;
use gantry_model::spec::{Autoscale, Mode, ScaleTarget, ServiceSpec};
use gantry_model::{ByteSize, MilliCpu};
use gantry_state::State;
use serde_json::{Value, json};

use self::usage::current_metrics;
use super::{SCALED_KINDS, active, count};
use crate::input::amount;
use crate::{ObjectKey, Write, appearance};

pub(super) const KIND: &str = "HorizontalPodAutoscaler";

/// As in Kubernetes, a target that is scaled to 0 is left alone, and one without usable metrics is only kept within the bounds.
pub(super) fn configure(write: &mut Write<'_>, namespace: &str, target: (&str, &str), spec: &mut ServiceSpec) {
    spec.autoscale = None;
    let mut all = active(write.state(), KIND, namespace);
    all.retain(|other| target_of(other) == target);
    let (
        Some(autoscaler),
        Mode::Replicated {
            replicas: replicas @ 1..,
        },
    ) = (all.first(), spec.mode)
    else {
        return;
    };
    let name = autoscaler.text("metadata.name");
    if all.len() > 1 {
        write.warn(format!(
            "several HorizontalPodAutoscalers target {:?}; only {name:?} applies",
            target.1
        ));
    }
    let min = count(autoscaler.at("spec.minReplicas")).unwrap_or(1);
    let max = count(autoscaler.at("spec.maxReplicas")).unwrap_or(min).max(min);
    let settings = Autoscale {
        min,
        max,
        cpu: usage(autoscaler, "cpu", spec).map(|each| ScaleTarget::Each(MilliCpu(each))),
        memory: usage(autoscaler, "memory", spec).map(|each| ScaleTarget::Each(ByteSize(each))),
        requests_per_second: None,
        schedule: Vec::new(),
    };
    spec.mode = Mode::Replicated {
        replicas: replicas.clamp(min, max),
    };
    if settings.uses_metrics() {
        spec.autoscale = Some(Box::new(settings));
    } else {
        write.warn(format!("HorizontalPodAutoscaler {name:?} is not active: {NO_METRIC}"));
    }
}

const NO_METRIC: &str = "it needs a CPU or memory metric, and for a utilization the pods need a request";

/// Returns what a utilization refers to: the requests of a pod's containers and sidecars for `cpu` or `memory`.
pub(super) fn requested(spec: &ServiceSpec, resource: &str) -> u64 {
    let requests = spec.template.long_running().map(|container| match resource {
        "cpu" => container.resources.cpu_reservation.0,
        _ => container.resources.memory_reservation.0,
    });
    requests.fold(0, u64::saturating_add)
}

/// Returns the target usage of a pod.
fn usage(autoscaler: &Value, resource: &str, spec: &ServiceSpec) -> Option<u64> {
    let requested = requested(spec, resource);
    let metrics = autoscaler
        .items("spec.metrics")
        .iter()
        .filter(|metric| metric.text("resource.name") == resource);
    let targets = metrics.filter_map(|metric| match count(metric.at("resource.target.averageUtilization")) {
        Some(percent) => Some(requested.saturating_mul(percent.into()).div_ceil(100)),
        None => amount(resource, metric.at("resource.target.averageValue")),
    });
    targets.filter(|each| *each > 0).min()
}

/// Warns of the metrics and targets that are not implemented.
pub(super) fn warn(write: &mut Write<'_>, autoscaler: &Value) {
    for (index, metric) in autoscaler.items("spec.metrics").iter().enumerate() {
        if !matches!(metric.text("resource.name"), "cpu" | "memory") {
            write.warn(format!(
                "spec.metrics[{index}] is ignored: Gantry measures only the CPU and memory of whole pods"
            ));
        }
    }
    if !SCALED_KINDS.contains(&target_of(autoscaler).0) {
        write.warn(format!(
            "spec.scaleTargetRef is ignored: Gantry scales only {}",
            SCALED_KINDS.join(", ")
        ));
    } else if service_of(write.state(), autoscaler).is_some_and(|service| service.kubernetes_owner().is_none()) {
        write.warn(
            "spec.scaleTargetRef is ignored: it is a Gantry service, so set x-gantry.autoscale in its Compose file",
        );
    }
}

pub(super) fn status(state: &State, autoscaler: &Value) -> Value {
    let condition = |kind: &str, holds: bool, reason: &str, message: &str| {
        let status = if holds { "True" } else { "False" };
        let at = autoscaler.at("metadata.creationTimestamp");
        json!({"type": kind, "status": status, "lastTransitionTime": at, "reason": reason, "message": message})
    };
    let Some(service) = service_of(state, autoscaler).filter(|service| service.kubernetes_owner().is_some()) else {
        let unable = condition(
            "AbleToScale",
            false,
            "FailedGetScale",
            "the target does not exist or cannot be scaled",
        );
        return json!({"desiredReplicas": 0, "currentMetrics": null, "conditions": [unable]});
    };
    let desired = service.spec.mode.slots().unwrap_or(0);
    let scaling = match (&service.spec.autoscale, desired) {
        (Some(_), _) => condition(
            "ScalingActive",
            true,
            "ValidMetricFound",
            "the replica count follows the usage",
        ),
        (None, 0) => condition(
            "ScalingActive",
            false,
            "ScalingDisabled",
            "the target is scaled to zero",
        ),
        (None, _) => condition("ScalingActive", false, "FailedGetResourceMetric", NO_METRIC),
    };
    let conditions = [
        condition("AbleToScale", true, "SucceededGetScale", "the target exists"),
        scaling,
    ];
    let current = state
        .replicas_of(service.id)
        .filter(|replica| replica.is_active())
        .count();
    let metrics = current_metrics(autoscaler, &service.spec);
    json!({"currentReplicas": current, "desiredReplicas": desired, "currentMetrics": metrics, "conditions": conditions})
}

fn target_of(autoscaler: &Value) -> (&str, &str) {
    (
        autoscaler.text("spec.scaleTargetRef.kind"),
        autoscaler.text("spec.scaleTargetRef.name"),
    )
}

pub(super) fn service_of<'a>(state: &'a State, autoscaler: &Value) -> Option<&'a Service> {
    let (kind, name) = Some(target_of(autoscaler)).filter(|(kind, _)| SCALED_KINDS.contains(kind))?;
    appearance::service_of(
        state,
        ResourceType::named(kind),
        &ObjectKey::new(autoscaler.text("metadata.namespace"), name),
    )
}
