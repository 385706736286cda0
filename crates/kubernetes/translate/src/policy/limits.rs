//! LimitRanges: the defaults of pod templates, and the bounds of claims. Out of scope: the bounds of pods, which hold for both APIs.

use std::collections::BTreeSet;

use gantry_kube_objects::quantity::Quantity;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::resource::{FIELD_SETTINGS, ResourceRange, Setting, format_amount, resource_names};
use gantry_model::spec::ServiceSpec;
use gantry_state::State;
use serde_json::Value;

use super::active;
use crate::input::{Input, amount};
use crate::{Entry, Handler, Object, Put, Write, document};

const CONTAINER_LISTS: [&str; 2] = ["spec.containers", "spec.initContainers"];

/// The handler of LimitRanges.
pub(crate) struct LimitRanges;

impl Handler for LimitRanges {
    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let mut object = document::render(state, resource, entry)?;
        object.value.remove_at(FIELD_SETTINGS);
        Some(object)
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let items = put.new.items("spec.limits").iter();
        let of_pods = items.filter(|item| ["Container", KubeKind::Pod.as_str()].contains(&item.text("type")));
        let ranges: Vec<ResourceRange> = of_pods.flat_map(resource_ranges).collect();
        let mut stored = put.new.clone();
        stored.set(FIELD_SETTINGS, serde_json::to_value(ranges).map_err(Status::internal)?);
        document::put(write, put.resource, &stored)
    }
}

fn resource_ranges(item: &Value) -> Vec<ResourceRange> {
    let fields = ["min", "max", "maxLimitRequestRatio", "default", "defaultRequest"].into_iter();
    let names: BTreeSet<String> = fields.flat_map(|field| item.string_map(field).into_keys()).collect();
    let range = |resource: String| {
        let of = |field: &str| amount(&resource, &item[field][resource.as_str()]);
        let ratio = Quantity::from_json(&item["maxLimitRequestRatio"][resource.as_str()]);
        ResourceRange {
            is_per_replica: item.text("type") == KubeKind::Pod.as_str(),
            min: of("min"),
            max: of("max"),
            ratio_permille_max: ratio.and_then(|ratio| u64::try_from(ratio.milli()).ok()),
            default_limit: of("default"),
            // With any default request, a Compose service reserves its own limit.
            default_request: of("defaultRequest").filter(|request| *request > 0),
            resource: resource.clone(),
        }
    };
    names.into_iter().map(range).collect()
}

/// Returns a pod template with the defaults of its namespace.
pub(crate) fn with_defaults(state: &State, input: &Input<'_>) -> Value {
    let mut template = input.template.clone();
    let items = items(state, input.namespace.as_str(), "Container");
    for list in CONTAINER_LISTS.into_iter().filter(|_| !items.is_empty()) {
        for container in template.items_mut(list) {
            // A container's own limit takes precedence over the default request.
            fill(container, "requests", &container.at("resources.limits").clone());
            for item in &items {
                fill(container, "limits", item.at("default"));
                fill(container, "requests", item.at("defaultRequest"));
            }
        }
    }
    template
}

/// Gives the containers of `spec` the amounts that they have in `admitted` wherever `template` has none, so that a changed LimitRange
/// replaces no pod. Both specs were made from that template.
pub(crate) fn keep_defaults(template: &Value, admitted: &ServiceSpec, spec: &mut ServiceSpec) {
    spec.behavior.containers_share_limits = admitted.behavior.containers_share_limits;
    spec.template.resources.clone_from(&admitted.template.resources);
    for container in spec.template.all_mut() {
        let name = container.name.as_str();
        let mut submitted = CONTAINER_LISTS.into_iter().flat_map(|list| template.items(list));
        let submitted = submitted.find(|submitted| submitted.text("name") == name);
        let Some((submitted, earlier)) = submitted.zip(admitted.template.get(name)) else {
            continue;
        };
        let is_default = |path: &str| !submitted.at("resources").has(path);
        let resources = &mut container.resources;
        if is_default("limits.cpu") {
            resources.cpu_limit = earlier.resources.cpu_limit;
        }
        if is_default("limits.memory") {
            resources.memory_limit = earlier.resources.memory_limit;
        }
        if is_default("requests.cpu") {
            resources.cpu_reservation = earlier.resources.cpu_reservation;
            resources.cpu_shares = earlier.resources.cpu_shares;
        }
        if is_default("requests.memory") {
            resources.memory_reservation = earlier.resources.memory_reservation;
        }
        resources
            .generic_reservations
            .clone_from(&earlier.resources.generic_reservations);
        resources.device_permille = earlier.resources.device_permille;
        container.spec.writable_layer_limit = earlier.spec.writable_layer_limit;
    }
}

/// The error for a claim whose size is outside a LimitRange.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClaimSizeError {
    #[error("minimum storage usage per PersistentVolumeClaim is {min}, but request is {size}")]
    TooSmall { min: Quantity, size: Quantity },
    #[error("maximum storage usage per PersistentVolumeClaim is {max}, but request is {size}")]
    TooLarge { max: Quantity, size: Quantity },
}

/// Checks the size of a claim.
pub(crate) fn limit_claim(state: &State, namespace: &str, claim: &Value) -> Result<(), ClaimSizeError> {
    let size = Quantity::from_json(claim.at("spec.resources.requests.storage")).unwrap_or_default();
    for item in items(state, namespace, KubeKind::PersistentVolumeClaim.as_str()) {
        let min = Quantity::from_json(item.at("min.storage")).filter(|min| size < *min);
        let max = Quantity::from_json(item.at("max.storage")).filter(|max| size > *max);
        if let Some(min) = min {
            return Err(ClaimSizeError::TooSmall { min, size });
        }
        if let Some(max) = max {
            return Err(ClaimSizeError::TooLarge { max, size });
        }
    }
    Ok(())
}

/// Adds to a pod the requests and limits that its containers got by default.
pub(crate) fn show_defaults(pod: &mut Value, spec: &ServiceSpec) {
    for list in CONTAINER_LISTS {
        for container in pod.items_mut(list) {
            let mut all = spec.template.all();
            let Some(native) = all.find(|native| native.name.as_str() == container.text("name")) else {
                continue;
            };
            for name in resource_names(native) {
                for (field, setting) in [("limits", Setting::Limit), ("requests", Setting::Request)] {
                    let actual = setting.of(native, name);
                    if actual > 0 && container.at("resources")[field][name].is_null() {
                        let quantity = Quantity::parse(&format_amount(name, actual)).unwrap_or_default();
                        container.at_mut("resources")[field][name] = quantity.to_string().into();
                    }
                }
            }
        }
    }
}

/// Returns the items of a type in the ranges of a namespace.
fn items(state: &State, namespace: &str, kind: &str) -> Vec<Value> {
    let ranges = active(state, KubeKind::LimitRange, namespace);
    let items = ranges.iter().flat_map(|range| range.items("spec.limits"));
    items.filter(|item| item.text("type") == kind).cloned().collect()
}

fn fill(container: &mut Value, field: &str, defaults: &Value) {
    for (name, quantity) in defaults.as_object().into_iter().flatten() {
        if container.at("resources")[field][name].is_null() {
            container.at_mut("resources")[field][name] = quantity.clone();
        }
    }
}
