//! `Store::load`: loads archives from `docker save`, `podman save`, `skopeo copy`, `buildx` and Gantry's own `save`.
//!
//! The archive is read once, so it can be a pipe. Every file is hashed and staged in `tmp/`; the archive's documents
//! then determine which files form images. An OCI index is preferred, because it has the original manifests with their
//! public digests. If there is only a `manifest.json` (Docker before 25), a manifest is generated.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use gantry_archive::{Kind, PathError, TarError, TarReader, clean};
use gantry_helper::{Job, Session, with_input};
use gantry_image_spec::{CONFIG_OCI, Descriptor, host_architecture};
use gantry_model::{ApiError, Digest, ImageReference};
use serde::{Deserialize, Serialize};

use crate::batch::{Batch, NewImage};
use crate::blobs::{StagedBlob, check_digest};
use crate::config::ImageConfig;
use crate::document::{Document, Index, Manifest, invalid, json, to_json};
use crate::error::{ImageError, Result};
use crate::limits::{DOCUMENT_BYTES_MAX, IMAGE_LAYERS_MAX, INDEX_DEPTH_MAX, Limits};
use crate::staging::{StagedFile, StagingArea, StagingWriter};
use crate::store::{ImageInfo, Store};
use gantry_archive::compression::{Compression, decompress, to_storable};

const WHAT: &str = "the image archive";
/// The annotation in which containerd and Docker 25 and later store the full reference.
pub(crate) const ANNOTATION_NAME: &str = "io.containerd.image.name";
/// The annotation in which OCI layouts store a name or only a tag.
pub(crate) const ANNOTATION_REF: &str = "org.opencontainers.image.ref.name";
/// Maximum length of a chain of links in an archive. Legitimate archives need one step.
const LINK_STEPS_MAX: usize = 8;
/// Estimated memory per file of an archive, apart from its paths.
const LISTED_FILE_BYTES: usize = 512;

/// One image of Docker's `manifest.json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerImage {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    #[serde(default)]
    layers: Vec<String>,
}

/// Whether the sender of an archive may use what the store already has.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Sender {
    Trusted,
    Untrusted,
}

impl Sender {
    /// Returns the estimated memory that the list of an archive's files may take.
    const fn listing_bytes_max(self) -> usize {
        match self {
            // About 100,000 files.
            Self::Trusted => 64 << 20,
            // One image with 500 layers, each of which has four entries in an archive of Docker before 25.
            Self::Untrusted => 2 << 20,
        }
    }

    /// Checks the number of images that an archive lists. Each costs the parsing of its config, and an entry in the catalog.
    fn check_image_count(self, count: usize) -> Result<()> {
        match self == Self::Untrusted && count > 1 {
            true => Err(invalid(WHAT, "an untagged import takes only one image")),
            false => Ok(()),
        }
    }
}

/// The files of an archive.
#[derive(Default)]
struct ArchiveFiles {
    by_path: BTreeMap<String, StagedBlob>,
    links: BTreeMap<String, String>,
    by_digest: BTreeMap<Digest, String>,
}

impl Store {
    /// Loads all images for the host platform from an archive, which may be compressed, with their tags. Loads nothing
    /// if any of them is corrupt. The result lists only the tags that the archive has.
    ///
    /// # Errors
    /// Fails if the archive is truncated, corrupt, not an image archive, or contains only images for other platforms.
    pub fn load(&self, source: impl Read) -> Result<Vec<ImageInfo>> {
        let (batch, images) = self.read_archive(source, Sender::Trusted)?;
        let names = images.iter().flat_map(|image| &image.references);
        let names: BTreeSet<ImageReference> = names.map(|name| name.clone().without_digest()).collect();
        let mut loaded = batch.commit(images)?;
        for image in &mut loaded {
            image.references.retain(|name| names.contains(name));
        }
        Ok(loaded)
    }

    /// Like [`Self::load`], for a sender who may neither change tags nor use the other content of the store. The names in the
    /// archive are ignored.
    ///
    /// # Errors
    /// See [`Self::load`]. Also fails if the archive omits a blob, or has several images or platforms.
    pub fn load_untagged(&self, source: impl Read) -> Result<Vec<ImageInfo>> {
        let (batch, mut images) = self.read_archive(source, Sender::Untrusted)?;
        for image in &mut images {
            image.references.clear();
        }
        batch.commit(images)
    }

