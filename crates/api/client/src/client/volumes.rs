//! The volumes of services, and their moves and backups.

use gantry_model::{ApiError, ErrorCode, MoveId};
use gantry_proto::api::summaries_client::SummariesClient;
use gantry_proto::api::{self, SummariesRequest, VolumeSummaries, VolumeSummary, Window};
use gantry_rpc::{Idempotency, WithLimits};

use super::{Client, RECONNECT, is_transient, stream_problem};

/// The largest window that a server returns.
const WINDOW_ROWS: u32 = 500;

impl Client {
    /// Starts a move, or returns the one that is under way to the same node.
    pub async fn move_volume(&self, request: &api::MoveVolumeRequest) -> Result<api::VolumeMoveReply, ApiError> {
        let reply = self.query(request, |mut cluster, request| async move {
            cluster.move_volume(request).await
        });
        reply.await
    }

    /// Lists the copies of a volume, and starts to adopt the one that the request chooses.
    pub async fn adopt_volume(&self, request: &api::AdoptVolumeRequest) -> Result<api::AdoptVolumeReply, ApiError> {
        let reply = self.call(Idempotency::NonIdempotent, |mut cluster| {
            let request = request.clone();
            async move { cluster.adopt_volume(request).await }
        });
        reply.await
    }

    /// Aborts the move of a volume.
    pub async fn cancel_volume_move(
        &self,
        request: &api::CancelVolumeMoveRequest,
    ) -> Result<api::VolumeMoveReply, ApiError> {
        let reply = self.call(Idempotency::NonIdempotent, |mut cluster| {
            let request = request.clone();
            async move { cluster.cancel_volume_move(request).await }
        });
        reply.await
    }

    /// Backs a volume up, and waits for the snapshot without a deadline.
    pub async fn back_up_volume(&self, request: api::VolumeBackupRequest) -> Result<api::VolumeBackupReply, ApiError> {
        let reply = self.connect().await?.back_up_volume(request).await;
        Ok(reply.map_err(|status| stream_problem(&status))?.into_inner())
    }

    /// Cancels the running backup of a volume, without waiting for its end.
    pub async fn cancel_volume_backup(&self, request: api::VolumeBackupRequest) -> Result<(), ApiError> {
        let reply = self.connect().await?.cancel_volume_backup(request).await;
        reply.map(drop).map_err(|status| stream_problem(&status))
    }

    /// Returns the snapshots of a volume, oldest first. The server limits the wait for the repository.
    pub async fn volume_snapshots(
        &self,
        request: api::VolumeBackupRequest,
    ) -> Result<Vec<api::VolumeSnapshot>, ApiError> {
        let reply = self.connect().await?.list_volume_snapshots(request).await;
        Ok(reply.map_err(|status| stream_problem(&status))?.into_inner().snapshots)
    }

    /// Starts to replace a volume with a snapshot. The server limits the wait for the repository.
    pub async fn restore_volume(
        &self,
        request: api::RestoreVolumeRequest,
    ) -> Result<api::RestoreVolumeReply, ApiError> {
        let reply = self.connect().await?.restore_volume(request).await;
        Ok(reply.map_err(|status| stream_problem(&status))?.into_inner())
    }

    /// Starts to replace a volume with its standby copy.
    pub async fn promote_volume(&self, request: &api::PromoteVolumeRequest) -> Result<api::VolumeMoveReply, ApiError> {
        let reply = self.call(Idempotency::NonIdempotent, |mut cluster| {
            let request = request.clone();
            async move { cluster.promote_volume(request).await }
        });
        reply.await
    }

    /// Returns the progress of a move. Like a watch, it waits for an election or a server that restarts.
    pub async fn volume_move(&self, id: MoveId) -> Result<api::VolumeMoveReply, ApiError> {
        let request = api::GetVolumeMoveRequest { id: id.to_string() };
        let get = || {
            self.query(&request, |mut cluster, request| async move {
                cluster.get_volume_move(request).await
            })
        };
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
        let first = first.map_err(|status| stream_problem(&status))?;
        first.ok_or_else(|| ApiError::new(ErrorCode::Unavailable, "server", "sent no list of volumes"))
    }
}
