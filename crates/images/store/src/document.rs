//! The JSON documents of OCI and Docker schema 2 images: manifests and indexes.
//!
//! **Invariant:** a manifest's bytes are never rewritten, because its digest identifies the image.

use gantry_image_spec::{
    CONFIG_DOCKER, CONFIG_OCI, ConfigDocument, Descriptor, INDEX_OCI, MANIFEST_OCI, host_architecture, or_default,
};
use gantry_model::Digest;
use gantry_model::limits::MANIFEST_REFERENCES_MAX;
use serde::{Deserialize, Serialize};

use crate::error::{ImageError, Result};
use crate::limits::{DOCUMENT_BYTES_MAX, DOCUMENT_STRUCTURE_BYTES_MAX, IMAGE_LAYERS_MAX};

/// The manifest of a single-platform image.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Manifest {
    pub(crate) schema_version: u32,
    #[serde(default)]
    pub(crate) media_type: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) artifact_type: Option<String>,
    pub(crate) config: Descriptor,
    #[serde(default)]
    pub(crate) layers: Vec<Descriptor>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) subject: Option<Descriptor>,
    #[serde(
        default,
        skip_serializing_if = "serde_json::Map::is_empty",
        deserialize_with = "or_default"
    )]
    pub(crate) annotations: serde_json::Map<String, serde_json::Value>,
}

/// A multi-platform image, or the root of an OCI layout.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Index {
    pub(crate) schema_version: u32,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) media_type: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) artifact_type: Option<String>,
    pub(crate) manifests: Vec<Descriptor>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) subject: Option<Descriptor>,
    #[serde(
        default,
        skip_serializing_if = "serde_json::Map::is_empty",
        deserialize_with = "or_default"
    )]
    pub(crate) annotations: serde_json::Map<String, serde_json::Value>,
}

/// A document that an index entry may refer to.
pub(crate) enum Document {
    Manifest(Box<Manifest>),
    Index(Box<Index>),
}

impl Manifest {
    /// Creates a manifest from a config and its layers.
    pub(crate) fn new(config: Descriptor, layers: Vec<Descriptor>) -> Self {
        Self {
            schema_version: 2,
            media_type: MANIFEST_OCI.to_string(),
            artifact_type: None,
            config,
            layers,
            subject: None,
            annotations: serde_json::Map::new(),
        }
    }

    pub(crate) fn parse(digest: Digest, bytes: &[u8]) -> Result<Self> {
        match Document::parse(digest, bytes)? {
            Document::Manifest(manifest) => Ok(*manifest),
            Document::Index(_) => Err(invalid(
                format!("manifest {digest}"),
                "expected a single-platform manifest, found an image index",
            )),
        }
    }

    /// Returns the config and the layers.
    pub(crate) fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        std::iter::once(&self.config).chain(&self.layers)
    }

    fn check(&self, document: &str) -> Result<()> {
        if self.schema_version != 2 {
            return Err(invalid(
                document,
                format!(
                    "unsupported schema version {}: only 2 is supported",
                    self.schema_version
                ),
            ));
        }
        if self.layers.len() > IMAGE_LAYERS_MAX {
            return Err(ImageError::too_large(document, IMAGE_LAYERS_MAX as u64, "layers"));
        }
        if let Some(blob) = self.blobs().find(|blob| blob.size.is_none()) {
            return Err(invalid(
                document,
                format!("the descriptor of {} has no size", blob.digest),
            ));
        }
        if self.config.size > Some(DOCUMENT_BYTES_MAX) {
            return Err(ImageError::too_large(
                format!("config {}", self.config.digest),
                DOCUMENT_BYTES_MAX,
                "bytes",
            ));
        }
        Ok(())
    }

    /// Returns the OCI artifact type: `artifactType` if set, otherwise the config's media type.
    pub(crate) fn artifact_type(&self) -> &str {
        self.artifact_type.as_deref().unwrap_or(&self.config.media_type)
    }

    /// Fails unless the manifest describes a runnable image.
    pub(crate) fn require_image(&self, digest: Digest) -> Result<()> {
        let fail = |reason: String| Err(invalid(format!("manifest {digest}"), reason));
        if !matches!(self.config.media_type.as_str(), CONFIG_OCI | CONFIG_DOCKER | "") {
            let kind = self.artifact_type();
            return fail(format!("not a container image but an artifact ({kind})"));
        }
        for layer in &self.layers {
            let kind = &layer.media_type;
            if kind.contains("nondistributable") || kind.contains("foreign") {
                return fail(format!(
                    "layer {} is non-distributable ({kind}), which is not supported",
                    layer.digest
                ));
            }
            if !kind.contains("tar") && !kind.is_empty() {
                return fail(format!(
                    "not a container image: layer {} is not a file system layer ({kind})",
                    layer.digest
                ));
            }
        }
        Ok(())
    }
}

