//! Finds the nodes for which a CSI driver reports room for a new volume, in CSIStorageCapacity objects.

use gantry_kube_objects::{Json, KubeKind};
use gantry_model::spec::ConstraintSet;
use gantry_state::State;
use serde_json::{Value, json};

use super::policies;
use crate::input::amount;
use crate::{document, node_terms};

/// Returns the topologies that have room for a claim; `None` if the driver of its class reports no capacity.
pub(super) fn with_room(state: &State, class: &Value, claim: &Value) -> Option<Vec<ConstraintSet>> {
    if !state.csi_driver(class.text("provisioner")).reports_capacity {
        return None;
    }
    let size = policies::size_of_claim(claim);
    let mut reports = document::read_all(state, KubeKind::CSIStorageCapacity, None);
    reports.retain(|report| {
        let field = if report.has("maximumVolumeSize") {
            "maximumVolumeSize"
        } else {
            "capacity"
        };
        report.text("storageClassName") == class.text("metadata.name")
            && amount("storage", report.at(field)).unwrap_or(0) >= size.0
    });
    Some(reports.iter().filter_map(topology).collect())
}

/// A report without a selector applies to no node, and one with an empty selector to all.
fn topology(report: &Value) -> Option<ConstraintSet> {
    report.at("nodeTopology").as_object()?;
    let mut expressions = report.items("nodeTopology.matchExpressions").to_vec();
    for (key, value) in report.string_map("nodeTopology.matchLabels") {
        expressions.push(json!({"key": key, "operator": "In", "values": [value]}));
    }
    let term = json!({"matchExpressions": expressions});
    let constraints = node_terms::constraints(&term).collect::<Result<_, _>>().ok()?;
    Some(ConstraintSet { constraints })
}

/// Returns what a node needs for a volume of the class, as the end of a sentence; nothing unless the class is of a CSI driver.
pub(super) fn requirement(state: &State, class: &Value) -> String {
    let driver = class.text("provisioner");
    if !state.is_csi_driver(driver) {
        return String::new();
    }
    let room = match state.csi_driver(driver).reports_capacity {
        true => ", and for which a CSIStorageCapacity has enough free storage",
        false => "",
    };
    format!(" on which the driver {driver} is registered and below its volume limit{room}")
}
