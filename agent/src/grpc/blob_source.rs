//! Serves blobs to servers and other nodes, including blobs that are still arriving and deltas of layers.
//!
//! **Invariant:** another node gets a blob, its delta or anything derived from it only with a grant for that blob.
//!
//! **Invariant:** the bytes for a server, which passes them to a user, are verified as they are read. A node verifies for itself.

use std::io::{self, Read, Seek, SeekFrom};
use std::sync::Arc;

use gantry_image_spec::Hasher;
use gantry_image_store::{BlockKey, Store, is_delta_of};
use gantry_model::object::Role;
use gantry_model::{ApiError, Digest};
use gantry_proto::api::Chunk;
use gantry_proto::internal::{GetBlobRequest, HashBlobReply, MakeDeltaReply, MakeDeltaRequest};
use gantry_rpc::Caller;
use gantry_rpc::keyed_limiter::{KeyedLimiter, KeyedPermit};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tonic::Request;

use super::blobs::parse;
use super::chunks::{read_error, send_bytes};
use super::{NodeService, ResponseStream, is_local};
use crate::host::blocking;
use crate::limits::{
    BLOB_PASSES_MAX, BLOB_PIECE_BYTES, BLOB_READERS_MAX, BLOB_READERS_PER_NODE_MAX, BLOB_SMALL_BYTES, BLOB_TIMEOUT,
    CHUNK_BYTES,
};

/// Limits the work that this node does for the transfers of others.
#[derive(Debug, Clone)]
pub(crate) struct TransferLimiter {
    readers: Arc<Semaphore>,
    readers_by_node: Arc<KeyedLimiter>,
    passes: Arc<Semaphore>,
    /// A node has one pass running or queued, so its backlog delays only itself.
    passes_by_node: Arc<KeyedLimiter>,
    /// Queues of the requests for deltas, by the first digit of the layer's digest.
    delta_queues: Arc<[Mutex<()>; 16]>,
}

impl Default for TransferLimiter {
    fn default() -> Self {
        Self {
            readers: Arc::new(Semaphore::new(BLOB_READERS_MAX)),
            readers_by_node: Arc::new(KeyedLimiter::per_key(BLOB_READERS_PER_NODE_MAX)),
            passes: Arc::new(Semaphore::new(BLOB_PASSES_MAX)),
            passes_by_node: Arc::new(KeyedLimiter::per_key(1)),
            delta_queues: Arc::default(),
        }
    }
}

/// Counts a transfer until it is dropped.
struct Slot {
    _shared: OwnedSemaphorePermit,
    _own: Option<KeyedPermit>,
}

impl TransferLimiter {
    /// Acquires a transfer slot. Other nodes fail fast and try another source; requests on behalf of users wait.
    async fn acquire(&self, node: Option<&str>) -> Result<Slot, ApiError> {
        let slot = match node {
            Some(node) => self.try_slot(node),
            None => self.wait_for_slot().await,
        };
        slot.ok_or_else(|| ApiError::exhausted("node", "too many concurrent blob transfers"))
    }

    fn try_slot(&self, node: &str) -> Option<Slot> {
        Some(Slot {
            _own: Some(self.readers_by_node.try_acquire(node)?),
            _shared: Arc::clone(&self.readers).try_acquire_owned().ok()?,
        })
    }

    async fn wait_for_slot(&self) -> Option<Slot> {
        let acquiring = Arc::clone(&self.readers).acquire_owned();
        let acquired = tokio::time::timeout(BLOB_TIMEOUT.to_std(), acquiring).await;
        Some(Slot {
            _own: None,
            _shared: acquired.ok()?.ok()?,
        })
    }

    /// Waits until the caller's earlier passes have ended.
    async fn pass_turn(&self, node: Option<&str>) -> KeyedPermit {
        self.passes_by_node.acquire(node.unwrap_or_default()).await
    }
}

/// Streams a blob from an offset.
pub(super) async fn get(
    service: &NodeService,
    request: &Request<GetBlobRequest>,
) -> Result<ResponseStream<Chunk>, ApiError> {
    let node = calling_node(request);
    let is_for_user = node.is_none();
    let digest = granted_blob(service, request).await?;
    let GetBlobRequest { offset, length, .. } = *request.get_ref();
    let size = service.images.store().blob_size(digest);
    let permit = match size > Some(BLOB_SMALL_BYTES) || service.images.incoming(digest).is_some() {
        true => Some(service.readers.acquire(node).await?),
        false => None,
    };
    let reader = match is_for_user {
        false => open_unverified(service, digest, offset)?,
        true => Box::new(
            service
                .images
                .with_store(move |store| store.read_blob(digest, offset))
                .await?,
        ),
    };
    Ok(send_bytes(move |sink| {
        let _permit = permit;
        let limit = if length == 0 { u64::MAX } else { length };
        let mut reader = io::BufReader::with_capacity(CHUNK_BYTES, reader.take(limit));
        io::copy(&mut reader, sink)
            .map(drop)
            .map_err(|error| read_error(&error))
    }))
}

