//! `x-gantry: {autoscale: …}` of a service: replica bounds, targets and scheduled bounds. Also `sleep_after`, `max_concurrency` and
//! `queue`.

use gantry_model::MilliCpu;
use gantry_model::spec::{Autoscale, DemandSpec, MetricTarget, Mode, ScaleTarget, ScheduledBounds, ServiceSpec};

use super::scalar::{count, integer, parsed, time_zone};
use super::{keys, probes};
use crate::yaml::cursor::Cursor;

/// A CPU target from this size on is more likely a percentage without its sign.
const PERCENTAGE_LIKE_CPU: MilliCpu = MilliCpu::cores(20);

/// Reads the autoscaling policy and clamps the initial replica count to its bounds.
pub(crate) fn autoscale(at: &Cursor<'_>, spec: &mut ServiceSpec) -> Option<Autoscale> {
    at.check_keys(keys::AUTOSCALE);
    let Mode::Replicated { replicas } = spec.mode else {
        at.error_key(
            "only replicated services can be autoscaled",
            Some("remove it, or use mode: replicated".to_string()),
        );
        return None;
    };
    let (min, max) = bounds(at)?;
    let autoscale = Autoscale {
        min,
        max,
        cpu: target(at, "cpu", spec.template.first().resources.cpu_reservation.0 > 0, "cpus"),
        memory: target(
            at,
            "memory",
            spec.template.first().resources.memory_reservation.0 > 0,
            "memory",
        ),
        requests_per_second: at.read("requests_per_second", positive),
        concurrency: at.read("concurrency", positive),
        metric: at.read("metric", metric),
        scale_down_after: at.read("scale_down_after", parsed),
        schedule: at
            .get("schedule")
            .map(|list| list.items().iter().filter_map(scheduled).collect())
            .unwrap_or_default(),
        ..Autoscale::default()
    };
    if let Some((target, ScaleTarget::Each(cpu))) = at.get("cpu").zip(autoscale.cpu)
        && cpu >= PERCENTAGE_LIKE_CPU
    {
        target.warn_with(
            format!("this is {cpu} cores per replica"),
            format!("for a percentage, write {cpu}%"),
        );
    }
    let has_target = ["cpu", "memory", "requests_per_second", "concurrency", "metric"]
        .iter()
        .any(|key| at.get(key).is_some());
    if !has_target && autoscale.schedule.is_empty() {
        at.error_key(
            "no scaling target or schedule specified",
            Some(
                "add cpu: 70%, memory: 80%, requests_per_second: 100, concurrency: 10, a metric, or a schedule"
                    .to_string(),
            ),
        );
    }
    if let Some(delay) = at.get("scale_down_after").filter(|_| !has_target) {
        delay.error_with(
            "it has no effect without a scaling target",
            "remove it; a schedule applies at once",
        );
    }
    spec.mode = Mode::Replicated {
        replicas: replicas.clamp(min, max),
    };
    Some(autoscale)
}

fn metric(at: &Cursor<'_>) -> Option<MetricTarget> {
    if !at.check_keys(keys::AUTOSCALE_METRIC) {
        return None;
    }
    let service = at.require("service").and_then(|name| parsed(&name));
    let per_replica = at.require("per_replica").and_then(|number| positive(&number));
    Some(MetricTarget {
        action: probes::metric_action(at)?,
        service: service?,
        per_replica: per_replica?,
    })
}

/// Reads the settings for idleness and overload from a service's `x-gantry`, after its `autoscale`.
pub(crate) fn demand(extension: &Cursor<'_>, spec: &mut ServiceSpec) {
    let queue = extension.get("queue");
    if let Some(queue) = &queue {
        queue.check_keys(keys::QUEUE);
    }
    let demand = DemandSpec {
        sleep_after: extension.read("sleep_after", parsed),
        max_concurrency: extension.read("max_concurrency", positive),
        queue_size: queue.as_ref().and_then(|queue| queue.read("size", positive)),
        queue_timeout: queue.as_ref().and_then(|queue| queue.read("timeout", parsed)),
    };
    spec.demand = demand.into();
    let has_cause = ["sleep_after", "max_concurrency"]
        .iter()
        .any(|key| extension.get(key).is_some());
    if let Some(queue) = queue.filter(|_| !has_cause && spec.sleep_after().is_none()) {
        queue.error_key(
            "no request of this service ever waits",
            Some("add max_concurrency or sleep_after".to_string()),
        );
    }
}

