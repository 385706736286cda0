//! A node's image store.
//!
//! ```text
//! DIR/lock                 held while a process has the store open
//! DIR/tags.json            the catalog of images and their tags
//! DIR/tags.reserve         space for the next tags.json, used when the disk is full
//! DIR/blobs/sha256/HEX     manifests, configs and layers, as in the OCI image layout
//! DIR/layers/CHAIN-ID/     unpacked layers, lower layers for overlayfs
//! DIR/records/             metadata of the unpacked layers
//! DIR/retired/             replaced layers that may still be mounted
//! DIR/leases/, DIR/roots/  GC roots outside the catalog
//! DIR/partial/HEX          resumable partial downloads
//! DIR/uploads/ID           uploads whose digest is not known yet
//! DIR/tmp/                 temporary files, cleared on open
//! ```
//!
//! **Invariant:** every image in the catalog has all its blobs, except those of layers that were assembled from a
//! delta. Blobs are written before the catalog when adding an image,
//! and deleted after it when removing one. At worst a crash leaves unused blobs, which [`Store::prune`] removes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_env::{Env, System, WriteOptions, write_checksummed};
use gantry_helper::Helpers;
use gantry_image_spec::{Descriptor, Platform};
use gantry_model::{ByteSize, Digest, DurationMs, ImageReference, Timestamp};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use crate::blobs::{Blobs, create_dir};
use crate::catalog::Catalog;
use crate::config::ImageConfig;
use crate::document::Document;
use crate::error::{ImageError, Result};
use crate::incoming::IncomingBlob;
use crate::keyed_lock::KeyedLock;
use crate::lease::{GcNode, Lease, Leases};
use crate::open_uploads::Uploads;
use crate::parse_slots::ParseSlots;
use crate::recent_deltas::RecentDeltas;

/// Replaces the boot ID in the marker of a layer that is durable. Unlike the removal of a marker, that write is synced.
const SYNCED: &str = "synced";

/// Summary of an image in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageInfo {
    /// Digest of the manifest.
    pub digest: Digest,
    /// Digest of the config, which Docker calls the image ID.
    pub config_digest: Digest,
    /// The normalized tags; may be empty.
    pub references: Vec<ImageReference>,
    /// Total size of the layer blobs.
    pub size: ByteSize,
    /// The platform, such as `linux/amd64`.
    pub platform: String,
    /// The creation time, if recorded.
    pub created_at: Option<Timestamp>,
}

/// Selects an image in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Selector {
    /// By tag, or by a reference with a digest.
    Reference(ImageReference),
    /// By the digest of its manifest (or of the index it came from).
    Digest(Digest),
}

impl From<ImageReference> for Selector {
    fn from(reference: ImageReference) -> Self {
        Self::Reference(reference)
    }
}

impl From<Digest> for Selector {
    fn from(digest: Digest) -> Self {
        Self::Digest(digest)
    }
}

impl std::fmt::Display for Selector {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Reference(reference) => formatter.write_str(&reference.familiar()),
            Self::Digest(digest) => write!(formatter, "{digest}"),
        }
    }
}

/// The catalog and the objects pinned by operations in progress.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) catalog: Catalog,
    pins: BTreeMap<Digest, usize>,
}

impl State {
    pub(crate) fn pin(&mut self, digest: Digest) {
        *self.pins.entry(digest).or_default() += 1;
    }

    pub(crate) fn unpin(&mut self, digest: Digest) {
        if let Some(count) = self.pins.get_mut(&digest) {
            *count -= 1;
            if *count == 0 {
                self.pins.remove(&digest);
            }
        }
    }

    pub(crate) fn is_pinned(&self, digest: Digest) -> bool {
        self.pins.contains_key(&digest)
    }

    /// Returns the objects that operations in this process have pinned, as nodes of every kind.
    pub(crate) fn pinned_nodes(&self) -> impl Iterator<Item = GcNode> {
        let kinds = |digest: &Digest| [GcNode::Manifest(*digest), GcNode::Blob(*digest), GcNode::Layer(*digest)];
        self.pins.keys().flat_map(kinds)
    }
}

