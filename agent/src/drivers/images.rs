//! [`Images`] implementation backed by the local store. Missing images are fetched from other nodes.

mod download;
mod fetch;
mod layers;
mod names;
mod peers;
pub(crate) mod pinned;
mod progress;
mod ranking;
mod transfers;
pub(crate) mod uploads;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use gantry_image_spec::summary;
use gantry_image_store::{ImageError, ImageInfo, IncomingBlob, ManifestInfo, Store};
use gantry_lifecycle::Failure;
use gantry_model::limits::{IDENTIFIER_BYTES_MAX, truncate};
use gantry_model::object::{BlobRef, LABEL_TRUSTED_FOR_IMAGES, ManifestMetadata};
use gantry_model::resource::image_namespace;
use gantry_model::spec::{Container, ContainerSpec};
use gantry_model::{ApiError, ByteSize, Digest, ErrorCode, ImageReference, ReplicaId};
use gantry_proto::Convert;
use gantry_proto::api;
use gantry_proto::internal;
use gantry_proto::internal::session_client::SessionClient;
use gantry_proto::internal::{LocateImageRequest, RecordImagesRequest};
use gantry_rpc::{Channels, Idempotency, ServerPool, WithLimits};
use tokio::sync::{RwLock, RwLockWriteGuard, watch};

use super::{Images, ReadyImage};
use crate::host::blocking;
use crate::limits::{LOCATE_TIMEOUT, TAG_CHECK_TIMEOUT};
use names::AcknowledgedNames;
use peers::Peers;
use pinned::PinnedImages;
use progress::Fetches;
use transfers::Transfers;
use uploads::RecentUploads;

/// An image to look for in the cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lookup<'a> {
    pub(crate) reference: &'a ImageReference,
    /// The namespace whose access the lookup is limited to. The image then gets no name on this node.
    pub(crate) namespace: Option<&'a str>,
    /// Whether the cluster is used only if the reference names no other registry.
    pub(crate) prefers_registry: bool,
}

/// The images of this node.
#[derive(Clone)]
pub(crate) struct NodeImages {
    store: Arc<Store>,
    peers: Peers,
    transfers: Transfers,
    fetches: Fetches,
    inventory: watch::Sender<Arc<Vec<api::ImageInfo>>>,
    /// Held from listing the store until the inventory is updated, so that an older listing cannot overwrite a newer
    /// one.
    refresh_lock: Arc<Mutex<()>>,
    /// Shared by pins while they commit and exclusive for a removal, so that a pin cannot undo a removal.
    removal_lock: Arc<RwLock<()>>,
    pinned: PinnedImages,
    uploads: RecentUploads,
    names: AcknowledgedNames,
    /// Cache of manifest metadata, which is immutable.
    facts: Arc<Mutex<BTreeMap<Digest, api::ManifestMetadata>>>,
}

impl NodeImages {
    /// Creates the driver. Missing images are fetched from the nodes that the servers return.
    pub(crate) fn new(store: Arc<Store>, servers: ServerPool, channels: Channels) -> Self {
        let peers = Peers { servers, channels };
        let images = Self {
            pinned: PinnedImages::open(&store),
            names: AcknowledgedNames::open(&store),
            uploads: RecentUploads::default(),
            facts: Arc::default(),
            transfers: Transfers::new(Arc::clone(&store), peers.clone()),
            fetches: Fetches::default(),
            store,
            peers,
            inventory: watch::Sender::default(),
            refresh_lock: Arc::default(),
            removal_lock: Arc::default(),
        };
        images.refresh();
        images
    }

    /// Returns the same images, with a store whose work a namespace pays for. An empty name stands for the node.
    pub(crate) fn for_namespace(&self, namespace: &str) -> Self {
        let helpers = self
            .store
            .helpers()
            .for_namespace(gantry_model::Name::new(namespace).ok());
        Self {
            store: Arc::new(self.store.with_helpers(helpers)),
            ..self.clone()
        }
    }

    /// Returns the images pinned on this node for the cluster.
    pub(crate) const fn pinned(&self) -> &PinnedImages {
        &self.pinned
    }

    /// Returns the uploads that the cluster may not reference yet.
    pub(crate) const fn uploads(&self) -> &RecentUploads {
        &self.uploads
    }

