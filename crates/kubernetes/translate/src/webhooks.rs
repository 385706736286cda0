//! Webhook configurations. The server calls the webhooks; this warns about rules for objects that it never sends them.

use gantry_kube_objects::webhook::{Operation, Webhook};
use gantry_kube_objects::{ResourceType, Status};

use crate::{Handler, Put, Write, document};

/// The kinds that controllers create in Kubernetes, and that are views here.
const VIEWS: [&str; 5] = ["Pod", "ReplicaSet", "ControllerRevision", "Endpoints", "EndpointSlice"];

/// The handler of mutating and validating configurations.
pub(crate) struct Configurations;

impl Handler for Configurations {
    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, new, .. } = put;
        for webhook in Webhook::all_of(new) {
            let views = VIEWS.map(ResourceType::named).into_iter();
            let views = views.filter(|view| webhook.matching_type(Operation::Create, view, "").is_some());
            let plurals: Vec<&str> = views.map(|view| view.plural.as_str()).collect();
            if !plurals.is_empty() {
                write.warn(format!(
                    "webhook {:?} is called only for the {} that clients submit, not for those of workloads and Services: match those objects instead",
                    webhook.name(),
                    plurals.join(", ")
                ));
            }
        }
        document::put(write, resource, new)
    }
}
