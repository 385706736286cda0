//! Pulls and pushes images between the local store and registries, streaming progress to the caller.
//!
//! **Invariant:** a transfer is cancelled when the caller disconnects. Partial data is kept for the next transfer.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_dialer::Dialer;
use gantry_env::System;
use gantry_image_spec::Platform;
use gantry_image_store::{ImageInfo, Lease, Store};
use gantry_model::build::RegistryAuth;
use gantry_model::{ApiError, Digest, DurationMs, ImageReference};
use gantry_proto::Convert;
use gantry_proto::api::{self, ImportImageReply, PullImageRequest, PushImageRequest, TransferProgress};
use gantry_proto::internal::{FetchManifestRequest, ListTagsReply, ResolveTagReply};
use gantry_registry_client::{
    Client, Keychain, Options, Phase, Platforms, Progress, PullRequest, PushRequest, Reuse, Step,
};
use gantry_rpc::status::from_error;
use gantry_rpc::task::{self, JoinSetExt};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;

use super::{ResponseStream, STREAM_BUFFER, parse_reference};
use crate::drivers::images::{Lookup, NodeImages, wire_info};
use crate::network::dialer;
use crate::node::context::Shared;

/// Maximum lifetime of a compressed copy. It is released once the push completes or this process exits.
const COMPRESSED_TTL: DurationMs = DurationMs::secs(24 * 3600);
/// The platform value that selects all platforms.
const ALL_PLATFORMS: &str = "all";

/// The node's registry client. Clones share connections, tokens and concurrency limits.
#[derive(Clone)]
pub(crate) struct Registries {
    options: Options,
    dialer: Dialer,
    client: Client,
    /// The client for root on the node.
    root_client: Client,
    images: NodeImages,
    shared: Arc<Shared>,
    node: String,
}

impl Registries {
    /// Creates a client for the store of `images`, using the host's registry configuration.
    pub(crate) fn new(images: NodeImages, dialer: Dialer, shared: Arc<Shared>, node: String) -> Result<Self, ApiError> {
        let options = Options::read(Path::new(Options::PATH))?;
        let client = Client::new(options.clone(), dialer.clone(), Arc::new(System));
        Ok(Self {
            root_client: client.reconfigured(options.clone(), Dialer::unrestricted()),
            client,
            options,
            dialer,
            images,
            shared,
            node,
        })
    }

    /// Returns a client for requests of root on this node, who can reach every address anyway.
    pub(crate) fn for_root(&self) -> Self {
        Self {
            dialer: Dialer::unrestricted(),
            client: self.root_client.clone(),
            ..self.clone()
        }
    }

    /// Returns a client for the requests of a namespace. That of an isolated one has its own connections, since an open one is not
    /// checked again.
    pub(crate) fn for_namespace(&self, namespace: &str) -> Self {
        let mut registries = self.clone();
        registries.images = self.images.for_namespace(namespace);
        if let Some(dialer) = dialer::isolated(&self.dialer, &self.shared, namespace).filter(|_| !self.is_for_root()) {
            registries.client = self.client.reconfigured(self.options.clone(), dialer.clone());
            registries.dialer = dialer;
        }
        registries
    }

    /// Returns whether [`Self::for_root`] has returned this client.
    pub(crate) const fn is_for_root(&self) -> bool {
        !self.dialer.is_restricted()
    }

    /// Pulls images into the store. The final response lists them.
    pub(crate) fn pull(&self, request: PullImageRequest) -> Result<ResponseStream<TransferProgress>, ApiError> {
        let registries = self.for_namespace(&request.namespace);
        let transfer = registries.transfer(&request.reference, &request.registry_auth, request.plain_http)?;
        Ok(self.spawn_transfer(async move |progress| transfer.pull(&request, progress).await))
    }

    /// Returns `NAME@DIGEST` for a reference, asking its registry if it has no digest. Pulling that sets no tag.
    pub(crate) async fn untagged(&self, reference: &ImageReference, keychain: &Keychain) -> Result<String, ApiError> {
        let digest = match reference.digest() {
            Some(digest) => digest,
            None => self.client.fetch_manifest(reference, keychain).await?.digest,
        };
        Ok(format!("{}@{digest}", reference.name()))
    }

    /// Fetches the manifest of a reference from its registry.
    pub(crate) async fn fetch_manifest(&self, request: &FetchManifestRequest) -> Result<api::Chunk, ApiError> {
        let registries = self.for_namespace(&request.namespace);
        let transfer = registries.transfer(&request.reference, &request.registry_auth, false)?;
        if !request.document_path.is_empty() {
            let fetching =
                transfer
                    .client
                    .fetch_document(&transfer.reference, &request.document_path, &transfer.keychain);
            return Ok(api::Chunk { data: fetching.await? });
        }
        let manifest = transfer
            .client
            .fetch_manifest(&transfer.reference, &transfer.keychain)
            .await?;
        Ok(api::Chunk { data: manifest.bytes })
    }

