//! HorizontalPodAutoscalers as the autoscaling settings of their targets.

pub(super) mod usage;

use gantry_kube_objects::quantity::Quantity;
use gantry_kube_objects::{Json, ResourceType};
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
    let (cpu, cpu_containers) = usage(autoscaler, "cpu", spec).unzip();
    let (memory, memory_containers) = usage(autoscaler, "memory", spec).unzip();
    let behavior = autoscaler.has("spec.behavior").then(|| ScalingBehavior {
        up: scaling_rules(autoscaler.at("spec.behavior.scaleUp"), DurationMs::ZERO),
        down: scaling_rules(
            autoscaler.at("spec.behavior.scaleDown"),
            gantry_reconcile::SCALE_DOWN_WINDOW,
        ),
    });
    let settings = Autoscale {
        min,
        max,
        cpu: cpu.map(|each| ScaleTarget::Each(MilliCpu(each))),
        memory: memory.map(|each| ScaleTarget::Each(ByteSize(each))),
        cpu_containers: cpu_containers.unwrap_or_default(),
        memory_containers: memory_containers.unwrap_or_default(),
        behavior,
        ..Autoscale::default()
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

/// Returns the `resource` or `containerResource` of a metric.
fn source(metric: &Value) -> &Value {
    match metric.text("type") {
        "ContainerResource" => metric.at("containerResource"),
        _ => metric.at("resource"),
    }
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
fn requested(spec: &ServiceSpec, source: &Value) -> u64 {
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

/// Warns of the metrics and targets that are not implemented.
pub(super) fn warn(write: &mut Write<'_>, autoscaler: &Value) {
    for (index, metric) in autoscaler.items("spec.metrics").iter().enumerate() {
        if !is_measured(autoscaler, metric) {
            write.warn(format!(
                "spec.metrics[{index}] is ignored: Gantry measures only CPU and memory, each of the whole pod or of one container"
            ));
        }
    }
    if !SCALED_KINDS.contains(&target_of(autoscaler).0) {
        write.warn(format!(
            "spec.scaleTargetRef is ignored: Gantry scales only {}",
            SCALED_KINDS.join(", ")
        ));
    } else if service_of(write.state(), autoscaler).is_some_and(|service| service.managing_owner().is_none()) {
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
