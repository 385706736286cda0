//! Exports a completed build as a tagged image or as an archive sent to the client.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::iter::once;

use gantry_dockerfile::Platform;
use gantry_helper::with_output;
use gantry_image_store::{ConfigDocument, Format, HistoryEntry, ImageDraft, ImageInfo, IndexDraft, rfc3339};
use gantry_model::build::{BuildOutputKind, BuildResult};
use gantry_model::spec::Provenance;
use gantry_model::{Digest, ImageReference, Timestamp};

use crate::base::document_of;
use crate::built::{BuiltTarget, CompletedStage};
use crate::cache_export::{CacheExports, annotations};
use crate::client::Sink;
use crate::error::{BuildError, Result};
use crate::jobs::{PackTree, SourceTree};
use crate::provenance;
use crate::work::BuildJob;

/// Writes the image, or an index for a multi-platform build, and sends the requested outputs.
pub(crate) fn finish(built: &[BuiltTarget<'_>], exports: &CacheExports) -> Result<BuildResult> {
    let Some(first) = built.first() else {
        return Err(BuildError::rejected("nothing was built", ""));
    };
    let work = &first.work;
    work.cancel.check()?;
    let step = work.announce("exporting", None);
    work.started(step);
    let outcome = export(built, first, exports).map_err(|error| work.cancel.root_cause(error));
    match &outcome {
        Ok(_) => work.done(step, false),
        Err(error) => work.failed(step, error),
    }
    let mut result = outcome?;
    for built in built {
        let stages: Vec<&CompletedStage> = built.stages.values().collect();
        result
            .caches
            .extend(exports.write(&built.work, &stages, &built.finished)?);
    }
    result.caches.dedup();
    Ok(result)
}

fn export(built: &[BuiltTarget<'_>], first: &BuiltTarget<'_>, exports: &CacheExports) -> Result<BuildResult> {
    let work = &first.work;
    let references = references(work)?;
    let is_kept = work.request.output == BuildOutputKind::Image;
    if work.request.output == BuildOutputKind::Tar {
        send_tree(work, &first.finished)?;
    }
    if matches!(work.request.output, BuildOutputKind::Tar | BuildOutputKind::Discard) {
        return Ok(BuildResult {
            digest: String::new(),
            pushed_digest: None,
            images: Vec::new(),
            config_digest: String::new(),
            references: Vec::new(),
            size_bytes: 0,
            caches: Vec::new(),
        });
    }
    let names = if is_kept { references.clone() } else { BTreeSet::new() };
    let is_indexed = built.len() > 1 || !provenance_of(work).is_none();
    let mut images = Vec::new();
    for built in built {
        let own = if is_indexed { BTreeSet::new() } else { names.clone() };
        images.push(image(built, exports.inline, own.into_iter().collect())?);
    }
    let info = &images[0];
    let digests = images.iter().map(|image| image.digest);
    let digests: Vec<Digest> = digests.collect();
    let digest = if is_indexed {
        index(built, &digests, &references, names)?
    } else {
        info.digest
    };
    if !is_kept {
        send_archive(work, digest, &references)?;
    }
    Ok(BuildResult {
        digest: digest.to_string(),
        pushed_digest: None,
        images: digests.iter().map(ToString::to_string).collect(),
        config_digest: info.config_digest.to_string(),
        references: references.iter().map(ToString::to_string).collect(),
        size_bytes: images.iter().map(|image| image.size.0).sum(),
        caches: Vec::new(),
    })
}

/// Returns the effective provenance mode. Docker archives cannot hold attestations.
fn provenance_of(work: &BuildJob<'_>) -> Provenance {
    match work.request.output {
        BuildOutputKind::Docker => Provenance::None,
        BuildOutputKind::Image | BuildOutputKind::Oci | BuildOutputKind::Tar | BuildOutputKind::Discard => {
            work.request.spec.provenance
        }
    }
}

/// Writes an index of all platforms' images and their attestations. `subject_names` names the attestation subjects; `names`
/// are the tags in the store.
fn index(
    built: &[BuiltTarget<'_>],
    images: &[Digest],
    subject_names: &BTreeSet<ImageReference>,
    names: BTreeSet<ImageReference>,
) -> Result<Digest> {
    let mut index = IndexDraft {
        images: images.to_vec(),
        references: names.into_iter().collect(),
        ..IndexDraft::default()
    };
    for (built, image) in built.iter().zip(images) {
        if !provenance_of(&built.work).is_none() {
            let metadata = provenance::write(&built.work, *image, subject_names)?;
            index.attestations.insert(*image, metadata);
        }
    }
    let work = &built[0].work;
    Ok(work.store.write_index(work.lease, &index)?)
}

fn image(built: &BuiltTarget<'_>, with_cache: bool, references: Vec<ImageReference>) -> Result<ImageInfo> {
    let work = &built.work;
    let finished = &built.finished;
    let now = work.epoch().unwrap_or_else(|| work.builder.config.env.now());
    let mut metadata = work.request.annotations.clone();
    if with_cache {
        metadata.extend(annotations(&finished.steps));
    }
    let draft = ImageDraft {
        config: document_of(
            &built.config,
            &finished.base,
            fill_timestamps(finished.history.clone(), now),
        ),
        top: finished.top.0,
        references,
        annotations: metadata,
        ..ImageDraft::default()
    };
    Ok(work.store.write_image(work.lease, &draft)?)
}

fn references(work: &BuildJob<'_>) -> Result<BTreeSet<ImageReference>> {
    let names = work.request.tags.iter().chain(&work.request.spec.tags);
    let parsed = names.map(|name| {
        let parsed = name.parse::<ImageReference>();
        parsed.map_err(|error| BuildError::rejected(error.to_string(), "use -t NAME[:TAG]"))
    });
    parsed.collect()
}

/// Fills in history timestamps. As in BuildKit, an entry without a layer gets the time of the previous layer, or else
/// of the next.
fn fill_timestamps(mut history: Vec<HistoryEntry>, now: Timestamp) -> Vec<HistoryEntry> {
    let first = history.iter().find_map(|entry| entry.created.clone());
    let mut last = first.or_else(|| rfc3339(now));
    for entry in &mut history {
        match &entry.created {
            Some(created) => last = Some(created.clone()),
            None => entry.created.clone_from(&last),
        }
    }
    history
}

/// Returns a configuration that specifies only the platform.
pub(crate) fn platform_document(platform: &Platform) -> ConfigDocument {
    ConfigDocument {
        architecture: platform.architecture.clone(),
        os: platform.os.clone(),
        variant: platform.variant.clone(),
        ..ConfigDocument::default()
    }
}

/// Sends the image as an archive. The tags exist only in the archive.
fn send_archive(work: &BuildJob<'_>, digest: Digest, references: &BTreeSet<ImageReference>) -> Result<()> {
    let format = match work.request.output {
        BuildOutputKind::Docker => Format::DockerArchive,
        _ => Format::Oci,
    };
    let names = BTreeMap::from([(digest, references.clone())]);
    let mut sink = Sink::new(&*work.client, None);
    work.store.save_as(names, &mut sink, format)?;
    sink.flush().map_err(BuildError::io("send", "the archive"))
}

/// Sends the files of the final stage as a tar archive.
fn send_tree(work: &BuildJob<'_>, finished: &CompletedStage) -> Result<()> {
    let workspace = work.store.workspace();
    let view = work.view(&work.dirs(finished.top.0, &workspace)?, &workspace)?;
    let tree = SourceTree::Root {
        root: view.grant()?,
        description: "the result".to_string(),
    };
    let tree = tree.with_files()?;
    let job = PackTree { tree: tree.spec };
    let jobs = work.jobs();
    let mut sink = Sink::new(&*work.client, None);
    let sent = with_output(&mut sink, |output| jobs.run(&job, once(output).chain(tree.grants)));
    sent.map_err(BuildError::io("send", "the files"))??;
    sink.flush().map_err(BuildError::io("send", "the files"))
}
