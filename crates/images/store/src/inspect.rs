//! `Store::inspect` and `Store::history`: the equivalents of `docker image inspect` and `docker history`.

use gantry_image_spec::{ConfigDocument, Descriptor, HistoryEntry, RootFs, RuntimeConfig};
use gantry_model::{ByteSize, Digest};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::document::{Manifest, parse_config};
use crate::error::Result;
use crate::manifests::ManifestInfo;
use crate::store::{ImageInfo, Store, lookup};

/// The details of an image, with Docker's field names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ImageInspection {
    /// Digest of the config.
    pub id: Digest,
    /// The tags, in familiar (short) form.
    pub repo_tags: Vec<String>,
    /// The repositories, each with the digest that its tag resolves to.
    pub repo_digests: Vec<String>,
    /// The creation time (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    /// The author.
    pub author: String,
    /// CPU architecture, using Go's names.
    pub architecture: String,
    /// CPU variant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
    /// The operating system: `linux`.
    pub os: String,
    /// Total size of the layer blobs.
    pub size: ByteSize,
    /// The default settings for containers, as in the config.
    pub config: RuntimeConfig,
    /// The layers' diff IDs.
    #[serde(rename = "RootFS")]
    pub root_fs: RootFs,
    /// The build history.
    pub history: Vec<HistoryEntry>,
    /// The manifest's descriptor.
    pub descriptor: Descriptor,
    /// The layer blobs, base layer first.
    pub layers: Vec<Descriptor>,
    /// The manifest's annotations.
    pub annotations: Map<String, Value>,
    /// The indexes that list the image.
    pub indexes: Vec<Digest>,
    /// The directories of the unpacked layers, topmost first as overlayfs expects. Empty if the image is not unpacked.
    pub layer_dirs: Vec<String>,
}

/// One step of an image's build history. Lists are ordered newest first, as in `docker history`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct HistoryStep {
    /// Digest of the image's config, on the last step only. Earlier steps have no image of their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<Digest>,
    /// The creation time (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    /// The command that created the layer.
    pub created_by: String,
    /// Size of the layer blob; 0 for a step without a layer.
    pub size: ByteSize,
    /// Digest of the layer blob.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layer: Option<Digest>,
    /// The image's tags, on the last step only.
    pub tags: Vec<String>,
    /// A free-form comment.
    pub comment: String,
}

impl Store {
    /// Returns the complete config of an image.
    ///
    /// # Errors
    /// Fails if the image is missing or corrupt.
    pub fn config_document(&self, digest: Digest) -> Result<ConfigDocument> {
        let config = lookup(&self.state().catalog, digest)?.1.config;
        parse_config(&config.to_string(), &self.blobs.read_document(config)?)
    }

    /// Returns the details of an image. For an index, selects the image for the host platform.
    ///
    /// # Errors
    /// Fails if the image is missing or corrupt.
    pub fn inspect(&self, digest: Digest) -> Result<ImageInspection> {
        let info = self.info(digest)?;
        let bytes = self.blobs.read_document(info.digest)?;
        let manifest = ManifestInfo::parse(&bytes)?;
        let config = self.config_document(info.digest)?;
        let (indexes, chain) = {
            let state = self.state();
            let catalog = &state.catalog;
            let indexes = catalog.indexes_with(info.digest).collect();
            (indexes, lookup(catalog, info.digest)?.1.chain.clone())
        };
        let dirs = chain.iter().rev().map(|chain| self.blobs.layer_path(*chain));
        let is_unpacked = chain.iter().all(|chain| self.blobs.has_layer(*chain));
        Ok(ImageInspection {
            id: info.config_digest,
            repo_tags: info
                .references
                .iter()
                .map(gantry_model::ImageReference::familiar)
                .collect(),
            repo_digests: self.repo_digests(&info),
            created: config.created,
            author: config.author.unwrap_or_default(),
            architecture: config.architecture,
            variant: config.variant,
            os: config.os,
            size: info.size,
            config: config.config,
            root_fs: config.rootfs,
            history: config.history,
            descriptor: Descriptor::new(manifest.media_type, info.digest, manifest.size),
            layers: manifest.layers,
            annotations: manifest.annotations,
            indexes,
            layer_dirs: dirs
                .filter(|_| is_unpacked)
                .map(|path| path.display().to_string())
                .collect(),
        })
    }

    /// Returns the repositories of an image, each with the digest that its tag resolves to.
    #[must_use]
    pub fn repo_digests(&self, info: &ImageInfo) -> Vec<String> {
        let state = self.state();
        let digests = info.references.iter().map(|name| {
            let target = state.catalog.tags.get(name).copied().unwrap_or(info.digest);
            format!(
                "{}@{}",
                name.familiar_repository(),
                state.catalog.public_digest(name, target)
            )
        });
        let mut digests: Vec<String> = digests.collect();
        digests.dedup();
        digests
    }

    /// Returns an image's build history, newest step first.
    ///
    /// # Errors
    /// Fails if the image is missing or corrupt.
    pub fn history(&self, digest: Digest) -> Result<Vec<HistoryStep>> {
        let info = self.info(digest)?;
        let manifest = Manifest::parse(info.digest, &self.blobs.read_document(info.digest)?)?;
        let document = self.config_document(info.digest)?;
        let mut layers = manifest.layers.iter();
        let mut steps: Vec<HistoryStep> = Vec::new();
        for entry in &document.history {
            let layer = if entry.empty_layer { None } else { layers.next() };
            steps.push(step(entry, layer));
        }
        // Some builders write no history, or an incomplete one.
        steps.extend(layers.map(|layer| step(&HistoryEntry::default(), Some(layer))));
        if let Some(last) = steps.last_mut() {
            last.id = Some(info.config_digest);
            last.tags = info
                .references
                .iter()
                .map(gantry_model::ImageReference::familiar)
                .collect();
        }
        steps.reverse();
        Ok(steps)
    }
}

fn step(entry: &HistoryEntry, layer: Option<&Descriptor>) -> HistoryStep {
    HistoryStep {
        id: None,
        created: entry.created.clone(),
        created_by: entry.created_by.clone(),
        size: ByteSize(layer.and_then(|layer| layer.size).unwrap_or(0)),
        layer: layer.map(|layer| layer.digest),
        tags: Vec::new(),
        comment: entry.comment.clone(),
    }
}
