//! NetworkPolicies. Storing one puts it into effect, so this only rejects what the dispatcher would not enforce as written.

use gantry_kube_objects::{FieldError, Json, ResourceType, Status};
use gantry_model::resource::NetworkPolicy;
use serde_json::Value;

use super::service::POD_LABELS;
use crate::{Handler, Write, document};

pub(crate) struct NetworkPolicies;

impl Handler for NetworkPolicies {
    fn put(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        _: &str,
        _: Option<&Value>,
        new: &Value,
    ) -> Result<(), Status> {
        let name = new.text("metadata.name");
        let invalid = |reason: String| Status::invalid(resource, name, &[FieldError::forbidden("spec", reason)]);
        // Admission limits the size, and so the cost of parsing.
        document::put(write, resource, new)?;
        let policy = NetworkPolicy::parse(new.to_string().as_bytes()).map_err(invalid)?;
        let peers = policy
            .rules()
            .flat_map(|rule| &rule.peers)
            .filter_map(|peer| peer.pod_selector.as_ref());
        let mut keys = peers.chain([&policy.pod_selector]).flat_map(|selector| selector.keys());
        if let Some(label) = keys.find(|key| POD_LABELS.contains(&key.as_str())) {
            return Err(invalid(format!(
                "only the labels of pod templates are matched, which do not include {label}"
            )));
        }
        if policy
            .rules()
            .flat_map(|rule| &rule.ports)
            .any(|port| port.protocol.as_deref() == Some("SCTP"))
        {
            write.warn("spec: SCTP ports stay closed");
        }
        Ok(())
    }
}
