//! Calls of the `Cluster` service, decoded into model types.

use gantry_model::object::{IdentityRecord, ImageRecord, RegistryToken, TagRecord, TokenRecord};
use gantry_model::spec::{Application, ProjectMount};
use gantry_model::{ApiError, NodeId};
use gantry_proto::Convert;
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_proto::api::{self, Empty};
use gantry_rpc::{BearerChannel, Idempotency};
use tonic::{Response, Status, Streaming};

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
    /// Sends a request that may be repeated. Each attempt gets a copy of it.
    pub(super) async fn query<R: Clone, T, F, Fut>(&self, request: &R, call: F) -> Result<T, ApiError>
    where
        F: Fn(ClusterClient<BearerChannel>, R) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let reply = self.call(Idempotency::Idempotent, |cluster| call(cluster, request.clone()));
        reply.await
    }

    /// Returns the summary of one namespace, or of all if `namespace` is empty.
    pub async fn namespaces(&self, namespace: &str) -> Result<Vec<api::NamespaceSummary>, ApiError> {
        let request = api::ListNamespacesRequest {
            namespace: namespace.to_string(),
        };
        let reply = self.query(&request, |mut cluster, request| async move {
            cluster.list_namespaces(request).await
        });
        Ok(reply.await?.namespaces)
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
        let reply = self.call(repeat, |mut cluster| {
            let request = request.clone();
            async move { cluster.apply(request).await }
        });
        reply.await
    }

    /// Returns what an apply or the removal of nodes would change.
    pub async fn plan(&self, request: api::PlanRequest) -> Result<api::PlanReply, ApiError> {
        let reply = self.query(
            &request,
            |mut cluster, request| async move { cluster.plan(request).await },
        );
        reply.await
    }

    /// Opens a stream of log records.
    pub async fn logs(&self, request: &api::LogsRequest) -> Result<Streaming<api::LogRecord>, ApiError> {
        let records = self.query(
            request,
            |mut cluster, request| async move { cluster.logs(request).await },
        );
        records.await
    }

    /// As [`Self::logs`], after a stream has broken. Like a watch, it waits for a server that restarts.
    pub async fn reopen_logs(&self, request: &api::LogsRequest) -> Result<Streaming<api::LogRecord>, ApiError> {
        tokio::time::sleep(RECONNECT_DELAY).await;
        RECONNECT.retry(is_transient, || self.logs(request)).await
    }

    /// Returns where the writable project directories of a namespace are stored.
    pub async fn project_directories(&self, namespace: &str) -> Result<Vec<ProjectDirectory>, ApiError> {
        let request = api::ListProjectDirectoriesRequest {
            namespace: namespace.to_string(),
        };
        let reply = self.query(&request, |mut cluster, request| async move {
            cluster.list_project_directories(request).await
        });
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
        let reply = self.query(&Empty {}, |mut cluster, request| async move {
            cluster.list_images(request).await
        });
        let api::ImageCatalog { images, tags } = reply.await?;
        Ok((Convert::from_proto(images)?, Convert::from_proto(tags)?))
    }

    /// Returns the join tokens.
    pub async fn join_tokens(&self) -> Result<Vec<TokenRecord>, ApiError> {
        let reply = self.query(&Empty {}, |mut cluster, request| async move {
            cluster.list_tokens(request).await
        });
        Ok(Convert::from_proto(reply.await?.tokens)?)
    }

    /// Returns the tokens of the built-in registry.
    pub async fn registry_tokens(&self) -> Result<Vec<RegistryToken>, ApiError> {
        let reply = self.query(&Empty {}, |mut cluster, request| async move {
            cluster.list_registry_tokens(request).await
        });
        Ok(Convert::from_proto(reply.await?.tokens)?)
    }

    /// Returns all issued identities, including revoked ones.
    pub async fn identities(&self) -> Result<Vec<IdentityRecord>, ApiError> {
        let reply = self.query(&Empty {}, |mut cluster, request| async move {
            cluster.list_identities(request).await
        });
        Ok(Convert::from_proto(reply.await?.identities)?)
    }
}
