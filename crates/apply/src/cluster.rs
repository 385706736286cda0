//! The requests that prepare a deployment, independent of their transport.

use std::collections::BTreeSet;

use gantry_client::{Client, KubernetesRequest, KubernetesResponse};
use gantry_model::resource::{Kind, Resource};
use gantry_model::{ApiError, Name};

/// The public API as one user. Every method fails if no server responds.
#[tonic::async_trait]
pub trait Cluster: Sync {
    /// Sends a request to the Kubernetes API. A refusal is a response.
    async fn kubernetes(&self, request: KubernetesRequest<'_>) -> Result<KubernetesResponse, ApiError>;

    /// Returns a resource, or `None` if it does not exist. Fails if the user may not read it.
    async fn resource(&self, kind: Kind, namespace: &str, name: &str) -> Result<Option<Resource>, ApiError>;

    /// Returns the names of a namespace's secrets. Fails if the user may not list them.
    async fn secret_names(&self, namespace: &str) -> Result<BTreeSet<Name>, ApiError>;
}

#[tonic::async_trait]
impl Cluster for Client {
    async fn kubernetes(&self, request: KubernetesRequest<'_>) -> Result<KubernetesResponse, ApiError> {
        Client::kubernetes(self, request).await
    }

    async fn resource(&self, kind: Kind, namespace: &str, name: &str) -> Result<Option<Resource>, ApiError> {
        let found = self.get_resource(kind, namespace, name).await?;
        Ok(found.map(|(resource, _)| resource))
    }

    async fn secret_names(&self, namespace: &str) -> Result<BTreeSet<Name>, ApiError> {
        let secrets = self.list_resources(Kind::Secret, namespace).await?;
        Ok(secrets.into_iter().map(|secret| secret.metadata.name).collect())
    }
}
