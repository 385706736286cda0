//! Access to the files of a project: reading, decoding and path resolution.

use std::collections::BTreeMap;
use std::io;
use std::path::{Component, Path, PathBuf};

use crate::limits::DOCUMENT_BYTES_MAX;

/// The path that stands for standard input.
pub const STDIN: &str = "-";

/// Reads manifests and the files that they refer to: env files, and the content of configs and secrets.
pub trait Files {
    /// Returns the content of a file, which may be truncated if it is longer than [`DOCUMENT_BYTES_MAX`] plus one. The
    /// path is [`STDIN`], or absolute unless [`Options::base_dir`](crate::Options::base_dir) is relative.
    ///
    /// # Errors
    /// Returns the I/O error. A missing file must be [`io::ErrorKind::NotFound`], because env files may be optional.
    fn read(&self, path: &Path) -> Result<Vec<u8>, io::Error>;

    /// Returns whether the path exists and is not a directory.
    fn is_file(&self, path: &Path) -> bool {
        self.read(path).is_ok()
    }
}

/// An in-memory file system.
#[derive(Debug, Clone, Default)]
pub struct MemoryFiles(pub BTreeMap<PathBuf, Vec<u8>>);

impl Files for MemoryFiles {
    fn read(&self, path: &Path) -> Result<Vec<u8>, io::Error> {
        self.0.get(path).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

/// The files of a manifest that is sent as text, and the error of reading one.
#[derive(Debug, thiserror::Error)]
#[error("files are not available for a manifest that is sent as text")]
pub(crate) struct NoFiles;

/// The hint for whatever needs the project directory.
pub(crate) const USE_CLI: &str = "run `gantry apply` in the project directory";

impl Files for NoFiles {
    fn read(&self, _: &Path) -> Result<Vec<u8>, io::Error> {
        Err(io::Error::other(Self))
    }
}

/// Resolves a path against a directory and removes `.` and `..`, without following symbolic links.
pub fn resolve(path: impl AsRef<Path>, base: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in base.join(path).components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir => {
                resolved.pop();
            }
            Component::Prefix(_) | Component::RootDir | Component::Normal(_) => resolved.push(component),
        }
    }
    resolved
}

/// Like [`resolve`], but a leading `~` stands for `$HOME`.
pub(crate) fn resolve_with_home(path: &Path, base: &Path, environment: &BTreeMap<String, String>) -> PathBuf {
    match (path.strip_prefix("~"), environment.get("HOME")) {
        (Ok(rest), Some(home)) => resolve(rest, &base.join(home)),
        _ => resolve(path, base),
    }
}

/// The reason why a file is not the text of a manifest.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TextError {
    #[error("exceeds the maximum manifest size of {} MiB", DOCUMENT_BYTES_MAX >> 20)]
    Size,
    #[error("invalid UTF-8 at byte {0}")]
    Utf8(usize),
    #[error("invalid UTF-16")]
    Utf16,
}

/// Decodes a manifest: UTF-8, or UTF-16 with a byte order mark, which PowerShell writes.
pub(crate) fn manifest_text(bytes: Vec<u8>) -> Result<String, TextError> {
    if bytes.len() > DOCUMENT_BYTES_MAX {
        return Err(TextError::Size);
    }
    let unit = match bytes[..] {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8(bytes).map_err(|error| TextError::Utf8(error.utf8_error().valid_up_to())),
    };
    let (pairs, []) = bytes[2..].as_chunks::<2>() else {
        return Err(TextError::Utf16);
    };
    let characters = char::decode_utf16(pairs.iter().copied().map(unit));
    characters.collect::<Result<_, _>>().map_err(|_| TextError::Utf16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_resolved_without_following_links() {
        assert_eq!(resolve("./b/../c", Path::new("/a")), Path::new("/a/c"));
        assert_eq!(resolve("/../a", Path::new("/b")), Path::new("/a"));
    }

    #[test]
    fn utf16_is_decoded() {
        for bytes in [b"\xff\xfea\0\xfc\0", b"\xfe\xff\0a\0\xfc"] {
            assert_eq!(manifest_text(bytes.to_vec()).ok().as_deref(), Some("aü"));
        }
        assert!(manifest_text(b"\xff\xfea".to_vec()).is_err());
    }
}
