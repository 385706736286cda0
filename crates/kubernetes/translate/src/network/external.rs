//! Where a Service leads that is not backed by pods.

use gantry_kube_objects::{Json, KubeKind};
use gantry_state::State;
use serde_json::Value;

use super::listed::LABEL_SERVICE_NAME;
use crate::document;

/// Returns the host and port for a port of a Service: its `externalName`, or the first ready address that a client has listed.
#[must_use]
pub fn external_endpoint(state: &State, namespace: &str, name: &str, port: u16) -> Option<(String, u16)> {
    let service = document::read(state, KubeKind::Service, namespace, name)?;
    if service.text("spec.type") == "ExternalName" {
        return Some((service.text("spec.externalName").to_string(), port));
    }
    let mut ports = service.items("spec.ports").iter();
    let own = ports.find(|own| own.integer("port") == Some(port.into()))?;
    let target_port = |holder: &Value| {
        let mut ports = holder.items("ports").iter();
        let listed = ports.find(|listed| listed.text("name") == own.text("name"))?;
        u16::try_from(listed.integer("port")?).ok()
    };
    let endpoints = document::read(state, KubeKind::Endpoints, namespace, name).unwrap_or_default();
    let in_endpoints = endpoints.items("subsets").iter().find_map(|subset| {
        let address = subset.items("addresses").first()?;
        Some((address.text("ip").to_string(), target_port(subset)?))
    });
    in_endpoints.or_else(|| {
        let mut slices = document::read_all(state, KubeKind::EndpointSlice, Some(namespace));
        slices.retain(|slice| slice.at("metadata.labels")[LABEL_SERVICE_NAME] == name);
        slices.iter().find_map(|slice| {
            let mut endpoints = slice.items("endpoints").iter();
            let ready = endpoints.find(|endpoint| endpoint.at("conditions.ready").as_bool() != Some(false))?;
            Some((ready.strings("addresses").into_iter().next()?, target_port(slice)?))
        })
    })
}
