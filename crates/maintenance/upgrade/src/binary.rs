//! Identifies and installs binaries.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use gantry_model::Digest;

/// The binary of this process, even if its file has been replaced.
pub const RUNNING_BINARY: &str = "/proc/self/exe";

/// Several times the size of a debug build.
pub(crate) const BINARY_BYTES_MAX: usize = 1 << 30;

/// Returns the architecture of a little-endian ELF file from its first 20 bytes.
#[must_use]
pub fn architecture(start: &[u8]) -> Option<String> {
    let machine = start.strip_prefix(b"\x7fELF")?.get(14..16)?;
    Some(match u16::from_le_bytes([machine[0], machine[1]]) {
        62 => "amd64".to_string(),
        183 => "arm64".to_string(),
        other => format!("ELF machine {other}"),
    })
}

pub(crate) fn architecture_of(path: &Path) -> Option<String> {
    let mut start = [0; 20];
    File::open(path).ok()?.read_exact(&mut start).ok()?;
    architecture(&start)
}

/// Returns the SHA-256 digest of the content.
///
/// # Errors
/// Fails if it cannot be read.
pub fn digest(mut content: impl Read) -> io::Result<Digest> {
    let mut hasher = Hasher::new();
    io::copy(&mut content, &mut hasher)?;
    Ok(hasher.finish())
}

/// SHA-256 in assembly. Without SHA instructions, an unoptimized `sha2` takes longer for a debug binary than a status request may.
pub(crate) struct Hasher(Context);

impl Hasher {
    pub(crate) fn new() -> Self {
        Self(Context::new(&SHA256))
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub(crate) fn finish(self) -> Digest {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(self.0.finish().as_ref());
        Digest::from_bytes(bytes)
    }
}

impl io::Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn has_digest(path: &Path, expected: Digest) -> bool {
    File::open(path).and_then(digest).is_ok_and(|found| found == expected)
}

pub(crate) fn is_running(path: &Path) -> bool {
    let identity = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
    identity(path) == identity(Path::new(RUNNING_BINARY))
}

/// Returns the path that this process was started from, without symbolic links.
pub(crate) fn installed_path() -> io::Result<PathBuf> {
    let path = fs::read_link(RUNNING_BINARY)?;
    // The kernel appends this once the file has been replaced.
    let replaced = path.to_str().and_then(|text| text.strip_suffix(" (deleted)"));
    Ok(replaced.map_or_else(|| path.clone(), PathBuf::from))
}

/// Renames a synced file over another in its directory.
pub(crate) fn replace(source: &Path, installed: &Path) -> io::Result<()> {
    fs::rename(source, installed)?;
    installed.parent().map_or(Ok(()), gantry_env::sync_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_elf_file_has_an_architecture() {
        let mut header = b"\x7fELF".to_vec();
        header.resize(20, 0);
        header[18] = 183;
        assert_eq!(architecture(&header).as_deref(), Some("arm64"));
        assert_eq!(architecture(&header[..19]), None);
        assert_eq!(architecture(b"#!/bin/sh\nexec gantry \"$@\"\n"), None);
    }
}