fn positive(at: &Cursor<'_>) -> Option<u32> {
    u32::try_from(integer(at, 1, i64::from(u32::MAX))?).ok()
}

/// Checks that each target and limit has something to count.
pub(crate) fn check_targets(root: &Cursor<'_>, parsed: &[super::ParsedService]) {
    let Some(services) = root.get("services") else { return };
    let has_settings = |spec: &ServiceSpec| spec.autoscale.is_some() || spec.demand.max_concurrency.is_some();
    for service in parsed.iter().filter(|service| has_settings(&service.spec)) {
        let Some(at) = services.get(service.name.as_str()) else {
            continue;
        };
        let Some(extension) = at.get("x-gantry") else { continue };
        // Only the ingress sees requests.
        if service.spec.ingress.is_empty() {
            reject_request_settings(&extension);
        }
        if let Some(autoscale) = extension.get("autoscale") {
            check_concurrency(&autoscale, &service.spec);
            check_metric_source(&autoscale, service, &services);
        }
    }
}

fn check_concurrency(autoscale: &Cursor<'_>, spec: &ServiceSpec) {
    let has_ports = !(spec.ingress.is_empty() && spec.ports.is_empty() && spec.expose.is_empty());
    if let Some(at) = autoscale.get("concurrency").filter(|_| !has_ports) {
        at.error_with(
            "the service has no port, so it has no requests or connections to count",
            "list its port in 'expose', or scale a worker by the length of its queue with 'metric'",
        );
    }
}

fn check_metric_source(autoscale: &Cursor<'_>, service: &super::ParsedService, services: &Cursor<'_>) {
    let (Some(target), Some(metric)) = (service.spec.metric_target(), autoscale.get("metric")) else {
        return;
    };
    let Some(at) = metric.get("service") else { return };
    if services.get(target.service.as_str()).is_none() {
        at.error_with(
            format!("undefined service '{}'", target.service),
            "name the service of this project that has the number",
        );
    } else if target.service == service.name && service.spec.sleep_after().is_some() {
        at.error_with(
            "nothing could read the number while the service has no replica",
            "read it in another service, or keep one replica with 'min: 1'",
        );
    }
}

fn reject_request_settings(extension: &Cursor<'_>) {
    if let Some(autoscale) = extension.get("autoscale")
        && let Some(at) = autoscale.get("requests_per_second")
    {
        at.error_with("only requests through the ingress are counted", "add x-gantry.ingress");
    }
    if let Some(at) = extension.get("max_concurrency") {
        at.error_with("only requests through the ingress are limited", "add x-gantry.ingress");
    }
}

/// Reads `min` (default 1) and `max`.
fn bounds(at: &Cursor<'_>) -> Option<(u32, u32)> {
    let max_at = at.require("max")?;
    let max = count(&max_at)?;
    let min = at.read("min", count).unwrap_or(1);
    if min > max {
        max_at.error(format!("max {max} is less than min {min}"));
        return None;
    }
    Some((min, max))
}

fn target<T>(at: &Cursor<'_>, key: &str, has_reservation: bool, reservation: &str) -> Option<ScaleTarget<T>>
where
    ScaleTarget<T>: std::str::FromStr,
    <ScaleTarget<T> as std::str::FromStr>::Err: std::fmt::Display,
{
    let target_at = at.get(key)?;
    let target = parsed::<ScaleTarget<T>>(&target_at)?;
    if matches!(target, ScaleTarget::Percent(_)) && !has_reservation {
        target_at.error_with(
            "a percentage target requires a resource reservation",
            format!("set deploy.resources.reservations.{reservation}, or use an absolute amount"),
        );
    }
    Some(target)
}

fn scheduled(at: &Cursor<'_>) -> Option<ScheduledBounds> {
    at.check_keys(keys::AUTOSCALE_SCHEDULE);
    let from = at.require("from")?;
    let (min, max) = bounds(at)?;
    Some(ScheduledBounds {
        from: parsed(&from)?,
        time_zone: at.read("time_zone", time_zone).unwrap_or_else(|| "UTC".to_string()),
        min,
        max,
    })
}
