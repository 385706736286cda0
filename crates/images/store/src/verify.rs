//! `Store::verify`: checks the integrity of everything on disk.
//!
//! Repair unpacks a damaged layer again (`verify_layers`). Other corrupt content is dropped, so that it is fetched or built again.

use std::collections::BTreeSet;
use std::io;

use gantry_image_spec::HashingReader;
use gantry_model::Digest;

use crate::error::{ImageError, Result};
use crate::finding::Finding;
use crate::store::Store;

impl Store {
    /// Hashes every blob, compares every layer with its tar, and checks the catalog against both. With `repair`, replaces or removes
    /// corrupt content, except what the images `in_use` may have mounted. Call [`Store::remove_retired_layers`] afterwards.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn verify(&self, in_use: &BTreeSet<Digest>, repair: bool) -> Result<Vec<Finding>> {
        let mut findings = Vec::new();
        for digest in self.blobs.list_blobs()? {
            findings.extend(self.check_blob(digest)?);
        }
        findings.extend(self.verify_layers(self.blobs.list_layers()?, in_use, repair)?);
        for finding in findings.iter().filter(|_| repair) {
            if let Finding::DamagedBlob { digest, .. } = finding {
                self.blobs.remove(*digest)?;
            }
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

    fn drop_from_catalog(&self, findings: &[Finding]) -> Result<()> {
        self.update(|catalog| {
            for finding in findings {
                match finding {
                    Finding::IncompleteImage { digest, .. } | Finding::InconsistentImage { digest, .. } => {
                        catalog.images.remove(digest);
                    }
                    Finding::DanglingName { reference } => drop(catalog.tags.remove(reference)),
                    Finding::DamagedBlob { .. }
                    | Finding::DamagedLayer { .. }
                    | Finding::UnverifiedLayer { .. }
                    | Finding::DamagedMount { .. } => {}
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
