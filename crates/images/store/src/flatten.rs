//! `Store::export`: flattens all layers of an image into one tar, as `docker export` does for a container.
//!
//! The layers are merged in user space, so no mount is needed or left behind.
//!
//! **Invariant:** each path comes from the topmost layer that contains it. A whiteout hides the path in all lower
//! layers, and an opaque directory hides their contents of that directory.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use gantry_archive::XATTR_OPAQUE;
use gantry_helper::{Job, Session, with_output};
use gantry_model::{ApiError, Digest};
use serde::{Deserialize, Serialize};

use crate::diff::write_entries;
use crate::error::{ImageError, Result};
use crate::jobs::{path_of, readable};
use crate::pipeline::CHUNK_BYTES;
use crate::store::Store;

/// Maps each visible path to the index of the layer that provides it.
type VisiblePaths = BTreeMap<Vec<u8>, usize>;

impl Store {
    /// Writes the image's files as one uncompressed tar. The output is deterministic.
    ///
    /// # Errors
    /// Fails if the image is missing or cannot be unpacked, or if `sink` fails.
    pub fn export(&self, digest: Digest, sink: impl Write) -> Result<()> {
        let root = self.blobs.layers_dir();
        let layers = self.unpack(digest)?;
        let names = layers.iter().map(|layer| layer.strip_prefix(&root).unwrap_or(layer));
        let job = Flatten(names.map(PathBuf::from).collect());
        let root = readable(&root)?;
        let written = with_output(sink, |tar| self.run_job(&job, [root, tar]));
        written.map_err(|source| ImageError::Sink {
            what: "the tar".to_string(),
            source,
        })?
    }
}

/// Merges the layers with these names, topmost first. The grants are the directory of all layers, and the stream.
#[derive(Serialize, Deserialize)]
pub(crate) struct Flatten(Vec<PathBuf>);

impl Job for Flatten {
    const NAME: &'static str = "flatten";
    type Output = ();

    fn run(self, session: &mut Session) -> std::result::Result<(), ApiError> {
        let root = session.next_grant()?;
        let layers: Vec<PathBuf> = self.0.iter().map(|name| path_of(&root).join(name)).collect();
        let mut visible = VisiblePaths::new();
        // The base layer is last in the list.
        for (number, layer) in layers.iter().enumerate().rev() {
            apply_layer(&mut visible, layer, number).map_err(ImageError::io("read", layer))?;
        }
        let entries = visible.iter().map(|(path, number)| (path.as_slice(), *number));
        let sink = BufWriter::with_capacity(CHUNK_BYTES, session.next_grant()?);
        let flushed = write_entries(&layers, entries, sink)?.flush();
        Ok(flushed.map_err(ImageError::io("write", "the tar"))?)
    }
}

/// Applies a layer on top of the lower ones.
fn apply_layer(visible: &mut VisiblePaths, layer: &Path, number: usize) -> io::Result<()> {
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
