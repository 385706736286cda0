//! Build cache export and import (`--cache-to`, `--cache-from`), using images with an annotation that maps steps to
//! layers.
//!
//! Step keys depend only on content, so they are identical on all machines that start from the same base.
//! **Invariant:** an imported entry enters the local cache only for a key that this build computed itself, and only if
//! the layer matches the digest in its image.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use gantry_dockerfile::Key;
use gantry_image_store::{Format, GcNode, ImageDraft, IndexDraft, Lease, Selector};
use gantry_model::build::{BuildEvent, BuildRequest, CACHE_ANNOTATION, cache_context};
use gantry_model::spec::BuildCache;
use gantry_model::{Digest, ImageReference, Timestamp};
use serde::{Deserialize, Serialize};

use crate::base::document_of;
use crate::build::CompletedStage;
use crate::builder::Builder;
use crate::cache::CacheRecord;
use crate::client::{CacheRequest, Client};
use crate::error::{BuildError, Result};
use crate::layout::Layout;
use crate::result::Sink;
use crate::work::{BuildJob, TopLayer};

/// A step and the layer that it produced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BuiltStep {
    pub(crate) key: Key,
    /// The step's parent-independent key, if it produces the same layer on every base.
    pub(crate) linked: Option<Key>,
    pub(crate) record: CacheRecord,
}

/// A cache entry as stored in the annotation.
#[derive(Debug, Serialize, Deserialize)]
struct AnnotationEntry {
    key: Digest,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    linked: Option<Digest>,
    chain: Digest,
    size: u64,
    description: String,
    created_at: Timestamp,
}

/// Imported cache entries, each with the image that contains its layer.
#[derive(Debug, Default)]
pub(crate) struct ImportedCache {
    steps: BTreeMap<Key, (Digest, CacheRecord)>,
    /// Entries of linked steps, by parent-independent key.
    linked: BTreeMap<Key, (Digest, CacheRecord)>,
}

/// The cache export destinations of a build.
#[derive(Debug, Default)]
pub(crate) struct CacheExports {
    pub(crate) inline: bool,
    targets: Vec<ExportTarget>,
}

/// A cache export destination other than the built image.
#[derive(Debug)]
struct ExportTarget {
    kind: ExportTargetKind,
    /// Export the steps of all stages, not only those of the result.
    all_stages: bool,
}

#[derive(Debug)]
enum ExportTargetKind {
    Registry(ImageReference),
    /// A directory on the client.
    Dir(String),
}

impl ExportTarget {
    fn name(&self) -> String {
        match &self.kind {
            ExportTargetKind::Registry(reference) => reference.familiar(),
            ExportTargetKind::Dir(dir) => dir.clone(),
        }
    }
}

impl CacheExports {
    pub(crate) fn of(request: &BuildRequest) -> Result<Self> {
        let mut exports = Self::default();
        // BuildKit's predecessor of `--cache-to`.
        let requested = request
            .spec
            .args
            .get("BUILDKIT_INLINE_CACHE")
            .and_then(Option::as_deref);
        exports.inline = requested.is_some_and(|requested| matches!(requested, "1" | "true"));
        for target in parsed(&request.spec.cache_to)? {
            let (kind, all_stages) = match target {
                BuildCache::Inline => {
                    exports.inline = true;
                    continue;
                }
                BuildCache::Registry { reference, all_stages } => {
                    (ExportTargetKind::Registry(parse_reference(&reference)?), all_stages)
                }
                BuildCache::Local { dir, all_stages } => (ExportTargetKind::Dir(dir), all_stages),
            };
            exports.targets.push(ExportTarget { kind, all_stages });
        }
        Ok(exports)
    }

    /// Writes the cache images and sends those for local directories to the client. Returns the references to push to
    /// registries.
    pub(crate) fn write(
        &self,
        work: &BuildJob<'_>,
        stages: &[&CompletedStage],
        result: &CompletedStage,
    ) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for target in &self.targets {
            let step = work.announce(&format!("exporting cache to {}", target.name()), None);
            work.started(step);
            let stages: &[&CompletedStage] = if target.all_stages { stages } else { &[result] };
            match export_to(work, target, stages) {
                Ok(name) => names.extend(name),
                Err(error) => {
                    work.failed(step, &error);
                    return Err(error);
                }
            }
            work.done(step, false);
        }
        Ok(names)
    }
}

