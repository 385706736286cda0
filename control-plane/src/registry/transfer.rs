//! Streams blobs from nodes. If the source node fails mid-transfer, the download resumes from another holder.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use gantry_model::object::Node;
use gantry_model::{ApiError, Digest, NodeId};
use gantry_proto::api::Chunk;
use gantry_proto::internal::GetBlobRequest;
use gantry_registry_server::{ByteStream, RegistryError};
use tonic::{Status, Streaming};

use super::contents::holders;
use crate::agents::client::{agent, call, node_error};
use crate::context::Context;

/// Time without data after which a transfer switches to another node.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Largest message of a node. Agents send chunks of 256 KiB.
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// Maximum number of passes over all holders, and the delay between passes. New holders may appear, and busy ones may
/// free up.
const ROUNDS_MAX: u32 = 20;
const ROUND_DELAY: Duration = Duration::from_millis(500);

/// An in-progress blob download.
struct Transfer {
    context: Arc<Context>,
    digest: Digest,
    position: u64,
    end: u64,
    source: Option<(Node, Streaming<Chunk>)>,
    /// Holders that failed in this round.
    failed: Vec<NodeId>,
    rounds: u32,
}

/// Streams the bytes of a blob from `start` to `end`. The first chunk has been received when this returns.
pub(super) async fn read(
    context: &Arc<Context>,
    digest: Digest,
    start: u64,
    end: u64,
) -> Result<ByteStream, RegistryError> {
    let mut transfer = Transfer {
        context: context.clone(),
        digest,
        position: start,
        end,
        source: None,
        failed: Vec::new(),
        rounds: 0,
    };
    let first = transfer.next().await.map_err(RegistryError::from)?;
    let rest = stream::unfold(Some(transfer), |transfer| async {
        let mut transfer = transfer?;
        match transfer.next().await {
            Ok(Some(bytes)) => Some((Ok(bytes), Some(transfer))),
            Ok(None) => None,
            Err(error) => Some((Err(io::Error::other(error.to_string())), None)),
        }
    });
    let first = stream::iter(first.map(Ok));
    Ok(Box::pin(first.chain(rest)))
}

impl Transfer {
    /// Returns the next chunk, or `None` at the end. Fails if no holder can provide it.
    async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        while self.position < self.end {
            let (node, mut chunks) = match self.source.take() {
                Some(source) => source,
                None => self.open().await?,
            };
            match receive(&mut chunks).await {
                Ok(data) => {
                    let left = usize::try_from(self.end - self.position).unwrap_or(usize::MAX);
                    let bytes = data.slice(..data.len().min(left));
                    self.position += bytes.len() as u64;
                    self.rounds = 0;
                    self.source = Some((node, chunks));
                    return Ok(Some(bytes));
                }
                Err(status) => self.mark_failed(&node, &node_error(&status, &node).to_string()),
            }
        }
        Ok(None)
    }

    fn mark_failed(&mut self, node: &Node, reason: &str) {
        tracing::info!(node = %node.name, blob = %self.digest, at = self.position, reason, "resuming blob transfer from another node");
        self.failed.push(node.id);
    }

    /// Opens a stream from the first holder that responds, starting at a random one to spread the load.
    async fn open(&mut self) -> Result<(Node, Streaming<Chunk>), ApiError> {
        let mut last_error =
            ApiError::unavailable(format!("blob {}", self.digest), "no node that holds it is available");
        loop {
            let state = self.context.raft.state();
            let mut candidates: Vec<Node> = holders(&state, self.digest).into_iter().cloned().collect();
            candidates.retain(|node| !self.failed.contains(&node.id));
            drop(state);
            let offset = usize::try_from(self.context.env.random_below(candidates.len() as u64)).unwrap_or(0);
            candidates.rotate_left(offset);
            for node in candidates {
                match self.request_blob(&node).await {
                    Ok(chunks) => return Ok((node, chunks)),
                    Err(error) => {
                        self.mark_failed(&node, &error.to_string());
                        last_error = error;
                    }
                }
            }
            self.rounds += 1;
            if self.rounds >= ROUNDS_MAX {
                return Err(last_error);
            }
            self.failed.clear();
            tokio::time::sleep(ROUND_DELAY).await;
        }
    }

    async fn request_blob(&self, node: &Node) -> Result<Streaming<Chunk>, ApiError> {
        let request = GetBlobRequest {
            digest: self.digest.to_string(),
            offset: self.position,
            length: self.end - self.position,
            ..GetBlobRequest::default()
        };
        let mut agent = agent(&self.context, node).max_decoding_message_size(CHUNK_BYTES_MAX);
        call(node, STALL_TIMEOUT, agent.get_blob(request)).await
    }
}

/// Returns the next bytes of an unfinished blob. An empty chunk is a failure, or a node could hold the transfer for good.
async fn receive(chunks: &mut (impl Stream<Item = Result<Chunk, Status>> + Unpin)) -> Result<Bytes, Status> {
    let next = tokio::time::timeout(STALL_TIMEOUT, chunks.next()).await;
    let next = next.map_err(|_| Status::deadline_exceeded("transfer stalled"))?;
    let chunk = next.transpose()?.filter(|chunk| !chunk.data.is_empty());
    let chunk = chunk.ok_or_else(|| Status::unavailable("unexpected end of stream"))?;
    Ok(chunk.data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_empty_chunk_is_no_progress() {
        let mut chunks = stream::iter(["a", "", "b"].map(|data| Chunk { data: data.into() })).map(Ok);
        assert_eq!(receive(&mut chunks).await.unwrap(), "a");
        let status = receive(&mut chunks).await.unwrap_err();
        assert_eq!(status.message(), "unexpected end of stream");
    }
}
