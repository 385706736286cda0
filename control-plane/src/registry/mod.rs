//! The built-in registry: a `gantry_registry_server` backend over the replicated state and the nodes' image stores.
//!
//! Repositories are the cluster's image names: every cluster tag can be pulled, and a push sets a cluster tag. Any
//! server can serve requests. Metadata is stored in the state; content is stored on nodes and streamed through the
//! server with backpressure.
//!
//! | module | purpose |
//! |---|---|
//! | `contents` | pure queries for repository contents and their locations |
//! | `nodes` | node selection |
//! | `transfer` | blob downloads with failover between nodes |
//! | `uploads`, `manifests` | pushes and deletes |
//! | `auth` | authentication and authorization |
//! | `audit` | audit records |
//! | `grants` | image locations and grants for transfers between nodes |
//! | `replication` | image replication, run by the leader |
//!
//! **Invariant:** a repository exposes only content that was pushed to it or tagged in it, and never reveals that other
//! repositories have the same content.

mod audit;
mod auth;
mod catch_up;
mod contents;
mod grants;
mod manifests;
mod nodes;
pub(crate) mod replication;
mod transfer;
mod uploads;

use std::sync::Arc;

use axum::Router;
use axum::http::Extensions;
use axum::middleware::from_fn_with_state;
use bytes::Bytes;
use gantry_leader::admission::Decision;
use gantry_model::audit::AuditRecord;
use gantry_model::{Digest, ImageReference};
use gantry_registry_server::{
    Access, Backend, ByteStream, Code, IssuedToken, Login, Manifest, ManifestTarget, Referrer, RegistryError,
    Repository, StoredManifest, UploadChunk,
};
use gantry_rpc::Caller;
use gantry_rpc::limiter::Share;
use gantry_state::{Op, State, Transaction};

use crate::context::Context;
use contents::Contents;
use manifests::ManifestCache;

pub(crate) use contents::holders;
#[cfg(test)]
pub(crate) use contents::is_known;
pub(crate) use grants::{authorize_fetch, locate_image};
pub(crate) use replication::ReplicateImages;

/// Timeout of a linearizable read before falling back to the local state, so that pulls work without a leader.
const LINEARIZABLE_READ_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// Returns the routes of the registry, which authorizes and audits its own requests.
pub(crate) fn router(context: &Arc<Context>) -> Router {
    let router = gantry_registry_server::router(Registry::new(context.clone()));
    router
        .route_layer(from_fn_with_state(context.clone(), catch_up::catch_up))
        .route_layer(from_fn_with_state(context.clone(), audit::audit))
}

/// The registry backend.
#[derive(Clone)]
struct Registry {
    context: Arc<Context>,
    cache: Arc<ManifestCache>,
    /// The memory of the caller of the current request.
    share: Share,
    /// The audit record of the current request, if it is an audited write.
    record: Option<AuditRecord>,
}

impl Registry {
    /// Creates the backend.
    fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            cache: Arc::default(),
            share: Share::default(),
            record: None,
        }
    }

    /// Returns the decision to commit a transaction together with the request's audit record.
    fn decision(&self, mut transaction: Transaction) -> Decision {
        transaction.ops.extend(self.record.clone().map(Box::new).map(Op::Audit));
        Decision::from(transaction)
    }

    /// Returns a linearizable view of the state, or the local state on timeout.
    async fn latest_state(&self) -> State {
        self.context.latest_known(LINEARIZABLE_READ_TIMEOUT).await
    }
}

/// Returns the holder of the registry credential in the headers, if it is valid.
pub(crate) fn credential_holder(context: &Context, headers: &hyper::HeaderMap) -> Option<String> {
    let access = auth::login(context, &gantry_registry_server::login(headers)?).ok()??;
    Some(access.principal)
}

/// Rewrites a reference whose registry is one of the cluster's servers to the cluster image name. Returns `None` for
/// other references.
pub(crate) fn resolve_cluster_reference(context: &Context, text: &str) -> Option<String> {
    let reference: ImageReference = text.parse().ok()?;
    let members = context.raft.members();
    let is_server = |registry: &str| members.servers.iter().any(|server| server.address == registry);
    let resolved = reference.clone().strip_cluster_registry(is_server);
    (resolved != reference).then(|| resolved.familiar())
}

