//! `Store::save`: writes images to an archive that other tools can read.
//!
//! **Invariant:** the output is deterministic. Members are sorted by name and have no times or owners.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};

use gantry_archive::{Entry, Kind, TarWriter};
use gantry_image_spec::digest_of;
use gantry_image_spec::{Descriptor, MANIFEST_OCI};
use gantry_model::{Digest, ImageReference};
use serde::Serialize;
use serde_json::Value;

use crate::blobs::StagedBlob;
use crate::document::{Index, Manifest, to_json};
use crate::error::{ImageError, Result};
use crate::load::{ANNOTATION_NAME, ANNOTATION_REF};
use crate::manifests::ManifestInfo;
use crate::store::{Selector, Store, select};
use gantry_archive::compression::{Compression, decompress};

const WHAT: &str = "the image archive";

/// The format of an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// The format of `docker save` since Docker 25: an OCI layout with a `manifest.json`, which any `docker load` can
    /// read. Zstd layers, which require Docker 23, are written uncompressed.
    DockerArchive,
    /// A plain OCI image layout.
    Oci,
}

/// An image or index to save, with its tags.
struct SavedImage {
    target: Descriptor,
    references: BTreeSet<ImageReference>,
    /// The image listed for Docker, which does not support indexes in archives.
    image: Option<Manifest>,
}

/// A file below `blobs/`.
enum Member {
    /// A blob from the store.
    Blob,
    /// A document generated for this archive.
    Document(Vec<u8>),
    /// A decompressed layer.
    Plain(StagedBlob),
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct DockerImage {
    config: String,
    repo_tags: Vec<String>,
    layers: Vec<String>,
}

impl Store {
    /// Writes the images as one tar. An image selected by reference is saved with that tag; one selected by digest is
    /// saved untagged.
    ///
    /// # Errors
    /// Fails if an image is missing or `sink` fails.
    pub fn save(&self, images: &[Selector], sink: impl Write, format: Format) -> Result<()> {
        let mut names: BTreeMap<Digest, BTreeSet<ImageReference>> = BTreeMap::new();
        for selector in images {
            let names = names.entry(select(&self.state().catalog, selector)?).or_default();
            if let Selector::Reference(reference) = selector {
                names.insert(reference.clone());
            }
        }
        self.save_as(names, sink, format)
    }