    /// Returns the digest that a registry has for a tag.
    pub(crate) async fn resolve_tag(&self, request: &FetchManifestRequest) -> Result<ResolveTagReply, ApiError> {
        let registries = self.for_namespace(&request.namespace);
        let transfer = registries.transfer(&request.reference, &request.registry_auth, false)?;
        let digest = transfer
            .client
            .tagged_digest(&transfer.reference, &transfer.keychain)
            .await?;
        Ok(ResolveTagReply {
            digest: digest.to_string(),
        })
    }

    /// Lists the tags of a repository.
    pub(crate) async fn list_tags(&self, request: &FetchManifestRequest) -> Result<ListTagsReply, ApiError> {
        let registries = self.for_namespace(&request.namespace);
        let transfer = registries.transfer(&request.reference, &request.registry_auth, false)?;
        let tags = transfer.client.tags(&transfer.reference, &transfer.keychain).await?;
        Ok(ListTagsReply { tags })
    }

    /// Describes the manifest that a reference has in its registry.
    pub(crate) async fn inspect(&self, request: &PullImageRequest) -> Result<api::RemoteImage, ApiError> {
        let transfer = self.transfer(&request.reference, &request.registry_auth, request.plain_http)?;
        let manifest = transfer
            .client
            .fetch_manifest(&transfer.reference, &transfer.keychain)
            .await?;
        Ok(api::RemoteImage {
            digest: manifest.digest.to_string(),
            size_bytes: manifest.bytes.len() as u64,
            platforms: manifest.platforms().iter().map(ToString::to_string).collect(),
            media_type: manifest.media_type,
        })
    }

    /// Checks that a registry accepts the credentials.
    pub(crate) async fn check_login(&self, request: api::CheckLoginRequest) -> Result<api::Empty, ApiError> {
        let auth = request
            .auth
            .ok_or_else(|| ApiError::invalid("login", "missing credentials"))?;
        let keychain = Keychain::of(&request.registry, RegistryAuth::from_proto(auth)?);
        self.client.check_login(&request.registry, &keychain).await?;
        Ok(api::Empty {})
    }

    /// Searches the repositories of a registry.
    pub(crate) async fn search(&self, request: api::SearchImagesRequest) -> Result<api::SearchImagesReply, ApiError> {
        let keychain = match request.auth {
            Some(auth) => Keychain::of(&request.registry, RegistryAuth::from_proto(auth)?),
            None => Keychain::new(BTreeMap::new()),
        };
        let found = self
            .client
            .search(&request.registry, &request.term, request.limit, &keychain)
            .await?;
        let items = found
            .into_iter()
            .map(|repository| api::search_images_reply::Repository {
                name: repository.name,
                description: repository.description.unwrap_or_default(),
                stars: repository.star_count,
                is_official: repository.is_official,
            });
        Ok(api::SearchImagesReply { items: items.collect() })
    }

    /// Pushes images from the store. The final response lists them.
    pub(crate) fn push(&self, request: PushImageRequest) -> Result<ResponseStream<TransferProgress>, ApiError> {
        let transfer = self.transfer(&request.reference, &request.registry_auth, request.plain_http)?;
        Ok(self.spawn_transfer(async move |progress| transfer.push(&request, progress).await))
    }

    fn transfer(
        &self,
        reference: &str,
        auth: &BTreeMap<String, api::RegistryAuth>,
        plain_http: bool,
    ) -> Result<Transfer, ApiError> {
        let reference = parse_reference(reference)?;
        let client = if plain_http {
            let mut options = self.options.clone();
            options.plain_http.insert(reference.registry().to_string());
            self.client.reconfigured(options, self.dialer.clone())
        } else {
            self.client.clone()
        };
        Ok(Transfer {
            client,
            keychain: Keychain::new(BTreeMap::<String, RegistryAuth>::from_proto(auth.clone())?),
            images: self.images.clone(),
            reference,
        })
    }

