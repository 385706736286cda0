//! Replaces the small files that list what the store holds. Deleting an image rewrites them, so they must be writable on a full disk.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

/// Replaces the file at `path` atomically and durably. Calls for one path must not overlap.
///
/// A sibling file with the extension `reserve` holds as many allocated bytes as the file. It takes the new content when the disk is
/// full, so a replacement that is no longer than the old content needs no free space, except on a copy-on-write file system.
///
/// # Errors
/// When the file cannot be written or synced.
pub fn replace_index_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let reserve = path.with_extension("reserve");
    let write_through = |temporary: &Path| {
        // Truncating first would release the blocks of the reserve.
        let mut file = File::options()
            .create(true)
            .write(true)
            .truncate(false)
            .open(temporary)?;
        file.write_all(bytes)?;
        file.set_len(bytes.len() as u64)?;
        file.sync_all()?;
        fs::rename(temporary, path)
    };
    if let Err(error) = write_through(&new) {
        // Best effort: the next call overwrites it.
        let _ = fs::remove_file(&new);
        if !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
            return Err(error);
        }
        write_through(&reserve)?;
    }
    if let Err(error) = grow(&reserve, bytes.len() as u64) {
        tracing::debug!(%error, path = %reserve.display(), "failed to reserve disk space");
    }
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

/// Extends the file at `path` with allocated blocks to at least `length` bytes.
fn grow(path: &Path, length: u64) -> io::Result<()> {
    let mut file = File::options().create(true).append(true).open(path)?;
    let missing = length.saturating_sub(file.metadata()?.len());
    file.write_all(&vec![b' '; missing as usize])
}
