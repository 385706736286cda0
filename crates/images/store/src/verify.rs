//! `Store::verify`: checks the integrity of everything on disk.
//!
//! Repair only deletes: corrupt content is dropped, so that it is fetched, unpacked or built again.

use std::collections::BTreeSet;
use std::io;

use gantry_image_spec::HashingReader;
use gantry_model::{Digest, ImageReference};
use serde::{Deserialize, Serialize};

use crate::error::{ImageError, Result};
use crate::layer_record::{content_digest, measure};
use crate::lease::GcNode;
use crate::store::Store;

/// An integrity problem in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "finding", rename_all = "snake_case")]
pub enum Finding {
    /// A blob's content does not match its digest.
    DamagedBlob {
        /// The blob.
        digest: Digest,
        /// The digest of the actual content.
        found: Digest,
    },
    /// An image lacks blobs.
    IncompleteImage {
        /// The image.
        digest: Digest,
        /// The missing blobs.
        missing: Vec<Digest>,
        /// The image's tags.
        references: Vec<ImageReference>,
    },
    /// A blob's size does not match the image's manifest, or the image's documents are inconsistent.
    InconsistentImage {
        /// The image.
        digest: Digest,
        /// The reason.
        reason: String,
    },
    /// An unpacked layer does not match its record.
    DamagedLayer {
        /// The layer's chain ID.
        chain: Digest,
        /// The reason.
        reason: String,
    },
    /// A tag that points to no image.
    DanglingName {
        /// The tag.
        reference: ImageReference,
    },
}

impl Finding {
    /// Returns a hint for resolving the problem.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::DamagedBlob { .. } => "repair removes the blob; pull, load or build the affected images again",
            Self::IncompleteImage { .. } | Self::InconsistentImage { .. } => {
                "repair removes the image; pull, load or build it again"
            }
            Self::DamagedLayer { .. } => "repair removes the layer; it is unpacked again on demand",
            Self::DanglingName { .. } => "repair removes the tag; tag the image again",
        }
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::DamagedBlob { digest, found } => {
                write!(formatter, "blob {digest}: content has digest {found}")
            }
            Self::IncompleteImage { digest, missing, .. } => {
                write!(formatter, "image {digest}: {} of its blobs are missing", missing.len())
            }
            Self::InconsistentImage { digest, reason } => write!(formatter, "image {digest}: {reason}"),
            Self::DamagedLayer { chain, reason } => write!(formatter, "layer {chain}: {reason}"),
            Self::DanglingName { reference } => {
                write!(formatter, "tag {}: points to a missing image", reference.familiar())
            }
        }
    }
}

