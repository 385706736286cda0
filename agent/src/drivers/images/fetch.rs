//! Fetches images from other nodes by digest: to use them here, or to store them for the cluster.
//!
//! **Invariant:** content is verified before use, and the partial data of an interrupted transfer is kept for resuming.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use gantry_image_store::{Descriptor, GcNode, Lease, ManifestInfo, ManifestKind, Platform, Selector};
use gantry_model::{ApiError, Digest, ImageReference};
use gantry_proto::api;
use gantry_proto::internal::{Holder, LocateImageRequest};
use gantry_rpc::task;

use super::NodeImages;
use super::download::check_disk_space;
use super::layers::LayerFetch;
use super::peers::{Origin, Source};
use super::progress::Fetch;
use crate::limits::{FETCH_LEASE, FETCHES_MAX};

/// Maximum nesting depth of image indexes.
const INDEX_DEPTH_MAX: usize = 3;

impl NodeImages {
    /// Fetches an image and unpacks what arrives. For an index, fetches the manifest for this platform. Layers that resemble those of
    /// the image `previous` may come as deltas, and then have no blobs.
    pub(super) async fn fetch(
        &self,
        digest: Digest,
        reference: &str,
        previous: Option<Digest>,
    ) -> Result<(), ApiError> {
        let fetch = self.fetches.of(digest);
        let _waiting = Arc::clone(&fetch.waiters);
        let images = self.clone();
        // The task outlives this caller for the sake of others, such as the replica that follows a preparation.
        let fetching = task::spawn(async move {
            tokio::select! {
                fetched = images.fetch_in_turn(digest, previous, &fetch) => fetched,
                () = fetch.abandoned() => Err(ApiError::unavailable(format!("image {digest}"), "its fetch was cancelled")),
            }
        });
        let fetched = fetching.await;
        fetched.map_err(|error| ApiError::internal(format!("image {reference}"), error.to_string()))?
    }

    async fn fetch_in_turn(&self, digest: Digest, previous: Option<Digest>, fetch: &Fetch) -> Result<(), ApiError> {
        let was_missing = self.store.info(digest).is_err();
        let _turn = fetch.turn.lock().await;
        if was_missing && self.store.info(digest).is_ok() {
            return Ok(());
        }
        self.fetch_image(digest, previous, fetch, INDEX_DEPTH_MAX).await?;
        fetch.end();
        tracing::info!(%digest, "image fetched");
        self.refresh();
        Ok(())
    }

    async fn fetch_image(
        &self,
        digest: Digest,
        previous: Option<Digest>,
        progress: &Fetch,
        depth: usize,
    ) -> Result<(), ApiError> {
        // Protect the content from garbage collection during the transfer.
        let lease = Arc::new(self.store.lease_in_memory(FETCH_LEASE));
        lease.retain(GcNode::Manifest(digest))?;
        let manifest = self.fetch_manifest(&Origin::of(digest)).await?;
        if manifest.kind == ManifestKind::Index {
            let child = own_platform(&manifest).filter(|_| depth > 0).ok_or_else(|| {
                let reason = format!("has no manifest for {}", Platform::host());
                ApiError::not_found(format!("image index {digest}"), reason)
            })?;
            Box::pin(self.fetch_image(child, previous, progress, depth - 1)).await?;
        } else {
            let layers = LayerFetch {
                images: self,
                manifest: &manifest,
                previous,
                lease: &lease,
                progress,
            };
            layers.run().await?;
        }
        Ok(self.with_store(move |store| store.commit_runnable(digest)).await?)
    }

    /// Fetches the blobs that a stored image or index lacks because it came as a delta. Whatever copies or extends an image needs them.
    ///
    /// # Errors
    /// Fails if no node serves them.
    pub(crate) async fn complete(&self, image: impl Into<Selector>) -> Result<(), ApiError> {
        let target = match image.into() {
            Selector::Digest(digest) => Some(digest),
            Selector::Reference(reference) => self.store.target(&reference),
        };
        for image in target.map(|target| self.store.images_below(target)).unwrap_or_default() {
            if self.store.lacks_blobs(image) {
                let origin = Origin::of(image);
                self.fetch_blobs(&self.fetch_manifest(&origin).await?, &origin).await?;
                self.with_store(move |store| store.commit_image(image)).await?;
                self.refresh();
            }
        }
        Ok(())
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
        let index = self.fetch_manifest(&Origin::of(pinned)).await?;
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
            grant,
            ..Origin::of(digest)
        };
        let lease = self.store.lease_in_memory(FETCH_LEASE);
        lease.retain(GcNode::Manifest(digest))?;
        let was_present = self.is_complete(digest);
        let info = self.fetch_manifest(&origin).await?;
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
        match self.peers.locate(request).await?.digest.is_empty() {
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
        let mut missing = info.blobs();
        missing.retain(|blob| self.store.blob_size(blob.digest).is_none());
        // Without holders, the servers are asked for a blob, because they do not know the manifest yet.
        if let Some(first) = missing.first().map(|blob| blob.digest) {
            let origin = Origin {
                sources: holders.iter().filter_map(Source::of).collect(),
                grant,
                ..Origin::of(first)
            };
            self.fetch_blobs(&info, &origin).await?;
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
    async fn fetch_manifest(&self, origin: &Origin) -> Result<ManifestInfo, ApiError> {
        let digest = origin.wanted;
        self.transfers.fetch(&Descriptor::of_manifest(digest), origin).await?;
        let read = self.with_store(move |store| store.manifest(digest)).await;
        read.map(|(info, _)| info).map_err(ApiError::from)
    }

    /// Fetches the missing blobs that a manifest references directly, without unpacking them.
    async fn fetch_blobs(&self, manifest: &ManifestInfo, origin: &Origin) -> Result<(), ApiError> {
        let blobs = manifest.blobs();
        check_disk_space(&self.store, &blobs)?;
        let fetches: Vec<_> = blobs.iter().map(|blob| self.transfers.fetch(blob, origin)).collect();
        stream::iter(fetches).buffer_unordered(FETCHES_MAX).try_collect().await
    }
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
