//! State shared by the steps of a running build.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};

use gantry_dockerfile::{Graph, Key, Platform, Source, StageId};
use gantry_helper::StepCgroup;
use gantry_image_store::{ConfigDocument, GcNode, Lease, Store, Workspace};
use gantry_model::build::{BuildEvent, BuildRequest};
use gantry_model::spec::ImageLayout;
use gantry_model::{Bytes64, Digest, ImageReference};
use gantry_runtime::{LaunchError, UserIds};

use crate::add::download::Download;
use crate::allowance::Allowance;
use crate::builder::Builder;
use crate::cache::CacheRecord;
use crate::cache_import::ImportedCache;
use crate::cancel::Cancel;
use crate::client::Client;
use crate::error::{BuildError, Result};
use crate::jobs::{CopyPart, JobRunner, ResolvePath, SourceTree, checked_path};
use crate::layout::{self, Layout, LayoutAccess};
use crate::listings::Listing;
use crate::overlay::{Layers, View, grant_dir};
use crate::tree::describe_context;

/// Maximum number of paths that a request for a context names.
const PATHS_MAX: usize = 500;

/// The chain ID of a stage's or image's top layer; `None` for an empty tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TopLayer(pub(crate) Option<Digest>);

impl TopLayer {
    /// Returns the parent key for steps on this tree.
    pub(crate) fn key(self) -> Key {
        self.0.map_or_else(Key::scratch, Key::image)
    }
}

/// An image used as a base or a copy source.
#[derive(Debug, Clone)]
pub(crate) struct BaseImage {
    /// Manifest digest.
    pub(crate) digest: Digest,
    pub(crate) top: TopLayer,
    pub(crate) document: ConfigDocument,
}

/// State shared by all platforms of a multi-platform build.
pub(crate) struct SharedState {
    /// Has the helpers of the build.
    pub(crate) store: Store,
    pub(crate) lease: Lease,
    pub(crate) allowance: Allowance,
    pub(crate) imported: ImportedCache,
    pub(crate) steps: StepIds,
}

/// Allocates step IDs, starting at 0.
#[derive(Debug, Default)]
pub(crate) struct StepIds(AtomicU32);

/// A running build for one platform.
pub(crate) struct BuildJob<'a> {
    pub(crate) builder: &'a Builder,
    pub(crate) request: &'a BuildRequest,
    pub(crate) client: Arc<dyn Client>,
    pub(crate) cancel: &'a Cancel,
    /// Has the helpers of the build.
    pub(crate) store: &'a Store,
    pub(crate) lease: &'a Lease,
    pub(crate) allowance: &'a Allowance,
    pub(crate) graph: Graph,
    /// Imported cache entries.
    pub(crate) imported: &'a ImportedCache,
    id: u64,
    steps: &'a StepIds,
    paths: AtomicU32,
    contexts: Mutex<BTreeMap<String, Listing>>,
    /// Named contexts that are image layouts, as images of the store, each with the manifests that its layout has supplied.
    layouts: Mutex<BTreeMap<String, (ImageReference, BTreeSet<Digest>)>>,
    /// Loaded images by reference and platform.
    pub(crate) images: Mutex<BTreeMap<(ImageReference, Platform), Arc<BaseImage>>>,
    /// Downloads by URL.
    pub(crate) downloads: Mutex<BTreeMap<String, Arc<Download>>>,
    /// Resolved Git commits by URL and ref.
    pub(crate) commits: Mutex<BTreeMap<String, String>>,
    finished: Mutex<BTreeMap<StageId, TopLayer>>,
    changed: Condvar,
    /// The step that reports the context transfer; taken by the first caller.
    pub(crate) context_step: Mutex<Option<u32>>,
    /// The paths and patterns that the steps read from each source; set before the first step starts.
    pub(crate) reads: OnceLock<BTreeSet<(Source, String)>>,
}

impl<'a> BuildJob<'a> {
    pub(crate) fn new(
        builder: &'a Builder,
        request: &'a BuildRequest,
        client: Arc<dyn Client>,
        cancel: &'a Cancel,
        graph: Graph,
        shared: &'a SharedState,
    ) -> Self {
        Self {
            builder,
            request,
            client,
            cancel,
            store: &shared.store,
            lease: &shared.lease,
            allowance: &shared.allowance,
            graph,
            imported: &shared.imported,
            id: builder.config.env.random_u64(),
            steps: &shared.steps,
            paths: AtomicU32::new(0),
            contexts: Mutex::default(),
            layouts: Mutex::default(),
            images: Mutex::default(),
            downloads: Mutex::default(),
            commits: Mutex::default(),
            finished: Mutex::default(),
            changed: Condvar::new(),
            context_step: Mutex::default(),
            reads: OnceLock::new(),
        }
    }

