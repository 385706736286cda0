//! Rules for a standalone container: those of a service's container, resources and ports.

use super::Violations;
use super::container::check_settings;
use super::field::collect;
use super::resources::check_resources;
use super::service::port;
use crate::container::RunSpec;
use crate::limits::{PORTS_PER_SERVICE_MAX, SPEC_BYTES_MAX};

impl RunSpec {
    /// Checks every rule and limit. The image is left to the node, which also accepts an image ID.
    ///
    /// # Errors
    /// The broken rules, with paths such as `ports[0].published`.
    pub fn validate(&self) -> Result<(), Violations> {
        collect(|root| {
            check_settings(root.key("container"), &self.container);
            if self.container.writable_layer_limit.is_some() {
                let reason = "only the writable layers of a service's replicas can be limited";
                root.key("container").key("writable_layer_limit").reject(reason);
            }
            if !self.container.image_mounts.is_empty() {
                let reason = "only the replicas of a service can mount images";
                root.key("container").key("image_mounts").reject(reason);
            }
            check_resources(root.key("resources"), &self.resources);
            root.key("ports").list(&self.ports, PORTS_PER_SERVICE_MAX, port);
            root.encoded(self, SPEC_BYTES_MAX);
        })
    }
}