fn export_to(work: &BuildJob<'_>, target: &ExportTarget, stages: &[&CompletedStage]) -> Result<Option<String>> {
    let store = &work.builder.config.store;
    let mut images = Vec::new();
    for stage in stages.iter().filter(|stage| !stage.steps.is_empty()) {
        let draft = ImageDraft {
            config: document_of(
                &gantry_dockerfile::Config::default(),
                &stage.base,
                stage.history.clone(),
            ),
            top: stage.top.0,
            annotations: annotations(&stage.steps),
            ..ImageDraft::default()
        };
        images.push(store.write_image(work.lease, &draft)?.digest);
    }
    images.sort_unstable();
    images.dedup();
    if images.is_empty() {
        return Ok(None);
    }
    let mut index = IndexDraft {
        images,
        // Marks the layout as a cache, which the client may overwrite.
        annotations: BTreeMap::from([(CACHE_ANNOTATION.to_string(), String::new())]),
        ..IndexDraft::default()
    };
    match &target.kind {
        ExportTargetKind::Registry(reference) => {
            index.references = vec![reference.clone()];
            store.write_index(work.lease, &index)?;
            Ok(Some(reference.to_string()))
        }
        ExportTargetKind::Dir(dir) => {
            let digest = store.write_index(work.lease, &index)?;
            let mut sink = Sink::new(&*work.client, Some(dir));
            store.save(&[Selector::Digest(digest)], &mut sink, Format::Oci)?;
            sink.flush().map_err(BuildError::io("send the cache to", dir))?;
            Ok(None)
        }
    }
}

/// Returns the annotation that maps an image's steps to its layers.
pub(crate) fn annotations(built: &[BuiltStep]) -> BTreeMap<String, String> {
    let shared = |built: &BuiltStep| AnnotationEntry {
        key: built.key.0,
        linked: built.linked.map(|key| key.0),
        chain: built.record.chain,
        size: built.record.size,
        description: built.record.description.clone(),
        created_at: built.record.created_at,
    };
    let shared: Vec<AnnotationEntry> = built.iter().map(shared).collect();
    let text = serde_json::to_string(&shared).expect("strings and numbers serialize to JSON");
    BTreeMap::from([(CACHE_ANNOTATION.to_string(), text)])
}

impl ImportedCache {
    /// Imports the requested caches. An unavailable cache is only a warning, since the first build has none.
    pub(crate) fn of(builder: &Builder, request: &BuildRequest, client: &dyn Client, lease: &Lease) -> Result<Self> {
        let mut imported = Self::default();
        for target in parsed(&request.spec.cache_from)? {
            let (name, result) = match &target {
                BuildCache::Inline => continue,
                BuildCache::Registry { reference, .. } => {
                    let reference = parse_reference(reference)?;
                    let result = imported.import_registry(builder, request, &reference, lease);
                    (reference.familiar(), result)
                }
                BuildCache::Local { dir, .. } => (dir.clone(), imported.import_dir(builder, client, lease, dir)),
            };
            if let Err(error) = result {
                client.event(BuildEvent::Warning {
                    rule: String::new(),
                    message: format!("failed to import cache from {name}: {error}"),
                    line: 0,
                });
            }
        }
        Ok(imported)
    }

    fn import_registry(
        &mut self,
        builder: &Builder,
        request: &BuildRequest,
        reference: &ImageReference,
        lease: &Lease,
    ) -> Result<()> {
        let config = &builder.config;
        let was_present = config.store.target(reference).is_some();
        let wanted = CacheRequest {
            reference,
            auth: &request.registry_auth,
            is_local: request.is_local,
        };
        let images = config.images.cache(&wanted)?;
        for image in &images {
            lease.retain(GcNode::Manifest(*image))?;
            self.add(builder, *image)?;
        }
        if !was_present {
            // A cache image is never run. Untagged, it stays until disk space is needed.
            let held: BTreeSet<Digest> = images.into_iter().collect();
            config.store.remove(&Selector::Reference(reference.clone()), &held)?;
        }
        Ok(())
    }

