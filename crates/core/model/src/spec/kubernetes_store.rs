//! The credentials with which the replicas of a Compose service keep shared state in the Kubernetes API, as Patroni does.
//!
//! **Invariant:** a template has a store exactly if it mounts the default token without naming a service account. No pod does that.

use super::{PodNaming, Projection, ReplicaTemplate, ServiceLinks, SharedMount, SharedVolume, TokenProjection};
use crate::Name;

/// Where client libraries look for the credentials of the service account.
pub const TOKEN_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The volume with the token that is mounted automatically. A volume of a user cannot have a name with a dot.
pub const TOKEN_SHARED_VOLUME: &str = "service.account";

impl ReplicaTemplate {
    /// Gives the first container what a Kubernetes client expects in a pod. The pods are named `SERVICE-ORDINAL`, because the state
    /// refers to members by name, and must still apply to their successors.
    pub fn add_kubernetes_store(&mut self, namespace: &Name, service: &Name) {
        let volume = Name::new(TOKEN_SHARED_VOLUME).expect("a valid name");
        self.declare(&SharedVolume {
            name: volume.clone(),
            memory: true,
            size: None,
            projection: Some(Projection::of_credentials(namespace.as_str())),
            csi: None,
        });
        self.identity.naming = Some(PodNaming::Ordinal {
            prefix: service.to_string(),
        });
        let container = self.first_mut();
        container.spec.service_links = ServiceLinks::Api;
        container.shared_mounts.push(SharedMount {
            volume,
            target: TOKEN_DIRECTORY.to_string(),
            read_only: true,
            subpath: None,
        });
    }

    /// Returns whether the replicas get the token of their service's store.
    #[must_use]
    pub fn has_kubernetes_store(&self) -> bool {
        self.identity.service_account.is_none() && self.tokens().contains(&TokenProjection::AUTOMOUNTED)
    }
}