impl Document {
    /// Distinguishes a manifest from an index by its fields, because the embedded media type is optional in OCI.
    pub(crate) fn parse(digest: Digest, bytes: &[u8]) -> Result<Self> {
        let document = format!("manifest {digest}");
        let value: serde_json::Value = json(&document, bytes)?;
        if value.get("manifests").is_some() {
            let index: Index = json(&document, bytes)?;
            if index.manifests.len() > MANIFEST_REFERENCES_MAX {
                return Err(ImageError::too_large(
                    document,
                    MANIFEST_REFERENCES_MAX as u64,
                    "entries",
                ));
            }
            return Ok(Self::Index(Box::new(index)));
        }
        if value.get("fsLayers").is_some() {
            return Err(invalid(
                document,
                "Docker schema 1 is no longer supported; push the image again with Docker 1.10 or later",
            ));
        }
        let manifest: Manifest = json(&document, bytes)?;
        manifest.check(&document)?;
        Ok(Self::Manifest(Box::new(manifest)))
    }
}

impl Index {
    /// Creates an index with these entries.
    pub(crate) fn new(manifests: Vec<Descriptor>) -> Self {
        Self {
            schema_version: 2,
            media_type: INDEX_OCI.to_string(),
            artifact_type: None,
            manifests,
            subject: None,
            annotations: serde_json::Map::new(),
        }
    }

    /// Returns the entries that may be the image for the host platform, best match first. Attestations and other
    /// platforms are omitted.
    pub(crate) fn candidates(&self) -> Vec<&Descriptor> {
        let matches_host = |descriptor: &&Descriptor| match &descriptor.platform {
            Some(platform) => platform.os == "linux" && platform.architecture == host_architecture(),
            None => true,
        };
        let mut candidates: Vec<_> = self.manifests.iter().filter(matches_host).collect();
        candidates.sort_by_key(|descriptor| {
            (
                descriptor.platform.is_none(),
                descriptor.is_index(),
                variant_rank(descriptor),
            )
        });
        candidates
    }
}

impl Index {
    /// Returns the digests of all entries, those for the host platform first.
    pub(crate) fn preferred_order(&self) -> Vec<Digest> {
        let best = self.candidates().into_iter().map(|descriptor| descriptor.digest);
        let all = self.manifests.iter().map(|descriptor| descriptor.digest);
        let mut order = Vec::with_capacity(self.manifests.len());
        for digest in best.chain(all) {
            if !order.contains(&digest) {
                order.push(digest);
            }
        }
        order
    }
}

/// Ranks newer variants of 32-bit ARM first and unknown variants last.
fn variant_rank(descriptor: &Descriptor) -> u8 {
    let variant = descriptor
        .platform
        .as_ref()
        .and_then(|platform| platform.variant.as_deref());
    match variant {
        Some("v8" | "v1") | None => 0,
        Some("v7") => 1,
        Some("v6") => 2,
        Some("v5") => 3,
        Some(_) => 4,
    }
}

/// Parses a config blob. `name` is used in error messages.
///
/// # Errors
/// Fails if the blob is not a valid config.
pub fn parse_config(name: &str, bytes: &[u8]) -> Result<ConfigDocument> {
    json(&format!("config {name}"), bytes)
}

/// Parses an untrusted JSON document, naming it in errors.
pub(crate) fn json<T: serde::de::DeserializeOwned>(document: &str, bytes: &[u8]) -> Result<T> {
    if structure_bytes(bytes) > DOCUMENT_STRUCTURE_BYTES_MAX {
        return Err(invalid(document, "has too many JSON values"));
    }
    trusted_json(document, bytes)
}

/// Estimates the memory of a document's values once they are parsed, apart from their text.
fn structure_bytes(document: &[u8]) -> u64 {
    // The first allocation of a map or vector has room for several values.
    const COLLECTION_BYTES: u64 = 400;
    const VALUE_BYTES: u64 = 100;
    let mut total = 0;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for byte in document {
        match *byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_in_string = !is_in_string,
            b'{' | b'[' if !is_in_string => total += COLLECTION_BYTES,
            b',' if !is_in_string => total += VALUE_BYTES,
            _ => {}
        }
    }
    total
}

/// Parses a JSON document of any size that the store has written, naming it in errors.
pub(crate) fn trusted_json<T: serde::de::DeserializeOwned>(document: &str, bytes: &[u8]) -> Result<T> {
    serde_json::from_slice(bytes).map_err(|error| invalid(document, error.to_string()))
}

/// Serializes a document.
pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("documents have string keys and no failing serializer")
}

pub(crate) fn invalid(document: impl Into<String>, reason: impl Into<String>) -> ImageError {
    ImageError::Document {
        document: document.into(),
        reason: reason.into(),
    }
}
