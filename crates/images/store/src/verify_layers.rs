//! Compares unpacked layers with their tars, and repairs them.
//!
//! **Invariant:** what a layer should hold is never learned from its directory. The first check unpacks the tar again, which proves it
//! against the diff ID, and records the digest of that copy. Later checks only read the layer.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use gantry_archive::has_inherited_attributes;
use gantry_model::Digest;

use crate::error::{ImageError, Result};
use crate::finding::Finding;
use crate::layer_files::{restore_files, tree_digest};
use crate::layer_record::{LayerRecord, measure};
use crate::lease::GcNode;
use crate::repack::packs_to;
use crate::store::Store;

impl Store {
    /// Does for the layers `chains` what [`Store::verify`] does for all.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn verify_layers(
        &self,
        mut chains: Vec<Digest>,
        in_use: &BTreeSet<Digest>,
        repair: bool,
    ) -> Result<Vec<Finding>> {
        // Directories inherit from lower layers, which are therefore repaired first.
        chains.sort_by_cached_key(|chain| self.chain(*chain).map_or(0, |layers| layers.len()));
        let mounted = self.mounted_layers(in_use);
        let mut findings = Vec::new();
        for chain in chains {
            let _lease = self.retain_layer(chain)?;
            let is_mounted = mounted.contains(&GcNode::Layer(chain));
            let finding = self.check_layer(chain)?;
            if repair && finding.is_some() {
                self.repair_layer(chain, is_mounted)?;
            }
            let is_known = finding.is_some();
            findings.extend(finding);
            let damaged = if is_mounted {
                self.damaged_mounts(chain)?
            } else {
                Vec::new()
            };
            if damaged.is_empty() {
                continue;
            }
            if repair {
                self.restore_mounts(chain, &damaged)?;
            }
            // Damage that was listed with its layer is listed again only if containers still read it.
            if !(repair && is_known && self.damaged_mounts(chain)?.is_empty()) {
                findings.push(Finding::DamagedMount { chain });
            }
        }
        Ok(findings)
    }

    /// Reads the unpacked layers of `images`, and returns the damaged ones with their directories.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn damaged_layers(&self, images: &BTreeSet<Digest>) -> Result<Vec<(PathBuf, Finding)>> {
        let chains: BTreeSet<Digest> = images.iter().flat_map(|image| self.chain_of(*image)).collect();
        let mut damaged = Vec::new();
        // A lost record is rebuilt when the layer is next used.
        for chain in chains
            .into_iter()
            .filter(|chain| self.blobs.layer_record(*chain).is_some())
        {
            let _lease = self.retain_layer(chain)?;
            match self.check_layer(chain)? {
                Some(finding @ Finding::UnverifiedLayer { .. }) => {
                    tracing::warn!("{finding}; run `gantry image verify`")
                }
                finding => damaged.extend(finding.map(|finding| (self.blobs.layer_path(chain), finding))),
            }
            let mounts = self.damaged_mounts(chain)?.into_iter();
            damaged.extend(mounts.map(|path| (path, Finding::DamagedMount { chain })));
        }
        Ok(damaged)
    }

    fn check_layer(&self, chain: Digest) -> Result<Option<Finding>> {
        let damaged = |reason: &str| {
            Ok(Some(Finding::DamagedLayer {
                chain,
                reason: reason.to_string(),
            }))
        };
        let unverified = |reason: &str| {
            Ok(Some(Finding::UnverifiedLayer {
                chain,
                reason: reason.to_string(),
            }))
        };
        match self.seal_layer(chain) {
            Err(error) if error.is_disk_full() => return unverified("the disk has no room for a copy"),
            sealed => sealed?,
        }
        if !self.blobs.has_layer(chain) {
            return Ok(None);
        }
        let Some(record) = self.blobs.layer_record(chain) else {
            return damaged("layer record is missing");
        };
        let path = self.blobs.layer_path(chain);
        let expected = match self.expected_digest(chain, &record) {
            Err(error) if error.is_disk_full() => return unverified("the disk has no room for a copy"),
            expected => expected?,
        };
        let found = measure(&path).map_err(ImageError::io("read", &path))?;
        match expected {
            Some(expected) if is_intact(&path, expected)? => match self.has_inherited(chain)? {
                true => Ok(None),
                false => damaged("a directory has other attributes than in the layers below"),
            },
            _ if found != record.extent => damaged(&format!(
                "found {} entries with {} bytes, expected {} entries with {} bytes",
                found.entries, found.bytes, record.extent.entries, record.extent.bytes
            )),
            None if !record.built_locally => unverified("this node has no intact blob of it"),
            Some(_) | None => damaged("the name, content or attributes of a file differ from the layer's diff ID"),
        }
    }

    /// Returns the [`tree_digest`] of an intact layer, or `None` if that is unknown and this node has no intact tar.
    fn expected_digest(&self, chain: Digest, record: &LayerRecord) -> Result<Option<Digest>> {
        if record.tree_digest.is_some() {
            return Ok(record.tree_digest);
        }
        let Some(copy) = self.verified_copy(chain, record)? else {
            return Ok(None);
        };
        let tree_digest = Some(tree_digest(&copy.path).map_err(ImageError::io("read", &copy.path))?);
        let _guard = self.layer_locks.lock(chain);
        if let Some(current) = self.blobs.layer_record(chain) {
            self.blobs
                .update_record(chain, &LayerRecord { tree_digest, ..current })?;
        }
        Ok(tree_digest)
    }

    /// Returns whether the implied directories of a layer are as a container should see them. A layer whose parents are missing cannot
    /// be mounted, and inherits before it is.
    fn has_inherited(&self, chain: Digest) -> Result<bool> {
        let dirs = self.chain_dirs(chain).unwrap_or_default();
        let Some((layer, lower)) = dirs.split_first() else {
            return Ok(true);
        };
        has_inherited_attributes(layer, lower).map_err(ImageError::io("read", layer))
    }

    /// Unpacks a layer again. If that is impossible, the layer is removed unless a container needs it to restart.
    fn repair_layer(&self, chain: Digest, is_mounted: bool) -> Result<()> {
        let _guard = self.layer_locks.lock(chain);
        let record = self.blobs.layer_record(chain);
        match record
            .as_ref()
            .map(|record| (record, self.verified_copy(chain, record)))
        {
            Some((record, Ok(Some(copy)))) if record.is_sealed => {
                let repaired = LayerRecord {
                    extent: measure(&copy.path).map_err(ImageError::io("read", &copy.path))?,
                    tree_digest: Some(tree_digest(&copy.path).map_err(ImageError::io("read", &copy.path))?),
                    ..record.clone()
                };
                self.replace_layer(chain, &repaired, &copy)
            }
            _ if !is_mounted => self.retire_layer(chain),
            Some((_, Err(error))) => Err(error),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the retired directories of a layer that differ from its tar.
    fn damaged_mounts(&self, chain: Digest) -> Result<Vec<PathBuf>> {
        let Some(LayerRecord {
            diff_id,
            tree_digest: Some(expected),
            ..
        }) = self.blobs.layer_record(chain)
        else {
            return Ok(Vec::new());
        };
        let _guard = self.layer_locks.lock(chain);
        let mut damaged = Vec::new();
        for retired in self.retired_layers()? {
            let may_be_mounted = retired.chain == chain && retired.is_of_this_boot;
            // A directory in which 0.1.0 has built can hold more than its tar.
            if may_be_mounted && !is_intact(&retired.path, expected)? && !packs_to(&retired.path, diff_id) {
                damaged.push(retired.path);
            }
        }
        Ok(damaged)
    }

    /// Restores the files of retired directories from their layer, if that is intact.
    fn restore_mounts(&self, chain: Digest, retired: &[PathBuf]) -> Result<()> {
        if self.check_layer(chain)?.is_some() {
            return Ok(());
        }
        let layer = self.blobs.layer_path(chain);
        for dir in retired {
            restore_files(dir, &layer).map_err(ImageError::io("restore the files of", dir))?;
        }
        Ok(())
    }
}

/// Returns whether a directory has this [`tree_digest`]. A file that the disk cannot read counts as damaged.
fn is_intact(dir: &Path, expected: Digest) -> Result<bool> {
    match tree_digest(dir) {
        Ok(found) => Ok(found == expected),
        Err(error) if error.raw_os_error() == Some(nix::libc::EIO) || error.kind() == io::ErrorKind::UnexpectedEof => {
            Ok(false)
        }
        Err(error) => Err(ImageError::io("read", dir)(error)),
    }
}
