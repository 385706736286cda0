//! Metadata of unpacked layers: `records/CHAIN-ID.json`, plus the marker `records/CHAIN-ID.unsynced` while the layer's
//! files may not be durable.
//!
//! **Invariant:** both files are written before the directory is moved into place. A record without a directory is
//! a harmless leftover.
//!
//! Only a layer from a delta is synced at once. Any other can be recreated from its blob or by its build step, so
//! unsynced layers are simply dropped after a power loss.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use gantry_env::read_checksummed;
use gantry_image_spec::{Descriptor, Hasher, digest_of};
use gantry_model::Digest;
use gantry_sys::path::Resolve;
use gantry_sys::tree::{Visit, file_type, walk};
use nix::sys::stat::SFlag;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::blobs::Blobs;
use crate::document::to_json;
use crate::error::{ImageError, Result};
use crate::lease::replace;

const UNSYNCED: &str = ".unsynced";
/// Files are hashed in aligned blocks of this size. Changing it changes every [`content_digest`].
const HASHED_BLOCK_BYTES: u64 = 32 << 10;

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
    /// The result of [`content_digest`]. It is added later, so that no start waits for it.
    #[serde(default, rename = "content_digest", skip_serializing_if = "Option::is_none")]
    pub(crate) content: Option<Digest>,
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
}

/// Hashes the paths in a layer directory, and the content of its regular files. The time follows the disk space of the layer, because
/// neither holes nor further hard links are read.
pub(crate) fn content_digest(directory: &Path) -> std::io::Result<Digest> {
    let mut hasher = Hasher::default();
    let mut buffer = vec![0; HASHED_BLOCK_BYTES as usize];
    let mut linked = std::collections::BTreeSet::new();
    walk(fs::File::open(directory)?, |entry| -> std::io::Result<()> {
        hasher.update(entry.path.as_os_str().as_bytes());
        hasher.update(&[0]);
        let status = entry.status;
        if file_type(status) == SFlag::S_IFREG && (status.st_nlink == 1 || linked.insert(status.st_ino)) {
            let file = fs::File::from(Resolve::NoSymlinks.open_regular(entry.parent, Path::new(entry.name))?);
            hash_file(&file, status.st_size.unsigned_abs(), &mut buffer, &mut hasher)?;
        }
        Ok(())
    })?;
    Ok(hasher.digest())
}

/// Hashes the size of a file, and its blocks with their offsets. Blocks of zeros are left out, whether or not they are stored as holes.
fn hash_file(file: &fs::File, size: u64, buffer: &mut [u8], hasher: &mut Hasher) -> std::io::Result<()> {
    hasher.update(&size.to_le_bytes());
    let mut end = 0;
    while end < size {
        let data = match seek(file, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => break,
            result => result?.min(size),
        };
        let start = data - data % HASHED_BLOCK_BYTES;
        end = size.min(start + HASHED_BLOCK_BYTES);
        let block = &mut buffer[..(end - start) as usize];
        file.read_exact_at(block, start)?;
        if block.iter().any(|byte| *byte != 0) {
            hasher.update(&start.to_le_bytes());
            hasher.update(block);
        }
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the bytes that this thread has read (`proc_pid_io(5)`).
    fn bytes_read() -> u64 {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.split_whitespace().nth(1).unwrap().parse().unwrap()
    }

    #[test]
    fn hashing_reads_neither_holes_nor_further_links() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let file = fs::File::create(&path).unwrap();
        file.set_len(16 << 20).unwrap();
        file.write_all_at(&vec![1; 1 << 20], 8 << 20).unwrap();
        for number in 0..8 {
            fs::hard_link(&path, dir.path().join(number.to_string())).unwrap();
        }
        let before = bytes_read();
        let digest = content_digest(dir.path()).unwrap();
        assert!(bytes_read() - before < 6 << 20);

        file.write_all_at(&[0], 100).unwrap();
        assert_eq!(content_digest(dir.path()).unwrap(), digest);
        file.write_all_at(&[1], 100).unwrap();
        assert_ne!(content_digest(dir.path()).unwrap(), digest);
    }
}
