//! The volumes of services.

use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::summaries_client::SummariesClient;
use gantry_proto::api::{SummariesRequest, VolumeSummaries, VolumeSummary, Window};
use gantry_rpc::{Idempotency, WithLimits};

use super::{Client, stream_problem};

/// The largest window that a server returns.
const WINDOW_ROWS: u32 = 500;

impl Client {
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
