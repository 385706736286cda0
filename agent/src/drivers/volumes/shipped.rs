//! Detects writes to shipped files. A writable copy is the only file of an anonymous volume, with its original state
//! stored alongside.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::{fs, io};

use gantry_lifecycle::Failure;
use gantry_model::spec::{PROJECT_CONTENT, is_anonymous_volume};
use gantry_model::{ApiError, Timestamp};

use super::{ensure_dir, io_failure, permanent_failure};
use crate::data_dir;

/// File with the [`Stamp`] of the copy before any container used it.
pub(super) const ORIGINAL: &str = "shipped.json";

/// Symlink whose text records the [`Purpose`] of a volume. Creating a symlink is atomic and fails if it exists.
const PURPOSE: &str = "purpose";

/// What a slot's anonymous volume is used for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Purpose {
    /// A container mounts the data directory.
    Mounted,
    /// The data directory holds a copy, whose path becomes a bind source.
    Copy,
}

/// Creates the data directory of a slot's anonymous volume, and fails if the volume was first used for another purpose. Volume names
/// are weak hashes, and a container that mounted the directory of a copy could replace the copy with a symlink to any host path.
pub(crate) fn claim(data: &Path, purpose: Purpose) -> Result<(), Failure> {
    let text = match purpose {
        Purpose::Mounted => "mounted",
        Purpose::Copy => "copy",
    };
    let mark = ensure_dir(data.to_path_buf())?.with_file_name(PURPOSE);
    let recorded = match symlink(text, &mark) {
        Ok(()) => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => fs::read_link(&mark),
        Err(error) => Err(error),
    };
    if recorded.map_err(|error| io_failure("write", &mark, &error))? == Path::new(text) {
        return Ok(());
    }
    let reason = "an anonymous volume and a shipped file have the same generated name: change one of their paths";
    Err(permanent_failure(reason.to_string()))
}

/// Returns the recorded purpose of the volume in `dir`; empty if it has none.
pub(super) fn purpose(dir: &Path) -> io::Result<String> {
    match fs::read_link(dir.join(PURPOSE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        text => Ok(text?.to_string_lossy().into_owned()),
    }
}

/// Records the purpose of a volume that has arrived from another node, which is not trusted to choose a bind source.
pub(super) fn record_purpose(dir: &Path, name: &str, purpose: &str) -> io::Result<()> {
    let data = dir.join("_data");
    let is_plain = fs::symlink_metadata(data.join(PROJECT_CONTENT))
        .map_or(true, |metadata| metadata.is_file() || metadata.is_dir());
    let purpose = match purpose {
        _ if !is_anonymous_volume(name) => return Ok(()),
        "mounted" => Purpose::Mounted,
        _ if !is_plain => return Err(io::Error::other("a shipped file is neither a file nor a directory")),
        "copy" => Purpose::Copy,
        _ => return Ok(()),
    };
    claim(&data, purpose).map_err(|failure| io::Error::other(failure.reason))
}

/// Modification time in seconds and nanoseconds, and size in bytes.
pub(super) type Stamp = (i64, i64, u64);

fn stamp(copy: &Path) -> Option<Stamp> {
    let found = fs::symlink_metadata(copy).ok()?;
    Some((found.mtime(), found.mtime_nsec(), found.len()))
}

/// Stores the state of the copy in the volume's `data` directory, unless that was done before.
pub(crate) fn record_original(data: &Path) -> Result<(), ApiError> {
    let path = data.with_file_name(ORIGINAL);
    if path.exists() {
        return Ok(());
    }
    data_dir::write(&path, &stamp(&data.join(PROJECT_CONTENT)))
}

/// Returns the volumes whose copy was modified. They have no time of last use: each belongs to one slot.
pub(crate) fn modified(data_dir: &Path) -> BTreeMap<String, Timestamp> {
    let volumes = fs::read_dir(data_dir.join("volumes")).into_iter().flatten().flatten();
    let changed = volumes.filter_map(|entry| {
        let name = entry
            .file_name()
            .into_string()
            .ok()
            .filter(|name| is_anonymous_volume(name))?;
        is_modified(&entry.path())?.then_some((name, Timestamp(0)))
    });
    changed.collect()
}

/// Returns whether the volume in `dir` holds only a shipped file as it was shipped, which can be created again.
pub(super) fn is_unmodified_copy(dir: &Path) -> bool {
    purpose(dir).is_ok_and(|purpose| purpose == "copy") && is_modified(dir) != Some(true)
}

/// Returns `None` unless the volume in `dir` has a copy and its original state.
fn is_modified(dir: &Path) -> Option<bool> {
    let original = data_dir::read::<Stamp>(&dir.join(ORIGINAL)).transpose()?;
    let current = stamp(&dir.join("_data").join(PROJECT_CONTENT))?;
    // With a damaged record, the copy counts as modified, which keeps it.
    Some(original.ok() != Some(current))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_keeps_its_first_purpose() {
        for (first, second) in [(Purpose::Mounted, Purpose::Copy), (Purpose::Copy, Purpose::Mounted)] {
            let volume = tempfile::tempdir().expect("temporary directory");
            let data = volume.path().join("_data");
            assert!(claim(&data, first).is_ok());
            assert!(claim(&data, second).is_err());
            assert!(claim(&data, first).is_ok());
        }
    }
}