    /// Waits for the pins that are being committed, and delays further ones until the guard is dropped.
    pub(crate) async fn lock_for_removal(&self) -> RwLockWriteGuard<'_, ()> {
        self.removal_lock.write().await
    }

    /// Returns the image store.
    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Runs a store operation on the blocking thread pool.
    pub(crate) async fn with_store<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&Store) -> T + Send + 'static,
    ) -> T {
        let store = Arc::clone(&self.store);
        blocking(move || operation(&store)).await
    }

    /// Subscribes to the node's image inventory. Subscribers see the latest value first.
    pub(crate) fn inventory(&self) -> watch::Receiver<Arc<Vec<api::ImageInfo>>> {
        self.inventory.subscribe()
    }

    /// Rescans the store and updates the inventory.
    pub(crate) fn refresh(&self) {
        let _guard = self.refresh_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let mut listed = self.store.list();
        // The cluster counts only the copies that it could serve and replicate.
        listed.retain(|info| !self.store.lacks_blobs(info.digest));
        self.names.retain(&self.store);
        let mut kept = self.pinned.all();
        for info in &listed {
            kept.remove(&info.digest);
        }
        let others = kept.into_iter().filter_map(|digest| self.describe(digest));
        let mut images: Vec<_> = listed
            .iter()
            .map(|info| self.with_metadata(without_references(info)))
            .collect();
        images.extend(others);
        self.prune_facts(&images);
        let has_changed = self.inventory.send_if_modified(|held| {
            let changed = **held != images;
            *held = Arc::new(images);
            changed
        });
        // The allocator would keep the buffers of a pull or a build for good.
        if has_changed {
            gantry_sys::memory::release_unused();
        }
    }

    /// Reports new images to the leader. If no server is reachable, the next session's inventory reports them. Their
    /// names stay local until a user sets the same tags in the cluster, which a later name sync detects.
    pub(crate) async fn record(&self, images: Vec<api::ImageInfo>) {
        let mut reported: Vec<(String, Digest)> = images.iter().flat_map(names_of).collect();
        let images = images.into_iter().map(|image| self.with_metadata(image)).collect();
        let request = RecordImagesRequest { images };
        let recorded = self.peers.servers.call(Idempotency::Idempotent, |channel| {
            let request = request.clone();
            async move { SessionClient::new(channel).with_limits().record_images(request).await }
        });
        match recorded.await {
            Ok(reply) => {
                reported.retain(|(reference, _)| reply.recorded.contains(reference));
                self.acknowledged(reported).await;
            }
            Err(error) => tracing::warn!(%error, "failed to report images to the leader"),
        }
        // Trigger a name sync, even if only a name is new.
        self.inventory.send_modify(|_| {});
    }

    async fn acknowledged(&self, reported: Vec<(String, Digest)>) {
        let names = self.names.clone();
        self.with_store(move |store| names.record(store, reported)).await;
    }

    /// Returns the names that the cluster has not acknowledged, with their digests.
    fn unacknowledged(&self) -> impl Iterator<Item = (String, Digest)> {
        let listed = self.store.list();
        let names: BTreeSet<ImageReference> = listed.into_iter().flat_map(|info| info.references).collect();
        names.into_iter().filter_map(|reference| {
            let name = reference.to_string();
            let digest = self.store.resolve(&reference)?;
            (!self.names.contains(&name)).then_some((name, digest))
        })
    }

    /// Returns whether any name has not been acknowledged by the cluster.
    pub(crate) fn has_unsynced_names(&self) -> bool {
        self.unacknowledged().next().is_some()
    }

    /// Builds a name sync request from the acknowledged and unacknowledged names.
    pub(crate) fn sync_request(&self) -> internal::SyncImageNamesRequest {
        let named = |(reference, digest): (String, Digest)| api::NamedImage {
            reference,
            digest: digest.to_string(),
        };
        internal::SyncImageNamesRequest {
            known: self.names.recorded(),
            created: self.unacknowledged().map(named).collect(),
        }
    }

    /// Synchronizes image names with the cluster and returns the names to remove.
    pub(crate) async fn sync_names(&self, request: &internal::SyncImageNamesRequest) -> Result<Vec<String>, ApiError> {
        let settled = self.peers.servers.call(Idempotency::Idempotent, |channel| {
            let request = request.clone();
            async move {
                SessionClient::new(channel)
                    .with_limits()
                    .sync_image_names(request)
                    .await
            }
        });
        let internal::SyncImageNamesReply {
            recorded,
            removed,
            recovered_at_ms,
        } = settled.await?;
        let names = self.names.clone();
        blocking(move || names.follow_recovery(recovered_at_ms)).await;
        let reported = request
            .created
            .iter()
            .filter(|named| recorded.contains(&named.reference));
        let reported = reported.filter_map(|named| Some((named.reference.clone(), named.digest.parse().ok()?)));
        self.acknowledged(reported.collect()).await;
        // Skip names that were recreated in the meantime.
        Ok(removed
            .into_iter()
            .filter(|reference| self.names.contains(reference))
            .collect())
    }

    /// Returns the wire form of a manifest of any kind, or `None` if it is not on this node.
    pub(crate) fn describe(&self, digest: Digest) -> Option<api::ImageInfo> {
        let own = self.store.info(digest).ok().filter(|info| info.digest == digest);
        let info = match own {
            Some(info) => wire_info(&info),
            None => api::ImageInfo {
                digest: digest.to_string(),
                ..api::ImageInfo::default()
            },
        };
        let is_complete = self.is_complete(digest);
        Some(self.with_metadata(info)).filter(|info| is_complete && info.manifest.is_some())
    }

    /// Returns whether the manifest and the blobs it references directly are in the store.
    fn is_complete(&self, digest: Digest) -> bool {
        let manifest = self.store.manifest(digest);
        manifest.is_ok_and(|(info, _)| {
            info.blobs()
                .iter()
                .all(|blob| self.store.blob_size(blob.digest).is_some())
        })
    }

    /// Adds the manifest metadata, and whether the image is pinned on this node.
    fn with_metadata(&self, info: api::ImageInfo) -> api::ImageInfo {
        let Ok(digest) = info.digest.parse::<Digest>() else {
            return info;
        };
        api::ImageInfo {
            manifest: self.facts(digest),
            pinned: self.pinned.contains(digest),
            ..info
        }
    }

    fn facts(&self, digest: Digest) -> Option<api::ManifestMetadata> {
        let known = self.all_facts().get(&digest).cloned();
        if known.is_some() {
            return known;
        }
        let (info, _) = self.store.manifest(digest).ok()?;
        let mut facts = facts_of(info);
        if let Ok(config) = self.store.config(digest) {
            facts.volumes = summary::volumes(config.volumes);
            facts.exposed_ports = summary::lowest_ports(config.exposed_ports);
            facts.labels = summary::shortest_labels(config.labels);
        }
        let facts: api::ManifestMetadata = facts.to_proto();
        self.all_facts().insert(digest, facts.clone());
        Some(facts)
    }

    /// Drops the cached metadata of images that are no longer on this node.
    fn prune_facts(&self, images: &[api::ImageInfo]) {
        let held: BTreeSet<Digest> = images.iter().filter_map(|image| image.digest.parse().ok()).collect();
        self.all_facts().retain(|digest, _| held.contains(digest));
    }

    fn all_facts(&self) -> std::sync::MutexGuard<'_, BTreeMap<Digest, api::ManifestMetadata>> {
        // Poisoning is harmless: single insertions and removals keep the map consistent.
        self.facts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn resolve(&self, reference: &str) -> Result<Digest, Failure> {
        let parsed: ImageReference = reference.parse().map_err(|error| Failure {
            reason: format!("{error}"),
            retryable: false,
        })?;
        self.store.resolve(&parsed).ok_or_else(|| Failure {
            reason: format!(
                "image {reference} not found on this node: add it with `gantry image pull`, `load` or `import`"
            ),
            retryable: true,
        })
    }

    /// Unpacks a stored image. If that fails because blobs are damaged or missing, fetches them again.
    async fn unpack_or_repair(
        &self,
        digest: Digest,
        reference: &str,
        previous: Option<Digest>,
    ) -> Result<ReadyImage, ApiError> {
        let unpack = move |store: &Store| -> Result<ReadyImage, ImageError> {
            Ok(ReadyImage {
                digest,
                layers: store.unpack_after(digest, previous)?,
                config: store.config(digest)?,
            })
        };
        let error = match self.with_store(unpack).await {
            Ok(ready) => return Ok(ready),
            Err(error @ (ImageError::Io { .. } | ImageError::Helper(_))) => return Err(error.into()),
            Err(error) => ApiError::from(error),
        };
        let is_full = error.code == ErrorCode::Exhausted;
        if is_full || !self.with_store(move |store| store.drop_damaged_blobs(digest)).await? {
            return Err(error);
        }
        if let Err(fetching) = self.fetch(digest, reference, None).await {
            let reason = format!("{}, and fetching it again failed: {}", error.reason, fetching.reason);
            let lost = ApiError::unavailable(error.object, reason);
            return Err(lost.hint("add the image again with `gantry image pull`, `load` or `import`"));
        }
        Ok(self.with_store(unpack).await?)
    }

    /// Returns the image whose files a new one may reuse. A standalone container has none, since its user expects a complete image.
    fn previous_version(&self, namespace: &str, reference: &str) -> Option<Digest> {
        let reference = reference.parse().ok().filter(|_| !namespace.is_empty())?;
        self.store.previous_version(namespace, &reference)
    }

    /// Returns a blob that this node is receiving.
    pub(crate) fn incoming(&self, blob: Digest) -> Option<Arc<IncomingBlob>> {
        self.transfers.incoming(blob)
    }

    /// Resolves a reference in the cluster and fetches the image from a node that has it. Returns `None` if the image's registry
    /// should be asked, because the cluster does not have the image, is unreachable, or cannot serve it now.
    ///
    /// # Errors
    /// Fails if a registry would not help: this node is out of disk space, or only the cluster can have the image.
    pub(crate) async fn pull_from_cluster(&self, lookup: Lookup<'_>) -> Result<Option<Digest>, ApiError> {
        let name = lookup.reference.to_string();
        let is_of_namespace = image_namespace(&name).is_some();
        // The address of a server has a port.
        if lookup.prefers_registry && !is_of_namespace && !lookup.reference.registry().contains(':') {
            return Ok(None);
        }
        let request = LocateImageRequest {
            reference: name.clone(),
            namespace: lookup.namespace.unwrap_or_default().to_string(),
            ..LocateImageRequest::default()
        };
        let located = match tokio::time::timeout(LOCATE_TIMEOUT.to_std(), self.peers.locate(request)).await {
            Ok(Ok(located)) => located,
            // A pull would look the image up again, without the namespace.
            Ok(Err(_)) | Err(_) if lookup.namespace.is_some() => {
                let reason = "no server confirmed that the namespace may use it";
                return Err(ApiError::unavailable(format!("image {name}"), reason).hint("try again"));
            }
            Ok(Err(_)) | Err(_) => return Ok(None),
        };
        let is_cluster_only = is_of_namespace || located.is_cluster_registry;
        if lookup.prefers_registry && !is_cluster_only {
            return Ok(None);
        }
        let obtained = match located.digest.parse::<Digest>() {
            Ok(digest) => self.obtain(lookup, digest).await.map(|()| digest),
            Err(_) => Err(ApiError::not_found(format!("image {name}"),
                "is not in the cluster, or is private",
            )
            .hint(format!(
                "push or build it; a private image needs its own namespace, and a node that has the image or the label \
                     {LABEL_TRUSTED_FOR_IMAGES}=true"
            ))),
        };
        match obtained {
            Err(error) if !is_cluster_only && error.code != ErrorCode::Exhausted => Ok(None),
            obtained => obtained.map(Some),
        }
    }

    /// Moves this node's copy of a cluster tag to the image that the cluster now has under it. A name that was set only on this node
    /// is left as it is, and so is every name while no server responds.
    ///
    /// # Errors
    /// Fails if the tag has moved and its image cannot be fetched.
    pub(crate) async fn follow_tag(&self, reference: &ImageReference) -> Result<(), ApiError> {
        let name = reference.to_string();
        if reference.digest().is_some() || !self.names.is_cluster_tag(&self.store, &name) {
            return Ok(());
        }
        let request = LocateImageRequest {
            reference: name,
            ..LocateImageRequest::default()
        };
        let Ok(Ok(located)) = tokio::time::timeout(TAG_CHECK_TIMEOUT.to_std(), self.peers.locate(request)).await else {
            return Ok(());
        };
        let Ok(digest) = located.digest.parse::<Digest>() else {
            return Ok(());
        };
        if self.store.target(reference) == Some(digest) || self.store.resolve(reference) == Some(digest) {
            return Ok(());
        }
        let lookup = Lookup {
            reference,
            namespace: None,
            prefers_registry: false,
        };
        self.obtain(lookup, digest).await
    }

    /// Returns whether a server confirms that the cluster has a tag whose name belongs to an external registry.
    pub(crate) async fn has_external_tag(&self, reference: &str) -> bool {
        let request = LocateImageRequest {
            reference: reference.to_string(),
            ..LocateImageRequest::default()
        };
        let Ok(Ok(located)) = tokio::time::timeout(TAG_CHECK_TIMEOUT.to_std(), self.peers.locate(request)).await else {
            return false;
        };
        !located.digest.is_empty() && !located.is_cluster_registry && image_namespace(reference).is_none()
    }

    /// Fetches the image that a lookup has found, and gives it its tag on this node.
    async fn obtain(&self, lookup: Lookup<'_>, digest: Digest) -> Result<(), ApiError> {
        let name = lookup.reference.to_string();
        if self.store.info(digest).is_err() {
            self.fetch(digest, &name, None).await?;
        }
        self.complete(digest).await?;
        if lookup.namespace.is_none() && lookup.reference.digest().is_none() {
            let reference = lookup.reference.clone();
            self.with_store(move |store| store.tag(&reference, digest)).await?;
            self.acknowledged(vec![(name, digest)]).await;
            self.refresh();
        }
        Ok(())
    }

    /// Checks with a server that `grant` allows `node` to fetch `blob`.
    ///
    /// # Errors
    /// Fails if it does not, or no server responds.
    pub(crate) async fn check_grant(&self, node: &str, grant: &str, blob: Digest) -> Result<(), ApiError> {
        let request = internal::AuthorizeFetchRequest {
            node: node.to_string(),
            grant: grant.to_string(),
        };
        let authorized = self.peers.servers.call(Idempotency::Idempotent, |channel| {
            let request = request.clone();
            async move { SessionClient::new(channel).with_limits().authorize_fetch(request).await }
        });
        let reply = authorized.await?;
        let granted: Vec<Digest> = reply.digests.iter().filter_map(|digest| digest.parse().ok()).collect();
        // The cluster knows the blobs of a manifest only from the report of a node, so the manifest itself is read.
        let is_covered = self.with_store(move |store| {
            let mut manifests = granted.iter().filter_map(|digest| store.manifest(*digest).ok());
            granted.contains(&blob)
                || manifests.any(|(manifest, _)| manifest.blobs().iter().any(|listed| listed.digest == blob))
        });
        if is_covered.await {
            return Ok(());
        }
        let reason = format!("node {node} has no grant for it");
        Err(ApiError::denied(format!("blob {blob}"), reason).hint(format!(
            "tag the image to share it, or label the node {LABEL_TRUSTED_FOR_IMAGES}=true"
        )))
    }
}

