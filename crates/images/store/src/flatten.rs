//! `Store::export`: flattens all layers of an image into one tar, as `docker export` does for a container.
//!
//! The layers are merged in user space, so no mount is needed or left behind.
//!
//! **Invariant:** each path comes from the topmost layer that contains it. A whiteout hides the path in all lower
//! layers, and an opaque directory hides their contents of that directory.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use gantry_archive::XATTR_OPAQUE;
use gantry_model::Digest;

use crate::diff::write_entries;
use crate::error::{ImageError, Result};
use crate::store::Store;

/// Maximum estimated memory for the paths of an image: about 1.5 million.
const PATHS_BYTES_MAX: usize = 256 << 20;
/// Estimated memory per path, apart from its text.
const PATH_OVERHEAD_BYTES: usize = 96;

/// Maps each visible path to the index of the layer that provides it.
type VisiblePaths = BTreeMap<Vec<u8>, usize>;

impl Store {
    /// Writes the image's files as one uncompressed tar. The output is deterministic.
    ///
    /// # Errors
    /// Fails if the image is missing, has too many files or cannot be unpacked, or if `sink` fails.
    pub fn export(&self, digest: Digest, sink: impl Write) -> Result<()> {
        let layers: Vec<PathBuf> = self.unpack(digest)?;
        let mut visible = VisiblePaths::new();
        let mut path_bytes = 0;
        // The base layer is last in the list.
        for (number, layer) in layers.iter().enumerate().rev() {
            apply_layer(&mut visible, layer, number, &mut path_bytes).map_err(ImageError::io("read", layer))?;
        }
        let entries = visible.iter().map(|(path, number)| (path.as_slice(), *number));
        write_entries(&layers, entries, sink).map(drop)
    }
}

/// Applies a layer on top of the lower ones, and adds the memory of its new paths to `path_bytes`.
fn apply_layer(visible: &mut VisiblePaths, layer: &Path, number: usize, path_bytes: &mut usize) -> io::Result<()> {
    let mut pending = vec![Vec::new()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(layer.join(std::ffi::OsStr::from_bytes(&dir)))? {
            let entry = entry?;
            let kind = entry.file_type()?;
            let mut path = dir.clone();
            if !path.is_empty() {
                path.push(b'/');
            }
            path.extend_from_slice(entry.file_name().as_bytes());
            path.shrink_to_fit();
            if !visible.contains_key(&path) {
                *path_bytes += PATH_OVERHEAD_BYTES + path.len();
            }
            if *path_bytes > PATHS_BYTES_MAX {
                return Err(io::Error::other(
                    "the image has too many files to flatten; use `gantry image save`",
                ));
            }
            if kind.is_dir() {
                if is_opaque(&entry.path())? {
                    hide_below(visible, &path);
                }
                pending.push(path.clone());
            } else {
                hide_below(visible, &path);
            }
            if kind.is_char_device() && entry.metadata()?.rdev() == 0 {
                visible.remove(&path);
            } else {
                visible.insert(path, number);
            }
        }
    }
    Ok(())
}

/// Removes everything inside the directory at this path.
fn hide_below(visible: &mut VisiblePaths, path: &[u8]) {
    let inside = [path, b"/"].concat();
    let hidden: Vec<_> = visible
        .range(inside.clone()..)
        .take_while(|(path, _)| path.starts_with(&inside))
        .map(|(path, _)| path.clone())
        .collect();
    for path in hidden {
        visible.remove(&path);
    }
}

fn is_opaque(path: &Path) -> io::Result<bool> {
    let mut value = [0; 2];
    match rustix::fs::lgetxattr(path, XATTR_OPAQUE, &mut value[..]) {
        Ok(length) => Ok(&value[..length] == b"y"),
        Err(rustix::io::Errno::NODATA | rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::RANGE) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_paths_count_against_the_limit() {
        let layer = tempfile::tempdir().unwrap();
        fs::write(layer.path().join("a"), "").unwrap();
        let mut visible = VisiblePaths::new();
        let mut path_bytes = PATHS_BYTES_MAX - PATH_OVERHEAD_BYTES - 1;
        for number in 0..2 {
            apply_layer(&mut visible, layer.path(), number, &mut path_bytes).unwrap();
        }
        fs::write(layer.path().join("b"), "").unwrap();
        assert!(apply_layer(&mut visible, layer.path(), 2, &mut path_bytes).is_err());
    }
}
