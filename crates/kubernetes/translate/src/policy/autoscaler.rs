//! HorizontalPodAutoscalers as the autoscaling settings of their targets. For the others, see `polled_autoscalers`.

pub(super) mod usage;

use gantry_kube_objects::quantity::Quantity;
use gantry_kube_objects::types::split_api_version;
use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::object::Service;
use gantry_model::spec::{
    Amount, Autoscale, Container, Mode, ScaleTarget, ScalingBehavior, ScalingPolicy, ScalingRules, ServiceSpec,
};
use gantry_model::{ByteSize, DurationMs, MilliCpu, Name};
use gantry_state::State;
use serde_json::{Value, json};

use self::usage::current_metrics;
use super::{SCALED_KINDS, active, count};
use crate::input::amount;
use crate::{ObjectKey, Write, appearance};

pub(crate) const KIND: KubeKind = KubeKind::HorizontalPodAutoscaler;

/// As in Kubernetes, a target that is scaled to 0 is left alone, and one without usable metrics is only kept within the bounds.
pub(super) fn configure(write: &mut Write<'_>, namespace: &str, target: (KubeKind, &str), spec: &mut ServiceSpec) {
    spec.autoscale = None;
    let mut all = active(write.state(), KIND, namespace);
    all.retain(|other| built_in_target(other) == Some(target));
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
    let (min, max) = bounds(autoscaler);
    spec.mode = Mode::Replicated {
        replicas: replicas.clamp(min, max),
    };
    if is_polled(autoscaler) {
        return;
    }
    let (cpu, cpu_containers) = usage(autoscaler, "cpu", spec).unzip();
    let (memory, memory_containers) = usage(autoscaler, "memory", spec).unzip();
    let settings = Autoscale {
        min,
        max,
        cpu: cpu.map(|each| ScaleTarget::Each(MilliCpu(each))),
        memory: memory.map(|each| ScaleTarget::Each(ByteSize(each))),
        cpu_containers: cpu_containers.unwrap_or_default(),
        memory_containers: memory_containers.unwrap_or_default(),
        behavior: behavior(autoscaler),
        algorithm: gantry_model::spec::ScalingAlgorithm::Kubernetes,
        ..Autoscale::default()
    };
    if settings.uses_metrics() {
        spec.autoscale = Some(Box::new(settings));
    } else {
        write.warn(format!("HorizontalPodAutoscaler {name:?} is not active: {NO_METRIC}"));
    }
}

const NO_METRIC: &str = "it needs a CPU or memory metric, and for a utilization the pods need a request";

/// Whether the autoscaler has a metric or a target that the settings of a service cannot express.
pub(crate) fn is_polled(autoscaler: &Value) -> bool {
    let mut metrics = autoscaler.items("spec.metrics").iter();
    built_in_target(autoscaler).is_none() || !metrics.all(|metric| is_measured(autoscaler, metric))
}

/// Returns the minimum and the maximum count.
pub(crate) fn bounds(autoscaler: &Value) -> (u32, u32) {
    let min = count(autoscaler.at("spec.minReplicas")).unwrap_or(1);
    (min, count(autoscaler.at("spec.maxReplicas")).unwrap_or(min).max(min))
}

pub(crate) fn behavior(autoscaler: &Value) -> Option<ScalingBehavior> {
    autoscaler.has("spec.behavior").then(|| ScalingBehavior {
        up: scaling_rules(autoscaler.at("spec.behavior.scaleUp"), DurationMs::ZERO),
        down: scaling_rules(
            autoscaler.at("spec.behavior.scaleDown"),
            gantry_reconcile::SCALE_DOWN_WINDOW,
        ),
    })
}

fn scaling_rules(rules: &Value, default_window: DurationMs) -> ScalingRules {
    let seconds = |value: &Value| count(value).map(|seconds| DurationMs::secs(seconds.into()));
    let policy = |policy: &Value| {
        let value = count(policy.at("value"))?;
        Some(ScalingPolicy {
            change: match policy.text("type") {
                "Percent" => Amount::Percent(value),
                _ => Amount::Count(value),
            },
            period: seconds(policy.at("periodSeconds"))?,
        })
    };
    let selection = rules.text("selectPolicy");
    let policies = rules.items("policies").iter().filter(|_| selection != "Disabled");
    let tolerance = Quantity::from_json(rules.at("tolerance"));
    ScalingRules {
        window: seconds(rules.at("stabilizationWindowSeconds")).unwrap_or(default_window),
        policies: policies.filter_map(policy).collect(),
        selects_least: selection == "Min",
        tolerance_permille: tolerance.and_then(|tolerance| u64::try_from(tolerance.milli()).ok()),
    }
}

/// Returns the field of a metric that describes its source.
pub(crate) fn source_field(metric: &Value) -> &'static str {
    match metric.text("type") {
        "ContainerResource" => "containerResource",
        "External" => "external",
        "Object" => "object",
        "Pods" => "pods",
        _ => "resource",
    }
}

