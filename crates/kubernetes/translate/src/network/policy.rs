//! NetworkPolicies. Storing one puts it into effect, so this only rejects what the dispatcher would not enforce as written.

use gantry_kube_objects::{FieldError, Json, ResourceType, Status};
use gantry_model::resource::NetworkPolicy;
use serde_json::Value;

use super::service::POD_LABELS;
use crate::{Handler, Write, document};

/// Maximum number of policies in a namespace. All are evaluated whenever one of its pods changes.
const POLICIES_MAX: usize = 256;

pub(crate) struct NetworkPolicies;

impl Handler for NetworkPolicies {
    fn put(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        _: &str,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<(), Status> {
        let name = new.text("metadata.name");
        let invalid = |reason: String| Status::invalid(resource, name, &[FieldError::forbidden("spec", reason)]);
        let policy = NetworkPolicy::parse(new.to_string().as_bytes()).map_err(invalid)?;
        let rules = || policy.ingress.iter().chain(&policy.egress);
        let peers = rules()
            .flat_map(|rule| &rule.peers)
            .filter_map(|peer| peer.pod_selector.as_ref());
        let mut keys = peers.chain([&policy.pod_selector]).flat_map(|selector| selector.keys());
        if let Some(label) = keys.find(|key| POD_LABELS.contains(&key.as_str())) {
            return Err(invalid(format!(
                "only the labels of pod templates are matched, which do not include {label}"
            )));
        }
        if rules()
            .flat_map(|rule| &rule.ports)
            .any(|port| port.protocol.as_deref() == Some("SCTP"))
        {
            write.warn("spec: SCTP ports stay closed");
        }
        if old.is_none()
            && document::list(write.state(), resource, Some(new.text("metadata.namespace"))).len() >= POLICIES_MAX
        {
            return Err(Status::forbidden(
                resource,
                name,
                format_args!("a namespace has at most {POLICIES_MAX} network policies"),
            ));
        }
        document::put(write, resource, new)
    }
}