    /// Returns the user IDs for a container in a user namespace. An isolated namespace has its own.
    pub(crate) fn user_ids(&self) -> Result<UserIds> {
        let namespace = self.request.namespace().filter(|_| self.is_isolated());
        let range = self.builder.config.user_ranges.range(namespace.as_ref());
        range.map_err(BuildError::io("allocate", "a range of user IDs"))
    }

    /// Returns whether the build belongs to an isolated namespace.
    pub(crate) const fn is_isolated(&self) -> bool {
        self.request.limits.isolation.is_some()
    }

    /// Returns the cgroup for a container of the build, if that belongs to a namespace.
    pub(crate) fn step_cgroup(&self) -> Result<Option<StepCgroup>> {
        let limits = &self.request.limits;
        let cgroup = self.store.helpers().step_cgroup(limits.cpu, limits.memory);
        Ok(cgroup.map_err(LaunchError::from)?)
    }

    pub(crate) fn jobs(&self) -> JobRunner<'_> {
        JobRunner {
            helpers: self.store.helpers(),
            client: &*self.client,
        }
    }

    // Events

    /// Announces a step.
    pub(crate) fn announce(&self, title: &str, line: Option<u32>) -> u32 {
        let id = self.steps.0.fetch_add(1, Ordering::Relaxed);
        let platform = &self.graph.platform;
        let title = match title.strip_prefix('[').filter(|title| !title.starts_with("internal")) {
            _ if self.request.spec.platforms.len() < 2 => title.to_string(),
            Some(title) => format!("[{platform} {title}"),
            None if title.starts_with("FROM ") => format!("[{platform}] {title}"),
            None => title.to_string(),
        };
        self.client.event(BuildEvent::Step { id, title, line });
        id
    }

    pub(crate) fn started(&self, id: u32) {
        let at = self.builder.config.env.now();
        self.client.event(BuildEvent::Started { id, at });
    }

    pub(crate) fn done(&self, id: u32, cached: bool) {
        let at = self.builder.config.env.now();
        self.client.event(BuildEvent::Done { id, at, cached });
    }

    pub(crate) fn failed(&self, id: u32, error: &BuildError) {
        self.client.event(BuildEvent::Failed {
            id,
            at: self.builder.config.env.now(),
            reason: error.to_string(),
            exit_code: error.exit_code(),
        });
    }

    pub(crate) fn log(&self, id: u32, stream: u8, data: Vec<u8>) {
        let data = Bytes64(data);
        self.client.event(BuildEvent::Log { id, stream, data });
    }

    // Names

    pub(crate) fn container_id(&self, step: u32) -> String {
        format!("build-{:016x}-{step}", self.id)
    }

    /// Returns a unique ID for a container that runs a program of the node.
    pub(crate) fn helper_id(&self) -> String {
        format!("build-{:016x}-helper-{}", self.id, self.number())
    }

    fn number(&self) -> u32 {
        self.paths.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns a unique path on the in-memory file system.
    pub(crate) fn memory_path(&self, what: &str) -> PathBuf {
        self.builder
            .memory_dir()
            .join(format!("{:016x}-{}-{what}", self.id, self.number()))
    }

    /// Returns a unique path for a mount in the node's namespace.
    pub(crate) fn mount_point(&self) -> PathBuf {
        let mounts = self.builder.config.dir.join("mounts");
        mounts.join(format!("{:016x}-{}", self.id, self.number()))
    }

    // Stages

    fn finished(&self) -> MutexGuard<'_, BTreeMap<StageId, TopLayer>> {
        self.finished.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn finish(&self, stage: StageId, top: TopLayer) {
        self.finished().insert(stage, top);
        self.changed.notify_all();
    }

    /// Waits for a stage to complete and returns its tree.
    pub(crate) fn wait_for(&self, stage: StageId) -> Result<TopLayer> {
        // A stage that fails cancels the build.
        self.cancel
            .wait_for(&self.finished, &self.changed, |finished| finished.get(&stage).copied())
    }

    // Imported caches

    /// Looks up `key` in the imported cache, unpacks the layer and records it locally. `top` is its expected parent.
    pub(crate) fn import_layer(&self, key: Key, top: TopLayer) -> Result<Option<CacheRecord>> {
        let Some((image, record)) = self.imported.steps.get(&key) else {
            return Ok(None);
        };
        let store = self.store;
        store.unpack(*image)?;
        self.lease.retain(GcNode::Layer(record.chain))?;
        // The cache names the layer, and could name that of any image on this node.
        if !store.chain_of(*image).contains(&record.chain) || !store.has_layer_on(record.chain, top.0) {
            return Ok(None);
        }
        self.builder.cache.insert(key, record.clone())?;
        Ok(Some(record.clone()))
    }

    /// Rebases the imported layer of a linked step onto `top`. Returns `None` if that fails, so that the step is
    /// rebuilt.
    pub(crate) fn import_linked_layer(&self, own: Key, top: TopLayer) -> Option<CacheRecord> {
        let (image, record) = self.imported.linked.get(&own)?;
        let store = self.store;
        let chain = store.rebase_layer_of(self.lease, *image, record.chain, top.0).ok()?;
        Some(CacheRecord {
            chain,
            ..record.clone()
        })
    }

    // Trees

    /// Returns a tree's layer directories, or one empty directory if it has no layers.
    pub(crate) fn dirs(&self, top: Option<Digest>, workspace: &Workspace) -> Result<Vec<PathBuf>> {
        let Some(top) = top else {
            let empty = workspace.path()?.join("empty");
            if empty.is_dir() {
                return Ok(vec![empty]);
            }
            return Ok(vec![workspace.create_subdir("empty")?]);
        };
        self.lease.retain(GcNode::Layer(top))?;
        Ok(self.store.chain_dirs(top)?)
    }

    /// Opens a read-only view of the layers.
    pub(crate) fn view(&self, lower: &[PathBuf], workspace: &Workspace) -> Result<View> {
        let layers = Layers {
            lower: lower.to_vec(),
            writable: None,
        };
        View::open(&layers, &self.view_mount_point(workspace)?)
    }

    /// Creates a mount point for a view.
    pub(crate) fn view_mount_point(&self, workspace: &Workspace) -> Result<PathBuf> {
        Ok(workspace.create_subdir(&format!("point-{}", self.number()))?)
    }

    /// Returns the top layer of a source, or `None` for a directory context.
    pub(crate) fn top_of(&self, source: &Source) -> Result<Option<TopLayer>> {
        match source {
            Source::Context => Ok(None),
            Source::Named(name) => match self.named_image(name)? {
                Some(reference) => Ok(Some(self.image(&reference)?.top)),
                None => Ok(None),
            },
            Source::Stage(stage) => self.wait_for(*stage).map(Some),
            Source::Image(reference) => Ok(Some(self.image(reference)?.top)),
            Source::Scratch => Ok(Some(TopLayer(None))),
        }
    }

    /// Returns the image that a named context refers to, if any.
    pub(crate) fn named_image(&self, name: &str) -> Result<Option<ImageReference>> {
        let value = self.request.spec.additional_contexts.get(name);
        if let Some(layout) = value.and_then(|value| ImageLayout::parse(value)) {
            return self.layout_image(name, &layout).map(Some);
        }
        let Some(reference) = value.and_then(|value| value.strip_prefix("docker-image://")) else {
            return Ok(None);
        };
        reference.parse().map(Some).map_err(|error| {
            BuildError::rejected(
                format!("invalid build context {name:?}: {error}"),
                "use docker-image://REFERENCE",
            )
        })
    }

    /// Imports the image of an image layout into the store.
    fn layout_image(&self, name: &str, wanted: &ImageLayout) -> Result<ImageReference> {
        let mut layouts = self.layouts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((reference, _)) = layouts.get(name) {
            return Ok(reference.clone());
        }
        let access = LayoutAccess {
            store: self.store,
            lease: self.lease,
            client: &*self.client,
            contents: self.builder.contents(self.request),
        };
        let layout = Layout::open(&access, name)?;
        let target = layout.find(wanted.image.as_deref())?;
        let platforms = [self.graph.platform.clone(), Platform::host()];
        let supplied = layout.import(target, Some(&platforms))?;
        let reference = layout::reference(name, target);
        layouts.insert(name.to_string(), (reference.clone(), supplied));
        Ok(reference)
    }

    /// Returns the image for a platform if `reference` stands for an image layout. An index may list other images of the store, which
    /// the build may have no access to, so only those that the layout has supplied count.
    pub(crate) fn image_of_layout(&self, reference: &ImageReference, platform: &Platform) -> Result<Option<Digest>> {
        let layouts = self.layouts.lock().unwrap_or_else(PoisonError::into_inner);
        let layout = layouts.values().find(|(imported, _)| imported == reference);
        let (Some((_, supplied)), Some(target)) = (layout, reference.digest()) else {
            return Ok(None);
        };
        let store = self.store;
        let mut images = store.images_below(target);
        images.retain(|image| supplied.contains(image));
        let matching = images
            .iter()
            .find(|image| store.for_platform(**image, platform).is_some());
        match matching.or(images.first()) {
            Some(image) => Ok(Some(*image)),
            None => Err(BuildError::rejected(
                format!(
                    "the image layout of {} has no image for {platform}",
                    reference.familiar()
                ),
                "copy the image's manifest and blobs into the layout",
            )),
        }
    }

    /// Opens a source tree.
    pub(crate) fn tree(&self, source: &Source, workspace: &Workspace) -> Result<SourceTree> {
        let Some(top) = self.top_of(source)? else {
            let name = match source {
                Source::Named(name) => name.as_str(),
                _ => "",
            };
            return Ok(SourceTree::Context {
                listing: self.listing(name)?,
                contents: self.builder.contents(self.request),
            });
        };
        Ok(SourceTree::Root {
            root: self.view(&self.dirs(top.0, workspace)?, workspace)?.grant()?,
            description: self.describe(source),
        })
    }

    fn describe(&self, source: &Source) -> String {
        match source {
            Source::Stage(stage) => format!("stage {}", self.graph.stage(*stage).name),
            Source::Image(reference) => format!("image {}", reference.familiar()),
            Source::Named(name) => describe_context(name),
            Source::Context => describe_context(""),
            Source::Scratch => "scratch".to_string(),
        }
    }

    /// Returns the listing of a context, waiting until it is complete.
    fn listing(&self, name: &str) -> Result<Listing> {
        let mut contexts = self.contexts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(listing) = contexts.get(name) {
            return Ok(listing.clone());
        }
        let step = self.context_step.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(step) = step {
            self.started(step);
        }
        let listing = self.client.entries(name, &self.paths_read(name))?;
        if let Some(step) = step {
            self.done(step, false);
        }
        contexts.insert(name.to_string(), listing.clone());
        Ok(listing)
    }

    /// Returns the paths that the build reads from a context, or none if it may need all of it.
    fn paths_read(&self, context: &str) -> Vec<String> {
        let source = match context {
            "" => Source::Context,
            name => Source::Named(name.to_string()),
        };
        let reads = self.reads.get().into_iter().flatten();
        let paths = reads.filter(|(from, _)| *from == source);
        let paths: Vec<String> = paths.map(|(_, path)| path.trim_matches('/').to_string()).collect();
        let is_whole = |path: &String| matches!(path.as_str(), "" | ".") || path.contains("..") || path.contains("**");
        // A context is listed once for all platforms, which may read different paths.
        if self.request.spec.platforms.len() > 1 || paths.len() > PATHS_MAX || paths.iter().any(is_whole) {
            return Vec::new();
        }
        paths
    }

    /// Returns the directories to mount for part of a source.
    pub(crate) fn source_dirs(&self, source: &Source, path: &str, workspace: &Workspace) -> Result<Vec<PathBuf>> {
        if let Some(top) = self.top_of(source)? {
            return self.dirs(top.0, workspace);
        }
        let (dir, _) = self.copy_part(source, path, workspace)?;
        Ok(vec![dir])
    }

    /// Copies part of a source into a new directory. Returns that directory, and the path of the part on the node.
    pub(crate) fn copy_part(&self, source: &Source, path: &str, workspace: &Workspace) -> Result<(PathBuf, PathBuf)> {
        let dir = workspace.create_subdir(&format!("context-{}", self.number()))?;
        let tree = self.tree(source, workspace)?.with_files()?;
        let job = CopyPart {
            tree: tree.spec,
            path: path.to_string(),
            parents: true,
        };
        let found = self.jobs().run(&job, once(grant_dir(&dir)?).chain(tree.grants))?;
        let part = checked_path(&dir, found)?;
        Ok((dir, part))
    }

    /// Resolves a path, including symlinks, within a source that is mounted at `root`. Returns the path on the node.
    pub(crate) fn path_in(&self, root: &Path, source: &Source, path: &str) -> Result<PathBuf> {
        let tree = SourceTree::Root {
            root: grant_dir(root)?,
            description: self.describe(source),
        };
        let tree = tree.with_names()?;
        let job = ResolvePath {
            tree: tree.spec,
            path: path.to_string(),
        };
        checked_path(root, self.jobs().run(&job, tree.grants)?)
    }

    /// Copies the content of a part of a source into the empty directory `to`.
    pub(crate) fn copy_tree(&self, source: &Source, path: &str, to: &Path, workspace: &Workspace) -> Result<()> {
        let tree = self.tree(source, workspace)?.with_files()?;
        let job = CopyPart {
            tree: tree.spec,
            path: path.to_string(),
            parents: false,
        };
        self.jobs().run(&job, once(grant_dir(to)?).chain(tree.grants)).map(drop)
    }
}
