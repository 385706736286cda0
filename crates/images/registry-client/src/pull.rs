//! Pulls an image into the store and unpacks it.
//!
//! **Invariant:** the store verifies every digest. A blob becomes visible only once it is verified, and an image only
//! once it is complete.
//! **Invariant:** with [`Reuse::Proven`], naming a blob that the store has is not enough to get it.
//!
//! Partial downloads are kept in the store, even across a restart of this process, and are resumed.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::try_join_all;
use gantry_image_spec::HashingReader;
use gantry_image_store::{Descriptor, GcNode, ImageError, Lease, Platform, Store};
use gantry_model::object::ManifestKind;
use gantry_model::{Digest, DurationMs, ImageReference};
use tokio::sync::mpsc;

use crate::blob::BlobReader;
use crate::client::{Client, manifest_target};
use crate::endpoint::Endpoint;
use crate::error::{Cause, DistributionError, RequestTarget, Result};
use crate::limits::{BUFFERED_CHUNKS_MAX, INDEX_CHILDREN_MAX};
use crate::manifest::{Entry, FetchedManifest, ManifestDocument, choose};
use crate::options::Keychain;
use crate::progress::{Phase, Progress, Tracker};
use crate::transport::lock;

/// Attempts at a blob after a digest mismatch. Corruption by a mirror or a dropped connection may not recur.
const DIGEST_MISMATCH_ATTEMPTS: u32 = 2;
/// Maximum nesting depth of indexes. Legitimate images have one or two levels.
const INDEX_DEPTH_MAX: usize = 4;
/// Longer than any pull. Downloaded content is retained for this long after a crash.
const LEASE: DurationMs = DurationMs(24 * 3_600_000);
/// The content of a failed pull is retained for this long.
const RETRY_LEASE: DurationMs = DurationMs(3_600_000);

/// Selects the images of an index.
#[derive(Debug, Clone, Copy, Default)]
pub enum Platforms<'a> {
    /// The image for the host platform.
    #[default]
    Host,
    /// The image for the given platform.
    One(&'a Platform),
    /// All entries, including attestations, so that the index can be pushed complete.
    All,
}

/// Selects the stored blobs that a pull need not download.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reuse {
    /// All, for a caller who may read every image.
    Any,
    /// Those that the same registry has sent before, and now offers to the caller in this repository. A registry that never had a
    /// blob cannot send it, and one that has it decides who may read it.
    Proven {
        /// An image that the caller may read, whose unpacked files the new layers may share.
        previous: Option<Digest>,
    },
}

impl Reuse {
    const fn previous(self) -> Option<Digest> {
        match self {
            Self::Any => None,
            Self::Proven { previous } => previous,
        }
    }
}

/// The parameters of a pull.
#[derive(Debug, Clone)]
pub struct PullRequest<'a> {
    /// The image to pull. It is also the tag in the store, unless it has only a digest.
    pub reference: &'a ImageReference,
    /// The images to pull from an index.
    pub platforms: Platforms<'a>,
    /// The caller's credentials.
    pub keychain: &'a Keychain,
    /// Also unpack the layers.
    pub unpack: bool,
    /// The stored blobs that need no download.
    pub reuse: Reuse,
}

/// The result of a pull.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pulled {
    /// The digest of the image's manifest. Of several images, the host platform's is preferred.
    pub image: Digest,
    /// The digest that the reference resolved to at the registry: the image's manifest or its index.
    pub resolved: Digest,
    /// Whether the image was already present.
    pub up_to_date: bool,
}

