//! Pushes an image from the store: the layers in parallel, then the config, then the manifest, so that the registry
//! never has a manifest with missing content.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;
use gantry_image_store::{ImageError, Platform, Store};
use gantry_model::object::ManifestKind;
use gantry_model::{Digest, ImageReference};

use crate::client::{Client, manifest_target};
use crate::endpoint::Endpoint;
use crate::error::{Cause, DistributionError, RequestTarget, Result};
use crate::limits::{INDEX_CHILDREN_MAX, MANIFEST_BYTES_MAX};
use crate::manifest::{Entry, ManifestDocument};
use crate::options::Keychain;
use crate::progress::{Phase, Progress, Tracker};
use crate::pull::on_store;
use crate::upload::BlobUpload;

/// Media type markers of non-distributable layers (OCI image specification, "Non-distributable layers"; Docker's
/// foreign layers).
const NON_DISTRIBUTABLE: [&str; 2] = ["nondistributable", ".foreign."];

/// The parameters of a push.
#[derive(Debug, Clone)]
pub struct PushRequest<'a> {
    /// The destination registry, repository and tag.
    pub reference: &'a ImageReference,
    /// The image or index to push; defaults to the reference's target in the store. If an index is incomplete, only the
    /// host platform's image is pushed.
    pub image: Option<Digest>,
    /// The caller's credentials.
    pub keychain: &'a Keychain,
}

/// The result of a push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pushed {
    /// The digest that the reference now resolves to at the registry.
    pub digest: Digest,
    /// The size of the manifest.
    pub size: u64,
}

impl Client {
    /// Pushes an image from the store, skipping blobs that the registry already has.
    ///
    /// # Errors
    /// Fails if the image is missing or incomplete, or if the registry returns an error.
    pub async fn push(&self, store: &Arc<Store>, request: PushRequest<'_>, progress: &dyn Progress) -> Result<Pushed> {
        let endpoint = Endpoint::origin(request.reference.registry(), &self.transport.options)?;
        let destination = request.reference.clone();
        let push = Push {
            client: self,
            endpoint: &endpoint,
            store,
            request_target: manifest_target(&endpoint, request.reference),
            request: &request,
            progress,
            sources: on_store(store, move |store| mount_sources(store, &destination)).await,
        };
        let image = push.select_pushable(push.target()?).await?;
        let bytes = push.manifest(image).await?;
        let size = bytes.len() as u64;
        let reference = request.reference.clone();
        let target = match reference.tag() {
            Some(_) => reference.without_digest(),
            None => reference.with_digest(image),
        };
        push.send(&target, bytes).await?;
        Ok(Pushed { digest: image, size })
    }
}

struct Push<'a> {
    client: &'a Client,
    endpoint: &'a Endpoint,
    store: &'a Arc<Store>,
    request_target: RequestTarget,
    request: &'a PushRequest<'a>,
    progress: &'a dyn Progress,
    /// Maps blobs to other repositories of the same registry that probably have them.
    sources: BTreeMap<Digest, String>,
}