/// Returns the digests of the pieces of a stored blob. Fails if the blob is damaged here too.
pub(super) async fn hash(service: &NodeService, request: &Request<GetBlobRequest>) -> Result<HashBlobReply, ApiError> {
    let digest = granted_blob(service, request).await?;
    let turn = service.readers.pass_turn(calling_node(request)).await;
    run_pass(service, turn, move |store| {
        let mut blob = store.read_blob(digest, 0)?;
        let mut pieces = Vec::new();
        for _ in (0..blob.size()).step_by(BLOB_PIECE_BYTES) {
            let mut hasher = Hasher::default();
            let mut piece = blob.by_ref().take(BLOB_PIECE_BYTES as u64);
            io::copy(&mut piece, &mut hasher).map_err(|error| read_error(&error))?;
            pieces.push(hasher.digest().hex());
        }
        Ok(HashBlobReply { pieces })
    })
    .await
}

/// Stores a delta of a layer, which the caller then fetches as a blob.
pub(super) async fn make_delta(
    service: &NodeService,
    request: &Request<MakeDeltaRequest>,
) -> Result<MakeDeltaReply, ApiError> {
    let MakeDeltaRequest { digest, grant, blocks } = request.get_ref();
    let digest = parse(digest)?;
    if let Some(node) = calling_node(request) {
        service.images.check_grant(node, grant, digest).await?;
    }
    let turn = service.readers.pass_turn(calling_node(request)).await;
    let blocks: Vec<BlockKey> = blocks.iter().copied().map(BlockKey).collect();
    // All nodes of a rollout ask for the same delta, and must not occupy every slot while the first request makes it.
    let queue = usize::from_str_radix(&digest.hex()[..1], 16).unwrap_or(0);
    let _first_in_queue = service.readers.delta_queues[queue].lock().await;
    let delta = run_pass(service, turn, move |store| store.make_delta(digest, &blocks)).await?;
    Ok(delta.map_or_else(MakeDeltaReply::default, |delta| MakeDeltaReply {
        digest: delta.digest.to_string(),
        size_bytes: delta.size.unwrap_or(0),
    }))
}

/// Runs an operation that reads a whole blob. It keeps its slot even if the caller disconnects, because it cannot be cancelled.
async fn run_pass<T: Send + 'static>(
    service: &NodeService,
    turn: KeyedPermit,
    pass: impl FnOnce(&Store) -> T + Send + 'static,
) -> T {
    let permit = Arc::clone(&service.readers.passes).acquire_owned().await;
    let running = service.images.with_store(move |store| {
        let _permit = permit;
        let _turn = turn;
        pass(store)
    });
    running.await
}

/// Returns the ID of the calling node, or `None` for a server and for root on this node.
fn calling_node<T>(request: &Request<T>) -> Option<&str> {
    let peer = request.extensions().get::<Caller>()?.peer.as_ref()?;
    (peer.role == Role::Agent && !is_local(request)).then_some(&peer.id)
}

/// Returns the requested blob if the caller may read it.
async fn granted_blob(service: &NodeService, request: &Request<GetBlobRequest>) -> Result<Digest, ApiError> {
    let GetBlobRequest {
        digest,
        grant,
        delta_of,
        ..
    } = request.get_ref();
    let digest = parse(digest)?;
    let Some(node) = calling_node(request) else {
        return Ok(digest);
    };
    if delta_of.is_empty() {
        return service.images.check_grant(node, grant, digest).await.map(|()| digest);
    }
    let layer = parse(delta_of)?;
    service.images.check_grant(node, grant, layer).await?;
    // The content decides, since the node that named this delta may have named a private blob instead.
    if let Ok(content) = open_unverified(service, digest, 0) {
        // Reading a blob that is still arriving occupies a thread.
        let is_arriving = service.images.incoming(digest).is_some();
        let permit = if is_arriving {
            Some(service.readers.acquire(Some(node)).await?)
        } else {
            None
        };
        if blocking(move || (is_delta_of(content, layer), permit)).await.0 {
            return Ok(digest);
        }
    }
    Err(ApiError::not_found(format!("delta {digest}"), "not found on this node"))
}

/// Opens a blob that is stored or is arriving.
fn open_unverified(service: &NodeService, digest: Digest, offset: u64) -> Result<Box<dyn Read + Send>, ApiError> {
    // In this order, because a transfer ends only after its blob is stored.
    if let Some(incoming) = service.images.incoming(digest) {
        return Ok(Box::new(incoming.reader(offset)));
    }
    let mut file = service.images.store().open_blob(digest)?;
    file.seek(SeekFrom::Start(offset)).map_err(|error| read_error(&error))?;
    Ok(Box::new(file))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn one_node_leaves_transfers_and_passes_to_others() {
        let limiter = TransferLimiter::default();
        let held: Vec<Slot> = std::iter::from_fn(|| limiter.try_slot("greedy")).collect();
        assert_eq!(held.len(), BLOB_READERS_PER_NODE_MAX);
        assert!(limiter.acquire(Some("other")).await.is_ok());
        assert!(limiter.acquire(None).await.is_ok());

        let _turn = limiter.pass_turn(Some("greedy")).await;
        assert!(limiter.pass_turn(Some("greedy")).now_or_never().is_none());
        assert!(limiter.pass_turn(Some("other")).now_or_never().is_some());
    }
}
