//! Blob uploads. An upload is stored on one node and has the ID `NODE.UPLOAD`, so any server can continue it.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use gantry_model::object::{Node, UploadedBlob};
use gantry_model::{ApiError, ByteSize, Digest, DurationMs, ErrorCode, NodeId};
use gantry_proto::api::Empty;
use gantry_proto::internal::{RetainBlobRequest, UploadPiece, UploadReply, UploadRequest, UploadStart, upload_piece};
use gantry_registry_server::{ByteStream, Code, RegistryError, Repository, UploadChunk};
use gantry_state::{Key, Object, Op, Precondition, RegistryKey, RegistryObject, State, Transaction};
use tokio::sync::Notify;

use super::contents::{Contents, holders};
use super::nodes::{no_ready_node, ready, storage_candidates};
use super::{Registry, unknown_blob};
use crate::agents::client::{agent, node_error};

/// How long an uploaded blob is retained without a manifest that references it. Agents use the same period.
pub(super) const UPLOAD_RETENTION: DurationMs = DurationMs::secs(24 * 3600);

/// Idle timeout of an upload request. The client can resume the upload later.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of upload chunks buffered between the client and the node.
const BUFFERED_CHUNKS: usize = 16;

impl Registry {
    pub(super) async fn open_upload(&self, repository: &Repository) -> Result<String, RegistryError> {
        let state = self.latest_state().await;
        let mut last_error = no_ready_node(&state, &repository.name);
        for node in storage_candidates(&state, &repository.name) {
            match agent(&self.context, node).begin_upload(Empty {}).await {
                Ok(begun) => return Ok(format!("{}.{}", node.id, begun.into_inner().upload)),
                Err(status) => last_error = node_error(&status, node).into(),
            }
        }
        Err(last_error)
    }

    pub(super) async fn size_of_upload(&self, upload: &str) -> Result<u64, RegistryError> {
        let (node, request) = self.locate(upload)?;
        let status = agent(&self.context, &node).upload_status(request).await;
        let reply = status.map_err(|status| upload_error(node_error(&status, &node), upload))?;
        Ok(reply.into_inner().size)
    }

    pub(super) async fn drop_upload(&self, upload: &str) -> Result<(), RegistryError> {
        let (node, request) = self.locate(upload)?;
        let cancelled = agent(&self.context, &node).cancel_upload(request).await;
        cancelled
            .map(drop)
            .map_err(|status| upload_error(node_error(&status, &node), upload))
    }

    fn locate(&self, upload: &str) -> Result<(Node, UploadRequest), RegistryError> {
        let parts = upload.split_once('.');
        let named = parts.and_then(|(node, id)| Some((node.parse::<NodeId>().ok()?, id.to_string())));
        let (node, upload) = named.ok_or_else(|| unknown_upload(upload))?;
        let state = self.context.raft.state();
        let node = ready(&state, node)?.clone();
        Ok((node, UploadRequest { upload }))
    }

    pub(super) async fn append_upload(
        &self,
        repository: &Repository,
        upload: &str,
        piece: UploadChunk,
    ) -> Result<u64, RegistryError> {
        let (node, request) = self.locate(upload)?;
        let finish = piece.finish;
        let start = UploadStart {
            upload: request.upload,
            offset: piece.offset,
            finish: finish.map(|digest| digest.to_string()).unwrap_or_default(),
        };
        let reply = self.send(&node, start, piece.bytes).await;
        let reply = reply.map_err(|error| upload_error(error, upload))?;
        if let Some(digest) = finish {
            self.record_upload(repository, digest, ByteSize(reply.size), &[node.id])
                .await?;
        }
        Ok(reply.size)
    }

    /// Forwards the client's bytes to the node with backpressure. If the client aborts, the call is aborted too, so
    /// that the node does not mistake the abort for the end of the upload.
    async fn send(&self, node: &Node, start: UploadStart, bytes: ByteStream) -> Result<UploadReply, ApiError> {
        let (pieces, receiver) = tokio::sync::mpsc::channel(BUFFERED_CHUNKS);
        let aborted = Arc::new(AbortSignal::default());
        let first = UploadPiece {
            piece: Some(upload_piece::Piece::Start(start)),
        };
        let feeding = feed(bytes, first, pieces, Arc::clone(&aborted));
        let mut agent = agent(&self.context, node);
        let call = agent.write_upload(tokio_stream::wrappers::ReceiverStream::new(receiver));
        tokio::pin!(call, feeding);
        let mut fed = false;
        loop {
            tokio::select! {
                biased;
                () = aborted.notify.notified() => {
                    return Err(ApiError::unavailable("upload", aborted.reason()));
                }
                reply = &mut call => {
                    return reply.map(tonic::Response::into_inner).map_err(|status| node_error(&status, node));
                }
                () = &mut feeding, if !fed => fed = true,
            }
        }
    }