impl Push<'_> {
    /// Returns the image or index to push.
    fn target(&self) -> Result<Digest> {
        let reference = self.request.reference;
        let found = self.request.image.or_else(|| self.store.target(reference));
        found.ok_or_else(|| {
            let error = ImageError::not_found("image", reference.familiar());
            Cause::Store(Box::new(error.into())).at(&self.request_target)
        })
    }

    /// Returns the target, unless it is an index with an image that neither the store nor the registry has. The
    /// registry would reject that index, so the host platform's image is returned instead.
    async fn select_pushable(&self, target: Digest) -> Result<Digest> {
        let parts =
            ManifestDocument::parse(&self.manifest(target).await?).map_err(|cause| cause.at(&self.request_target))?;
        for child in parts.manifests.iter().flatten() {
            if !self.is_complete(child.digest).await? && !self.registry_has(child.digest).await? {
                let host = Platform::host();
                let image = self
                    .store
                    .for_platform(target, &host)
                    .or_else(|| self.store.images_below(target).first().copied());
                tracing::info!(index = %target, missing = %child.digest, "index is incomplete; pushing a single image instead");
                return Ok(image.unwrap_or(target));
            }
        }
        Ok(target)
    }

    async fn is_complete(&self, image: Digest) -> Result<bool> {
        self.blocking(move |store| Ok(store.missing(image)?.is_empty())).await
    }

    async fn registry_has(&self, image: Digest) -> Result<bool> {
        let name = self.request.reference.clone().with_digest(image);
        match self
            .client
            .head_manifest(self.endpoint, &name, self.request.keychain)
            .await
        {
            Ok(_) => Ok(true),
            Err(error) if matches!(error.cause, Cause::NotFound { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Pushes everything that a manifest references, then the manifest itself.
    async fn send(&self, target: &ImageReference, bytes: Bytes) -> Result<()> {
        let parts = ManifestDocument::parse(&bytes).map_err(|cause| cause.at(&self.request_target))?;
        match parts.kind().map_err(|cause| cause.at(&self.request_target))? {
            ManifestKind::Image | ManifestKind::Artifact => self.send_blobs(&parts).await?,
            ManifestKind::Index => self.send_children(&parts).await?,
        }
        let env = self.client.transport.env.as_ref();
        let tracker = Tracker::new(self.progress, env, "manifest", bytes.len() as u64);
        tracker.update(Phase::Uploading, 0);
        let media_type = parts.media_type("");
        self.client
            .put_manifest(target, self.request.keychain, &media_type, bytes)
            .await?;
        tracker.finish(Phase::Done);
        Ok(())
    }

    /// Pushes the images of an index. A registry accepts an index only if it has all its entries.
    async fn send_children(&self, parts: &ManifestDocument) -> Result<()> {
        let children = parts.manifests.as_deref().unwrap_or_default();
        if children.len() > INDEX_CHILDREN_MAX {
            let reason = format!(
                "index has {} images, but at most {INDEX_CHILDREN_MAX} can be pushed",
                children.len()
            );
            return Err(Cause::malformed(reason).at(&self.request_target));
        }
        for child in children {
            let target = self.request.reference.clone().with_digest(child.digest);
            if !self.is_complete(child.digest).await? {
                // Already checked: the registry has this image.
                continue;
            }
            let bytes = self.manifest(child.digest).await?;
            Box::pin(self.send(&target, bytes)).await?;
        }
        Ok(())
    }

    async fn send_blobs(&self, parts: &ManifestDocument) -> Result<()> {
        let mut layers: Vec<&Entry> = Vec::new();
        for layer in parts.layers.iter().flatten() {
            let is_distributable = !NON_DISTRIBUTABLE.iter().any(|kind| layer.media_type.contains(kind));
            if is_distributable && !layers.iter().any(|listed| listed.digest == layer.digest) {
                layers.push(layer);
            }
        }
        try_join_all(layers.into_iter().map(|layer| self.send_blob(layer))).await?;
        if let Some(config) = &parts.config {
            self.send_blob(config).await?;
        }
        Ok(())
    }

    async fn send_blob(&self, entry: &Entry) -> Result<()> {
        let env = self.client.transport.env.as_ref();
        let tracker = Tracker::new(self.progress, env, entry.digest.to_string(), entry.size);
        let file = self.open(entry).await?;
        let blob = BlobUpload {
            repository: self.request.reference,
            keychain: self.request.keychain,
            digest: entry.digest,
            size: entry.size,
            file: Arc::new(file),
            mount_from: self.sources.get(&entry.digest).map(String::as_str),
        };
        let phase = match self.client.push_blob(self.endpoint, &blob, &tracker).await {
            Ok(phase) => phase,
            Err(error) => return Err(self.diagnose_rejection(entry.digest, error).await),
        };
        tracker.finish(phase);
        Ok(())
    }

    /// If the registry rejected a blob, checks whether the local copy is corrupt and reports that instead.
    async fn diagnose_rejection(&self, digest: Digest, rejection: DistributionError) -> DistributionError {
        let is_rejected = matches!(&rejection.cause, Cause::Status { status, .. } if status.is_client_error());
        if !is_rejected {
            return rejection;
        }
        let read = self.blocking(move |store| {
            let mut content = store.read_blob(digest, 0)?;
            let read = std::io::copy(&mut content, &mut std::io::sink());
            read.map(drop).map_err(ImageError::reading(format!("blob {digest}")))
        });
        read.await.err().unwrap_or(rejection)
    }

    /// Opens a blob and checks its size against the manifest, to avoid starting the upload of a corrupt blob.
    async fn open(&self, entry: &Entry) -> Result<File> {
        let digest = entry.digest;
        let expected = entry.size;
        self.blocking(move |store| {
            let file = store.open_blob(digest)?;
            let metadata = file.metadata().map_err(ImageError::reading(format!("blob {digest}")))?;
            if metadata.len() != expected {
                return Err(ImageError::SizeMismatch {
                    what: format!("blob {digest}"),
                    expected,
                    found: metadata.len(),
                });
            }
            Ok(file)
        })
        .await
    }

    async fn manifest(&self, digest: Digest) -> Result<Bytes> {
        let bytes = self.blocking(move |store| read_manifest(store, digest)).await?;
        crate::verify::check(&bytes, digest).map_err(|cause| cause.at(&self.request_target))?;
        Ok(bytes)
    }

    async fn blocking<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&Store) -> Result<T, ImageError> + Send + 'static,
    ) -> Result<T> {
        on_store(self.store, operation)
            .await
            .map_err(|error| Cause::Store(Box::new(error.into())).at(&self.request_target))
    }
}

fn read_manifest(store: &Store, digest: Digest) -> Result<Bytes, ImageError> {
    let mut bytes = Vec::new();
    let blob = store.read_blob(digest, 0)?;
    let read = blob.take(MANIFEST_BYTES_MAX + 1).read_to_end(&mut bytes);
    read.map_err(ImageError::reading(format!("manifest {digest}")))?;
    if bytes.len() as u64 > MANIFEST_BYTES_MAX {
        return Err(ImageError::too_large(
            format!("manifest {digest}"),
            MANIFEST_BYTES_MAX,
            "bytes",
        ));
    }
    Ok(bytes.into())
}

/// Finds candidates for cross-repository mounts, based on local images tagged in other repositories of the same
/// registry. A wrong guess costs one request.
fn mount_sources(store: &Store, target: &ImageReference) -> BTreeMap<Digest, String> {
    let is_other =
        |other: &&ImageReference| other.registry() == target.registry() && other.repository() != target.repository();
    let mut sources = BTreeMap::new();
    for image in store.list() {
        // An unreadable image is simply not a mount source.
        if let Some(other) = image.references.iter().find(is_other)
            && let Ok(bytes) = read_manifest(store, image.digest)
            && let Ok(parts) = ManifestDocument::parse(&bytes)
        {
            sources.extend(parts.blobs().map(|blob| (blob.digest, other.repository().to_string())));
        }
    }
    sources
}
