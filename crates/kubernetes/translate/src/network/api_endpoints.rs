//! The Endpoints and the EndpointSlice of `default/kubernetes`. Their one address leads from each node to a server.

use gantry_kube_objects::{Json, ResourceType};
use gantry_model::cluster_network::{API_ADDRESS, API_PORT};
use gantry_state::State;
use serde_json::json;

use super::listed::LABEL_SERVICE_NAME;
use super::service_view::api_key;
use crate::{Object, uid};

/// Returns the object of either kind.
pub(super) fn render(state: &State, resource: &ResourceType) -> Object {
    let key = api_key();
    let metadata = json!({"name": key.name, "namespace": key.namespace, "uid": uid::of_view(0, &resource.kind)});
    let mut object = Object::constant(state, resource, metadata);
    let value = &mut object.value;
    let address = API_ADDRESS.to_string();
    let ports = json!([{"name": "https", "port": API_PORT, "protocol": "TCP"}]);
    if resource.kind == "Endpoints" {
        value.set(
            "metadata.labels",
            json!({"endpointslice.kubernetes.io/skip-mirror": "true"}),
        );
        value.set("subsets", json!([{"addresses": [{"ip": address}], "ports": ports}]));
    } else {
        value.at_mut("metadata.labels")[LABEL_SERVICE_NAME] = key.name.into();
        value.set("addressType", "IPv4");
        value.set(
            "endpoints",
            json!([{"addresses": [address], "conditions": {"ready": true}}]),
        );
        value.set("ports", ports);
    }
    object
}
