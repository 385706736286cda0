//! Peer-to-peer image transfer by digest.
//!
//! The servers return the nodes that have a manifest, starting with those that the fewest clients were sent to. A node
//! at its upload limit rejects the request, and the next one is tried. A node that has fetched an image reports it
//! immediately and can serve it from then on, so a hundred nodes that need the same image do not queue on one source.
//! **Invariant:** content is verified before use, and the partial data of an interrupted transfer is kept for resuming.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use gantry_env::{Env, System};
use gantry_image_store::{Descriptor, GcNode, Lease, ManifestInfo, ManifestKind, Platform, Store};
use gantry_model::{ApiError, ByteSize, Digest, DurationMs, ErrorCode, ImageReference, NodeId};
use gantry_proto::api;
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_proto::internal::{GetBlobRequest, Holder, LocateImageRequest};
use gantry_rpc::{Remote, WithLimits, status};
use tokio::sync::mpsc;
use tonic::Streaming;
use tonic::transport::Channel;

use super::NodeImages;
use crate::host::ChunkReader;
use crate::limits::{BLOB_TIMEOUT, FETCH_LEASE, FETCH_PAUSE, FETCH_ROUNDS_MAX, FETCHES_MAX};

/// Maximum number of blob chunks buffered before they are written to disk.
const CHUNK_QUEUE_CAPACITY: usize = 8;

/// Maximum nesting depth of image indexes.
const INDEX_DEPTH_MAX: usize = 3;

/// A node to fetch content from.
#[derive(Debug, Clone)]
struct Source {
    node: NodeId,
    address: String,
}

/// Where content is fetched from. Without sources, the servers are asked for them and for a missing grant.
#[derive(Debug, Clone, Default)]
struct Origin {
    sources: Vec<Source>,
    /// Proves to the sources that this node may have the content.
    grant: String,
}

impl NodeImages {
    /// Fetches an image. For an index, fetches the manifest for this platform.
    pub(super) async fn fetch(&self, digest: Digest, reference: &str) -> Result<(), ApiError> {
        self.fetch_image(digest, INDEX_DEPTH_MAX).await?;
        tracing::info!(image = reference, %digest, "image fetched");
        self.refresh();
        Ok(())
    }

    async fn fetch_image(&self, digest: Digest, depth: usize) -> Result<(), ApiError> {
        // Protect the content from garbage collection during the transfer.
        let lease = self.store.lease_in_memory(FETCH_LEASE);
        lease.retain(GcNode::Manifest(digest))?;
        let info = self.fetch_manifest(digest, &Origin::default()).await?;
        if info.kind == ManifestKind::Index {
            let child = own_platform(&info).filter(|_| depth > 0).ok_or_else(|| {
                let reason = format!("has no manifest for {}", Platform::host());
                ApiError::not_found(format!("image index {digest}"), reason)
            })?;
            Box::pin(self.fetch_image(child, depth - 1)).await?;
        } else {
            self.fetch_blobs(&info, &Origin::default()).await?;
        }
        let committed = self.with_store(move |store| store.commit_image(digest)).await;
        drop(lease);
        committed.map(drop).map_err(ApiError::from)
    }

    /// Checks that a stored image is the one that a reference pins, or is listed by the index that it pins. The index is fetched if
    /// necessary, and kept so that later checks need no other node.
    pub(super) async fn check_pinned(&self, reference: &ImageReference, image: Digest) -> Result<(), ApiError> {
        let Some(pinned) = reference.digest().filter(|pinned| *pinned != image) else {
            return Ok(());
        };
        let target = self.store.target(reference);
        if target.is_some_and(|target| self.store.images_below(target).contains(&image)) {
            return Ok(());
        }
        let lease = self.store.lease_in_memory(FETCH_LEASE);
        lease.retain(GcNode::Manifest(pinned))?;
        let index = self.fetch_manifest(pinned, &Origin::default()).await?;
        if index.manifests.iter().all(|member| member.digest != image) {
            let reason = format!("{image} is not the pinned image");
            return Err(ApiError::invalid(format!("image {reference}"), reason));
        }
        self.with_store(move |store| store.commit_image(pinned)).await?;
        Ok(())
    }