impl Backend for Registry {
    fn for_request(mut self, extensions: &Extensions) -> Self {
        if let Some(caller) = extensions.get::<Caller>() {
            self.share = caller.share.clone();
        }
        self.record = extensions.get::<AuditRecord>().cloned();
        self
    }

    fn certificate_access(&self, extensions: &Extensions) -> Option<Access> {
        auth::certified(&self.context.raft.state(), extensions, self.context.env.now())
    }

    async fn login(&self, login: Login) -> Result<Option<Access>, RegistryError> {
        auth::login(&self.context, &login)
    }

    async fn issue_token(&self, access: Access) -> Result<IssuedToken, RegistryError> {
        auth::issue(&self.context, access)
    }

    async fn repositories(&self) -> Result<Vec<String>, RegistryError> {
        Ok(contents::repositories(&self.latest_state().await))
    }

    async fn tags(&self, repository: &Repository) -> Result<Option<Vec<String>>, RegistryError> {
        let state = self.latest_state().await;
        Ok(Contents::of(&state, repository).tags())
    }

    async fn manifest(&self, repository: &Repository, target: &ManifestTarget) -> Result<Manifest, RegistryError> {
        let state = self.latest_state().await;
        self.read_manifest(&state, repository, target).await
    }

    async fn put_manifest(
        &self,
        repository: &Repository,
        target: &ManifestTarget,
        bytes: Bytes,
    ) -> Result<StoredManifest, RegistryError> {
        self.store_manifest(repository, target, bytes).await
    }

    async fn delete_manifest(&self, repository: &Repository, target: &ManifestTarget) -> Result<(), RegistryError> {
        self.remove_manifest(repository, target).await
    }

    async fn referrers(&self, repository: &Repository, subject: Digest) -> Result<Vec<Referrer>, RegistryError> {
        let state = self.latest_state().await;
        self.list_referrers(&state, repository, subject).await
    }

    async fn blob_size(&self, repository: &Repository, digest: Digest) -> Result<u64, RegistryError> {
        let state = self.latest_state().await;
        let size = Contents::of(&state, repository).blob(digest, self.context.env.now());
        size.ok_or_else(|| unknown_blob(repository, digest))
    }

    async fn read_blob(&self, digest: Digest, start: u64, end: u64) -> Result<ByteStream, RegistryError> {
        transfer::read(&self.context, digest, start, end).await
    }

    async fn delete_blob(&self, repository: &Repository, digest: Digest) -> Result<(), RegistryError> {
        self.remove_blob(repository, digest).await
    }

    async fn mount(&self, repository: &Repository, digest: Digest, from: &Repository) -> Result<bool, RegistryError> {
        self.mount_blob(repository, digest, from).await
    }

    async fn begin_upload(&self, repository: &Repository) -> Result<String, RegistryError> {
        self.open_upload(repository).await
    }

    async fn upload_size(&self, _: &Repository, upload: &str) -> Result<u64, RegistryError> {
        self.size_of_upload(upload).await
    }

    async fn write_upload(
        &self,
        repository: &Repository,
        upload: &str,
        piece: UploadChunk,
    ) -> Result<u64, RegistryError> {
        self.append_upload(repository, upload, piece).await
    }

    async fn cancel_upload(&self, _: &Repository, upload: &str) -> Result<(), RegistryError> {
        self.drop_upload(upload).await
    }
}

fn unknown_blob(repository: &Repository, digest: Digest) -> RegistryError {
    RegistryError::new(
        Code::BlobUnknown,
        format!("blob {digest} not found in {}", repository.familiar),
    )
}

fn unknown_manifest(repository: &Repository, target: &ManifestTarget) -> RegistryError {
    let target = match target {
        ManifestTarget::Tag(tag) => format!(":{tag}"),
        ManifestTarget::Digest(digest) => format!("@{digest}"),
    };
    RegistryError::new(
        Code::ManifestUnknown,
        format!("manifest {}{target} not found", repository.familiar),
    )
}
