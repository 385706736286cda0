//! The fields of a Service that follow from its type or that an update keeps. Allocation of addresses and ports is out of scope.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::defaults::is_external;
use crate::{FieldError, Json};

/// Returns whether the Service with this spec uses a field.
type Uses = fn(&Value) -> bool;

/// The fields that only some Services use. An update that ends the use removes them, unless it also changes them.
const DEPENDENT: [(&str, Uses); 3] = [
    (
        "clusterIP clusterIPs ipFamilies ipFamilyPolicy internalTrafficPolicy",
        has_address,
    ),
    ("allocateLoadBalancerNodePorts loadBalancerClass", |spec| {
        spec["type"] == "LoadBalancer"
    }),
    ("externalTrafficPolicy", is_external),
];

fn has_address(spec: &Value) -> bool {
    spec["type"] != "ExternalName"
}

fn has_node_ports(spec: &Value) -> bool {
    matches!(spec.text("type"), "NodePort" | "LoadBalancer")
}

fn has_health_check(spec: &Value) -> bool {
    spec["type"] == "LoadBalancer" && spec["externalTrafficPolicy"] == "Local"
}

pub(super) fn prepare(old: Option<&Value>, spec: &mut Value) {
    if let Some(old) = old {
        update(old, spec);
    }
    let was_changed =
        old.is_some_and(|old| old["clusterIP"] != spec["clusterIP"] && old["clusterIPs"] == spec["clusterIPs"]);
    if spec.has("clusterIP") && (was_changed || !spec.has("clusterIPs")) {
        spec.set("clusterIPs", json!([spec["clusterIP"]]));
    }
    if !has_address(spec) {
        return;
    }
    if spec["clusterIP"] == "None" && !spec.has("selector") {
        spec.set_default("ipFamilyPolicy", "RequireDualStack");
        if spec["ipFamilyPolicy"] != "SingleStack" {
            spec.set_default("ipFamilies", json!(["IPv4", "IPv6"]));
        }
    }
    spec.set_default("ipFamilies", json!(["IPv4"]));
    spec.set_default("ipFamilyPolicy", "SingleStack");
}

fn update(old: &Value, spec: &mut Value) {
    let health_check: (&str, Uses) = ("healthCheckNodePort", has_health_check);
    for (fields, uses) in DEPENDENT
        .into_iter()
        .chain([health_check])
        .filter(|(_, uses)| uses(old))
    {
        for field in fields.split(' ').filter(|field| old.has(field)) {
            if uses(spec) && field != "loadBalancerClass" {
                spec.set_default(field, old[field].clone());
            } else if !uses(spec) && spec[field] == old[field] {
                spec.remove_at(field);
            }
        }
    }
    let node_ports = |spec: &Value| -> BTreeSet<i64> {
        let ports = spec.items("ports").iter();
        ports.filter_map(|port| port.integer("nodePort")).collect()
    };
    let used = node_ports(spec);
    let is_kept = has_node_ports(spec);
    let is_dropped = !is_kept && used.is_subset(&node_ports(old));
    let previous = old.items("ports").iter();
    let previous: BTreeMap<_, _> = previous
        .map(|port| (port.text("name"), port.integer("nodePort")))
        .collect();
    for port in spec.items_mut("ports").iter_mut().filter(|_| has_node_ports(old)) {
        match previous.get(port.text("name")) {
            _ if is_dropped => drop(port.remove_at("nodePort")),
            Some(Some(number)) if is_kept && !used.contains(number) => port.set_default("nodePort", *number),
            _ => {}
        }
    }
}

/// Returns an error if the spec of a new Service asks for the address or for a node port of an existing one.
#[must_use]
pub fn allocated_twice(existing: &Value, new: &Value) -> Option<FieldError> {
    if !matches!(new.text("clusterIP"), "" | "None") && new["clusterIP"] == existing["clusterIP"] {
        return Some(FieldError::invalid(
            "spec.clusterIPs",
            &new["clusterIPs"],
            "provided IP is already allocated",
        ));
    }
    let is_allocated =
        |port: &Value| !port.is_null() && existing.items("ports").iter().any(|used| used["nodePort"] == *port);
    let mut ports = new.items("ports").iter().map(|port| &port["nodePort"]).enumerate();
    let (index, port) = ports.find(|(_, port)| is_allocated(port))?;
    Some(FieldError::invalid(
        format!("spec.ports[{index}].nodePort"),
        port,
        "provided port is already allocated",
    ))
}
