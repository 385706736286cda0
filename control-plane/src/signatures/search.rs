//! Finds the signatures of an image in a repository.
//!
//! cosign 2 stores them under the tag `sha256-HEX.sig`. cosign 3 stores referrers, which a registry without the referrers API lists under
//! the tag `sha256-HEX`. All three places are read, so that a signature in one cannot hide that in another.
//!
//! **Invariant:** a repository is not trusted. An index counts under the digest of its own bytes, and only if they list the image.

use std::collections::BTreeSet;

use bytes::Bytes;
use gantry_image_spec::digest_of;
use gantry_model::{ApiError, Digest, ErrorCode, ImageReference};
use serde::Deserialize;

use super::cosign::{self, Descriptor, Mismatch};

/// Maximum number of documents that are read in one of the three places. A bundle takes two.
const DOCUMENTS_MAX: usize = 64;

/// Largest document that is parsed, as in the registry client.
const DOCUMENT_BYTES_MAX: usize = 256 << 10;

/// A document of a repository.
#[derive(Debug)]
pub(crate) enum Document {
    Tag(String),
    Manifest(Digest),
    Blob(Digest),
    Referrers(Digest),
}

/// A repository.
#[tonic::async_trait]
pub(crate) trait Source: Send + Sync {
    /// Returns a document, or no bytes if it does not exist.
    async fn read(&self, document: &Document) -> Result<Bytes, ApiError>;
}

/// A manifest or an index.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Manifest {
    manifests: Vec<Descriptor>,
    layers: Vec<Descriptor>,
}

impl Manifest {
    /// Anything else refers to nothing.
    fn parse(bytes: &[u8]) -> Self {
        serde_json::from_slice(&bytes[..bytes.len().min(DOCUMENT_BYTES_MAX)]).unwrap_or_default()
    }
}

/// A search for signatures, with what it has found so far.
#[derive(Debug, Default)]
pub(crate) struct Search {
    /// The keys to try.
    pub(crate) keys: BTreeSet<String>,
    /// Those that have signed the image.
    pub(crate) signers: BTreeSet<String>,
    pub(crate) mismatches: BTreeSet<Mismatch>,
    /// Why a document could not be read.
    pub(crate) failure: Option<ApiError>,
}

impl Search {
    /// Looks for signatures of an image, and of the index that `reference` resolves to, which is what cosign signs.
    pub(crate) async fn run(&mut self, source: &dyn Source, reference: &ImageReference, image: Digest) {
        let named = match reference.digest() {
            Some(pinned) => Document::Manifest(pinned),
            None => Document::Tag(reference.tag().unwrap_or_default().to_string()),
        };
        let index = self.read(source, &named).await;
        let is_listed = Manifest::parse(&index)
            .manifests
            .iter()
            .any(|member| member.digest == image);
        for signed in is_listed.then_some(digest_of(&index)).into_iter().chain([image]) {
            let tag = format!("sha256-{}", signed.hex());
            for place in [
                Document::Tag(format!("{tag}.sig")),
                Document::Referrers(signed),
                Document::Tag(tag),
            ] {
                self.search_place(source, place, signed).await;
            }
        }
    }

    /// Returns whether the repository has an image.
    pub(super) async fn is_served(&mut self, source: &dyn Source, image: Digest) -> bool {
        digest_of(&self.read(source, &Document::Manifest(image)).await) == image
    }

    /// Reads the newest entries first. An index is not filtered by `artifactType`, which cosign does not set there.
    async fn search_place(&mut self, source: &dyn Source, place: Document, signed: Digest) {
        let mut manifests = vec![place];
        let mut layers: Vec<Descriptor> = Vec::new();
        for _ in 0..DOCUMENTS_MAX {
            if self.signers == self.keys {
                return;
            }
            if let Some(layer) = layers.pop() {
                let content = self.read(source, &Document::Blob(layer.digest)).await;
                match cosign::verify(&layer, &content, signed, &self.keys) {
                    Ok(key) => self.signers.insert(key),
                    Err(mismatch) => self.mismatches.insert(mismatch),
                };
                continue;
            }
            let Some(next) = manifests.pop() else { return };
            let bytes = self.read(source, &next).await;
            // `cosign copy` puts the image itself under the tag of its referrers.
            if digest_of(&bytes) == signed {
                continue;
            }
            let manifest = Manifest::parse(&bytes);
            if !matches!(next, Document::Manifest(_)) {
                manifests.extend(manifest.manifests.iter().map(|entry| Document::Manifest(entry.digest)));
            }
            layers = manifest.layers;
            if !layers.iter().all(Descriptor::may_be_signature) {
                self.mismatches.insert(Mismatch::OtherFormat);
            }
            layers.retain(Descriptor::may_be_signature);
        }
        self.mismatches.insert(Mismatch::TooMany);
    }

    /// A failure ends nothing, since another place may have a signature.
    async fn read(&mut self, source: &dyn Source, document: &Document) -> Bytes {
        source.read(document).await.unwrap_or_else(|error| {
            // Registries without the referrers API refuse it with various statuses.
            let is_unsupported = matches!(document, Document::Referrers(_)) && !is_transient(&error);
            if !is_unsupported && !self.failure.as_ref().is_some_and(is_transient) {
                self.failure = Some(error);
            }
            Bytes::new()
        })
    }
}

/// Returns whether a later search may succeed.
pub(super) fn is_transient(error: &ApiError) -> bool {
    !matches!(error.code, ErrorCode::Invalid | ErrorCode::NotFound | ErrorCode::Denied)
}