fn failure(reference: &str, error: ApiError) -> Failure {
    let retryable = !matches!(error.code, ErrorCode::Invalid);
    let hint = if error.hint.is_empty() {
        String::new()
    } else {
        format!(" ({})", error.hint)
    };
    let object = format!("image {reference}");
    let reason = if error.object == object {
        format!("{object}: {}{hint}", error.reason)
    } else {
        format!("{object}: {}: {}{hint}", error.object, error.reason)
    };
    Failure { reason, retryable }
}

fn facts_of(info: ManifestInfo) -> ManifestMetadata {
    let blobs = info.blobs().into_iter().map(|blob| BlobRef {
        digest: blob.digest,
        size: ByteSize(blob.size.unwrap_or(0)),
    });
    let manifests: BTreeSet<Digest> = info.manifests.iter().map(|child| child.digest).collect();
    ManifestMetadata {
        size: ByteSize(info.size),
        kind: info.kind,
        blobs: blobs.collect(),
        volumes: Vec::new(),
        exposed_ports: Vec::new(),
        labels: BTreeMap::new(),
        manifests: manifests.into_iter().collect(),
        subject: info.subject.map(|subject| subject.digest),
        artifact_type: info.artifact_type.as_deref().map(truncate_identifier),
        media_type: truncate_identifier(&info.media_type),
    }
}

