//! Exports a build cache (`--cache-to`) as images with an annotation that maps steps to layers.
//!
//! **Invariant:** an export sets no tag in the store.

use std::collections::BTreeMap;
use std::io::Write;

use gantry_image_store::{Format, ImageDraft, IndexDraft, Selector};
use gantry_model::ImageReference;
use gantry_model::build::{BuildRequest, CACHE_ANNOTATION};
use gantry_model::spec::BuildCache;

use crate::base::document_of;
use crate::built::{BuiltStep, CompletedStage};
use crate::cache_import::{AnnotationEntry, parse_reference, parsed};
use crate::client::Sink;
use crate::error::{BuildError, Result};
use crate::work::BuildJob;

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

    /// Writes the cache images and sends those for local directories to the client. Returns what to push to
    /// registries, as `NAME:TAG@DIGEST`.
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
    let store = work.store;
    let mut images = Vec::new();
    for stage in stages.iter().filter(|stage| !stage.steps.is_empty()) {
        work.cancel.check()?;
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
    let index = IndexDraft {
        images,
        // Marks the layout as a cache, which the client may overwrite.
        annotations: BTreeMap::from([(CACHE_ANNOTATION.to_string(), String::new())]),
        ..IndexDraft::default()
    };
    let digest = store.write_index(work.lease, &index)?;
    match &target.kind {
        ExportTargetKind::Registry(reference) => Ok(Some(reference.clone().with_digest(digest).to_string())),
        ExportTargetKind::Dir(dir) => {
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
