//! The `gantry.api.v1.Backups` service.

use std::sync::Arc;

use bytes::Bytes;
use gantry_model::{ApiError, Timestamp};
use gantry_proto::api::backups_server::Backups;
use gantry_proto::api::{BackupPart, BackupSummary, ConfirmBackupRequest, CreateBackupRequest, Empty};
use gantry_rpc::status::from_error;
use sha2::{Digest, Sha256};
use tonic::{Request, Response};

use super::{RpcResult, respond};
use crate::context::Context;
use crate::context::watch_engine::ResponseStream;
use crate::recovery;
use crate::recovery::backup::{self, Protection};

/// Bytes of a backup in one message.
const PART_BYTES: usize = 1 << 20;

/// The backup API of one server.
pub struct BackupService(pub Arc<Context>);

#[tonic::async_trait]
impl Backups for BackupService {
    type CreateStream = ResponseStream<BackupPart>;

    async fn create(&self, request: Request<CreateBackupRequest>) -> RpcResult<Self::CreateStream> {
        let protection = match request.get_ref().client_encrypts {
            true => Protection::None,
            false => Protection::Recipients(Vec::new()),
        };
        let taken = backup::take(&self.0, protection).await;
        let taken = taken.map_err(|error| from_error(&error))?;
        let file = Bytes::from(taken.file);
        let part = |data| BackupPart {
            data: file.slice_ref(data),
            summary: None,
        };
        let mut parts: Vec<BackupPart> = file.chunks(PART_BYTES).map(part).collect();
        parts.push(BackupPart {
            data: Bytes::new(),
            summary: Some(BackupSummary {
                sha256: Bytes::copy_from_slice(&Sha256::digest(&file)),
                taken_at_ms: taken.taken_at.0,
                revision: taken.revision,
            }),
        });
        let stream: Self::CreateStream = Box::pin(futures::stream::iter(parts.into_iter().map(Ok)));
        Ok(Response::new(stream))
    }

    async fn confirm(&self, request: Request<ConfirmBackupRequest>) -> RpcResult<Empty> {
        let recorded = match request.get_ref().taken_at_ms {
            0 => Err(ApiError::invalid("backup", "taken_at_ms is required")),
            taken_at => backup::record(&self.0, Timestamp(taken_at)).await,
        };
        respond(recorded.map(|()| Empty {}))
    }

    async fn resume(&self, _: Request<Empty>) -> RpcResult<Empty> {
        respond(recovery::confirm(&self.0).await.map(|()| Empty {}))
    }
}