fn source(metric: &Value) -> &Value {
    metric.at(source_field(metric))
}

/// Whether a metric has the source that is measured for its resource: that of the first metric of the resource.
fn is_measured(autoscaler: &Value, metric: &Value) -> bool {
    let own = source(metric);
    let mut sources = autoscaler.items("spec.metrics").iter().map(source);
    let first = sources.find(|other| other.text("name") == own.text("name"));
    matches!(own.text("name"), "cpu" | "memory")
        && first.is_some_and(|first| first.text("container") == own.text("container"))
}

/// Iterates over the containers of a source: the one that it names, or all containers and sidecars.
fn containers<'a>(spec: &'a ServiceSpec, source: &'a Value) -> impl Iterator<Item = &'a Container> {
    let name = source.text("container");
    spec.template
        .long_running()
        .filter(move |container| name.is_empty() || container.name.as_str() == name)
}

/// Returns what a utilization refers to: the requests of a source's containers.
pub(crate) fn requested(spec: &ServiceSpec, source: &Value) -> u64 {
    let requests = containers(spec, source).map(|container| match source.text("name") {
        "cpu" => container.resources.cpu_reservation.0,
        _ => container.resources.memory_reservation.0,
    });
    requests.fold(0, u64::saturating_add)
}

/// Returns the target usage of a pod, and the containers that it is for.
fn usage(autoscaler: &Value, resource: &str, spec: &ServiceSpec) -> Option<(u64, Vec<Name>)> {
    let metrics = autoscaler
        .items("spec.metrics")
        .iter()
        .filter(|metric| is_measured(autoscaler, metric));
    let sources = metrics.map(source).filter(|source| source.text("name") == resource);
    let targets = sources.filter_map(|source| {
        let each = match count(source.at("target.averageUtilization")) {
            Some(percent) => requested(spec, source).saturating_mul(percent.into()).div_ceil(100),
            None => amount(resource, source.at("target.averageValue"))?,
        };
        let names: Vec<Name> = containers(spec, source)
            .map(|container| container.name.clone())
            .collect();
        (each > 0 && !names.is_empty()).then_some((each, names))
    });
    targets.min()
}

/// Warns of a target that has its own autoscaling settings.
pub(super) fn warn(write: &mut Write<'_>, autoscaler: &Value) {
    if service_of(write.state(), autoscaler).is_some_and(|service| service.managing_owner().is_none()) {
        write.warn(
            "spec.scaleTargetRef is ignored: it is a Gantry service, so set x-gantry.autoscale in its Compose file",
        );
    }
}

pub(super) fn status(state: &State, autoscaler: &Value) -> Value {
    if is_polled(autoscaler) {
        return match autoscaler.has("status.conditions") {
            true => autoscaler.at("status").clone(),
            false => json!({"desiredReplicas": 0, "currentMetrics": null}),
        };
    }
    let condition = |kind: &str, holds: bool, reason: &str, message: &str| {
        let status = if holds { "True" } else { "False" };
        let at = autoscaler.at("metadata.creationTimestamp");
        json!({"type": kind, "status": status, "lastTransitionTime": at, "reason": reason, "message": message})
    };
    let Some(service) = service_of(state, autoscaler).filter(|service| service.managing_owner().is_some()) else {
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

pub(crate) fn target_of(autoscaler: &Value) -> (&str, &str) {
    (
        autoscaler.text("spec.scaleTargetRef.kind"),
        autoscaler.text("spec.scaleTargetRef.name"),
    )
}

/// Returns the kind and name of the target, unless that is a custom resource, whose kind may be that of a built-in one.
fn built_in_target(autoscaler: &Value) -> Option<(KubeKind, &str)> {
    let (group, _) = split_api_version(autoscaler.text("spec.scaleTargetRef.apiVersion"));
    let (kind, name) = target_of(autoscaler);
    let kind = KubeKind::from_name(kind);
    (SCALED_KINDS.contains(&kind) && !group.contains('.')).then_some((kind, name))
}

/// Whether a reference is to an object of a type. One without a group may be to any built-in type.
pub(crate) fn refers_to(reference: &Value, resource: &ResourceType) -> bool {
    let (group, _) = split_api_version(reference.text("apiVersion"));
    let is_in_group = group == resource.group || (!group.contains('.') && resource.definition.is_none());
    is_in_group && reference.text("kind") == resource.kind
}

pub(crate) fn service_of<'a>(state: &'a State, autoscaler: &Value) -> Option<&'a Service> {
    let (kind, name) = built_in_target(autoscaler)?;
    appearance::service_of(
        state,
        ResourceType::named(kind),
        &ObjectKey::new(autoscaler.text("metadata.namespace"), name),
    )
}