    /// Runs a transfer in its own task and streams its progress.
    fn spawn_transfer<W, F>(&self, work: W) -> ResponseStream<TransferProgress>
    where
        W: FnOnce(Arc<ProgressBuffer>) -> F + Send + 'static,
        F: Future<Output = Result<Vec<api::ImageInfo>, ApiError>> + Send + 'static,
    {
        let (sender, responses) = mpsc::channel(STREAM_BUFFER);
        let node = self.node.clone();
        task::spawn(async move {
            let buffer = Arc::new(ProgressBuffer::default());
            // Dropped with this task when the caller disconnects, which cancels the transfer.
            let mut running = JoinSet::new();
            let work = work(Arc::clone(&buffer));
            let closing = Arc::clone(&buffer);
            running.spawn_boxed(async move {
                let outcome = work.await;
                closing.close();
                outcome
            });
            while let Some(step) = buffer.next().await {
                if sender.send(Ok(wire(step))).await.is_err() {
                    return;
                }
            }
            let outcome = running.join_next().await;
            let last = match outcome.expect("a task was spawned") {
                Ok(Ok(images)) => Ok(finished(images, node)),
                Ok(Err(error)) => Err(from_error(&error)),
                Err(panic) => std::panic::resume_unwind(panic.into_panic()),
            };
            // The client may have disconnected.
            drop(sender.send(last).await);
        });
        ReceiverStream::new(responses)
    }
}

/// One pull or push.
struct Transfer {
    client: Client,
    keychain: Keychain,
    images: NodeImages,
    reference: ImageReference,
}

impl Transfer {
    async fn pull(
        &self,
        request: &PullImageRequest,
        progress: Arc<ProgressBuffer>,
    ) -> Result<Vec<api::ImageInfo>, ApiError> {
        let single_platform = match request.platform.as_str() {
            "" | ALL_PLATFORMS => None,
            platform => {
                let parsed = platform.parse::<Platform>();
                Some(parsed.map_err(|error| ApiError::invalid("platform", error.to_string()))?)
            }
        };
        let platforms = match &single_platform {
            Some(platform) => Platforms::One(platform),
            None if request.platform == ALL_PLATFORMS => Platforms::All,
            None => Platforms::Host,
        };
        let reuse = match request.namespace.is_empty() {
            true => Reuse::Any,
            false => Reuse::Proven {
                previous: self.store().previous_version(&request.namespace, &self.reference),
            },
        };
        let mut pulled = Vec::new();
        for reference in self.references(request.all_tags).await? {
            let lookup = Lookup {
                reference: &reference,
                namespace: None,
                prefers_registry: true,
            };
            // With a login, the cluster's registry is asked like any other.
            let from_cluster = match self.keychain.get(reference.registry()) {
                Some(_) => None,
                None => self.images.pull_from_cluster(lookup).await?,
            };
            let image = match from_cluster {
                Some(image) => image,
                None => self.pull_one(&reference, platforms, reuse, progress.as_ref()).await?,
            };
            pulled.push(wire_info(&self.info(image).await?));
        }
        self.images.refresh();
        Ok(pulled)
    }

    async fn pull_one(
        &self,
        reference: &ImageReference,
        platforms: Platforms<'_>,
        reuse: Reuse,
        progress: &ProgressBuffer,
    ) -> Result<Digest, ApiError> {
        let request = PullRequest {
            reference,
            platforms,
            keychain: &self.keychain,
            unpack: true,
            reuse,
        };
        let pulled = self.client.pull(self.store(), request, progress).await?;
        Ok(pulled.image)
    }

    async fn push(
        &self,
        request: &PushImageRequest,
        progress: Arc<ProgressBuffer>,
    ) -> Result<Vec<api::ImageInfo>, ApiError> {
        let references = if request.all_tags {
            self.local_references().await?
        } else {
            vec![self.reference.clone()]
        };
        let mut pushed = Vec::new();
        for reference in references {
            self.images.complete(reference.clone()).await?;
            // Keep the compressed copies until the push completes.
            let lease = Arc::new(self.store().lease_in_memory(COMPRESSED_TTL));
            let image = match request.uncompressed {
                true => None,
                false => self.compressed(&reference, &lease, progress.as_ref()).await?,
            };
            let request = PushRequest {
                reference: &reference,
                image,
                keychain: &self.keychain,
            };
            let sent = self.client.push(self.store(), request, progress.as_ref()).await?;
            // The record belongs to a tag, which need not exist here if the reference has a digest.
            if reference.digest().is_none() {
                let name = reference.clone();
                let record = move |store: &Store| store.record_push(&name, sent.digest);
                self.images.with_store(record).await?;
            }
            let mut info = self.info(sent.digest).await?;
            // For an index, report the digest that others can pull by.
            info.digest = sent.digest;
            info.references = vec![reference];
            let manifest = api::ManifestMetadata {
                size_bytes: sent.size,
                ..api::ManifestMetadata::default()
            };
            pushed.push(api::ImageInfo {
                manifest: Some(manifest),
                ..wire_info(&info)
            });
        }
        Ok(pushed)
    }

    /// Compresses the image as registries expect. Returns `None` if it is not in the store.
    async fn compressed(
        &self,
        reference: &ImageReference,
        lease: &Arc<Lease>,
        progress: &ProgressBuffer,
    ) -> Result<Option<Digest>, ApiError> {
        progress.step(Step {
            what: "layers".to_string(),
            phase: Phase::Compressing,
            current: 0,
            total: 0,
            message: String::new(),
        });
        let reference = reference.clone();
        let lease = Arc::clone(lease);
        self.images
            .with_store(move |store| {
                let target = store.target(&reference);
                Ok(target.map(|target| store.compressed(&lease, target)).transpose()?)
            })
            .await
    }

