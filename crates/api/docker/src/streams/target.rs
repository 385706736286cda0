//! The container that a request names, in either scope.

use gantry_model::container::Container;
use gantry_proto::api::cluster_client::ClusterClient;

use crate::backend::{Channel, Scope};
use crate::error::Result;
use crate::request::Request;
use crate::{containers, scoped};

/// A standalone container, or a container of a replica.
pub(super) struct Target {
    pub(super) container: Container,
    /// Its name in calls of `Engine`: an id, or `NAMESPACE/ID[/CONTAINER]`.
    pub(super) reference: String,
}

impl Target {
    pub(super) async fn find(request: &Request) -> Result<Self> {
        let (container, reference) = match request.backend.scope {
            Scope::Namespace(_) => scoped::find(&request.backend, &request.name).await?,
            Scope::Node => {
                let container = containers::find(request).await?;
                let reference = container.id.to_string();
                (container, reference)
            }
        };
        Ok(Self { container, reference })
    }

    /// Returns the fields `replica` and `container` of a request for logs or a command.
    pub(super) fn replica_and_container(&self) -> (String, String) {
        match self.reference.splitn(3, '/').collect::<Vec<_>>()[..] {
            [namespace, id, container] => (format!("{namespace}/{id}"), container.to_string()),
            _ => (self.reference.clone(), String::new()),
        }
    }

    pub(super) const fn has_terminal(&self) -> bool {
        self.container.spec.container.tty
    }
}

/// Returns a client of the cluster in the scope of a namespace, whose callers may not use the engine's `Logs` and `Exec`.
pub(super) fn cluster(request: &Request) -> Option<ClusterClient<Channel>> {
    (request.backend.scope != Scope::Node).then(|| ClusterClient::new(request.backend.channel.clone()))
}
