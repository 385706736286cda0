//! Stops a server for good when a recovered cluster has replaced it, even if it still has a quorum of former servers.

use std::path::{Path, PathBuf};

use gantry_env::{WriteOptions, write_atomic};
use gantry_model::{ApiError, ServerId};
use gantry_proto::internal::recovery_server::Recovery;
use gantry_proto::internal::{AnnounceRecoveryReply, AnnounceRecoveryRequest};
use gantry_rpc::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

/// Exists in the data directory of a server that was replaced.
const REPLACED_FILE: &str = "REPLACED";

/// A server's side of `gantry.internal.v1.Recovery`.
#[derive(Clone)]
pub(crate) struct Fence {
    server: ServerId,
    marker: PathBuf,
    replaced: CancellationToken,
}

impl Fence {
    /// Creates the service.
    ///
    /// # Errors
    /// Fails if the server was replaced earlier.
    pub(crate) fn open(data_dir: &Path, server: ServerId) -> Result<Self, ApiError> {
        let fence = Self {
            server,
            marker: data_dir.join(REPLACED_FILE),
            replaced: CancellationToken::new(),
        };
        // The file has no effect on a new identity in the same directory.
        match std::fs::read_to_string(&fence.marker) {
            Ok(id) if id == server.to_string() => Err(fence.error()),
            Ok(_) | Err(_) => Ok(fence),
        }
    }

    /// Completes when the server is replaced, and returns the error to exit with.
    pub(crate) async fn replaced(&self) -> ApiError {
        self.replaced.cancelled().await;
        self.error()
    }

    fn error(&self) -> ApiError {
        let reason = "was revoked by a restore or by --force-new-cluster on another server";
        ApiError::denied(format!("server {}", self.server), reason).hint(format!(
            "move its data directory away and join the recovered cluster with a new token; to use its state instead, stop the \
             recovered cluster, delete {}, start this server, and restore a backup of it",
            self.marker.display()
        ))
    }
}

#[tonic::async_trait]
impl Recovery for Fence {
    async fn announce(
        &self,
        request: Request<AnnounceRecoveryRequest>,
    ) -> Result<Response<AnnounceRecoveryReply>, Status> {
        let revocations = request.into_inner().revocations;
        let id = self.server.to_string();
        if revocations.is_some_and(|list| list.entries.contains_key(&id)) {
            let fence = self.clone();
            // Runs to its end even if the caller disconnects.
            spawn_blocking(move || {
                if let Err(error) = write_atomic(&fence.marker, id.as_bytes(), WriteOptions::PRIVATE.concurrent()) {
                    tracing::warn!(%error, "failed to record that this server was replaced");
                }
                fence.replaced.cancel();
            });
        }
        Ok(Response::new(AnnounceRecoveryReply::default()))
    }
}
