//! Gets the layers of an image that will be used on this node: by a delta if it has the previous version, and otherwise by unpacking each
//! blob as it arrives.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::{StreamExt, TryStreamExt, stream};
use gantry_image_store::{DeltaBase, Descriptor, GcNode, Lease, ManifestInfo, Store};
use gantry_model::{ApiError, Digest, DurationMs};
use gantry_proto::internal::MakeDeltaRequest;

use super::NodeImages;
use super::download::check_disk_space;
use super::peers::Origin;
use super::progress::{Fetch, LayerProgress};
use super::transfers::Transfer;
use crate::limits::{FETCHES_MAX, blob_pass_timeout};

/// The holders that are asked for a delta before the whole blob is fetched.
const DELTA_SOURCES_MAX: usize = 2;

/// Shorter than the 5 s after which a download looks for a faster source.
const SUBSTITUTE_DELAY: DurationMs = DurationMs::secs(2);

/// The fetch of the layers of one manifest.
pub(super) struct LayerFetch<'a> {
    pub(super) images: &'a NodeImages,
    pub(super) manifest: &'a ManifestInfo,
    /// The image whose files may be reused. Without one, every blob is fetched.
    pub(super) previous: Option<Digest>,
    pub(super) lease: &'a Arc<Lease>,
    pub(super) progress: &'a Fetch,
}

impl LayerFetch<'_> {
    pub(super) async fn run(&self) -> Result<(), ApiError> {
        let mut blobs = self.manifest.blobs();
        for blob in &blobs {
            self.lease.retain(GcNode::Blob(blob.digest))?;
        }
        if self.previous.is_none() {
            check_disk_space(&self.images.store, &blobs)?;
        }
        // The config has the diff IDs against which layers are verified.
        if let Some(config) = &self.manifest.config {
            self.images.transfers.fetch(config, &self.origin()).await?;
            blobs.retain(|blob| blob.digest != config.digest);
        }
        self.progress.begin(blobs.iter().map(size).fold(0, u64::saturating_add));
        let fetches: Vec<_> = blobs.iter().map(|blob| self.fetch_layer(blob)).collect();
        stream::iter(fetches).buffer_unordered(FETCHES_MAX).try_collect().await
    }

    async fn fetch_layer(&self, blob: &Descriptor) -> Result<(), ApiError> {
        let digest = blob.digest;
        let gets_blob_anyway =
            self.images.transfers.incoming(digest).is_some() || self.images.store.blob_size(digest).is_some();
        if let Some(previous) = self.previous.filter(|_| !gets_blob_anyway) {
            match self.assemble(blob, previous).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(%error, layer = %digest, "fetching a whole layer, because its delta failed")
                }
            }
        }
        let Some(transfer) = self.join(blob, blob, &self.origin())? else {
            return Ok(());
        };
        let previous = self.previous;
        let incoming = Arc::clone(&transfer.incoming);
        let unpacking = self
            .with_store(move |store, lease, image| store.unpack_incoming(lease, image, digest, previous, &incoming));
        if let Err(error) = unpacking.await {
            // The transfer may yet repair the blob. If the layer is at fault, unpacking the image reports that.
            tracing::debug!(%error, layer = %digest, "failed to unpack a layer as it arrived");
        }
        transfer.finished().await
    }

    /// Gets a layer without its blob. Returns `false` if the previous version has too little of it.
    async fn assemble(&self, blob: &Descriptor, previous: Digest) -> Result<bool, ApiError> {
        let digest = blob.digest;
        let is_present = self.with_store(move |store, lease, image| store.retain_assembled(lease, image, digest));
        if is_present.await? {
            self.count_as_reused(blob);
            return Ok(true);
        }
        let base = self.with_store(move |store, lease, image| store.delta_base(lease, image, digest, previous));
        let Some(base) = base.await? else { return Ok(false) };
        let mut holders = self.images.peers.complete(&self.origin(), None).await?;
        holders.sources.truncate(DELTA_SOURCES_MAX);
        let Some(delta) = self.request_delta(blob, &base, &mut holders).await? else {
            return Ok(false);
        };
        self.lease.retain(GcNode::Blob(delta.digest))?;
        let origin = Origin {
            delta_of: Some(digest),
            ..self.origin()
        };
        if let Some(transfer) = self.join(blob, &delta, &origin)? {
            tokio::select! {
                finished = transfer.finished() => finished?,
                () = self.request_from_substitute(blob, &base, holders) => transfer.finished().await?,
            }
        }
        self.with_store(move |store, lease, _| store.apply_delta(lease, &base, delta.digest))
            .await?;
        Ok(true)
    }

    /// Has another holder make the same delta if the transfer takes long, so that it can replace a slow source.
    async fn request_from_substitute(&self, blob: &Descriptor, base: &DeltaBase, mut holders: Origin) {
        tokio::time::sleep(SUBSTITUTE_DELAY.to_std()).await;
        if let Err(error) = self.request_delta(blob, base, &mut holders).await {
            tracing::debug!(%error, layer = %blob.digest, "no second holder has made the delta");
        }
    }

    /// Asks the holders until one responds, and removes those that it has asked.
    async fn request_delta(
        &self,
        blob: &Descriptor,
        base: &DeltaBase,
        holders: &mut Origin,
    ) -> Result<Option<Descriptor>, ApiError> {
        let request = MakeDeltaRequest {
            digest: blob.digest.to_string(),
            grant: holders.grant.clone(),
            blocks: base.blocks().map(|block| block.0).collect(),
        };
        let mut outcome = Ok(None);
        while !holders.sources.is_empty() {
            let source = holders.sources.remove(0);
            let mut client = self.images.peers.client(&source);
            let call = client.make_delta(request.clone());
            match source.response(blob_pass_timeout(size(blob)), call).await {
                Ok(reply) => {
                    let digest = reply.digest.parse().ok().filter(|_| reply.size_bytes < size(blob));
                    return Ok(digest.map(|digest| Descriptor::new("", digest, reply.size_bytes)));
                }
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Joins the transfer of `content`, which is the blob of `layer` or a delta of it, and follows its progress.
    fn join(
        &self,
        layer: &Descriptor,
        content: &Descriptor,
        origin: &Origin,
    ) -> Result<Option<Arc<Transfer>>, ApiError> {
        let partial = self.images.store.partial_len(content.digest);
        let Some(transfer) = self.images.transfers.join(content, origin)? else {
            self.count_as_reused(layer);
            return Ok(None);
        };
        let progress = LayerProgress {
            reused: size(layer) - size(content),
            resumed_at: partial.max(transfer.position.load(Ordering::Relaxed)),
            received: Arc::clone(&transfer.position),
        };
        self.progress.set_layer(layer.digest, progress);
        Ok(Some(transfer))
    }

    fn count_as_reused(&self, layer: &Descriptor) {
        let progress = LayerProgress {
            reused: size(layer),
            resumed_at: 0,
            received: Arc::default(),
        };
        self.progress.set_layer(layer.digest, progress);
    }

    const fn origin(&self) -> Origin {
        Origin::of(self.manifest.digest)
    }

    /// Runs a store operation with the lease and the image's digest.
    async fn with_store<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&Store, &Lease, Digest) -> T + Send + 'static,
    ) -> T {
        let lease = Arc::clone(self.lease);
        let image = self.manifest.digest;
        self.images
            .with_store(move |store| operation(store, &lease, image))
            .await
    }
}

fn size(blob: &Descriptor) -> u64 {
    blob.size.unwrap_or(0)
}