    /// Fetches a manifest and its blobs and pins it for the cluster. The children of an index must be pinned
    /// individually.
    pub(crate) async fn pin(&self, digest: Digest, grant: String) -> Result<api::ImageInfo, ApiError> {
        let origin = Origin {
            sources: Vec::new(),
            grant,
        };
        let lease = self.store.lease_in_memory(FETCH_LEASE);
        lease.retain(GcNode::Manifest(digest))?;
        let was_present = self.is_complete(digest);
        let info = self.fetch_manifest(digest, &origin).await?;
        self.fetch_blobs(&info, &origin).await?;
        let _guard = self.removal_lock.read().await;
        // The lease keeps the content of an image that was removed in the meantime.
        if !was_present || self.store.info(digest).is_err() {
            self.check_still_in_cluster(digest).await?;
        }
        let bytes = self.with_store(move |store| store.manifest(digest)).await?.1;
        self.commit_and_pin(lease, bytes, Some(digest)).await
    }

    /// Fails if the manifest was removed from the cluster during the transfer, so that this node does not resurrect it.
    async fn check_still_in_cluster(&self, digest: Digest) -> Result<(), ApiError> {
        let request = LocateImageRequest {
            digest: digest.to_string(),
            ..LocateImageRequest::default()
        };
        match self.locate(request).await?.digest.is_empty() {
            true => Err(ApiError::not_found(
                format!("manifest {digest}"),
                "was removed from the cluster during the transfer",
            )),
            false => Ok(()),
        }
    }

    /// Stores and pins a manifest whose blobs are on this node or on `holders`.
    pub(crate) async fn put_manifest(
        &self,
        bytes: Vec<u8>,
        holders: &[Holder],
        grant: String,
    ) -> Result<api::ImageInfo, ApiError> {
        let info = ManifestInfo::parse(&bytes)?;
        let lease = self.store.lease_in_memory(FETCH_LEASE);
        for blob in info.blobs() {
            lease.retain(GcNode::Blob(blob.digest))?;
        }
        let origin = Origin {
            sources: holders.iter().filter_map(source).collect(),
            grant,
        };
        let mut missing = info.blobs();
        missing.retain(|blob| self.store.blob_size(blob.digest).is_none());
        // Without holders, the servers are asked for a blob, because they do not know the manifest yet.
        if let Some(first) = missing.first().map(|blob| blob.digest) {
            self.fetch_from_holders(first, missing, &origin).await?;
        }
        self.commit_and_pin(lease, bytes, None).await
    }

    /// Stores a manifest whose blobs are all present, pins it, and reports it to the cluster.
    async fn commit_and_pin(
        &self,
        lease: Lease,
        bytes: Vec<u8>,
        expected: Option<Digest>,
    ) -> Result<api::ImageInfo, ApiError> {
        let pinned = self.pinned.clone();
        let committed = self.with_store(move |store| -> Result<Digest, ApiError> {
            let info = store.put_manifest(&lease, &bytes, expected)?;
            pinned.set(store, info.digest, true)?;
            Ok(info.digest)
        });
        let digest = committed.await?;
        self.refresh();
        self.describe(digest).ok_or_else(|| {
            ApiError::internal(
                format!("manifest {digest}"),
                "disappeared immediately after being stored",
            )
        })
    }

    /// Fetches only the manifest.
    async fn fetch_manifest(&self, digest: Digest, known: &Origin) -> Result<ManifestInfo, ApiError> {
        if self.store.blob_size(digest).is_none() {
            self.fetch_from_holders(digest, vec![Descriptor::of_manifest(digest)], known)
                .await?;
        }
        let read = self.with_store(move |store| store.manifest(digest)).await;
        read.map(|(info, _)| info).map_err(ApiError::from)
    }

