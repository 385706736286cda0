//! Rules for a standalone container: those of a service's container, resources and ports.

use super::Violations;
use super::container::check_settings;
use super::field::{Field, collect};
use super::resources::check_resources;
use super::service::port;
use crate::Name;
use crate::container::{Link, RunSpec};
use crate::limits::{ITEMS_MAX, PORTS_PER_SERVICE_MAX, SPEC_BYTES_MAX};
use crate::spec::{ContainerSpec, DnsPolicy, Expansion, Mount, MountKind, ServiceLinks};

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
            reject_replica_settings(root.key("container"), &self.container);
            check_resources(root.key("resources"), &self.resources);
            if self
                .resources
                .generic_reservations
                .iter()
                .any(|resource| resource.kind.contains('/'))
            {
                let reason = "only the replicas of a service can reserve devices: request them by CDI name";
                root.key("resources").key("generic_reservations").reject(reason);
            }
            root.key("ports").list(&self.ports, PORTS_PER_SERVICE_MAX, port);
            check_links(root.key("links"), &self.links);
            for joined in self.network.memberships() {
                check_links(root.key("network").key("links"), &joined.links);
            }
            root.encoded(self, SPEC_BYTES_MAX);
        })
    }
}

fn check_links(at: Field<'_>, links: &[Link]) {
    at.list(links, ITEMS_MAX, |at, link| {
        // It is written to /etc/hosts.
        if let Err(error) = Name::long(&link.alias) {
            at.key("alias").reject(error);
        }
    });
}

/// Rejects the settings that a node resolves only while it prepares a replica.
fn reject_replica_settings(at: Field<'_>, container: &ContainerSpec) {
    let has_host_checks = |mount: &Mount| {
        matches!(
            mount.kind,
            MountKind::Bind { subpath: Some(_), .. } | MountKind::Bind { path_type: Some(_), .. }
        )
    };
    for (key, is_set) in [
        ("environment", container.environment.sources().next().is_some()),
        ("env_from", !container.env_from.is_empty()),
        ("service_links", container.service_links != ServiceLinks::None),
        ("expansion", container.expansion != Expansion::Placeholders),
        ("run_as_group", container.run_as_group.is_some()),
        ("run_as_non_root", container.run_as_non_root),
        ("mounts", container.mounts.iter().any(has_host_checks)),
        ("create_subpaths", container.create_subpaths),
        ("dns_policy", container.dns_policy != DnsPolicy::Inherit),
    ] {
        if is_set {
            at.key(key).reject("only the replicas of a service support this value");
        }
    }
}
