//! The volumes of services, and their moves.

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
        let (mut volumes, mut offset) = (Vec::new(), 0);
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
