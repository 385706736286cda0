//! LimitRanges: the defaults and bounds of resources, applied when a workload or claim is written.

use gantry_kube_objects::quantity::Quantity;
use gantry_kube_objects::{Json, Status};
use gantry_model::spec::ServiceSpec;
use gantry_state::State;
use serde_json::Value;

use super::active;
use crate::input::{Input, amount};

const CONTAINER_LISTS: [&str; 2] = ["spec.containers", "spec.initContainers"];

/// Returns a pod template with the defaults of its namespace. Fails with 403 if it violates a bound.
pub(crate) fn limit_template(state: &State, input: &Input<'_>) -> Result<Value, Status> {
    let mut template = input.template.clone();
    let items = items(state, input.namespace.as_str());
    let of_type = |kind: &'static str| items.iter().filter(move |item| item.text("type") == kind);
    let forbidden = |why: String| Status::forbidden(input.resource, input.name, why);
    for list in CONTAINER_LISTS.into_iter().filter(|_| !items.is_empty()) {
        for container in template.items_mut(list) {
            // A container's own limit takes precedence over the default request.
            fill(container, "requests", &container.at("resources.limits").clone());
            for item in of_type("Container") {
                fill(container, "limits", item.at("default"));
                fill(container, "requests", item.at("defaultRequest"));
            }
            let own = |field: &str, name: &str| milli(&container.at("resources")[field][name]);
            of_type("Container")
                .try_for_each(|item| check(item, &own))
                .map_err(forbidden)?;
            if let Some(name) = ["cpu", "memory"]
                .into_iter()
                .find(|name| own("limits", name).is_some_and(|limit| own("requests", name) > Some(limit)))
            {
                return Err(forbidden(format!(
                    "the {name} request of container {} exceeds its default limit",
                    container.text("name")
                )));
            }
        }
    }
    let total = |field: &str, name: &str| pod_total(&template, field, name);
    of_type("Pod")
        .try_for_each(|item| check(item, &total))
        .map_err(forbidden)?;
    Ok(template)
}

/// Checks the size of a claim.
pub(crate) fn limit_claim(state: &State, namespace: &str, claim: &Value) -> Result<(), String> {
    let size = |_: &str, name: &str| milli(&claim.at("spec.resources.requests")[name]);
    let items = items(state, namespace);
    let mut own = items.iter().filter(|item| item.text("type") == "PersistentVolumeClaim");
    own.try_for_each(|item| check(item, &size))
}

/// Adds to a pod the CPU and memory that its containers got by default.
pub(crate) fn show_defaults(pod: &mut Value, spec: &ServiceSpec) {
    for list in CONTAINER_LISTS {
        for container in pod.items_mut(list) {
            let Some(native) = spec
                .template
                .all()
                .find(|native| native.name.as_str() == container.text("name"))
            else {
                continue;
            };
            let native = &native.resources;
            for (path, name, actual) in [
                ("resources.limits.cpu", "cpu", native.cpu_limit.map_or(0, |cpu| cpu.0)),
                (
                    "resources.limits.memory",
                    "memory",
                    native.memory_limit.map_or(0, |memory| memory.0),
                ),
                ("resources.requests.cpu", "cpu", native.cpu_reservation.0),
                ("resources.requests.memory", "memory", native.memory_reservation.0),
            ] {
                if actual > 0 && amount(name, container.at(path)).is_none() {
                    let quantity = if name == "cpu" {
                        Quantity::from_milli(actual)
                    } else {
                        Quantity::from_bytes(actual)
                    };
                    container.set(path, quantity.to_string());
                }
            }
        }
    }
}

fn items(state: &State, namespace: &str) -> Vec<Value> {
    let ranges = active(state, "LimitRange", namespace);
    ranges
        .iter()
        .flat_map(|range| range.items("spec.limits"))
        .cloned()
        .collect()
}

fn fill(container: &mut Value, field: &str, defaults: &Value) {
    for (name, quantity) in defaults.as_object().into_iter().flatten() {
        if container.at("resources")[field][name].is_null() {
            container.at_mut("resources")[field][name] = quantity.clone();
        }
    }
}

fn milli(quantity: &Value) -> Option<i128> {
    Quantity::from_json(quantity).map(Quantity::milli)
}

/// Returns the larger of what an init container needs beside the earlier sidecars, and what the containers and all sidecars need.
fn pod_total(template: &Value, field: &str, name: &str) -> Option<i128> {
    let own = |container: &Value| milli(&container.at("resources")[field][name]).unwrap_or(0);
    let mut sidecars = 0_i128;
    let mut peak = 0;
    for container in template.items("spec.initContainers") {
        peak = sidecars.saturating_add(own(container)).max(peak);
        if container.text("restartPolicy") == "Always" {
            sidecars = sidecars.saturating_add(own(container));
        }
    }
    let running = template
        .items("spec.containers")
        .iter()
        .map(own)
        .fold(sidecars, i128::saturating_add);
    Some(running.max(peak)).filter(|total| *total > 0)
}

/// Checks one item of a range. `own` returns the `requests` or `limits` of a resource in thousandths.
fn check(item: &Value, own: &dyn Fn(&str, &str) -> Option<i128>) -> Result<(), String> {
    let kind = item.text("type");
    for (field, title) in [
        ("min", "minimum"),
        ("max", "maximum"),
        ("maxLimitRequestRatio", "maximum ratio of limit to request for"),
    ] {
        for (name, text) in item.string_map(field) {
            let bound = Quantity::parse(&text).map_or(0, Quantity::milli);
            let request = own("requests", &name);
            let limit = own("limits", &name);
            let holds = match field {
                "min" => request.is_some_and(|request| request >= bound),
                "max" => limit.is_some_and(|limit| limit <= bound),
                _ => limit
                    .zip(request)
                    .is_some_and(|(limit, request)| limit.saturating_mul(1000) <= request.saturating_mul(bound)),
            };
            if !holds {
                let show = |milli: Option<i128>| {
                    milli.map_or_else(
                        || "not set".to_string(),
                        |milli| Quantity::from_milli(milli).to_string(),
                    )
                };
                return Err(format!(
                    "{title} {name} usage per {kind} is {text}, but request is {} and limit is {}",
                    show(request),
                    show(limit)
                ));
            }
        }
    }
    Ok(())
}
