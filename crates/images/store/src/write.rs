//! `Store::write_image` and `Store::write_index`: creates manifests for locally built images.

use std::collections::BTreeMap;

use gantry_image_spec::{
    CONFIG_DOCKER, CONFIG_OCI, ConfigDocument, Descriptor, INDEX_DOCKER, INDEX_OCI, MANIFEST_DOCKER, MANIFEST_OCI,
    Platform,
};
use gantry_model::{Digest, ImageReference};
use serde_json::Value;

use crate::attestation;
use crate::batch::{Batch, NewImage};
use crate::commit::LayerCompression;
use crate::document::{Index, Manifest, invalid, to_json};
use crate::error::{ImageError, Result};
use crate::lease::{GcNode, Lease};
use crate::store::{ImageInfo, Store};
use gantry_archive::compression::Compression;

/// The family of media types that a manifest uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ManifestFormat {
    /// OCI image specification 1.1.
    #[default]
    Oci,
    /// Docker schema 2.
    Docker,
}

impl ManifestFormat {
    const fn manifest(self) -> &'static str {
        match self {
            Self::Oci => MANIFEST_OCI,
            Self::Docker => MANIFEST_DOCKER,
        }
    }

    const fn index(self) -> &'static str {
        match self {
            Self::Oci => INDEX_OCI,
            Self::Docker => INDEX_DOCKER,
        }
    }

    const fn config(self) -> &'static str {
        match self {
            Self::Oci => CONFIG_OCI,
            Self::Docker => CONFIG_DOCKER,
        }
    }

    /// Returns the layer media type, or `None` if the format does not support the compression.
    const fn layer(self, compression: Compression) -> Option<&'static str> {
        match (self, compression) {
            (Self::Oci, compression) => Some(compression.layer_media_type()),
            (Self::Docker, Compression::Gzip) => Some("application/vnd.docker.image.rootfs.diff.tar.gzip"),
            (Self::Docker, Compression::None) => Some("application/vnd.docker.image.rootfs.diff.tar"),
            (Self::Docker, Compression::Zstd) => None,
        }
    }
}

/// An image to be written.
#[derive(Debug, Clone, Default)]
pub struct ImageDraft {
    /// The config. Its layers are filled in from `top`.
    pub config: ConfigDocument,
    /// Chain ID of the topmost layer; `None` for an image without layers.
    pub top: Option<Digest>,
    /// The manifest format.
    pub format: ManifestFormat,
    /// The compression of locally built layers. Layers of a base image keep their original blobs.
    pub compression: LayerCompression,
    /// Annotations of the manifest (OCI only).
    pub annotations: BTreeMap<String, String>,
    /// The tags.
    pub references: Vec<ImageReference>,
}

/// An index to be written.
#[derive(Debug, Clone, Default)]
pub struct IndexDraft {
    /// Manifests of images in this store, in order of preference.
    pub images: Vec<Digest>,
    /// Attestation manifests ([`Store::write_attestation`]), keyed by the image that they describe.
    pub attestations: BTreeMap<Digest, Digest>,
    /// The manifest format.
    pub format: ManifestFormat,
    /// Annotations (OCI only).
    pub annotations: BTreeMap<String, String>,
    /// The tags.
    pub references: Vec<ImageReference>,
}

impl Store {
    /// Writes an image durably: creates any missing layer blobs, then the config and manifest, and registers the image
    /// and its tags in the catalog. The same draft always produces the same digest.
    ///
    /// # Errors
    /// Fails if a layer is missing, if the format does not support a layer's compression, or on an I/O error.
    pub fn write_image(&self, lease: &Lease, draft: &ImageDraft) -> Result<ImageInfo> {
        check_annotations(draft.format, &draft.annotations)?;
        let chain = match draft.top {
            Some(top) => self.chain(top)?,
            None => Vec::new(),
        };
        let mut layers = Vec::with_capacity(chain.len());
        for (chain, _) in &chain {
            let blob = self.layer_blob(lease, *chain, draft.compression)?;
            layers.push(self.descriptor_for_format(&blob, draft.format)?);
        }
        let mut config = draft.config.clone();
        config.rootfs.diff_ids = chain.iter().map(|(_, record)| record.diff_id).collect();
        check_history(&config)?;
        let config = config.to_bytes();
        let mut batch = Batch::new(self);
        let config_digest = batch.add_bytes(&config)?;
        lease.retain(GcNode::Blob(config_digest))?;
        let config = Descriptor::new(draft.format.config(), config_digest, config.len() as u64);
        let manifest = Manifest {
            media_type: draft.format.manifest().to_string(),
            annotations: annotations(&draft.annotations),
            ..Manifest::new(config, layers)
        };
        let digest = batch.add_bytes(&to_json(&manifest))?;
        lease.retain(GcNode::Manifest(digest))?;
        batch.commit(vec![NewImage::named(digest, draft.references.clone())])?;
        self.info(digest)
    }