impl Client {
    /// Pulls an image into the store and tags it, reporting progress per layer.
    ///
    /// # Errors
    /// Fails if neither the mirrors nor the registry provide a usable image, or if the store fails. The next attempt
    /// resumes from the downloaded data.
    pub async fn pull(&self, store: &Arc<Store>, request: PullRequest<'_>, progress: &dyn Progress) -> Result<Pulled> {
        let tracker = Tracker::new(progress, self.transport.env.as_ref(), "manifest", 0);
        tracker.update(Phase::Downloading, 0);
        let top = self.fetch_manifest(request.reference, request.keychain).await?;
        let origin = Endpoint::origin(request.reference.registry(), &self.transport.options)?;
        let target = manifest_target(&origin, request.reference);
        let lease = on_store(store, |store| store.lease(LEASE)).await;
        let lease = Arc::new(PullLease {
            lease: lease.map_err(|error| store_error(error, &target))?,
            blobs: Mutex::default(),
        });
        let pull = Pull {
            client: self,
            store,
            request: &request,
            progress,
            target,
            lease,
            leasing: tokio::sync::Mutex::default(),
        };
        let outcome = pull.run(top, &tracker).await;
        if outcome.is_err() {
            pull.retain_for_retry().await;
        }
        outcome
    }
}

struct Pull<'a> {
    client: &'a Client,
    store: &'a Arc<Store>,
    request: &'a PullRequest<'a>,
    progress: &'a dyn Progress,
    target: RequestTarget,
    lease: Arc<PullLease>,
    /// The store writes one lease at a time. Blobs wait for that here, so that they do not each occupy a thread.
    leasing: tokio::sync::Mutex<()>,
}

