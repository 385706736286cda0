//! Calls of the `Cluster` service, decoded into model types.

use gantry_model::object::{IdentityRecord, ImageRecord, RegistryToken, TagRecord, TokenRecord};
use gantry_model::spec::{Application, ProjectMount};
use gantry_model::{ApiError, NodeId};
use gantry_proto::Convert;
use gantry_proto::api::{self, Empty};
use gantry_rpc::Idempotency;
use tonic::Streaming;

use super::{Client, RECONNECT, RECONNECT_DELAY, is_transient};

/// A host path that a replica has used for a directory of its project.
#[derive(Debug, Clone)]
pub struct ProjectDirectory {
    /// The node that has it.
    pub node: NodeId,
    /// The path on that node.
    pub path: String,
    /// The directory of the project.
    pub mount: ProjectMount,
}

impl Client {
    /// Returns the summary of one namespace, or of all if `namespace` is empty.
    pub async fn namespaces(&self, namespace: &str) -> Result<Vec<api::NamespaceSummary>, ApiError> {
        let request = api::ListNamespacesRequest {
            namespace: namespace.to_string(),
        };
        Ok(self.cluster().list_namespaces(&request).await?.namespaces)
    }

    /// Applies an application to its namespace. With `prune`, the namespace's other services are deleted.
    pub async fn apply(&self, application: &Application, prune: bool) -> Result<api::ApplyReply, ApiError> {
        let request = api::ApplyRequest {
            application: Some(application.to_proto()),
            prune,
            ..api::ApplyRequest::default()
        };
        self.apply_request(request).await
    }

    /// As [`Self::apply`], with all the options of a request.
    pub async fn apply_request(&self, request: api::ApplyRequest) -> Result<api::ApplyReply, ApiError> {
        // A one-off command may have finished and been deleted before a retry, which would run it again.
        let specs = request
            .application
            .iter()
            .flat_map(|application| application.services.values());
        let has_one_off = specs
            .filter_map(|spec| spec.job.as_ref())
            .any(|job| job.one_off.is_some());
        let repeat = match has_one_off {
            true => Idempotency::NonIdempotent,
            false => Idempotency::Idempotent,
        };
        self.cluster().with(repeat).apply(&request).await
    }

    /// Opens a stream of log records after one has broken. Like a watch, it waits for a server that restarts.
    pub async fn reopen_logs(&self, request: &api::LogsRequest) -> Result<Streaming<api::LogRecord>, ApiError> {
        tokio::time::sleep(RECONNECT_DELAY).await;
        RECONNECT.retry(is_transient, || self.cluster().logs(request)).await
    }

    /// Returns where the writable project directories of a namespace are stored.
    pub async fn project_directories(&self, namespace: &str) -> Result<Vec<ProjectDirectory>, ApiError> {
        let request = api::ListProjectDirectoriesRequest {
            namespace: namespace.to_string(),
        };
        let reply = self.cluster().list_project_directories(&request);
        let decode = |message: api::ProjectDirectory| -> Result<ProjectDirectory, ApiError> {
            Ok(ProjectDirectory {
                node: Convert::from_proto(message.node)?,
                path: message.path,
                mount: Convert::from_proto(message.mount)?,
            })
        };
        reply.await?.directories.into_iter().map(decode).collect()
    }

    /// Returns the cluster's images and tags.
    pub async fn images(&self) -> Result<(Vec<ImageRecord>, Vec<TagRecord>), ApiError> {
        let api::ImageCatalog { images, tags } = self.cluster().list_images(&Empty {}).await?;
        Ok((Convert::from_proto(images)?, Convert::from_proto(tags)?))
    }

    /// Returns the join tokens.
    pub async fn join_tokens(&self) -> Result<Vec<TokenRecord>, ApiError> {
        Ok(Convert::from_proto(
            self.cluster().list_tokens(&Empty {}).await?.tokens,
        )?)
    }

    /// Returns the tokens of the built-in registry.
    pub async fn registry_tokens(&self) -> Result<Vec<RegistryToken>, ApiError> {
        Ok(Convert::from_proto(
            self.cluster().list_registry_tokens(&Empty {}).await?.tokens,
        )?)
    }

    /// Returns all issued identities, including revoked ones.
    pub async fn identities(&self) -> Result<Vec<IdentityRecord>, ApiError> {
        Ok(Convert::from_proto(
            self.cluster().list_identities(&Empty {}).await?.identities,
        )?)
    }
}
