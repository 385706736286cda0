//! Registry-style access to manifests: any kind of manifest by digest, and its referrers.
//!
//! **Invariant:** a manifest is returned byte for byte as it was stored.

use gantry_image_spec::digest_of;
use gantry_image_spec::{Descriptor, INDEX_OCI, MANIFEST_OCI};
use gantry_model::Digest;
use gantry_model::object::ManifestKind;
use serde_json::{Map, Value};

use crate::batch::{Batch, NewImage};
use crate::blobs::check_digest;
use crate::document::Document;
use crate::error::{ImageError, Result};
use crate::lease::{GcNode, Lease};
use crate::limits::DOCUMENT_BYTES_MAX;
use crate::store::Store;

/// A parsed manifest or index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManifestInfo {
    /// The digest of the document.
    pub digest: Digest,
    /// The size of the document.
    pub size: u64,
    /// The declared media type, or the one inferred from the content.
    pub media_type: String,
    /// The kind of manifest.
    pub kind: ManifestKind,
    /// The declared artifact type, or the config's media type. `None` for an index that declares none.
    pub artifact_type: Option<String>,
    /// The manifest that this one refers to.
    pub subject: Option<Descriptor>,
    /// The config; `None` for an index.
    pub config: Option<Descriptor>,
    /// The layers, base layer first.
    pub layers: Vec<Descriptor>,
    /// The entries of an index.
    pub manifests: Vec<Descriptor>,
    /// Arbitrary metadata.
    pub annotations: Map<String, Value>,
}

impl ManifestInfo {
    /// Parses a manifest or index.
    ///
    /// # Errors
    /// Fails if the document is larger than registries must accept, or is not an OCI or Docker schema 2 manifest.
    pub fn parse(bytes: &[u8]) -> Result<Self> {
        if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
            return Err(ImageError::too_large("manifest", DOCUMENT_BYTES_MAX, "bytes"));
        }
        let digest = digest_of(bytes);
        let size = bytes.len() as u64;
        let or = |given: String, default: &str| if given.is_empty() { default.to_string() } else { given };
        Ok(match Document::parse(digest, bytes)? {
            Document::Manifest(manifest) => Self {
                digest,
                size,
                kind: match manifest.require_image(digest) {
                    Ok(()) => ManifestKind::Image,
                    Err(_) => ManifestKind::Artifact,
                },
                artifact_type: Some(manifest.artifact_type().to_string()),
                media_type: or(manifest.media_type, MANIFEST_OCI),
                subject: manifest.subject,
                config: Some(manifest.config),
                layers: manifest.layers,
                manifests: Vec::new(),
                annotations: manifest.annotations,
            },
            Document::Index(index) => Self {
                digest,
                size,
                media_type: or(index.media_type, INDEX_OCI),
                kind: ManifestKind::Index,
                artifact_type: index.artifact_type,
                subject: index.subject,
                config: None,
                layers: Vec::new(),
                manifests: index.manifests,
                annotations: index.annotations,
            },
        })
    }

    /// Returns the blobs referenced directly, without duplicates. The manifests of an index are not included.
    #[must_use]
    pub fn blobs(&self) -> Vec<Descriptor> {
        let mut blobs: Vec<Descriptor> = Vec::new();
        for blob in self.config.iter().chain(&self.layers) {
            if blobs.iter().all(|known| known.digest != blob.digest) {
                blobs.push(blob.clone());
            }
        }
        blobs
    }
}

impl Store {
    /// Registers a manifest of any kind whose blobs are present (the manifests of an index are registered
    /// separately). It is untagged, and is retained by the lease, a root set or [`Store::tag`].
    ///
    /// # Errors
    /// Fails if the document is not a manifest, does not match `expected`, or references missing blobs.
    pub fn put_manifest(&self, lease: &Lease, bytes: &[u8], expected: Option<Digest>) -> Result<ManifestInfo> {
        let info = ManifestInfo::parse(bytes)?;
        check_digest("manifest", expected.unwrap_or(info.digest), info.digest)?;
        lease.retain(GcNode::Manifest(info.digest))?;
        let mut batch = Batch::new(self);
        batch.add_bytes(bytes)?;
        batch.commit(vec![NewImage {
            allow_artifact: true,
            ..NewImage::named(info.digest, Vec::new())
        }])?;
        Ok(info)
    }

    /// Returns a verified manifest or index and its bytes.
    ///
    /// # Errors
    /// Fails if it is missing, corrupt or not a manifest.
    pub fn manifest(&self, digest: Digest) -> Result<(ManifestInfo, Vec<u8>)> {
        let bytes = self.blobs.read_document(digest)?;
        Ok((ManifestInfo::parse(&bytes)?, bytes))
    }

    /// Returns descriptors of the stored manifests with this subject, as in the registry referrers API.
    ///
    /// # Errors
    /// Fails if one of them is corrupt.
    pub fn referrers(&self, subject: Digest) -> Result<Vec<Descriptor>> {
        let referrers: Vec<Digest> = self.state().catalog.referrers(subject).collect();
        let described = referrers.into_iter().map(|digest| {
            let (info, _) = self.manifest(digest)?;
            let mut descriptor = Descriptor::new(info.media_type, digest, info.size);
            descriptor.artifact_type = info.artifact_type;
            descriptor.annotations = info.annotations;
            Ok(descriptor)
        });
        described.collect()
    }
}