    /// Records an uploaded blob so that a later manifest can reference it.
    async fn record_upload(
        &self,
        repository: &Repository,
        digest: Digest,
        size: ByteSize,
        nodes: &[NodeId],
    ) -> Result<(), RegistryError> {
        let now = self.context.env.now();
        let committed = self.context.commit(|state| {
            let mut blob = state.uploaded_blob(digest).cloned().unwrap_or_else(|| UploadedBlob {
                digest,
                size,
                nodes: [].into(),
                repositories: [].into(),
            });
            blob.nodes.extend(nodes);
            blob.repositories
                .insert(repository.name.clone(), now.after(UPLOAD_RETENTION));
            let transaction = Transaction::new(now, vec![put(RegistryObject::Blob(blob))]);
            Ok(self.decision(transaction.requiring(unchanged(state, RegistryKey::Blob(digest)))))
        });
        committed.await.map(drop).map_err(RegistryError::from)
    }

    pub(super) async fn mount_blob(
        &self,
        repository: &Repository,
        digest: Digest,
        from: &Repository,
    ) -> Result<bool, RegistryError> {
        let state = self.latest_state().await;
        let Some(size) = Contents::of(&state, from).blob(digest, self.context.env.now()) else {
            return Ok(false);
        };
        for node in holders(&state, digest) {
            let request = RetainBlobRequest {
                digest: digest.to_string(),
            };
            if agent(&self.context, node).retain_blob(request).await.is_ok() {
                self.record_upload(repository, digest, ByteSize(size), &[node.id])
                    .await?;
                return Ok(true);
            }
        }
        // No holder is available, so the client must upload the blob.
        Ok(false)
    }

    pub(super) async fn remove_blob(&self, repository: &Repository, digest: Digest) -> Result<(), RegistryError> {
        let now = self.context.env.now();
        let state = self.latest_state().await;
        if Contents::of(&state, repository).references_blob(digest) {
            let message = format!("blob {digest} is referenced by a manifest in {}", repository.familiar);
            return Err(RegistryError::new(Code::Denied, message));
        }
        let has = |state: &State| {
            let blob = state.uploaded_blob(digest);
            blob.is_some_and(|blob| blob.repositories.contains_key(&repository.name))
        };
        if !has(&state) {
            return Err(unknown_blob(repository, digest));
        }
        let committed = self.context.commit(|state| {
            let ops = state
                .uploaded_blob(digest)
                .map(|blob| unlink_blob(blob, &repository.name));
            let transaction = Transaction::new(now, ops.into_iter().collect());
            Ok(self.decision(transaction.requiring(unchanged(state, RegistryKey::Blob(digest)))))
        });
        committed.await.map(drop).map_err(RegistryError::from)
    }
}

/// Removes a repository from an uploaded blob's record, and deletes the record if no repository is left.
pub(super) fn unlink_blob(blob: &UploadedBlob, repository: &str) -> Op {
    let mut blob = blob.clone();
    blob.repositories.remove(repository);
    if blob.repositories.is_empty() {
        Op::Delete(Key::Registry(RegistryKey::Blob(blob.digest)))
    } else {
        put(RegistryObject::Blob(blob))
    }
}

pub(super) fn put(object: RegistryObject) -> Op {
    Op::put(Object::Registry(object))
}

pub(super) fn unchanged(state: &State, key: RegistryKey) -> Precondition {
    gantry_leader::admission::unchanged(state, Key::Registry(key))
}

/// Signals that the client aborted the upload, and why.
#[derive(Default)]
struct AbortSignal {
    reason: Mutex<String>,
    notify: Notify,
}

impl AbortSignal {
    fn abort(&self, reason: String) {
        *self.reason.lock().unwrap_or_else(PoisonError::into_inner) = reason;
        self.notify.notify_one();
    }

    fn reason(&self) -> String {
        self.reason.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

async fn feed(
    mut bytes: ByteStream,
    first: UploadPiece,
    pieces: tokio::sync::mpsc::Sender<UploadPiece>,
    aborted: Arc<AbortSignal>,
) {
    if pieces.send(first).await.is_err() {
        return;
    }
    loop {
        let next: Result<Option<std::io::Result<Bytes>>, _> = tokio::time::timeout(IDLE_TIMEOUT, bytes.next()).await;
        let data = match next {
            Ok(Some(Ok(data))) => data,
            Ok(None) => return,
            Ok(Some(Err(error))) => {
                aborted.abort(format!("client aborted the upload: {error}"));
                return std::future::pending().await;
            }
            Err(_) => {
                aborted.abort(format!("client was idle for {} s", IDLE_TIMEOUT.as_secs()));
                return std::future::pending().await;
            }
        };
        let piece = UploadPiece {
            piece: Some(upload_piece::Piece::Data(data)),
        };
        // If the node stops reading, its response carries the error.
        if pieces.send(piece).await.is_err() {
            return;
        }
    }
}

fn unknown_upload(upload: &str) -> RegistryError {
    RegistryError::new(Code::BlobUploadUnknown, format!("upload {upload} not found"))
}

/// Maps an agent's upload error to a registry protocol error.
fn upload_error(error: ApiError, upload: &str) -> RegistryError {
    match error.code {
        ErrorCode::NotFound => unknown_upload(upload),
        ErrorCode::Conflict => RegistryError::new(Code::RangeInvalid, error.reason),
        ErrorCode::Invalid => RegistryError::new(Code::DigestInvalid, error.reason),
        ErrorCode::Denied
        | ErrorCode::Exhausted
        | ErrorCode::Unavailable
        | ErrorCode::AlreadyExists
        | ErrorCode::Timeout
        | ErrorCode::Internal => error.into(),
    }
}