    /// Fetches the missing blobs that a manifest references directly.
    async fn fetch_blobs(&self, manifest: &ManifestInfo, known: &Origin) -> Result<(), ApiError> {
        let mut blobs = manifest.blobs();
        let missing = move |store: &Store| {
            blobs.retain(|blob| store.blob_size(blob.digest).is_none());
            blobs
        };
        let missing = self.with_store(missing).await;
        if missing.is_empty() {
            return Ok(());
        }
        self.fetch_from_holders(manifest.digest, missing, known).await
    }

    /// Fetches blobs from the `known` nodes, or else from those that the servers return for `wanted`. Blobs that one
    /// node fails to serve are requested from the next. If all nodes are at their upload limit, waits for one to free
    /// up or for a new holder.
    async fn fetch_from_holders(
        &self,
        wanted: Digest,
        mut blobs: Vec<Descriptor>,
        known: &Origin,
    ) -> Result<(), ApiError> {
        let mut last = ApiError::not_found(format!("content {wanted}"), "is not available on any running node")
            .hint("add the image again with `gantry image pull`, `load` or `import`");
        self.check_disk_space(&blobs)?;
        for round in 0..FETCH_ROUNDS_MAX {
            let origin = self.complete(known, wanted).await?;
            for source in &origin.sources {
                match self.fetch_from(&mut blobs, source, &origin.grant).await {
                    Ok(()) if blobs.is_empty() => return Ok(()),
                    Ok(()) => {}
                    Err(FetchError::Local(error)) => return Err(error),
                    Err(FetchError::Source(error)) => {
                        tracing::debug!(%error, %wanted, from = source.address, "failed to fetch content from a node");
                        last = error;
                    }
                }
            }
            if last.code != ErrorCode::Exhausted || round + 1 == FETCH_ROUNDS_MAX {
                break;
            }
            let pause = FETCH_PAUSE.0 + System.random_below(FETCH_PAUSE.0);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        // The caller may try another source. Local disk exhaustion was already returned above.
        if last.code == ErrorCode::Exhausted {
            last.code = ErrorCode::Unavailable;
        }
        Err(last)
    }

    /// Fails early if the blobs do not fit, instead of filling the disk for everything else.
    fn check_disk_space(&self, blobs: &[Descriptor]) -> Result<(), ApiError> {
        let missing = |blob: &Descriptor| Some(blob.size?.saturating_sub(self.store.partial_len(blob.digest)));
        let needed: u64 = blobs.iter().filter_map(missing).sum();
        let disk = self.store.disk_usage()?;
        let free = ByteSize(disk.total.0.saturating_sub(disk.used.0));
        if needed <= free.0 {
            return Ok(());
        }
        let reason = format!("not enough disk space: {} required, {free} available", ByteSize(needed));
        Err(ApiError::exhausted("image store", reason)
            .hint("free up disk space on the node, for example with `gantry image prune -a`"))
    }

    /// Fills in what `known` lacks.
    async fn complete(&self, known: &Origin, digest: Digest) -> Result<Origin, ApiError> {
        if !known.sources.is_empty() {
            return Ok(known.clone());
        }
        let request = LocateImageRequest {
            digest: digest.to_string(),
            ..LocateImageRequest::default()
        };
        let located = self.locate(request).await?;
        Ok(Origin {
            sources: located.holders.iter().filter_map(source).collect(),
            grant: if known.grant.is_empty() {
                located.grant
            } else {
                known.grant.clone()
            },
        })
    }

    /// Fetches blobs in concurrent batches and removes the completed ones from the list. Stops at the first failed
    /// batch and returns its error.
    async fn fetch_from(&self, blobs: &mut Vec<Descriptor>, source: &Source, grant: &str) -> Result<(), FetchError> {
        let remote = Remote::Agent(source.node);
        let peer = remote.object(&source.address);
        // A cached connection would hold its reverse tunnel, if it needs one, long after the transfer.
        let channel = self.channels.uncached(&source.address, remote);
        let mut outcome = Ok(());
        let mut left = Vec::new();
        for batch in std::mem::take(blobs).chunks(FETCHES_MAX) {
            if outcome.is_err() {
                left.extend_from_slice(batch);
                continue;
            }
            let fetches = batch
                .iter()
                .map(|blob| self.fetch_blob(blob.clone(), channel.clone(), peer.clone(), grant));
            for (blob, fetched) in batch.iter().zip(futures::future::join_all(fetches).await) {
                if let Err(error) = fetched {
                    left.push(blob.clone());
                    outcome = Err(error);
                }
            }
        }
        *blobs = left;
        outcome
    }

    /// Fetches and verifies a blob, resuming an interrupted transfer.
    async fn fetch_blob(
        &self,
        blob: Descriptor,
        channel: Channel,
        peer: String,
        grant: &str,
    ) -> Result<(), FetchError> {
        let digest = blob.digest;
        let offset = self.with_store(move |store| store.partial_len(digest)).await;
        let request = GetBlobRequest {
            digest: digest.to_string(),
            offset,
            length: 0,
            grant: grant.to_string(),
        };
        let mut client = NodeAgentClient::new(channel).with_limits();
        let opened = tokio::time::timeout(BLOB_TIMEOUT.to_std(), client.get_blob(request)).await;
        let opened = opened.map_err(|_| ApiError::new(ErrorCode::Timeout, peer.clone(), "did not respond"))?;
        let mut stream = opened.map_err(|status| status::to_error(&status, &peer))?.into_inner();
        let (chunks, source) = mpsc::channel::<Result<Bytes, io::Error>>(CHUNK_QUEUE_CAPACITY);
        let written = self.with_store(move |store| store.resume_blob(&blob, offset, ChunkReader::new(source)));
        let receive = async move {
            let received = receive(&mut stream, &chunks, &peer).await;
            if let Err(error) = &received {
                // The partial data is kept, but the reader must know that it is incomplete.
                let _ = chunks.send(Err(io::Error::other(error.to_string()))).await;
            }
            received
        };
        let (received, written) = tokio::join!(receive, written);
        received?;
        written.map_err(|error| match ApiError::from(error) {
            // Trying another node would not help.
            error if error.code == ErrorCode::Exhausted => FetchError::Local(error),
            error => FetchError::Source(error),
        })
    }
}

/// The reason a blob transfer failed.
enum FetchError {
    /// The source failed. Another node, or the same one later, may succeed.
    Source(ApiError),
    /// This node cannot store the blob.
    Local(ApiError),
}

impl From<ApiError> for FetchError {
    fn from(error: ApiError) -> Self {
        Self::Source(error)
    }
}

fn source(holder: &Holder) -> Option<Source> {
    let node = holder.node.parse().ok()?;
    Some(Source {
        node,
        address: holder.address.clone(),
    })
}

/// Returns the index entry that matches this host's platform.
fn own_platform(index: &ManifestInfo) -> Option<Digest> {
    let ours = Platform::host();
    let matches_platform = |descriptor: &&Descriptor| match &descriptor.platform {
        Some(platform) => platform.matches(&ours),
        None => index.manifests.len() == 1,
    };
    index
        .manifests
        .iter()
        .find(matches_platform)
        .map(|descriptor| descriptor.digest)
}

/// Forwards chunks until the end of the blob.
async fn receive(
    stream: &mut Streaming<api::Chunk>,
    chunks: &mpsc::Sender<Result<Bytes, io::Error>>,
    peer: &str,
) -> Result<(), ApiError> {
    let stalled = || ApiError::new(ErrorCode::Timeout, peer, "stopped sending");
    loop {
        let next = tokio::time::timeout(DurationMs::to_std(BLOB_TIMEOUT), stream.message())
            .await
            .map_err(|_| stalled())?;
        let Some(chunk) = next.map_err(|status| status::to_error(&status, peer))? else {
            return Ok(());
        };
        // Otherwise a node could hold the transfer for good.
        if chunk.data.is_empty() {
            return Err(stalled());
        }
        // If the store stops reading, it reports its own error.
        if chunks.send(Ok(chunk.data)).await.is_err() {
            return Ok(());
        }
    }
}