/// A node's image store, shared by reference between threads. Every method performs blocking I/O.
pub struct Store {
    shared: Arc<SharedStore>,
    helpers: Helpers,
}

impl std::ops::Deref for Store {
    type Target = SharedStore;

    fn deref(&self) -> &SharedStore {
        &self.shared
    }
}

/// What all handles of a [`Store`] share. It stays open until the last is dropped.
pub struct SharedStore {
    pub(crate) dir: PathBuf,
    pub(crate) blobs: Blobs,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) leases: Arc<Leases>,
    /// The kernel's boot ID, which changes after a power loss. An empty ID never matches a record.
    pub(crate) boot_id: String,
    state: Mutex<State>,
    /// Blobs being received.
    pub(crate) blob_locks: KeyedLock,
    /// Layers being unpacked, committed or compressed, by chain ID. Acquired after `blob_locks` when both are needed. The
    /// locks are separate because an uncompressed base layer has the same blob digest and chain ID.
    pub(crate) layer_locks: KeyedLock,
    /// The layers whose records may lack `is_sealed`, so that no other costs a read before its use.
    pub(crate) unsealed: Mutex<BTreeSet<Digest>>,
    pub(crate) parse_slots: ParseSlots,
    pub(crate) uploads: Uploads,
    pub(crate) compressed_blobs: Mutex<CompressedBlobs>,
    pub(crate) deltas: RecentDeltas,
    _lock: File,
}

/// Maps layers compressed since the store was opened to their compressed blobs, which may have been deleted since.
pub(crate) type CompressedBlobs = BTreeMap<Digest, Digest>;

impl std::fmt::Debug for Store {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Store")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

/// Returns whether the images have the same config, and therefore the same image ID.
fn share_config(catalog: &Catalog, images: &[Digest]) -> bool {
    let configs: BTreeSet<Option<Digest>> = images
        .iter()
        .map(|digest| catalog.images.get(digest).map(|entry| entry.config))
        .collect();
    configs.len() == 1 && !configs.contains(&None)
}

impl Store {
    /// Opens the store in `dir`, creating the directory if necessary, and cleans up after a crash.
    ///
    /// # Errors
    /// Fails if another process has the store open, if a later version wrote it, or on an I/O error.
    pub fn open(dir: impl AsRef<Path>) -> Result<Self> {
        Self::open_with(dir, Arc::new(System))
    }

    /// Like [`Store::open`], with a caller-provided clock for leases and ages.
    ///
    /// # Errors
    /// As [`Store::open`].
    pub fn open_with(dir: impl AsRef<Path>, env: Arc<dyn Env>) -> Result<Self> {
        let dir = dir.as_ref();
        create_dir(dir)?;
        let lock = lock(dir)?;
        // Check the format before clearing anything: a newer version may use those directories differently.
        let catalog = Catalog::load(dir)?;
        let has_catalog = catalog.is_some();
        let shared = SharedStore {
            dir: dir.to_path_buf(),
            blobs: Blobs::open(dir)?,
            leases: Arc::new(Leases::load(dir, Arc::clone(&env))?),
            env,
            boot_id: gantry_sys::boot_id().unwrap_or_default(),
            state: Mutex::new(State {
                catalog: catalog.unwrap_or_default(),
                pins: BTreeMap::new(),
            }),
            blob_locks: KeyedLock::default(),
            layer_locks: KeyedLock::default(),
            unsealed: Mutex::default(),
            parse_slots: ParseSlots::default(),
            uploads: Uploads::default(),
            compressed_blobs: Mutex::default(),
            deltas: RecentDeltas::default(),
            _lock: lock,
        };
        let store = Self {
            shared: Arc::new(shared),
            helpers: Helpers::default(),
        };
        store.drop_unsynced_layers()?;
        store.find_unsealed_layers()?;
        if !has_catalog {
            store.rebuild_catalog()?;
        }
        Ok(store)
    }

    /// Reads the durable records of the store at `dir`, which may be open. Changes nothing.
    ///
    /// # Errors
    /// Fails if [`Store::open`] would refuse or rebuild one that exists.
    pub fn check_files(dir: &Path) -> Result<()> {
        Catalog::check(dir)?;
        Leases::check_roots(dir)
    }

