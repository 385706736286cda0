//! Atomic replacement of small files, and checksums that reveal damage to them.
//!
//! **Invariant:** [`write_atomic`] is how the daemons write a durable file. `docs/design/file-writers.md` lists every other write.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::{Env, System};

/// The extension of the file that [`WriteOptions::reserved`] keeps.
const RESERVE_EXTENSION: &str = "reserve";

/// The length of the result of [`checksum_line`].
const CHECKSUM_LINE_BYTES: usize = 16;

/// How [`write_atomic`] writes a file.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct WriteOptions {
    mode: u32,
    sync: bool,
    concurrent: bool,
    reserved: bool,
}

impl WriteOptions {
    /// A durable file that only its owner can read.
    pub const PRIVATE: Self = Self {
        mode: 0o600,
        sync: true,
        concurrent: false,
        reserved: false,
    };

    /// A durable file whose permissions follow the umask.
    pub const PUBLIC: Self = Self {
        mode: 0o666,
        ..Self::PRIVATE
    };

    /// A durable program whose permissions follow the umask.
    pub const EXECUTABLE: Self = Self {
        mode: 0o755,
        ..Self::PRIVATE
    };

    /// Keeps a sibling with the extension `reserve` that has as many allocated bytes as the file, and takes the new content when the disk
    /// is full. Content that is no longer than before then needs no free space, except on a copy-on-write file system.
    pub const fn reserved(self) -> Self {
        Self { reserved: true, ..self }
    }

    /// Skips `fsync`. After a power failure the file may be outdated or incomplete.
    pub const fn unsynced(self) -> Self {
        Self { sync: false, ..self }
    }

    /// Allows overlapping writes to one path. The temporary file gets a random name, so one that a crash leaves behind
    /// is not replaced by the next write.
    pub const fn concurrent(self) -> Self {
        Self {
            concurrent: true,
            ..self
        }
    }
}

/// Replaces the file at `path`, so that readers see the old or the new content: writes `PATH.new`, syncs it, renames it
/// and syncs the directory.
///
/// # Errors
/// Fails on an I/O error, after removing the temporary file.
pub fn write_atomic(path: &Path, content: &[u8], options: WriteOptions) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    if options.concurrent {
        temporary.push(format!(".{:016x}", System.random_u64()));
    }
    temporary.push(".new");
    let temporary = Path::new(&temporary);
    let mut replaced = create(temporary, options.mode).and_then(|mut file| {
        file.write_all(content)?;
        publish(&file, temporary, path, options)
    });
    if let Err(error) = &replaced {
        let _ = fs::remove_file(temporary);
        if options.reserved && matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
            replaced = write_through_reserve(path, content, options);
        }
    }
    replaced?;
    if options.reserved {
        // The content is stored. The next write tries again to reserve the space.
        let _ = grow_reserve(path, content.len() as u64, options);
    }
    if !options.sync {
        return Ok(());
    }
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    sync_dir(dir.unwrap_or(Path::new(".")))
}

/// Replaces a disposable file that others may be reading or writing, without a sync. The replacement is atomic unless the disk is full:
/// then the file is overwritten, which reuses its blocks.
///
/// # Errors
/// Fails on an I/O error.
pub fn write_disposable(path: &Path, content: &[u8]) -> io::Result<()> {
    match write_atomic(path, content, WriteOptions::PUBLIC.unsynced().concurrent()) {
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            fs::write(path, content)
        }
        result => result,
    }
}

/// Gives a complete temporary file its name.
fn publish(file: &File, temporary: &Path, path: &Path, options: WriteOptions) -> io::Result<()> {
    if options.sync {
        file.sync_all()?;
    }
    fs::rename(temporary, path)
}

fn write_through_reserve(path: &Path, content: &[u8], options: WriteOptions) -> io::Result<()> {
    let reserve = path.with_extension(RESERVE_EXTENSION);
    // Truncating first would release the reserved blocks.
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(options.mode)
        .open(&reserve)?;
    file.write_all(content)?;
    file.set_len(content.len() as u64)?;
    publish(&file, &reserve, path, options)
}