impl Pull<'_> {
    async fn run(&self, top: FetchedManifest, tracker: &Tracker<'_>) -> Result<Pulled> {
        let (images, indexes) = self.manifests(&top).await?;
        tracker.finish(Phase::Done);
        let mut up_to_date = true;
        let mut parts = Vec::new();
        for image in &images {
            up_to_date &= self.store_manifest(image).await?;
            // Also for a new manifest, because this applies the store's limits before any work is started for its layers.
            up_to_date &= self.is_complete(image.digest).await?;
            parts.push(ManifestDocument::parse(&image.bytes).map_err(|cause| cause.at(&self.target))?);
        }

        // The configs have the diff IDs that are needed to unpack layers while downloading.
        self.ensure_blobs(parts.iter().flat_map(|parts| &parts.config).collect(), None)
            .await?;
        // Of several images, only the host platform's is worth unpacking.
        let unpack_into = (self.request.unpack && images.len() == 1).then(|| images[0].digest);
        let layers: Vec<&Entry> = parts.iter().flat_map(|parts| parts.layers.iter().flatten()).collect();
        self.ensure_blobs(layers.clone(), unpack_into).await?;
        // An index is registered after what it lists.
        let members = images.iter().chain(indexes.iter().rev());
        for member in members.filter(|member| !indexes.is_empty() && member.digest != top.digest) {
            self.register_member(member).await?;
        }
        let image = self.register(&top, &images).await?;
        if self.request.unpack {
            for entry in &layers {
                self.tracker(entry).update(Phase::Extracting, 0);
            }
            let previous = self.request.reuse.previous();
            self.blocking(move |store| store.unpack_after(image, previous).map(drop))
                .await?;
        }
        for entry in layers {
            self.tracker(entry)
                .finish(if up_to_date { Phase::Exists } else { Phase::Done });
        }
        Ok(Pulled {
            image,
            resolved: top.digest,
            up_to_date,
        })
    }

    /// Retains the downloaded blobs for a prompt retry. A failure here only costs a transfer, so it is not reported
    /// beyond the pull's own error.
    async fn retain_for_retry(&self) {
        let pull_lease = self.lease.clone();
        let retained = self.blocking(move |store| {
            let lease = store.lease(RETRY_LEASE)?;
            for blob in lock(&pull_lease.blobs).iter() {
                lease.retain(GcNode::Blob(*blob))?;
            }
            // The lease expires on its own.
            lease.detach();
            Ok(())
        });
        if let Err(error) = retained.await {
            tracing::debug!(%error, "failed to retain the blobs of a failed pull");
        }
    }

    /// Fetches the manifests of the selected images below `top`. Also returns the indexes that it has stored, each before those
    /// that it lists.
    async fn manifests(&self, top: &FetchedManifest) -> Result<(Vec<FetchedManifest>, Vec<FetchedManifest>)> {
        let host = Platform::host();
        let mut images = Vec::new();
        let mut indexes = Vec::new();
        let mut queue = vec![(top.clone(), 0)];
        while let Some((manifest, depth)) = queue.pop() {
            if manifest.kind == ManifestKind::Image {
                images.push(manifest);
                continue;
            }
            let at = |cause: Cause| cause.at(&self.target);
            if depth == INDEX_DEPTH_MAX {
                return Err(at(Cause::malformed("indexes are nested too deeply")));
            }
            let entries = ManifestDocument::parse(&manifest.bytes)
                .map_err(at)?
                .manifests
                .unwrap_or_default();
            if entries.len() + queue.len() + images.len() + indexes.len() > INDEX_CHILDREN_MAX {
                let reason = format!("index has more than {INDEX_CHILDREN_MAX} images");
                return Err(at(Cause::malformed(reason)));
            }
            let chosen = match self.request.platforms {
                Platforms::Host => vec![choose(&host, &entries).map_err(at)?],
                Platforms::One(platform) => vec![choose(platform, &entries).map_err(at)?],
                Platforms::All => entries.iter().collect(),
            };
            // If a platform is requested explicitly, the tag points to that image instead of the index.
            if !matches!(self.request.platforms, Platforms::One(_)) {
                self.store_manifest(&manifest).await?;
                indexes.push(manifest.clone());
            }
            for entry in chosen {
                queue.push((self.child(entry).await?, depth + 1));
            }
        }
        Ok((images, indexes))
    }

    async fn child(&self, entry: &Entry) -> Result<FetchedManifest> {
        let name = self.request.reference.clone().with_digest(entry.digest);
        let manifest = self.client.fetch_manifest(&name, self.request.keychain).await?;
        let found = manifest.bytes.len() as u64;
        if found != entry.size {
            let expected = entry.size;
            return Err(Cause::SizeMismatch { expected, found }.at(&self.target));
        }
        Ok(manifest)
    }

    /// Registers a manifest of any kind that an index lists.
    async fn register_member(&self, member: &FetchedManifest) -> Result<()> {
        let bytes = member.bytes.clone();
        let pull_lease = self.lease.clone();
        self.blocking(move |store| store.put_manifest(&pull_lease.lease, &bytes, None).map(drop))
            .await
    }

    /// Registers and tags the pulled content. Returns the host platform's image, or the only one.
    async fn register(&self, top: &FetchedManifest, images: &[FetchedManifest]) -> Result<Digest> {
        let first = images.first().map(|image| image.digest);
        let target = match self.request.platforms {
            Platforms::One(_) => first.unwrap_or(top.digest),
            Platforms::Host | Platforms::All => top.digest,
        };
        let tag = self.request.reference.clone();
        self.blocking(move |store| {
            let image = store.commit_image(target)?.digest;
            if tag.tag().is_some() {
                store.tag(&tag, target)?;
            }
            Ok(image)
        })
        .await
    }

    /// Stores a manifest. Returns whether it was already present.
    async fn store_manifest(&self, manifest: &FetchedManifest) -> Result<bool> {
        let size = manifest.bytes.len() as u64;
        let descriptor = Descriptor::new(manifest.media_type.clone(), manifest.digest, size);
        let bytes = manifest.bytes.clone();
        let pull_lease = self.lease.clone();
        self.blocking(move |store| {
            pull_lease.retain(descriptor.digest)?;
            let up_to_date = store.open_blob(descriptor.digest).is_ok();
            store.put_blob(&descriptor, bytes.as_ref())?;
            Ok(up_to_date)
        })
        .await
    }

    async fn is_complete(&self, image: Digest) -> Result<bool> {
        self.blocking(move |store| Ok(store.missing(image)?.is_empty())).await
    }

    /// Fetches each blob once: images repeat empty layers and share layers. `unpack_into` is the image whose layers they are.
    async fn ensure_blobs(&self, mut entries: Vec<&Entry>, unpack_into: Option<Digest>) -> Result<()> {
        let mut seen = BTreeSet::new();
        entries.retain(|entry| seen.insert(entry.digest));
        let fetches: Vec<_> = entries
            .into_iter()
            .map(|entry| self.ensure_blob(entry, unpack_into))
            .collect();
        try_join_all(fetches).await.map(drop)
    }

    /// Ensures that the store has a blob.
    async fn ensure_blob(&self, entry: &Entry, unpack_into: Option<Digest>) -> Result<()> {
        let tracker = self.tracker(entry);
        let digest = entry.digest;
        tracker.update(Phase::Waiting, 0);
        let blob_lock = self.client.in_flight(self.request.reference.registry(), digest);
        let _guard = blob_lock.lock().await;
        let pull_lease = self.lease.clone();
        let is_present = self.blocking(move |store| {
            // Lease the blob before checking for it, so that it cannot be collected in between.
            pull_lease.retain(digest)?;
            Ok(store.open_blob(digest).is_ok())
        });
        let leasing = self.leasing.lock().await;
        let is_present = is_present.await?;
        drop(leasing);
        if is_present && self.may_reuse(digest).await? {
            tracker.finish(Phase::Exists);
            return Ok(());
        }
        // Unpacking would read the stored blob before the download has shown that the caller may.
        let unpack_into = unpack_into.filter(|_| !is_present);
        let mut attempt = 1;
        loop {
            let error = match self.fetch(entry, unpack_into, &tracker, attempt).await {
                Ok(()) => {
                    tracker.finish(Phase::Done);
                    return Ok(());
                }
                Err(error) => error,
            };
            let is_mismatch = matches!(error.cause, Cause::DigestMismatch { .. });
            if !is_mismatch || attempt == DIGEST_MISMATCH_ATTEMPTS {
                return Err(error);
            }
            tracing::warn!(%error, "retrying download after a digest mismatch");
            tracker.retrying(0, &error.cause);
            attempt += 1;
        }
    }

    /// Returns whether the caller gets a stored blob without a download.
    async fn may_reuse(&self, blob: Digest) -> Result<bool> {
        let PullRequest {
            reference,
            keychain,
            reuse,
            ..
        } = *self.request;
        if reuse == Reuse::Any {
            return Ok(true);
        }
        let registry = reference.registry().to_string();
        let is_from_registry = self.blocking(move |store| Ok(store.is_from_registry(blob, &registry)));
        Ok(is_from_registry.await? && self.client.offers_blob(reference, blob, keychain).await)
    }

    /// Downloads a blob once, resuming any partial download.
    async fn fetch(
        &self,
        entry: &Entry,
        unpack_into: Option<Digest>,
        tracker: &Tracker<'_>,
        attempt: u32,
    ) -> Result<()> {
        let blob = entry.descriptor();
        let digest = blob.digest;
        let offset = match attempt {
            1 => self.blocking(move |store| Ok(store.partial_len(digest))).await?,
            _ => 0,
        };
        // A partial download longer than the blob is invalid.
        let offset = if offset > entry.size { 0 } else { offset };
        let mut source = self
            .client
            .blob(self.request.reference, &blob, offset, self.request.keychain)?;
        if attempt > 1 {
            source.read_from_origin();
        }
        let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS_MAX);
        let store = self.store.clone();
        let pull_lease = self.lease.clone();
        let registry = self.request.reference.registry().to_string();
        let reuse = self.request.reuse;

        // Only active downloads occupy a thread, not waiting ones.
        source.wait_for_slot().await;
        let writer = tokio::task::spawn_blocking(move || -> Result<(), ImageError> {
            let mut chunks = ChunkReader::new(receiver);
            match unpack_into {
                Some(image) => {
                    store.resume_layer(&pull_lease.lease, (image, reuse.previous()), &blob, offset, &mut chunks)?
                }
                None => store.resume_blob(&blob, offset, &mut chunks)?,
            }
            // The store reads nothing if it has the blob by now.
            match (chunks.is_complete, reuse) {
                (true, _) => {}
                (false, Reuse::Any) => return Ok(()),
                (false, Reuse::Proven { .. }) => check_content(chunks, digest)?,
            }
            store.record_registry(digest, &registry);
            Ok(())
        });
        let sent = feed(&mut source, sender, offset, tracker).await;
        let written = writer.await.expect("store task panicked");

        // A network error is more informative than the store's resulting short read.
        sent?;
        written.map_err(|error| store_error(error, source.target()))
    }

    fn tracker(&self, entry: &Entry) -> Tracker<'_> {
        let env = self.client.transport.env.as_ref();
        Tracker::new(self.progress, env, entry.digest.to_string(), entry.size)
    }

    async fn blocking<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&Store) -> Result<T, ImageError> + Send + 'static,
    ) -> Result<T> {
        on_store(self.store, operation)
            .await
            .map_err(|error| store_error(error, &self.target))
    }
}