    /// Returns the references to pull: the given one, or one per tag of its repository.
    async fn references(&self, all_tags: bool) -> Result<Vec<ImageReference>, ApiError> {
        if !all_tags {
            return Ok(vec![self.reference.clone()]);
        }
        let tags = self.client.tags(&self.reference, &self.keychain).await?;
        let repository = format!("{}/{}", self.reference.registry(), self.reference.repository());
        let references = tags.iter().map(|tag| format!("{repository}:{tag}").parse());
        references
            .collect::<Result<_, _>>()
            .map_err(|error| ApiError::invalid(format!("tags of {repository}"), format!("{error}")))
    }

    /// Returns this node's references in the repository.
    async fn local_references(&self) -> Result<Vec<ImageReference>, ApiError> {
        let wanted = self.reference.clone();
        let local: Vec<_> = self
            .images
            .with_store(move |store| {
                let all = store.list().into_iter().flat_map(|image| image.references);
                all.filter(|local| local.registry() == wanted.registry() && local.repository() == wanted.repository())
                    .collect()
            })
            .await;
        if local.is_empty() {
            let name = self.reference.familiar_repository();
            return Err(
                ApiError::not_found(format!("image {name}"), "no tags found on this node")
                    .hint("list images with `gantry image ls`"),
            );
        }
        Ok(local)
    }

    async fn info(&self, image: Digest) -> Result<ImageInfo, ApiError> {
        self.images
            .with_store(move |store| store.info(image))
            .await
            .map_err(ApiError::from)
    }

    fn store(&self) -> &Arc<Store> {
        self.images.store()
    }
}

fn wire(step: Step) -> TransferProgress {
    TransferProgress {
        what: step.what,
        phase: step.phase.as_str().to_string(),
        current: step.current,
        total: step.total,
        message: step.message,
        result: None,
    }
}

fn finished(images: Vec<api::ImageInfo>, node: String) -> TransferProgress {
    TransferProgress {
        phase: "done".to_string(),
        result: Some(ImportImageReply { images, node }),
        ..TransferProgress::default()
    }
}

/// The latest unread progress step of each layer. A slow reader skips intermediate steps but never the last one, and
/// never blocks the transfer.
#[derive(Debug, Default)]
struct ProgressBuffer {
    pending: Mutex<PendingSteps>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct PendingSteps {
    steps: Vec<Step>,
    is_closed: bool,
}

impl ProgressBuffer {
    /// Returns the next step, or `None` once the buffer is closed and empty.
    async fn next(&self) -> Option<Step> {
        loop {
            let changed = self.changed.notified();
            {
                let mut pending = self.pending();
                if !pending.steps.is_empty() {
                    return Some(pending.steps.remove(0));
                }
                if pending.is_closed {
                    return None;
                }
            }
            changed.await;
        }
    }

    fn close(&self) {
        self.pending().is_closed = true;
        self.changed.notify_one();
    }

    /// Poisoning is harmless: the list is always consistent.
    fn pending(&self) -> MutexGuard<'_, PendingSteps> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Progress for ProgressBuffer {
    fn step(&self, step: Step) {
        let mut pending = self.pending();
        match pending.steps.iter_mut().find(|known| known.what == step.what) {
            Some(known) => *known = step,
            None => pending.steps.push(step),
        }
        drop(pending);
        self.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use gantry_registry_client::Phase;

    use super::*;

    fn step(what: &str, current: u64) -> Step {
        Step {
            what: what.to_string(),
            phase: Phase::Downloading,
            current,
            total: 10,
            message: String::new(),
        }
    }

    #[tokio::test]
    async fn slow_reader_gets_the_latest_step_of_each_layer() {
        let buffer = Arc::new(ProgressBuffer::default());
        for current in 0..10 {
            buffer.step(step("a", current));
            buffer.step(step("b", current));
        }
        buffer.close();
        assert_eq!(buffer.next().await, Some(step("a", 9)));
        assert_eq!(buffer.next().await, Some(step("b", 9)));
        assert_eq!(buffer.next().await, None);
    }

    #[tokio::test]
    async fn new_step_wakes_the_reader() {
        let buffer = Arc::new(ProgressBuffer::default());
        let reader = {
            let buffer = Arc::clone(&buffer);
            tokio::spawn(async move { buffer.next().await })
        };
        tokio::task::yield_now().await;
        buffer.step(step("a", 1));
        assert_eq!(reader.await.expect("the reader finishes"), Some(step("a", 1)));
    }
}
