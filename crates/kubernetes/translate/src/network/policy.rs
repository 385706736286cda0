//! NetworkPolicies. Storing one puts it into effect, so this only rejects what the dispatcher would not enforce as written.

use gantry_kube_objects::{FieldError, Json, Status};
use gantry_model::resource::NetworkPolicy;

use crate::{Handler, Put, Write, document};

pub(crate) struct NetworkPolicies;

impl Handler for NetworkPolicies {
    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, new, .. } = put;
        let name = new.text("metadata.name");
        let invalid = |reason| Status::invalid(resource, name, &[FieldError::forbidden("spec", reason)]);
        // Admission limits the size, and so the cost of parsing.
        document::put(write, resource, new)?;
        NetworkPolicy::parse(new.to_string().as_bytes()).map_err(invalid)?;
        let rules = new.items("spec.ingress").iter().chain(new.items("spec.egress"));
        if rules
            .flat_map(|rule| rule.items("ports"))
            .any(|port| port["protocol"] == "SCTP")
        {
            write.warn("spec: SCTP ports stay closed");
        }
        Ok(())
    }
}