    fn read_archive(&self, source: impl Read, sender: Sender) -> Result<(Batch<'_>, Vec<NewImage>)> {
        let files = self.stage_archive(source, sender)?;
        let mut batch = Batch::new(self);
        let _slot = self.parse_slots.acquire();
        let docker = match files.get("manifest.json") {
            Some(file) => json::<Vec<DockerImage>>("manifest.json", &file.read_document("manifest.json")?)?,
            None => Vec::new(),
        };
        sender.check_image_count(docker.len())?;
        let images = match files.get("index.json") {
            Some(file) => {
                let index: Index = json("index.json", &file.read_document("index.json")?)?;
                sender.check_image_count(index.manifests.len())?;
                Loader {
                    files: &files,
                    batch: &mut batch,
                    sender,
                }
                .layout(&index, &docker)?
            }
            None if docker.is_empty() => {
                return Err(ImageError::NotAnImage {
                    reason: "neither manifest.json nor index.json found".to_string(),
                });
            }
            None => {
                let mut loader = Loader {
                    files: &files,
                    batch: &mut batch,
                    sender,
                };
                docker
                    .iter()
                    .map(|image| loader.docker_image(image))
                    .collect::<Result<_>>()?
            }
        };
        Ok((batch, images))
    }

    fn stage_archive(&self, source: impl Read, sender: Sender) -> Result<ArchiveFiles> {
        let staging = StagingArea::new(self);
        let area = staging.grant()?;
        let read = with_input(source, |tar| self.run_job(&StageArchive(sender), [area, tar]));
        let listing = read.map_err(|error| archive_error(TarError::Read(error)))??;
        let mut files = ArchiveFiles {
            links: listing.links,
            ..ArchiveFiles::default()
        };
        for (path, file) in listing.files {
            let staged = staging.take(&file)?;
            files.by_digest.insert(staged.digest, path.clone());
            files.by_path.insert(path, staged);
        }
        Ok(files)
    }
}

/// Stores the files of an archive. The grants are a staging area, and the archive.
#[derive(Serialize, Deserialize)]
pub(crate) struct StageArchive(Sender);

/// The files that [`StageArchive`] has stored, in the order of the archive, and the targets of its links.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ArchiveListing {
    files: Vec<(String, StagedFile)>,
    links: BTreeMap<String, String>,
}

impl Job for StageArchive {
    const NAME: &'static str = "stage archive";
    const OUTPUT_BYTES_MAX: usize = Sender::Trusted.listing_bytes_max();
    type Output = ArchiveListing;

    fn run(self, session: &mut Session) -> std::result::Result<ArchiveListing, ApiError> {
        let staging = StagingWriter::new(session.next_grant()?);
        Ok(self.stage(session.next_grant()?, staging)?)
    }
}

impl StageArchive {
    fn stage(self, source: impl Read, mut staging: StagingWriter) -> Result<ArchiveListing> {
        let Self(sender) = self;
        let mut tar = open_archive(source)?;
        let mut files = ArchiveListing::default();
        let mut listing_bytes = 0;
        while let Some(member) = tar.next_member().map_err(archive_error)? {
            // A path is kept twice: by digest for a file, and as the start of the target for a link.
            listing_bytes += LISTED_FILE_BYTES + 2 * member.path.len() + member.link.len();
            if listing_bytes > sender.listing_bytes_max() {
                return Err(invalid(WHAT, "has too many files for an archive of images"));
            }
            let path = archive_path(&member.path, b"").map_err(|reason| unsafe_path(&member.name(), reason))?;
            match member.kind {
                Kind::File if member.sparse.is_none() => {
                    let staged = staging
                        .create()?
                        .fill(|buffer| tar.read_body(buffer).map_err(archive_error))?;
                    files.files.push((path, staging.keep(staged)));
                }
                Kind::Symlink | Kind::HardLink => {
                    let dir = match member.kind {
                        Kind::Symlink => path.rsplit_once('/').map_or("", |(dir, _)| dir),
                        _ => "",
                    };
                    let target = archive_path(&member.link, dir.as_bytes());
                    let target = target.map_err(|reason| unsafe_path(&member.name(), reason))?;
                    files.links.insert(path, target);
                }
                // Directories are irrelevant, and other file types do not belong in an image archive.
                Kind::File | Kind::Directory | Kind::CharDevice { .. } | Kind::BlockDevice { .. } | Kind::Fifo => {}
            }
        }
        // Some writers omit the end marker, so completeness is established by the digests instead.
        if !tar.is_complete() && tar.position() == 0 {
            return Err(archive_error(TarError::Truncated { bytes: 0 }));
        }
        Ok(files)
    }
}

