//! The checks of the subresources that change a running pod: `ephemeralcontainers` and `resize`.

use std::collections::BTreeSet;

use serde_json::Value;

use super::field::Field;
use super::section;
use crate::Json;
use crate::json::is_empty;
use crate::strategy::qos_class;

const CONTAINER_LISTS: [&str; 2] = ["containers", "initContainers"];

/// The fields of a container that an ephemeral one must not have.
const FORBIDDEN_FIELDS: [&str; 9] = [
    "ports",
    "resources",
    "resizePolicy",
    "restartPolicy",
    "restartPolicyRules",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
    "lifecycle",
];

const RESIZABLE: [&str; 2] = ["cpu", "memory"];

pub(super) fn ephemeral_containers(spec: &Field<'_>) {
    let others = CONTAINER_LISTS.iter().flat_map(|list| spec.value.items(list));
    let targets: BTreeSet<&str> = others.map(|container| container.text("name")).collect();
    let mut names = targets.clone();
    for container in spec.each("ephemeralContainers") {
        section("Container", &container);
        if !names.insert(container.value.text("name")) {
            container.get("name").duplicate();
        }
        let target = container.get("targetContainerName");
        if !target.text("").is_empty() && !targets.contains(target.text("")) {
            target.not_found();
        }
        for field in FORBIDDEN_FIELDS {
            container
                .get(field)
                .forbidden_if(!is_empty(&container[field]), "cannot be set for an Ephemeral Container");
        }
        for mount in container.each("volumeMounts") {
            for field in ["subPath", "subPathExpr"] {
                mount
                    .get(field)
                    .forbidden_if(true, "cannot be set for an Ephemeral Container");
            }
        }
    }
    for old in spec.old.iter().flat_map(|old| old.items("ephemeralContainers")) {
        let name = old.text("name");
        let change = match spec
            .items("ephemeralContainers")
            .iter()
            .find(|new| new.text("name") == name)
        {
            None => "removed",
            Some(new) if new != old => "changed",
            Some(_) => continue,
        };
        spec.get("ephemeralContainers")
            .forbidden(&format!("existing ephemeral containers {name:?} may not be {change}"));
    }
}

pub(super) fn resize(spec: &Field<'_>) {
    let Some(old) = spec.old else { return };
    let names =
        |spec: &Value, list: &str| Vec::from_iter(spec.items(list).iter().map(|container| container["name"].clone()));
    for list in CONTAINER_LISTS {
        if names(old, list) != names(spec.value, list) {
            return spec
                .get(list)
                .forbidden("containers may not be added, removed, renamed or reordered on resize");
        }
    }
    if !is_empty(&old["resources"]) {
        return spec.forbidden("pods with pod-level resources cannot be resized");
    }
    if qos_class(old) != qos_class(spec.value) {
        spec.invalid("Pod QOS Class may not change as a result of resizing");
    }
    for list in CONTAINER_LISTS {
        for container in spec.each(list).filter(Field::is_changed) {
            section("Container", &container);
            if list == "initContainers" && container["restartPolicy"] != "Always" {
                spec.forbidden("resources for non-sidecar init containers are immutable");
            }
            for policy in container.each("resizePolicy").map(|policy| policy.get("restartPolicy")) {
                let is_impossible = spec["restartPolicy"] == "Never" && *policy != "NotRequired";
                policy.invalid_if(is_impossible, "must be 'NotRequired' when `restartPolicy` is 'Never'");
            }
            amounts(spec, &container);
        }
    }
}

/// Checks that a resize removes no request or limit, and changes only CPU and memory.
fn amounts(spec: &Field<'_>, container: &Field<'_>) {
    let Some(old) = container.old else { return };
    for kind in ["requests", "limits"] {
        let amounts = container.get("resources").get(kind);
        let before = &old["resources"][kind];
        if RESIZABLE
            .iter()
            .any(|name| !before[*name].is_null() && amounts.value[*name].is_null())
        {
            amounts.forbidden(&format!("resource {kind} cannot be removed"));
        }
        let [before, after] = [before, amounts.value].map(|all| {
            let mut others = all.string_map("");
            others.retain(|name, _| !RESIZABLE.contains(&name.as_str()));
            others
        });
        if before != after {
            spec.forbidden("only cpu and memory resources are mutable");
        }
    }
    let claims = container.get("resources.claims");
    if claims.is_changed() && !is_empty(claims.value) {
        spec.forbidden("only cpu and memory resources are mutable");
    }
}