    /// Returns another handle of this store, whose unpacking, packing and importing is done by `helpers`.
    #[must_use]
    pub fn with_helpers(&self, helpers: Helpers) -> Self {
        let shared = Arc::clone(&self.shared);
        Self { shared, helpers }
    }

    /// Returns the helpers of this handle.
    #[must_use]
    pub const fn helpers(&self) -> &Helpers {
        &self.helpers
    }

    /// Creates a lease. Content written under it is retained until the lease is dropped, or until `ttl` expires after a
    /// crash.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn lease(&self, ttl: DurationMs) -> Result<Lease> {
        self.leases.begin(ttl)
    }

    /// Like [`Store::lease`], but writes nothing to disk and ends with this process at the latest. For operations that
    /// are not resumed after a crash.
    #[must_use]
    pub fn lease_in_memory(&self, ttl: DurationMs) -> Lease {
        self.leases.begin_in_memory(ttl)
    }

    /// Durably replaces the root set of `owner` (a name of a-z and `-`, such as `build`).
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_roots(&self, owner: &str, roots: BTreeSet<GcNode>) -> Result<()> {
        self.leases.set_roots(owner, roots)
    }

    /// Returns the store's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Lists all images, sorted by digest.
    #[must_use]
    pub fn list(&self) -> Vec<ImageInfo> {
        let digests: Vec<_> = {
            let state = self.state();
            let images = state
                .catalog
                .images
                .iter()
                .filter(|(_, entry)| entry.artifact.is_none());
            images.map(|(digest, _)| *digest).collect()
        };
        // Skip images that were removed concurrently.
        digests
            .into_iter()
            .filter_map(|digest| self.info(digest).ok())
            .collect()
    }

    /// Resolves a reference to a manifest digest. For an index, selects the image for the host platform.
    #[must_use]
    pub fn resolve(&self, reference: &ImageReference) -> Option<Digest> {
        self.state().catalog.resolve(reference)
    }

    /// Resolves a reference to the index or manifest that it points to directly. This is the digest that is pushed.
    #[must_use]
    pub fn target(&self, reference: &ImageReference) -> Option<Digest> {
        self.state().catalog.target(reference)
    }

    /// Returns the chain IDs of the layers of all images.
    #[must_use]
    pub fn image_layers(&self) -> BTreeSet<Digest> {
        let state = self.state();
        let chains = state.catalog.images.values().flat_map(|entry| entry.chain.iter());
        chains.copied().collect()
    }

    /// Returns the index's manifest for a platform, or the manifest itself if it is for that platform.
    #[must_use]
    pub fn for_platform(&self, target: Digest, platform: &Platform) -> Option<Digest> {
        self.state().catalog.image_for(target, Some(platform))
    }

    /// Returns the locally present manifests of an index, or the manifest itself.
    #[must_use]
    pub fn images_below(&self, target: Digest) -> Vec<Digest> {
        self.state().catalog.images_below(target)
    }

