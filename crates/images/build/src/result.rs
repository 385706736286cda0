//! Exports a completed build as a tagged image or as an archive sent to the client.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::Path;

use gantry_dockerfile::Platform;
use gantry_image_store::{ConfigDocument, Format, HistoryEntry, ImageDraft, ImageInfo, IndexDraft, Selector, rfc3339};
use gantry_model::build::{BuildOutputKind, BuildResult};
use gantry_model::spec::Provenance;
use gantry_model::{Digest, ImageReference, Timestamp};

use crate::base::document_of;
use crate::build::{BuiltTarget, CompletedStage};
use crate::client::Client;
use crate::error::{BuildError, Result};
use crate::provenance;
use crate::remote_cache::{CacheExports, annotations};
use crate::tree::{NodeKind, RootTree, Tree, Visit, Walk};
use crate::work::BuildJob;

/// Maximum archive bytes per message.
const CHUNK_BYTES: usize = 256 << 10;

/// Writes the image, or an index for a multi-platform build, and sends the requested outputs.
pub(crate) fn finish(built: &[BuiltTarget<'_>], exports: &CacheExports) -> Result<BuildResult> {
    let Some(first) = built.first() else {
        return Err(BuildError::rejected("nothing was built", ""));
    };
    let work = &first.work;
    work.cancel.check()?;
    let step = work.announce("exporting", None);
    work.started(step);
    let outcome = export(built, first, exports);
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
    Ok(work.builder.config.store.write_index(work.lease, &index)?)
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
    Ok(work.builder.config.store.write_image(work.lease, &draft)?)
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

/// A writer that sends its data to the client in chunks.
pub(crate) struct Sink<'a> {
    client: &'a dyn Client,
    /// The cache export directory, or `None` for the build output.
    cache: Option<&'a str>,
    buffer: Vec<u8>,
}

impl<'a> Sink<'a> {
    pub(crate) fn new(client: &'a dyn Client, cache: Option<&'a str>) -> Self {
        Self {
            client,
            cache,
            buffer: Vec::with_capacity(CHUNK_BYTES),
        }
    }

    fn send_buffer(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let full = std::mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK_BYTES));
        let sent = match self.cache {
            Some(dir) => self.client.cache(dir, full),
            None => self.client.output(full),
        };
        sent.map_err(|error| io::Error::new(io::ErrorKind::BrokenPipe, error.to_string()))
    }
}

impl Write for Sink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= CHUNK_BYTES {
            self.send_buffer()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.send_buffer()
    }
}

/// Sends the image as an archive. The tags belong only in the archive, so they are applied temporarily.
fn send_archive(work: &BuildJob<'_>, digest: Digest, references: &BTreeSet<ImageReference>) -> Result<()> {
    let format = match work.request.output {
        BuildOutputKind::Docker => Format::DockerArchive,
        _ => Format::Oci,
    };
    let store = &work.builder.config.store;
    let mut named = Vec::new();
    for reference in references {
        let before = store.target(reference);
        store.tag(reference, digest)?;
        named.push((reference, before));
    }
    let selectors: Vec<Selector> = match named.is_empty() {
        true => vec![Selector::Digest(digest)],
        false => references.iter().cloned().map(Selector::Reference).collect(),
    };
    let mut sink = Sink::new(&*work.client, None);
    let saved = store.save(&selectors, &mut sink, format);
    for (reference, before) in named {
        match before {
            Some(before) => store.tag(reference, before)?,
            None => drop(store.remove(&Selector::Reference(reference.clone()), &BTreeSet::from([digest]))?),
        }
    }
    saved?;
    sink.flush().map_err(BuildError::io("send", "the archive"))
}

/// Sends the files of the final stage as a tar archive.
fn send_tree(work: &BuildJob<'_>, finished: &CompletedStage) -> Result<()> {
    let workspace = work.builder.config.store.workspace();
    let view = work.view(&work.dirs(finished.top.0, &workspace)?, &workspace)?;
    let tree = RootTree::new(view, "the result".to_string());
    let mut archive = tar::Builder::new(Sink::new(&*work.client, None));
    append(&tree, &mut archive)?;
    let mut sink = archive.into_inner().map_err(BuildError::io("send", "the files"))?;
    sink.flush().map_err(BuildError::io("send", "the files"))
}

fn append(tree: &RootTree, archive: &mut tar::Builder<Sink<'_>>) -> Result<()> {
    let mut walk = Walk::new(tree, Path::new(""))?;
    while let Some(visit) = walk.step()? {
        let Visit::Entry(entry) = visit else { continue };
        let path = entry.path.as_path();
        let node = &entry.node;
        let mut header = tar::Header::new_gnu();
        header.set_mode(node.mode);
        header.set_uid(node.uid.into());
        header.set_gid(node.gid.into());
        header.set_mtime(u64::try_from(node.mtime.0).unwrap_or(0));
        header.set_size(0);
        let failed = |error| BuildError::io("send", path)(error);
        match &node.kind {
            NodeKind::Dir => {
                header.set_entry_type(tar::EntryType::Directory);
                archive
                    .append_data(&mut header, path.join(""), io::empty())
                    .map_err(failed)?;
                walk.enter(&entry)?;
            }
            NodeKind::File { size, .. } => {
                header.set_entry_type(tar::EntryType::Regular);
                header.set_size(*size);
                archive
                    .append_data(&mut header, path, tree.open(path)?)
                    .map_err(failed)?;
            }
            NodeKind::Link(target) => {
                header.set_entry_type(tar::EntryType::Symlink);
                archive.append_link(&mut header, path, target).map_err(failed)?;
            }
            NodeKind::Special { format, device } => {
                header.set_entry_type(special(*format));
                let major = nix::sys::stat::major(*device);
                let minor = nix::sys::stat::minor(*device);
                let number = |number: u64| u32::try_from(number).unwrap_or(0);
                header
                    .set_device_major(number(major))
                    .and_then(|()| header.set_device_minor(number(minor)))
                    .map_err(failed)?;
                archive.append_data(&mut header, path, io::empty()).map_err(failed)?;
            }
            NodeKind::Socket => {}
        }
    }
    Ok(())
}

const fn special(format: u32) -> tar::EntryType {
    match format {
        nix::libc::S_IFCHR => tar::EntryType::Char,
        nix::libc::S_IFBLK => tar::EntryType::Block,
        _ => tar::EntryType::Fifo,
    }
}