/// Extends the reserve of `path` with allocated blocks to at least `length` bytes.
fn grow_reserve(path: &Path, length: u64, options: WriteOptions) -> io::Result<()> {
    let reserve = path.with_extension(RESERVE_EXTENSION);
    let mut file = File::options()
        .append(true)
        .create(true)
        .mode(options.mode)
        .open(reserve)?;
    let missing = length.saturating_sub(file.metadata()?.len());
    file.write_all(&vec![b' '; missing as usize])
}

/// Returns `content` followed by a line with its CRC-32, as [`read_checksummed`] expects it.
#[must_use]
pub fn with_checksum(content: &[u8]) -> Vec<u8> {
    [content, checksum_line(content).as_bytes()].concat()
}

/// Like [`write_atomic`], for a file that [`read_checksummed`] reads.
///
/// # Errors
/// Fails on an I/O error.
pub fn write_checksummed(path: &Path, content: &[u8], options: WriteOptions) -> io::Result<()> {
    write_atomic(path, &with_checksum(content), options)
}

/// Returns the content of a file without its checksum.
///
/// # Errors
/// Fails with [`ErrorKind::InvalidData`] if the file is empty, truncated or changed, and on an I/O error.
pub fn read_checksummed(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = fs::read(path)?;
    let line = content.split_off(content.len().saturating_sub(CHECKSUM_LINE_BYTES));
    if line != checksum_line(&content).as_bytes() {
        return Err(io::Error::new(
            ErrorKind::InvalidData,
            "the file is damaged: its checksum does not match",
        ));
    }
    Ok(content)
}

fn checksum_line(content: &[u8]) -> String {
    format!("\ncrc32 {:08x}\n", crc32fast::hash(content))
}

/// Creates a file. A leftover is removed first, so that its mode and owner are not inherited.
fn create(path: &Path, mode: u32) -> io::Result<File> {
    let open = || File::options().write(true).create_new(true).mode(mode).open(path);
    match open() {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => fs::remove_file(path).and_then(|()| open()),
        result => result,
    }
}

/// Makes the creation, renaming or removal of a directory's entries durable.
///
/// # Errors
/// Fails on an I/O error.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_leftover_affects_neither_content_nor_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        fs::write(dir.path().join("key.new"), "left by a crash").unwrap();
        write_atomic(&path, b"secret", WriteOptions::PRIVATE).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"secret");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("record.json");
        write_checksummed(&path, b"[137]", WriteOptions::PRIVATE).unwrap();
        assert_eq!(read_checksummed(&path).unwrap(), b"[137]");
        let intact = fs::read(&path).unwrap();
        let flipped = (0..intact.len() * 8).map(|bit| {
            let mut bytes = intact.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            bytes
        });
        let truncated = (0..intact.len()).map(|length| intact[..length].to_vec());
        for damaged in flipped.chain(truncated) {
            fs::write(&path, &damaged).unwrap();
            assert_eq!(read_checksummed(&path).unwrap_err().kind(), ErrorKind::InvalidData);
        }
    }

    #[test]
    fn a_leftover_symlink_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let other = dir.path().join("other");
        std::os::unix::fs::symlink(&other, dir.path().join("key.new")).unwrap();
        write_atomic(&path, b"secret", WriteOptions::PRIVATE).unwrap();
        assert!(!other.exists() && !path.is_symlink());
    }

    #[test]
    fn concurrent_writes_succeed_and_are_never_seen_incomplete() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("exit");
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..50 {
                        write_atomic(&path, b"137", WriteOptions::PUBLIC.unsynced().concurrent()).unwrap();
                        assert_eq!(fs::read(&path).unwrap(), b"137");
                    }
                });
            }
        });
    }

    #[test]
    fn a_failed_write_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("directory");
        fs::create_dir(&path).unwrap();
        assert!(write_atomic(&path, b"", WriteOptions::PUBLIC.concurrent()).is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