impl Store {
    /// Hashes every blob and the files of every layer, and checks the catalog against both. With `repair`, removes
    /// corrupt content, except layers of images in use, which may be mounted and are only reported.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn verify(&self, in_use: &BTreeSet<Digest>, repair: bool) -> Result<Vec<Finding>> {
        let mut findings = Vec::new();
        for digest in self.blobs.list_blobs()? {
            findings.extend(self.check_blob(digest)?);
        }
        for chain in self.blobs.list_layers()? {
            findings.extend(self.check_layer(chain)?);
        }
        if repair {
            self.remove_damaged(&findings, in_use)?;
        }
        let catalog = self.state().catalog.clone();
        for digest in catalog.images.keys().copied() {
            findings.extend(self.check_image(digest)?);
        }
        let dangling = catalog.tags.iter().filter(|(_, target)| !catalog.contains(**target));
        findings.extend(dangling.map(|(reference, _)| Finding::DanglingName {
            reference: reference.clone(),
        }));
        if repair {
            self.drop_from_catalog(&findings)?;
        }
        Ok(findings)
    }

    pub(crate) fn check_blob(&self, digest: Digest) -> Result<Option<Finding>> {
        let path = self.blobs.path(digest);
        let file = match self.blobs.open_blob(digest) {
            // Removed concurrently.
            Err(ImageError::NotFound { .. }) => return Ok(None),
            result => result?,
        };
        let mut hashing = io::BufReader::with_capacity(1 << 20, HashingReader::new(file));
        io::copy(&mut hashing, &mut io::sink()).map_err(ImageError::io("read", &path))?;

        let found = hashing.into_inner().digest();
        Ok((found != digest).then_some(Finding::DamagedBlob { digest, found }))
    }

    pub(crate) fn check_layer(&self, chain: Digest) -> Result<Option<Finding>> {
        let damaged = |reason: String| Ok(Some(Finding::DamagedLayer { chain, reason }));
        let Some(record) = self.blobs.layer_record(chain) else {
            return damaged("layer record is missing".to_string());
        };
        let path = self.blobs.layer_path(chain);
        let found = match measure(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result.map_err(ImageError::io("read", &path))?,
        };
        if found != record.extent {
            return damaged(format!(
                "found {} entries with {} bytes, expected {} entries with {} bytes",
                found.entries, found.bytes, record.extent.entries, record.extent.bytes
            ));
        }
        let Some(expected) = record.content else {
            return Ok(None);
        };
        match content_digest(&path) {
            Ok(found) if found != expected => damaged("the content of a file has changed".to_string()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(ImageError::io("read", &path)(error)),
            Ok(_) | Err(_) => Ok(None),
        }
    }

    fn check_image(&self, digest: Digest) -> Result<Option<Finding>> {
        let Some(entry) = self.state().catalog.images.get(&digest).cloned() else {
            return Ok(None);
        };
        let is_missing =
            |blob: &Digest| self.blobs.size(*blob).is_none() && !(entry.lacks_blobs && entry.layers.contains(blob));
        let missing: Vec<_> = entry.blobs(digest).filter(is_missing).collect();
        if !missing.is_empty() {
            let references = self.state().catalog.references(digest);
            return Ok(Some(Finding::IncompleteImage {
                digest,
                missing,
                references,
            }));
        }
        let inconsistent = |error: ImageError| Finding::InconsistentImage {
            digest,
            reason: error.to_string(),
        };
        match self.check_documents(digest, &entry) {
            Ok(()) => Ok(None),
            Err(error @ (ImageError::Io { .. } | ImageError::NotFound { .. })) => Err(error),
            Err(error) => Ok(Some(inconsistent(error))),
        }
    }

    fn check_documents(&self, digest: Digest, entry: &crate::catalog::Entry) -> Result<()> {
        let (manifest, _) = self.manifest(digest)?;
        for blob in manifest.blobs() {
            let Some(found) = self.blobs.size(blob.digest) else {
                continue;
            };
            if blob.size.is_some_and(|size| size != found) {
                return Err(ImageError::SizeMismatch {
                    what: format!("blob {}", blob.digest),
                    expected: blob.size.unwrap_or(0),
                    found,
                });
            }
        }
        if entry.artifact.is_none() {
            self.config(digest)?;
        }
        Ok(())
    }

    fn remove_damaged(&self, findings: &[Finding], in_use: &BTreeSet<Digest>) -> Result<()> {
        let mounted: BTreeSet<GcNode> = {
            let state = self.state();
            let images = in_use.iter().filter_map(|digest| state.catalog.images.get(digest));
            images
                .flat_map(|entry| entry.chain.iter().copied().map(GcNode::Layer))
                .collect()
        };
        for finding in findings {
            match finding {
                Finding::DamagedBlob { digest, .. } => drop(self.blobs.remove(*digest)?),
                Finding::DamagedLayer { chain, .. } if !mounted.contains(&GcNode::Layer(*chain)) => {
                    if let Some(tmp) = self.move_layer_to_tmp(*chain)? {
                        gantry_sys::tree::remove_all(&tmp).map_err(ImageError::io("remove", &tmp))?;
                    }
                }
                Finding::DamagedLayer { .. }
                | Finding::IncompleteImage { .. }
                | Finding::InconsistentImage { .. }
                | Finding::DanglingName { .. } => {}
            }
        }
        Ok(())
    }

    fn drop_from_catalog(&self, findings: &[Finding]) -> Result<()> {
        self.update(|catalog| {
            for finding in findings {
                match finding {
                    Finding::IncompleteImage { digest, .. } | Finding::InconsistentImage { digest, .. } => {
                        catalog.images.remove(digest);
                    }
                    Finding::DanglingName { reference } => drop(catalog.tags.remove(reference)),
                    Finding::DamagedBlob { .. } | Finding::DamagedLayer { .. } => {}
                }
            }
            // Remove dangling references to the dropped images, so that the next run is clean.
            let empty = |digest: &Digest| catalog.images_below(*digest).is_empty();
            let indexes: Vec<_> = catalog.indexes.keys().copied().filter(empty).collect();
            for index in indexes {
                catalog.indexes.remove(&index);
            }
            let targets: BTreeSet<Digest> = catalog.images.keys().chain(catalog.indexes.keys()).copied().collect();
            catalog.tags.retain(|_, target| targets.contains(target));
            Ok(())
        })
    }
}