/// Returns the normalized references of an archive's images, for all platforms, without storing or verifying anything.
///
/// # Errors
/// Fails if the archive or one of its two top-level documents is malformed.
pub fn archive_references(source: impl Read) -> Result<BTreeSet<String>> {
    let mut tar = open_archive(source)?;
    let mut found: Vec<ImageReference> = Vec::new();
    while let Some(member) = tar.next_member().map_err(archive_error)? {
        let path = archive_path(&member.path, b"").map_err(|reason| unsafe_path(&member.name(), reason))?;
        let is_document = path == "manifest.json" || path == "index.json";
        if !is_document || !matches!(member.kind, Kind::File) || member.size > DOCUMENT_BYTES_MAX {
            continue;
        }
        let bytes = tar.read_to_vec().map_err(archive_error)?;
        if path == "index.json" {
            let index: Index = json(&path, &bytes)?;
            found.extend(index.manifests.iter().filter_map(reference_of));
        } else {
            let images: Vec<DockerImage> = json(&path, &bytes)?;
            let tags = images.iter().flat_map(|image| image.repo_tags.iter().flatten());
            found.extend(tags.filter_map(|tag| tag.parse::<ImageReference>().ok()));
        }
    }
    Ok(found
        .into_iter()
        .map(|name| name.without_digest().to_string())
        .collect())
}

fn open_archive<'a>(source: impl Read + 'a) -> Result<TarReader<Box<dyn Read + 'a>>> {
    let opened = to_storable(source).and_then(decompress);
    let (_, plain) = opened.map_err(ImageError::reading(WHAT))?;
    Ok(TarReader::new(plain, Limits::ARCHIVE))
}

fn archive_error(source: TarError) -> ImageError {
    ImageError::Archive {
        what: WHAT.to_string(),
        source,
    }
}

fn archive_path(path: &[u8], dir: &[u8]) -> std::result::Result<String, PathError> {
    let whole = if path.starts_with(b"/") {
        path.to_vec()
    } else {
        [dir, path].join(&b'/')
    };
    // With replacement characters, one member could stand for another.
    String::from_utf8(clean(&whole)?.join(&b'/')).map_err(|_| PathError::NotUtf8)
}

fn unsafe_path(member: &str, reason: PathError) -> ImageError {
    ImageError::Archive {
        what: WHAT.to_string(),
        source: TarError::Unsafe {
            member: member.to_string(),
            reason,
        },
    }
}

impl ArchiveFiles {
    /// Returns the file at a path, following links.
    fn get(&self, path: &str) -> Option<&StagedBlob> {
        let mut path = path;
        for _ in 0..LINK_STEPS_MAX {
            match self.links.get(path) {
                Some(target) => path = target,
                None => break,
            }
        }
        self.by_path.get(path)
    }

    /// Returns the content of a descriptor, or `None` if the archive does not contain it.
    fn blob(&self, blob: &Descriptor) -> Result<Option<&StagedBlob>> {
        let what = || format!("blob {} of {WHAT}", blob.digest);
        let named = self.get(&format!("blobs/sha256/{}", blob.digest.hex()));
        let Some(file) = named.or_else(|| self.by_path.get(self.by_digest.get(&blob.digest)?)) else {
            return Ok(None);
        };
        if file.digest != blob.digest {
            return Err(ImageError::DigestMismatch {
                what: what(),
                expected: blob.digest,
                found: file.digest,
            });
        }
        match blob.size {
            Some(expected) if expected != file.size => Err(ImageError::SizeMismatch {
                what: what(),
                expected,
                found: file.size,
            }),
            _ => Ok(Some(file)),
        }
    }
}

