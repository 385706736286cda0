//! The volumes of services, and their moves and backups.

use gantry_model::ApiError;
use gantry_model::volume_move::VolumeMove;
use gantry_proto::api::summaries_client::SummariesClient;
use gantry_proto::api::{self, SummariesRequest, VolumeSummaries, VolumeSummary, Window};
use gantry_rpc::{Idempotency, WithLimits};

use super::{Client, RECONNECT, is_transient, reply_of, stream_error};

/// The largest window that a server returns.
const WINDOW_ROWS: u32 = 500;

impl Client {
    /// Backs a volume up, and waits for the snapshot without a deadline.
    pub async fn back_up_volume(&self, request: api::VolumeBackupRequest) -> Result<api::VolumeBackupReply, ApiError> {
        let reply = self.connect().await?.back_up_volume(request).await;
        reply_of(reply)
    }

    /// Cancels the running backup of a volume, without waiting for its end.
    pub async fn cancel_volume_backup(&self, request: api::VolumeBackupRequest) -> Result<(), ApiError> {
        let reply = self.connect().await?.cancel_volume_backup(request).await;
        reply.map(drop).map_err(|status| stream_error(&status))
    }

    /// Returns the snapshots of a volume, oldest first. The server limits the wait for the repository.
    pub async fn volume_snapshots(
        &self,
        request: api::VolumeBackupRequest,
    ) -> Result<Vec<api::VolumeSnapshot>, ApiError> {
        let reply = self.connect().await?.list_volume_snapshots(request).await;
        Ok(reply_of(reply)?.snapshots)
    }

    /// Starts to replace a volume with a snapshot. The server limits the wait for the repository.
    pub async fn restore_volume(
        &self,
        request: api::RestoreVolumeRequest,
    ) -> Result<api::RestoreVolumeReply, ApiError> {
        let reply = self.connect().await?.restore_volume(request).await;
        reply_of(reply)
    }

    /// Starts to replace a volume with the data of another. The server limits the wait for a repository.
    pub async fn clone_volume(&self, request: api::CloneVolumeRequest) -> Result<api::RestoreVolumeReply, ApiError> {
        let reply = self.connect().await?.clone_volume(request).await;
        reply_of(reply)
    }

    /// Returns the progress of a move. Like a watch, it waits for an election or a server that restarts.
    pub async fn volume_move(&self, known: &VolumeMove) -> Result<api::VolumeMoveReply, ApiError> {
        // The user who has started a clone may have no rights outside its namespace.
        let namespace = known.transfer.clone_of.as_ref().map(|_| known.namespace.to_string());
        let request = api::GetVolumeMoveRequest {
            id: known.id().to_string(),
            namespace: namespace.unwrap_or_default(),
        };
        let get = || self.cluster().get_volume_move(&request);
        RECONNECT.retry(is_transient, get).await
    }

    /// Returns the volumes of the services that the caller may watch, in one namespace or, if it is empty, in all.
    pub async fn volume_summaries(&self, namespace: &str) -> Result<Vec<VolumeSummary>, ApiError> {
        let mut volumes = Vec::new();
        let mut offset = 0;
        loop {
            let window = self.volume_window(namespace, offset).await?;
            volumes.extend(window.volumes);
            offset += WINDOW_ROWS;
            if offset >= window.total {
                return Ok(volumes);
            }
        }
    }

    async fn volume_window(&self, namespace: &str, offset: u32) -> Result<VolumeSummaries, ApiError> {
        let request = SummariesRequest {
            namespace: namespace.to_string(),
            window: Some(Window {
                offset,
                limit: WINDOW_ROWS,
                ..Window::default()
            }),
        };
        let opened = self.pool.call(Idempotency::Idempotent, |channel| {
            let mut client = SummariesClient::new(self.bearer.attach(channel)).with_limits();
            let request = request.clone();
            async move { client.watch_volumes(request).await }
        });
        let first = opened.await?.message().await;
        let first = first.map_err(|status| stream_error(&status))?;
        first.ok_or_else(|| ApiError::unavailable("server", "sent no list of volumes"))
    }
}
