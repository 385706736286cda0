//! What CSINodes and Nodes show of a node's drivers and volumes.

use std::collections::{BTreeMap, BTreeSet};

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::csi::{CsiAttachment, CsiNodeDriver, CsiPhase};
use gantry_model::object::Node;
use gantry_state::{Key, State};
use serde_json::{Value, json};

use crate::{DeleteOptions, Object, Write, document, uid};

const KIND: KubeKind = KubeKind::CSINode;

/// The annotation of a Node with its ID for each driver, as JSON.
pub(crate) const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";

/// The annotation of a CSINode that follows an agent's reports. Any other is only stored.
const REPORTED: &str = "gantry.io/reported";

/// Returns the names of the CSINodes that exist or should exist.
pub(crate) fn names(state: &State) -> BTreeSet<String> {
    let stored = document::list(state, ResourceType::named(KIND), None).into_iter();
    let reporting = state.csi_nodes().map(|node| node.name.clone());
    stored.map(|entry| entry.key.name).chain(reporting).collect()
}

/// Makes a CSINode list the drivers of its node, or deletes it after the node.
pub(crate) fn sync(write: &mut Write<'_>, name: &str, detaching: &[&CsiAttachment]) -> Result<(), Status> {
    let resource = ResourceType::named(KIND);
    let mut object = document::read(write.state(), KIND, "", name).unwrap_or_default();
    let is_reported = object.at("metadata.annotations")[REPORTED] == "true";
    let Some(node) = write.state().node_named(name) else {
        if is_reported && !object.has("metadata.deletionTimestamp") {
            return document::delete(write, resource, &object, &DeleteOptions::default());
        }
        return Ok(());
    };
    let drivers = listed_drivers(node, detaching);
    if (is_reported && object.items("spec.drivers") == drivers.as_slice()) || (!is_reported && drivers.is_empty()) {
        return Ok(());
    }
    if object.is_null() {
        let metadata = json!({"name": name, "uid": uid::generate(write.env)});
        object = json!({"kind": KIND, "apiVersion": resource.api_version(), "metadata": metadata});
    }
    object.at_mut("metadata.annotations")[REPORTED] = "true".into();
    object.set("spec.drivers", drivers);
    document::put(write, resource, &object)
}

/// Leaves out a driver while a volume is being detached from an earlier ID of this node's name. The attacher prefers the ID in the
/// CSINode, so it would detach the volume from the wrong machine and report success.
fn listed_drivers(node: &Node, detaching: &[&CsiAttachment]) -> Vec<Value> {
    let mut listed = Vec::new();
    for (name, driver) in &node.facts.csi.drivers {
        let has_earlier_id = detaching.iter().any(|attachment| {
            node.name == attachment.node_name
                && attachment.volume.id.driver == *name
                && attachment.driver_node_id != driver.node_id
        });
        if !has_earlier_id {
            listed.push(show_driver(name, driver));
        }
    }
    listed
}

fn show_driver(name: &str, driver: &CsiNodeDriver) -> Value {
    let keys = Vec::from_iter(driver.topology.keys());
    let mut shown = json!({"name": name, "nodeID": driver.node_id, "topologyKeys": keys});
    if let Some(count) = driver.volumes_max {
        // Clients fail to decode the whole list if one count exceeds the field's type.
        shown.set("allocatable.count", i32::try_from(count).unwrap_or(i32::MAX));
    }
    shown
}

/// Adds a node's IDs and attached volumes to its Node.
pub(crate) fn show(state: &State, node: &Node, object: &mut Object) {
    let report = &node.facts.csi;
    let ids = BTreeMap::from_iter(report.drivers.iter().map(|(name, driver)| (name, &driver.node_id)));
    if !ids.is_empty() {
        object.value.at_mut("metadata.annotations")[NODE_IDS] = json!(ids).to_string().into();
    }
    let mut attached = Vec::new();
    let mut in_use = Vec::new();
    for attachment in state.csi_attachments_on(node.id) {
        if attachment.skips_attach || attachment.phase == CsiPhase::Attaching {
            continue;
        }
        let id = &attachment.volume.id;
        let name = format!("kubernetes.io/csi/{}^{}", id.driver, id.handle);
        attached.push(json!({"name": name, "devicePath": ""}));
        if attachment.phase != CsiPhase::Detaching {
            in_use.push(name);
        }
        object.version = object
            .version
            .max(state.modified(&Key::CsiAttachment(attachment.key())));
    }
    object.value.set_or_omit("status.volumesInUse", in_use);
    object.value.set_or_omit("status.volumesAttached", attached);
}