/// Cuts a value from an image's documents to the length that the cluster stores. No valid media type or platform is longer.
fn truncate_identifier(text: &str) -> String {
    truncate(text, IDENTIFIER_BYTES_MAX).to_string()
}

/// Returns the wire form of an image, without manifest metadata.
pub(crate) fn wire_info(info: &ImageInfo) -> api::ImageInfo {
    api::ImageInfo {
        digest: info.digest.to_string(),
        config_digest: info.config_digest.to_string(),
        size_bytes: info.size.0,
        platform: truncate_identifier(&info.platform),
        created_at_ms: info.created_at.map_or(0, |at| at.0),
        references: info.references.iter().map(ToString::to_string).collect(),
        manifest: None,
        pinned: false,
    }
}

/// Returns an image's references, each with the image's digest.
fn names_of(image: &api::ImageInfo) -> Vec<(String, Digest)> {
    let Ok(digest) = image.digest.parse::<Digest>() else {
        return Vec::new();
    };
    let names = image.references.iter();
    names.map(|reference| (reference.clone(), digest)).collect()
}

/// Returns the wire form without references, which are reported separately from the inventory.
fn without_references(info: &ImageInfo) -> api::ImageInfo {
    api::ImageInfo {
        references: Vec::new(),
        ..wire_info(info)
    }
}