/// Checks that `source` is the whole content of a blob, and discards it. The rest of a resumed download fails the check, so the
/// next attempt starts over.
fn check_content(source: impl Read, expected: Digest) -> Result<(), ImageError> {
    let what = format!("blob {expected}");
    let mut hashing = HashingReader::new(source);
    let copied = io::copy(&mut hashing, &mut io::sink());
    let found = hashing.digest();
    // `feed` reports why a transfer was interrupted.
    match copied.is_ok() && found == expected {
        true => Ok(()),
        false => Err(ImageError::DigestMismatch { what, expected, found }),
    }
}

/// Attributes a digest mismatch to the registry, and any other error to the store.
fn store_error(error: ImageError, target: &RequestTarget) -> DistributionError {
    match error {
        ImageError::DigestMismatch { expected, found, .. } => Cause::DigestMismatch { expected, found },
        error => Cause::Store(Box::new(error.into())),
    }
    .at(target)
}

/// Runs a store operation on a blocking thread.
pub(crate) async fn on_store<T: Send + 'static>(
    store: &Arc<Store>,
    operation: impl FnOnce(&Store) -> T + Send + 'static,
) -> T {
    let store = store.clone();
    let done = tokio::task::spawn_blocking(move || operation(&store)).await;
    done.expect("store task panicked")
}