    /// Writes images or indexes as one tar, each under the given tags. The tags of the store are neither read nor changed.
    ///
    /// # Errors
    /// Fails if an image is missing or `sink` fails.
    pub fn save_as(
        &self,
        names: BTreeMap<Digest, BTreeSet<ImageReference>>,
        sink: impl Write,
        format: Format,
    ) -> Result<()> {
        let mut images = self.images_to_save(names)?;
        let mut members = BTreeMap::new();
        for image in &mut images {
            if format == Format::DockerArchive && self.decompress_zstd_layers(image, &mut members)? {
                continue;
            }
            let mut blobs = BTreeSet::new();
            self.add_blobs(image.target.digest, &mut blobs);
            members.extend(blobs.into_iter().map(|digest| (digest, Member::Blob)));
        }
        let mut archive = TarWriter::new(sink);
        for dir in ["blobs/", "blobs/sha256/"] {
            archive
                .begin(&Entry::plain(dir.as_bytes(), Kind::Directory, 0o755))
                .map_err(sink_error)?;
        }
        for (digest, member) in members {
            let path = blob_path(digest);
            match member {
                Member::Blob => {
                    let blob = self.read_blob(digest, 0)?;
                    append_file(&mut archive, &path, blob.size(), blob)?;
                }
                Member::Document(bytes) => append_document(&mut archive, &path, &bytes)?,
                Member::Plain(staged) => append_file(&mut archive, &path, staged.size, staged.open()?)?,
            }
        }
        append_document(&mut archive, "index.json", &to_json(&index(&images)))?;
        if format == Format::DockerArchive {
            append_document(&mut archive, "manifest.json", &to_json(&docker_manifest(&images)))?;
        }
        append_document(&mut archive, "oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#)?;
        archive.finish().and_then(|mut sink| sink.flush()).map_err(sink_error)
    }

    fn images_to_save(&self, names: BTreeMap<Digest, BTreeSet<ImageReference>>) -> Result<Vec<SavedImage>> {
        let outgoing = names.into_iter().map(|(target, references)| {
            let tagged = references.into_iter().filter(|reference| reference.tag().is_some());
            let bytes = self.blobs.read_document(target)?;
            let image = self.state().catalog.image_of(target);
            Ok(SavedImage {
                target: Descriptor::new(ManifestInfo::parse(&bytes)?.media_type, target, bytes.len() as u64),
                references: tagged.map(ImageReference::without_digest).collect(),
                image: match image {
                    Some(image) => Some(Manifest::parse(image, &self.blobs.read_document(image)?)?),
                    None => None,
                },
            })
        });
        outgoing.collect()
    }

    /// Decompresses the layers that older Docker versions cannot read. Returns false if the image has none. The config,
    /// and therefore Docker's image ID, is unchanged.
    fn decompress_zstd_layers(
        &self,
        outgoing: &mut SavedImage,
        members: &mut BTreeMap<Digest, Member>,
    ) -> Result<bool> {
        let Some(manifest) = &outgoing.image else {
            return Ok(false);
        };
        let found = manifest.layers.iter().map(|layer| self.blobs.compression(layer.digest));
        let found = found.collect::<Result<Vec<_>>>()?;
        if !found.contains(&Compression::Zstd) {
            return Ok(false);
        }
        let mut plain = manifest.clone();
        for (layer, compression) in plain.layers.iter_mut().zip(found) {
            if compression != Compression::Zstd {
                members.insert(layer.digest, Member::Blob);
                continue;
            }
            let staged = self.decompressed(layer.digest)?;
            *layer = Descriptor::new(Compression::None.layer_media_type(), staged.digest, staged.size);
            members.insert(staged.digest, Member::Plain(staged));
        }
        members.insert(plain.config.digest, Member::Blob);
        let bytes = to_json(&plain);
        let digest = digest_of(&bytes);
        outgoing.target = Descriptor::new(manifest_media_type(&plain), digest, bytes.len() as u64);
        outgoing.image = Some(plain);
        members.insert(digest, Member::Document(bytes));
        Ok(true)
    }

    /// Stages the decompressed content of a blob, verifying the blob's digest while reading.
    fn decompressed(&self, digest: Digest) -> Result<StagedBlob> {
        let failed = |error: std::io::Error| ImageError::reading(format!("blob {digest}"))(error);
        let (_, mut plain) = decompress(self.read_blob(digest, 0)?).map_err(failed)?;
        self.blobs.stage(|buffer| {
            loop {
                match plain.read(buffer) {
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    read => return read.map_err(failed),
                }
            }
        })
    }

    /// Collects all blobs of the target and of its locally present children.
    fn add_blobs(&self, target: Digest, blobs: &mut BTreeSet<Digest>) {
        let state = self.state();
        let mut pending = vec![target];
        while let Some(digest) = pending.pop() {
            if let Some(entry) = state.catalog.images.get(&digest) {
                blobs.extend(entry.blobs(digest));
            }
            if let Some(index) = state.catalog.indexes.get(&digest)
                && blobs.insert(digest)
            {
                pending.extend(&index.manifests);
            }
        }
    }
}

fn manifest_media_type(manifest: &Manifest) -> &str {
    match manifest.media_type.as_str() {
        "" => MANIFEST_OCI,
        media_type => media_type,
    }
}

fn blob_path(digest: Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

/// Builds an index with one descriptor per tag, as Docker and containerd do.
fn index(images: &[SavedImage]) -> Index {
    let mut manifests = Vec::new();
    for image in images {
        let plain = &image.target;
        if image.references.is_empty() {
            manifests.push(plain.clone());
        }
        for reference in &image.references {
            let mut named = plain.clone();
            let mut annotate =
                |key: &str, value: String| named.annotations.insert(key.to_string(), Value::String(value));
            annotate(ANNOTATION_NAME, reference.to_string());
            annotate(ANNOTATION_REF, reference.tag().unwrap_or_default().to_string());
            manifests.push(named);
        }
    }
    Index::new(manifests)
}

fn docker_manifest(images: &[SavedImage]) -> Vec<DockerImage> {
    let image = |outgoing: &SavedImage| {
        let manifest = outgoing.image.as_ref()?;
        Some(DockerImage {
            config: blob_path(manifest.config.digest),
            repo_tags: outgoing.references.iter().map(ImageReference::familiar).collect(),
            layers: manifest.layers.iter().map(|layer| blob_path(layer.digest)).collect(),
        })
    };
    images.iter().filter_map(image).collect()
}

fn sink_error(source: io::Error) -> ImageError {
    ImageError::Sink {
        what: WHAT.to_string(),
        source,
    }
}

fn append_document(archive: &mut TarWriter<impl Write>, path: &str, bytes: &[u8]) -> Result<()> {
    append_file(archive, path, bytes.len() as u64, bytes)
}

fn append_file(archive: &mut TarWriter<impl Write>, path: &str, size: u64, data: impl Read) -> Result<()> {
    let entry = Entry::plain(path.as_bytes(), Kind::File, 0o644);
    archive.append(&Entry { size, ..entry }, data).map_err(sink_error)
}
