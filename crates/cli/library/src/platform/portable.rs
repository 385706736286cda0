//! The operations of the Linux module on other systems. Extraction needs `openat2(2)` to confine an archive, so it is refused.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::path::Path;

use gantry_archive::Member;
use gantry_model::ApiError;

use super::Extraction;

/// Fails: an untrusted archive cannot be confined to its directory.
pub fn extract(_: impl Read, _: &Path, _: Extraction, _: impl FnMut(&mut Member) -> io::Result<()>) -> io::Result<()> {
    Err(io::Error::new(
        io::ErrorKind::Unsupported,
        "extracting an archive requires Linux",
    ))
}

/// Fails: the image store reads the archive.
pub fn archive_references(_: impl Read) -> Result<BTreeSet<String>, ApiError> {
    Err(ApiError::invalid("image load", "requires Linux"))
}

/// Deletes a directory with everything in it.
#[expect(clippy::disallowed_methods, reason = "no archive is extracted on this system")]
pub fn remove_all(path: impl AsRef<Path>) -> io::Result<()> {
    std::fs::remove_dir_all(path)
}