fn sync_file_system(directory: &std::path::Path) -> std::io::Result<()> {
    Ok(rustix::fs::syncfs(std::fs::File::open(directory)?)?)
}

#[async_trait]
impl Images for NodeImages {
    fn progress(&self, image: Digest) -> Option<super::ImageProgress> {
        self.fetches.progress(image)
    }

    async fn ensure(&self, namespace: &str, container: &ContainerSpec) -> Result<ReadyImage, Failure> {
        let reference = &container.image;
        let digest = match &container.image_digest {
            Some(digest) => digest.parse::<Digest>().map_err(|error| Failure {
                reason: format!("image {reference}: {error}"),
                retryable: false,
            })?,
            None => self.resolve(reference)?,
        };
        let previous = self.previous_version(namespace, reference);
        let images = self.for_namespace(namespace);
        if self.with_store(move |store| store.info(digest)).await.is_err() {
            let fetched = images.fetch(digest, reference, previous).await;
            fetched.map_err(|error| failure(reference, error))?;
        }
        if let Ok(parsed) = reference.parse::<ImageReference>() {
            let checked = self.check_pinned(&parsed, digest).await;
            checked.map_err(|error| failure(reference, error))?;
        }
        let ready = images.unpack_or_repair(digest, reference, previous).await;
        let ready = ready.map_err(|error| failure(reference, error))?;
        if let Ok(parsed) = reference.parse() {
            self.store.record_use(digest, namespace, &parsed);
        }
        Ok(ready)
    }

    fn helpers(&self, namespace: &gantry_model::Name) -> gantry_helper::Helpers {
        self.store.helpers().for_namespace(Some(namespace.clone()))
    }

    async fn flush(&self, image: ReadyImage) {
        // All layers are on one file system.
        if let Some(layer) = image.layers.into_iter().next()
            && let Err(error) = blocking(move || sync_file_system(&layer)).await
        {
            tracing::warn!(%error, image = %image.digest, "failed to write an image to disk");
        }
    }

    async fn pull_at_start(&self, replica: ReplicaId, container: &Container) -> Result<String, ApiError> {
        let call = |channel: tonic::transport::Channel| {
            let request = internal::PullAtStartRequest {
                replica_id: replica.to_string(),
                container: container.name.to_string(),
                image: container.spec.image.clone(),
            };
            async move { SessionClient::new(channel).with_limits().pull_at_start(request).await }
        };
        loop {
            let reply = self.peers.servers.call(Idempotency::Idempotent, &call).await?;
            if !reply.error.is_empty() {
                return Err(ApiError::unavailable(&container.spec.image, reply.error));
            }
            if !reply.digest.is_empty() {
                return Ok(reply.digest);
            }
        }
    }
}
