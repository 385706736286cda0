//! `x-gantry: {autoscale: …}` of a service: replica bounds, targets and scheduled bounds.

use gantry_model::spec::{Autoscale, Mode, ScaleTarget, ScheduledBounds, ServiceSpec};

use super::keys;
use super::scalar::{count, integer, parsed, time_zone};
use crate::yaml::cursor::Cursor;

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
        requests_per_second: at.read("requests_per_second", |at| {
            u32::try_from(integer(at, 1, i64::from(u32::MAX))?).ok()
        }),
        schedule: at
            .get("schedule")
            .map(|list| list.items().iter().filter_map(scheduled).collect())
            .unwrap_or_default(),
        ..Autoscale::default()
    };
    let has_target = ["cpu", "memory", "requests_per_second"]
        .iter()
        .any(|key| at.get(key).is_some());
    if !has_target && autoscale.schedule.is_empty() {
        at.error_key(
            "no scaling target or schedule specified",
            Some("add cpu: 70%, memory: 80%, requests_per_second: 100, or a schedule".to_string()),
        );
    }
    spec.mode = Mode::Replicated {
        replicas: replicas.clamp(min, max),
    };
    Some(autoscale)
}

/// Checks that the services that scale on requests have ingress rules, because only the ingress counts requests.
pub(crate) fn check_requests(root: &Cursor<'_>, parsed: &[super::ParsedService]) {
    let Some(services) = root.get("services") else { return };
    let scaled = parsed.iter().filter(|service| service.spec.autoscale.is_some());
    for service in scaled {
        if let Some(at) = services.get(service.name.as_str()) {
            check_counted(&at, &service.spec);
        }
    }
}

fn check_counted(service: &Cursor<'_>, spec: &ServiceSpec) {
    let by_requests = spec
        .autoscale
        .as_ref()
        .is_some_and(|item| item.requests_per_second.is_some());
    if !by_requests || !spec.ingress.is_empty() {
        return;
    }
    service.read("x-gantry", |extension| {
        extension.read("autoscale", |at| {
            at.read("requests_per_second", |at| {
                at.error_with("only requests through the ingress are counted", "add x-gantry.ingress");
                Some(())
            })
        })
    });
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