/// Protects the pulled blobs from garbage collection until they are in the catalog.
struct PullLease {
    lease: Lease,
    blobs: Mutex<BTreeSet<Digest>>,
}

impl PullLease {
    fn retain(&self, blob: Digest) -> Result<(), ImageError> {
        self.lease.retain(GcNode::Blob(blob))?;
        lock(&self.blobs).insert(blob);
        Ok(())
    }
}

/// Feeds chunks to the writer thread. On failure no EOF is sent, so the store keeps the partial download.
async fn feed(
    source: &mut BlobReader<'_>,
    sender: mpsc::Sender<Option<Bytes>>,
    offset: u64,
    tracker: &Tracker<'_>,
) -> Result<()> {
    let mut position = offset;
    tracker.update(Phase::Downloading, position);
    loop {
        let next = source.next().await;
        if let Some(reason) = source.take_retry_reason() {
            tracker.retrying(position, &reason);
        }
        let Some(chunk) = next? else { break };
        position += chunk.len() as u64;
        tracker.update(Phase::Downloading, position);
        if sender.send(Some(chunk)).await.is_err() {
            // The writer has exited and reports its own error.
            return Ok(());
        }
    }
    tracker.update(Phase::Verifying, position);
    // As above.
    let _ = sender.send(None).await;
    Ok(())
}

/// Adapts a channel of chunks to a blocking reader.
struct ChunkReader {
    receiver: mpsc::Receiver<Option<Bytes>>,
    chunk: Bytes,
    is_complete: bool,
}

impl ChunkReader {
    const fn new(receiver: mpsc::Receiver<Option<Bytes>>) -> Self {
        Self {
            receiver,
            chunk: Bytes::new(),
            is_complete: false,
        }
    }
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() && !self.is_complete {
            match self.receiver.blocking_recv() {
                Some(Some(chunk)) => self.chunk = chunk,
                Some(None) => self.is_complete = true,
                None => {
                    return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "transfer interrupted"));
                }
            }
        }
        let count = self.chunk.len().min(buffer.len());
        buffer[..count].copy_from_slice(&self.chunk.split_to(count));
        Ok(count)
    }
}