    /// Resolves user input: a reference, a digest, or a prefix of a manifest or config digest.
    ///
    /// # Errors
    /// Fails if no image matches or the prefix is ambiguous.
    pub fn find(&self, text: &str) -> Result<Selector> {
        let not_found = || ImageError::not_found("image", text);
        if let Ok(reference) = text.parse::<ImageReference>()
            && self.resolve(&reference).is_some()
        {
            return Ok(Selector::Reference(reference));
        }
        let prefix = text.strip_prefix("sha256:").unwrap_or(text);
        if prefix.is_empty() || !prefix.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(not_found());
        }
        let state = self.state();
        let has_prefix = |digest: &Digest| digest.hex().starts_with(prefix);
        let images = state.catalog.images.iter();
        let found: Vec<_> = images
            .filter(|(digest, entry)| {
                has_prefix(digest) || has_prefix(&entry.config) || entry.aliases.iter().any(has_prefix)
            })
            .map(|(digest, _)| *digest)
            .chain(state.catalog.indexes.keys().copied().filter(has_prefix))
            .collect();
        match found.as_slice() {
            [] => Err(not_found()),
            [digest] => Ok(Selector::Digest(*digest)),
            // The same image with compressed and with original layers: prefer the tagged one.
            several if share_config(&state.catalog, several) => {
                let by_name = |digest: &&Digest| !state.catalog.references(**digest).is_empty();
                let named = several.iter().find(by_name).or(several.first());
                named.copied().map(Selector::Digest).ok_or_else(not_found)
            }
            several => Err(ImageError::Ambiguous {
                prefix: text.to_string(),
                count: several.len(),
            }),
        }
    }

    /// Returns the summary of an image.
    ///
    /// # Errors
    /// Fails if the image is missing.
    pub fn info(&self, digest: Digest) -> Result<ImageInfo> {
        let state = self.state();
        let (digest, entry) = lookup(&state.catalog, digest)?;
        Ok(ImageInfo {
            digest,
            config_digest: entry.config,
            references: state.catalog.references(digest),
            size: entry.size,
            platform: entry.platform.clone(),
            created_at: entry.created_at,
        })
    }

    /// Returns the image's container settings.
    ///
    /// # Errors
    /// Fails if the image is missing or corrupt.
    pub fn config(&self, digest: Digest) -> Result<ImageConfig> {
        let config = lookup(&self.state().catalog, digest)?.1.config;
        ImageConfig::parse(config, &self.blobs.read_document(config)?)
    }

    /// Tags an image, moving the tag if another image has it.
    ///
    /// # Errors
    /// Fails if the image is missing.
    pub fn tag(&self, reference: &ImageReference, digest: Digest) -> Result<()> {
        self.update(|catalog| {
            let target = select(catalog, &Selector::Digest(digest))?;
            catalog.tags.insert(reference.clone().without_digest(), target);
            Ok(())
        })
    }

    /// Records that the image or index at `reference` was pushed, and its digest in the registry.
    ///
    /// # Errors
    /// Fails if the image is missing, or on an I/O error.
    pub fn record_push(&self, reference: &ImageReference, remote: Digest) -> Result<()> {
        self.update(|catalog| {
            let name = reference.clone().without_digest();
            let local = select(catalog, &Selector::Reference(name.clone()))?;
            catalog.pushed.retain(|name, _| catalog.tags.contains_key(name));
            if local != remote {
                if let Some(entry) = catalog.images.get_mut(&local) {
                    entry.aliases.insert(remote);
                }
                catalog.pushed.insert(name, (local, remote));
            }
            Ok(())
        })
    }

    /// Returns the content still to be fetched for an image: the manifest if it is missing, otherwise its missing
    /// blobs, or for an index its missing manifests.
    ///
    /// # Errors
    /// Fails if the manifest is invalid.
    pub fn missing(&self, digest: Digest) -> Result<Vec<Descriptor>> {
        if self.blobs.size(digest).is_none() {
            return Ok(vec![Descriptor::of_manifest(digest)]);
        }
        let _slot = self.parse_slots.acquire();
        let named: Vec<Descriptor> = match Document::parse(digest, &self.blobs.read_document(digest)?)? {
            Document::Manifest(manifest) => manifest.blobs().cloned().collect(),
            Document::Index(index) => index.manifests,
        };
        let mut missing: Vec<Descriptor> = Vec::new();
        for blob in named {
            let is_listed = missing.iter().any(|listed| listed.digest == blob.digest);
            if !is_listed && self.blobs.size(blob.digest).is_none() {
                missing.push(blob);
            }
        }
        Ok(missing)
    }

    /// Returns the size of the blob's partial download, which is where [`Store::resume_blob`] continues; 0 while another transfer writes it.
    #[must_use]
    pub fn partial_len(&self, digest: Digest) -> u64 {
        match self.blob_locks.is_locked(digest) {
            true => 0,
            false => self.blobs.partial_len(digest),
        }
    }

    /// Receives a whole blob. It becomes visible once its size and digest are verified.
    ///
    /// # Errors
    /// Fails if the source fails (received data is kept for [`Store::resume_blob`]) or verification fails.
    pub fn put_blob(&self, blob: &Descriptor, source: impl Read) -> Result<()> {
        self.resume_blob(blob, 0, source)
    }

    /// Receives a blob starting at `offset`, which must be [`Store::partial_len`], or 0 to restart.
    ///
    /// # Errors
    /// As [`Store::put_blob`]. Also fails for any other `offset`.
    pub fn resume_blob(&self, blob: &Descriptor, offset: u64, source: impl Read) -> Result<()> {
        self.receive_blob(blob, offset, source, &IncomingBlob::default())
    }

    /// Opens a blob without verification, for readers that check the digest themselves. Use [`Store::read_blob`] to
    /// forward a blob.
    ///
    /// # Errors
    /// Fails if the blob is missing.
    pub fn open_blob(&self, digest: Digest) -> Result<File> {
        self.blobs.open_blob(digest)
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        // Poisoning is harmless: the state is replaced, never modified in place.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the catalog, on disk first. An error leaves it unchanged.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Catalog) -> Result<()>) -> Result<()> {
        self.update_state(|state| {
            let mut catalog = state.catalog.clone();
            change(&mut catalog)?;
            Ok(catalog)
        })
    }

    pub(crate) fn update_state(&self, change: impl FnOnce(&State) -> Result<Catalog>) -> Result<()> {
        let mut state = self.state();
        let mut catalog = change(&state)?;
        if catalog != state.catalog {
            catalog.save(&self.dir)?;
            state.catalog = catalog;
        }
        Ok(())
    }

    /// Drops layers that were not yet synced when the host went down.
    fn drop_unsynced_layers(&self) -> Result<()> {
        for (chain, boot_id) in self.blobs.unsynced()? {
            if boot_id == self.boot_id || boot_id == SYNCED {
                continue;
            }
            tracing::info!(%chain, "dropping layer that was not synced before the last reboot");
            if let Some(tmp) = self.move_layer_to_tmp(chain)? {
                gantry_sys::tree::remove_all(&tmp).map_err(ImageError::io("remove", &tmp))?;
            }
        }
        Ok(())
    }

    /// Makes one layer durable.
    pub(crate) fn sync_layer(&self, chain: Digest) -> Result<()> {
        self.sync_file_system()?;
        let marker = self.blobs.unsynced_path(chain);
        write_checksummed(&marker, SYNCED.as_bytes(), WriteOptions::PUBLIC).map_err(ImageError::io("write", &marker))
    }

    pub(crate) fn sync_file_system(&self) -> Result<()> {
        let layers = self.blobs.layers_dir();
        let directory = File::open(&layers).map_err(ImageError::io("open", &layers))?;
        rustix::fs::syncfs(directory).map_err(|error| ImageError::io("sync", &layers)(error.into()))
    }

    /// Syncs all unpacked layers to disk. This is optional: a layer lost to a power failure is unpacked again. Called
    /// when the node is idle, for example by [`Store::collect`].
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn sync_layers(&self) -> Result<()> {
        let unsynced = self.blobs.unsynced()?;
        if unsynced.is_empty() {
            return Ok(());
        }
        self.sync_file_system()?;
        for (chain, _) in unsynced {
            // A concurrently removed layer has no marker.
            let _ = fs::remove_file(self.blobs.unsynced_path(chain));
        }
        Ok(())
    }
}

/// Resolves a digest to an image and its catalog entry.
pub(crate) fn lookup(catalog: &Catalog, digest: Digest) -> Result<(Digest, &crate::catalog::Entry)> {
    let found = catalog.image_of(digest);
    let entry = found.and_then(|image| Some((image, catalog.images.get(&image)?)));
    entry.ok_or_else(|| ImageError::not_found("image", digest))
}

/// Resolves a selector to an image or index.
pub(crate) fn select(catalog: &Catalog, selector: &Selector) -> Result<Digest> {
    let found = match selector {
        Selector::Digest(digest) => catalog.target_of(*digest),
        Selector::Reference(reference) => catalog.target(reference),
    };
    found.ok_or_else(|| ImageError::not_found("image", selector))
}

fn lock(dir: &Path) -> Result<File> {
    let path = dir.join("lock");
    let mut options = OpenOptions::new();
    let file = options.create(true).truncate(false).write(true).open(&path);
    let file = file.map_err(ImageError::io("open", &path))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(ImageError::Locked {
            path: dir.to_path_buf(),
        }),
        Err(error) => Err(ImageError::io("lock", &path)(io::Error::from(error))),
    }
}