/// Finds the images among the files and adds their blobs to the batch.
struct Loader<'f, 'b, 's> {
    files: &'f ArchiveFiles,
    batch: &'b mut Batch<'s>,
    sender: Sender,
}

impl Loader<'_, '_, '_> {
    fn layout(&mut self, index: &Index, docker: &[DockerImage]) -> Result<Vec<NewImage>> {
        let candidates = index.candidates();
        if candidates.is_empty() {
            return Err(no_platform(index));
        }
        let mut images: Vec<NewImage> = Vec::new();
        // An image with several tags is listed once per tag, but its files are added only once.
        let mut added: BTreeMap<Digest, Vec<Digest>> = BTreeMap::new();
        for descriptor in candidates {
            let digest = descriptor.digest;
            let configs = match added.get(&digest) {
                Some(configs) => configs.clone(),
                None => self.add_document(descriptor, 0)?,
            };
            added.insert(digest, configs.clone());
            let mut references: Vec<_> = reference_of(descriptor).into_iter().collect();
            if references.is_empty() {
                for config in configs {
                    references.extend(self.docker_references(docker, config)?);
                }
            }
            match images.iter_mut().find(|image| image.manifest == digest) {
                Some(image) => image.references.extend(references),
                None => images.push(NewImage {
                    trusts_members: self.sender == Sender::Trusted,
                    ..NewImage::named(digest, references)
                }),
            }
        }
        Ok(images)
    }

    /// Adds a manifest with all its blobs, or an index with its complete manifests. Returns the digests of their
    /// configs, the host platform's first.
    fn add_document(&mut self, from: &Descriptor, depth: usize) -> Result<Vec<Digest>> {
        let name = from.digest.to_string();
        let file = self
            .files
            .blob(from)?
            .ok_or_else(|| missing_file(&name, "the index references it"))?;
        match Document::parse(from.digest, &file.read_document(&name)?)? {
            Document::Manifest(manifest) => {
                self.batch.add(file)?;
                self.add_blobs(from.digest, &manifest)?;
                Ok(vec![manifest.config.digest])
            }
            // It could list the images of others.
            Document::Index(_) if self.sender == Sender::Untrusted => Err(invalid(
                format!("index {name}"),
                "an untagged import takes only single-platform images",
            )),
            Document::Index(_) if depth >= INDEX_DEPTH_MAX => {
                Err(invalid(format!("index {name}"), "indexes are nested too deeply"))
            }
            Document::Index(index) => {
                self.batch.add(file)?;
                self.add_children(&index, depth)
            }
        }
    }

    /// Docker saves the full multi-platform index, but only the content of the platforms that it has.
    fn add_children(&mut self, index: &Index, depth: usize) -> Result<Vec<Digest>> {
        let mut configs = Vec::new();
        let mut failure = None;
        for digest in index.preferred_order() {
            let Some(child) = index.manifests.iter().find(|child| child.digest == digest) else {
                continue;
            };
            if self.files.blob(child)?.is_none() {
                failure.get_or_insert_with(|| missing_file(&digest.to_string(), "the index references it"));
                continue;
            }
            match self.add_document(child, depth + 1) {
                Ok(found) => configs.extend(found),
                Err(error @ ImageError::NotAnImage { .. }) => failure = Some(error),
                Err(error) => return Err(error),
            }
        }
        match failure {
            Some(_) if index.candidates().is_empty() => Err(no_platform(index)),
            Some(error) if configs.is_empty() => Err(error),
            _ => Ok(configs),
        }
    }

    fn add_blobs(&mut self, image: Digest, manifest: &Manifest) -> Result<()> {
        for blob in manifest.blobs() {
            match self.files.blob(blob)? {
                Some(file) => self.batch.add(file)?,
                // An archive may omit layers that the receiver already has.
                None if self.sender == Sender::Trusted && self.batch.pin(blob.digest) => {}
                None => {
                    return Err(missing_file(
                        &blob.digest.to_string(),
                        &format!("image {image} requires it"),
                    ));
                }
            }
        }
        Ok(())
    }

    fn docker_image(&mut self, image: &DockerImage) -> Result<NewImage> {
        let file = |path: &str| {
            let path = archive_path(path.as_bytes(), b"").map_err(|reason| unsafe_path(path, reason))?;
            self.files
                .get(&path)
                .ok_or_else(|| missing_file(&path, "manifest.json references it"))
        };
        if image.layers.len() > IMAGE_LAYERS_MAX {
            return Err(ImageError::too_large(
                "manifest.json",
                IMAGE_LAYERS_MAX as u64,
                "layers",
            ));
        }
        let config = file(&image.config)?;
        let layers: Vec<_> = image.layers.iter().map(|path| file(path)).collect::<Result<_>>()?;
        // The diff ID is the only check for a layer whose file is not named by its digest. A compressed layer is
        // verified when it is unpacked.
        let parsed = ImageConfig::parse(config.digest, &config.read_document(&image.config)?)?;
        for ((layer, path), expected) in layers.iter().zip(&image.layers).zip(&parsed.diff_ids) {
            if layer.compression == Compression::None {
                check_digest(&format!("layer {path} of {WHAT}"), *expected, layer.digest)?;
            }
        }
        let mut descriptors = Vec::new();
        self.batch.add(config)?;
        for layer in layers {
            self.batch.add(layer)?;
            let media_type = layer.compression.layer_media_type();
            descriptors.push(Descriptor::new(media_type, layer.digest, layer.size));
        }
        let config = Descriptor::new(CONFIG_OCI, config.digest, config.size);
        let manifest = to_json(&Manifest::new(config, descriptors));
        Ok(NewImage::named(self.batch.add_bytes(&manifest)?, references(image)?))
    }

    /// Returns the tags that `manifest.json` lists for the image with this config.
    fn docker_references(&self, docker: &[DockerImage], config: Digest) -> Result<Vec<ImageReference>> {
        let mut found = Vec::new();
        for image in docker {
            if self.files.get(&image.config).is_some_and(|file| file.digest == config) {
                found.extend(references(image)?);
            }
        }
        Ok(found)
    }
}

