//! Metadata of unpacked layers: `records/CHAIN-ID.json`, plus the marker `records/CHAIN-ID.unsynced` while the layer's
//! files may not be durable.
//!
//! **Invariant:** both files are written before the directory is moved into place. A record without a directory is
//! a harmless leftover.
//!
//! Only a layer from a delta is synced at once. Any other can be recreated from its blob or by its build step, so
//! unsynced layers are simply dropped after a power loss.

use std::fs;
use std::path::{Path, PathBuf};

use gantry_env::{WriteOptions, read_checksummed, write_checksummed};
use gantry_image_spec::{Descriptor, digest_of};
use gantry_model::Digest;
use gantry_sys::tree::{Visit, file_type, walk};
use nix::sys::stat::SFlag;
use serde::{Deserialize, Serialize};

use crate::blobs::Blobs;
use crate::document::to_json;
use crate::error::{ImageError, Result};
use crate::lease::replace;

const UNSYNCED: &str = ".unsynced";

/// Entry and byte counts of a layer directory, used to check its integrity.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LayerStats {
    /// The number of files, directories, links and whiteouts.
    pub(crate) entries: u64,
    /// Total size of the regular files, counting hard links once.
    pub(crate) bytes: u64,
}

/// The metadata of an unpacked layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LayerRecord {
    /// Chain ID of the parent layer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) parent: Option<Digest>,
    /// Digest of the layer's uncompressed tar.
    pub(crate) diff_id: Digest,
    pub(crate) extent: LayerStats,
    /// The layer's blob. `None` for a locally built layer whose blob has not been requested yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) blob: Option<Descriptor>,
    /// The layer was built on this node, so its blob can be regenerated from its directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) built_locally: bool,
    /// The layer was assembled from a delta, so its blob need not be on this node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_assembled: bool,
    /// No container has had any of the layer's inodes open for writing. 0.1.0 ignores this field, and drops it when it writes a record.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_sealed: bool,
    /// The `tree_digest` of a directory that had just been unpacked from the verified tar, never of the stored one. The first check adds it,
    /// so that no start waits for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) tree_digest: Option<Digest>,
}

/// Computes the ID of a layer together with its ancestors (OCI image specification, "Layer ChainID").
#[must_use]
pub fn chain_id(parent: Option<Digest>, diff_id: Digest) -> Digest {
    match parent {
        None => diff_id,
        Some(below) => digest_of(format!("{below} {diff_id}").as_bytes()),
    }
}

/// Computes the chain IDs of layers, base layer first.
pub(crate) fn chain_ids(diff_ids: &[Digest]) -> Vec<Digest> {
    let mut chain: Vec<Digest> = Vec::with_capacity(diff_ids.len());
    for diff_id in diff_ids {
        chain.push(chain_id(chain.last().copied(), *diff_id));
    }
    chain
}

impl Blobs {
    pub(crate) fn record_path(&self, chain: Digest) -> PathBuf {
        self.records_dir().join(format!("{}.json", chain.hex()))
    }

    /// Returns the path of the marker that holds the boot ID under which the layer was written.
    pub(crate) fn unsynced_path(&self, chain: Digest) -> PathBuf {
        self.records_dir().join(format!("{}{UNSYNCED}", chain.hex()))
    }

    /// Returns the layers that may not be durable, each with the boot ID under which it was written.
    pub(crate) fn unsynced(&self) -> Result<Vec<(Digest, String)>> {
        let dir = self.records_dir();
        let mut found = Vec::new();
        for entry in fs::read_dir(&dir).map_err(ImageError::io("list", &dir))? {
            let path = entry.map_err(ImageError::io("list", &dir))?.path();
            let name = path.file_name().and_then(|name| name.to_str());
            if let Some(chain) = name.and_then(|name| Digest::from_hex(name.strip_suffix(UNSYNCED)?)) {
                // An unreadable marker was itself torn by a crash, so its layer is suspect too.
                let boot_id = read_checksummed(&path).unwrap_or_default();
                found.push((chain, String::from_utf8_lossy(&boot_id).into_owned()));
            }
        }
        Ok(found)
    }

    /// Moves a complete directory into place as the layer `chain`.
    pub(crate) fn install_layer(
        &self,
        directory: &Path,
        chain: Digest,
        record: &LayerRecord,
        boot_id: &str,
    ) -> Result<()> {
        replace(&self.unsynced_path(chain), boot_id.as_bytes())?;
        self.write_record(chain, record)?;
        let path = self.layer_path(chain);
        fs::rename(directory, &path).map_err(ImageError::io("move a layer to", &path))
    }

    /// Returns a layer's record, or `None` if it is missing or corrupt.
    pub(crate) fn layer_record(&self, chain: Digest) -> Option<LayerRecord> {
        let bytes = read_checksummed(&self.record_path(chain)).ok()?;
        serde_json::from_slice(&bytes).ok()
    }

    /// Whether the layer is unpacked and recorded.
    pub(crate) fn has_layer(&self, chain: Digest) -> bool {
        self.layer_path(chain).is_dir()
    }

    pub(crate) fn write_record(&self, chain: Digest, record: &LayerRecord) -> Result<()> {
        replace(&self.record_path(chain), &to_json(record))
    }

    /// Durably replaces the record of a layer that may have been synced already.
    pub(crate) fn update_record(&self, chain: Digest, record: &LayerRecord) -> Result<()> {
        let path = self.record_path(chain);
        write_checksummed(&path, &to_json(record), WriteOptions::PUBLIC).map_err(ImageError::io("write", &path))
    }
}

/// Counts the entries and bytes of a layer directory, for comparison with its record.
pub(crate) fn measure(directory: &Path) -> std::io::Result<LayerStats> {
    let mut extent = LayerStats::default();
    let mut linked = std::collections::BTreeSet::new();
    walk(fs::File::open(directory)?, |entry| -> std::io::Result<()> {
        let status = entry.status;
        extent.entries += u64::from(entry.visit != Visit::Leave);
        if file_type(status) == SFlag::S_IFREG && (status.st_nlink == 1 || linked.insert(status.st_ino)) {
            extent.bytes = extent.bytes.saturating_add(u64::try_from(status.st_size).unwrap_or(0));
        }
        Ok(())
    })?;
    Ok(extent)
}
