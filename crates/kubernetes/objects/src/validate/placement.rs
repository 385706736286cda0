//! The checks of affinities, tolerations, spread constraints and scheduling gates that involve several fields.

use std::collections::{BTreeMap, BTreeSet};

use super::field::Field;
use super::requirement;
use crate::Json;

pub(super) fn check(name: &str, field: &Field<'_>) {
    match name {
        "PodSpec" => duplicates(field),
        "Spread" if field.has("minDomains") && field["whenUnsatisfiable"] != "DoNotSchedule" => {
            field.get("minDomains").invalid("needs whenUnsatisfiable DoNotSchedule")
        }
        "Toleration" => toleration(field),
        "NodeRequirement" if !matches!(field.text("operator"), "Gt" | "Lt") => requirement(field),
        "NodeRequirement" if field.items("values").len() != 1 => field.get("values").required("must be a single value"),
        "NodeField" => node_field(field),
        "LabelKeys" => label_keys(field),
        "PodTerm" => {
            for namespace in field.strings("namespaces") {
                field.get("namespace").check_text("label", &namespace);
            }
        }
        _ => {}
    }
}

fn duplicates(spec: &Field<'_>) {
    let mut gates = BTreeSet::new();
    for gate in spec.each("schedulingGates") {
        let name = gate.get("name").reported_at(&gate);
        name.check("qualified");
        if !gates.insert(name.value.text("")) {
            name.duplicate();
        }
    }
    let mut domains = BTreeMap::new();
    for spread in spec.each("topologySpreadConstraints") {
        let domain = ["topologyKey", "whenUnsatisfiable"].map(|key| spread.value.text(key));
        let path = spread.get("{topologyKey, whenUnsatisfiable}");
        if let Some(earlier) = domains.insert(domain, spread.get("topologyKey").reported_at(&path)) {
            earlier.duplicate();
        }
    }
}

/// Checks an item of `matchFields`.
fn node_field(requirement: &Field<'_>) {
    let key = requirement.get("key");
    let values = requirement.get("values");
    if !matches!(requirement.text("operator"), "In" | "NotIn") {
        requirement.get("operator").invalid("must be In or NotIn");
    } else if values.items("").len() != 1 {
        values.required("must be a single value");
    }
    if *key == "metadata.name" {
        values.each("").for_each(|name| name.check("subdomain"));
    } else {
        key.invalid("must be metadata.name");
    }
}

/// Checks the keys whose values in the pod's own labels extend a selector.
fn label_keys(term: &Field<'_>) {
    for keys in [term.get("matchLabelKeys"), term.get("mismatchLabelKeys")] {
        keys.forbidden_if(!term.has("labelSelector"), "must not be set without labelSelector");
        keys.each("").for_each(|key| key.check("qualified"));
    }
    let mismatched: BTreeSet<String> = term.strings("mismatchLabelKeys").into_iter().collect();
    for key in term.each("matchLabelKeys") {
        key.invalid_if(mismatched.contains(key.text("")), "is also in mismatchLabelKeys");
    }
}

fn toleration(toleration: &Field<'_>) {
    let operator = toleration.get("operator");
    if *operator == "Exists" {
        operator.invalid_if(
            toleration.has("value"),
            "the value must be empty when the operator is Exists",
        );
    } else {
        operator.invalid_if(!toleration.has("key"), "must be Exists when the key is empty");
        operator.check_text("label-value", toleration.text("value"));
    }
    let is_misplaced = toleration.has("tolerationSeconds") && toleration["effect"] != "NoExecute";
    toleration
        .get("effect")
        .invalid_if(is_misplaced, "must be NoExecute when tolerationSeconds is set");
}