fn references(image: &DockerImage) -> Result<Vec<ImageReference>> {
    let tags = image.repo_tags.iter().flatten();
    let parsed = tags.map(|tag| {
        tag.parse()
            .map_err(|error: gantry_model::ImageRefError| invalid("manifest.json", error.to_string()))
    });
    parsed.collect()
}

/// Returns the reference that a layout's index entry is annotated with, if it looks like a full one. A bare word may be
/// only a tag, so the image is then loaded untagged.
fn reference_of(descriptor: &Descriptor) -> Option<ImageReference> {
    let name = descriptor
        .annotation(ANNOTATION_NAME)
        .and_then(|name| name.parse().ok());
    let is_full_reference = |name: &&str| name.contains(['/', ':']);
    name.or_else(|| {
        descriptor
            .annotation(ANNOTATION_REF)
            .filter(is_full_reference)?
            .parse()
            .ok()
    })
}

fn missing_file(name: &str, why: &str) -> ImageError {
    ImageError::NotAnImage {
        reason: format!("{name} is missing from the archive, but {why}"),
    }
}

fn no_platform(index: &Index) -> ImageError {
    let platforms = index
        .manifests
        .iter()
        .filter_map(|descriptor| descriptor.platform.as_ref());
    let names: BTreeSet<_> = platforms
        .map(|platform| format!("{}/{}", platform.os, platform.architecture))
        .collect();
    let names: Vec<_> = names.into_iter().collect();
    ImageError::NotAnImage {
        reason: match names.as_slice() {
            [] => "the index is empty".to_string(),
            names => format!(
                "found images for {}, but none for linux/{}",
                names.join(", "),
                host_architecture()
            ),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_is_not_text_is_refused() {
        assert_eq!(archive_path(b"../b", b"blobs/a").as_deref(), Ok("blobs/b"));
        assert!(archive_path(b"layer\xff", b"").is_err());
    }
}