    /// Imports a cache from a client directory. Its images stay untagged until disk space is needed.
    fn import_dir(&mut self, builder: &Builder, client: &dyn Client, lease: &Lease, dir: &str) -> Result<()> {
        let layout = Layout::open(builder, client, lease, &cache_context(dir))?;
        for listed in layout.manifests()? {
            layout.import(listed.digest, None)?;
            for image in builder.config.store.images_below(listed.digest) {
                self.add(builder, image)?;
            }
        }
        Ok(())
    }

    fn add(&mut self, builder: &Builder, image: Digest) -> Result<()> {
        let (manifest, _) = builder.config.store.manifest(image)?;
        let text = manifest
            .annotations
            .get(CACHE_ANNOTATION)
            .and_then(|value| value.as_str());
        // An image from another builder or version contributes no entries.
        let shared: Vec<AnnotationEntry> = text
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default();
        let now = builder.config.env.now();
        for step in shared {
            let record = CacheRecord {
                chain: step.chain,
                size: step.size,
                description: step.description,
                created_at: step.created_at,
                used_at: now,
            };
            if let Some(own) = step.linked {
                self.linked.insert(Key(own), (image, record.clone()));
            }
            self.steps.insert(Key(step.key), (image, record));
        }
        Ok(())
    }
}

impl BuildJob<'_> {
    /// Looks up `key` in the imported cache, unpacks the layer and records it locally. `top` is its expected parent.
    pub(crate) fn import_layer(&self, key: Key, top: TopLayer) -> Result<Option<CacheRecord>> {
        let Some((image, record)) = self.imported.steps.get(&key) else {
            return Ok(None);
        };
        let store = &self.builder.config.store;
        store.unpack(*image)?;
        self.lease.retain(GcNode::Layer(record.chain))?;
        if !store.has_layer_on(record.chain, top.0) {
            return Ok(None);
        }
        self.builder.cache.insert(key, record.clone())?;
        Ok(Some(record.clone()))
    }

    /// Rebases the imported layer of a linked step onto `top`. Returns `None` if that fails, so that the step is
    /// rebuilt.
    pub(crate) fn import_linked_layer(&self, own: Key, top: TopLayer) -> Option<CacheRecord> {
        let (image, record) = self.imported.linked.get(&own)?;
        let store = &self.builder.config.store;
        let chain = store.rebase_layer_of(self.lease, *image, record.chain, top.0).ok()?;
        Some(CacheRecord {
            chain,
            ..record.clone()
        })
    }
}

fn parsed(targets: &[String]) -> Result<Vec<BuildCache>> {
    let targets = targets.iter().map(|target| target.parse::<BuildCache>());
    let targets: std::result::Result<Vec<_>, _> = targets.collect();
    targets.map_err(|error| BuildError::rejected(error.to_string(), "correct --cache-from or --cache-to"))
}

fn parse_reference(reference: &str) -> Result<ImageReference> {
    let parsed = reference.parse::<ImageReference>();
    parsed.map_err(|error| BuildError::rejected(error.to_string(), "use type=registry,ref=REGISTRY/NAME:TAG"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inline_cache_is_enabled_by_option_or_build_argument() {
        let is_inline = |argument: &str, options: &[&str]| {
            let mut request = BuildRequest::default();
            let name = "BUILDKIT_INLINE_CACHE".to_string();
            let value = Some(argument.to_string());
            request.spec.args.insert(name, value);
            request.spec.cache_to = options.iter().map(ToString::to_string).collect();
            CacheExports::of(&request).expect("valid").inline
        };
        assert!(is_inline("1", &[]) && is_inline("0", &["type=inline"]));
        assert!(!is_inline("0", &[]));
    }
}