    /// Writes a multi-platform index. It resolves to the image for the host platform.
    ///
    /// # Errors
    /// Fails if an image is missing.
    pub fn write_index(&self, lease: &Lease, draft: &IndexDraft) -> Result<Digest> {
        check_annotations(draft.format, &draft.annotations)?;
        let mut manifests = Vec::with_capacity(draft.images.len());
        for image in &draft.images {
            lease.retain(GcNode::Manifest(*image))?;
            let info = self.info(*image)?;
            let bytes = self.blobs.read_document(info.digest)?;
            let manifest = Manifest::parse(info.digest, &bytes)?;
            let media_type = if manifest.media_type.is_empty() {
                MANIFEST_OCI
            } else {
                &manifest.media_type
            };
            let mut descriptor = Descriptor::new(media_type, info.digest, bytes.len() as u64);
            descriptor.platform = Some(Platform::parse(&info.platform));
            manifests.push(descriptor);
        }
        for (image, attestation) in &draft.attestations {
            lease.retain(GcNode::Manifest(*attestation))?;
            let size = self.blobs.read_document(*attestation)?.len() as u64;
            let descriptor = Descriptor::new(MANIFEST_OCI, *attestation, size);
            manifests.push(attestation::entry(*image, descriptor));
        }
        let index = Index {
            media_type: draft.format.index().to_string(),
            annotations: annotations(&draft.annotations),
            ..Index::new(manifests)
        };
        let mut batch = Batch::new(self);
        let digest = batch.add_bytes(&to_json(&index))?;
        lease.retain(GcNode::Manifest(digest))?;
        batch.commit(vec![NewImage::named(digest, draft.references.clone())])?;
        Ok(digest)
    }

    /// Returns the blob's descriptor with the format's media type.
    fn descriptor_for_format(&self, blob: &Descriptor, format: ManifestFormat) -> Result<Descriptor> {
        let compression = self.blobs.compression(blob.digest)?;
        let Some(media_type) = format.layer(compression) else {
            return Err(invalid(
                format!("layer {}", blob.digest),
                "Docker schema 2 does not support zstd compression; write an OCI manifest",
            ));
        };
        let size = blob.size.or_else(|| self.blobs.size(blob.digest)).unwrap_or(0);
        Ok(Descriptor::new(media_type, blob.digest, size))
    }
}

fn check_annotations(format: ManifestFormat, annotations: &BTreeMap<String, String>) -> Result<()> {
    if format == ManifestFormat::Docker && !annotations.is_empty() {
        return Err(invalid(
            "annotations",
            "not supported by Docker schema 2; write an OCI manifest",
        ));
    }
    Ok(())
}

/// Docker rejects an image whose history does not match its number of layers.
fn check_history(config: &ConfigDocument) -> Result<()> {
    let steps = config.history.iter().filter(|step| !step.empty_layer).count();
    let layers = config.rootfs.diff_ids.len();
    if config.history.is_empty() || steps == layers {
        return Ok(());
    }
    Err(ImageError::Document {
        document: "config".to_string(),
        reason: format!("history lists {steps} layers, but the image has {layers}"),
    })
}

fn annotations(given: &BTreeMap<String, String>) -> serde_json::Map<String, Value> {
    given
        .iter()
        .map(|(key, value)| (key.clone(), Value::String(value.clone())))
        .collect()
}
