//! Keeps the writable layer of a container that has exited, for its next launch or for its successor.
//!
//! The layer and the range of user IDs that own its files are in one subdirectory of the container's directory, so that a single
//! rename passes both on. Each function can be repeated after an interruption.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use gantry_model::{ApiError, ReplicaId};

use super::handle_error::object;
use super::user_ids::{self, KEPT_DIRECTORY};

const LAYER: &str = "bundle/upper";
const KEPT_LAYER: &str = "upper";

/// Moves the layer out of the bundle of the container in `dir`, if there is one.
pub(super) fn keep(dir: &Path) -> io::Result<()> {
    let kept = dir.join(KEPT_DIRECTORY);
    if !dir.join(LAYER).is_dir() {
        return Ok(());
    }
    create_private(&kept)?;
    rename_existing(&dir.join(user_ids::FILE), &kept.join(user_ids::FILE))?;
    fs::rename(dir.join(LAYER), kept.join(KEPT_LAYER))
}

/// Moves a kept layer back into the bundle.
pub(super) fn restore(dir: &Path) -> io::Result<()> {
    let kept = dir.join(KEPT_DIRECTORY);
    if !kept.is_dir() {
        return Ok(());
    }
    create_private(&dir.join("bundle"))?;
    rename_existing(&kept.join(user_ids::FILE), &dir.join(user_ids::FILE))?;
    rename_existing(&kept.join(KEPT_LAYER), &dir.join(LAYER))?;
    fs::remove_dir(kept)
}

/// Takes the first kept layer of the containers in `sources`, unless the one in `dir` has a layer. Returns whether it has one now.
pub(super) fn inherit(dir: &Path, sources: &[PathBuf]) -> io::Result<bool> {
    let is_kept = |dir: &Path| dir.join(KEPT_DIRECTORY).join(KEPT_LAYER).is_dir();
    if dir.join(LAYER).is_dir() || is_kept(dir) {
        return Ok(true);
    }
    let Some(source) = sources.iter().find(|source| is_kept(source)) else {
        return Ok(false);
    };
    create_private(dir)?;
    fs::rename(source.join(KEPT_DIRECTORY), dir.join(KEPT_DIRECTORY))?;
    Ok(true)
}

/// Converts an error of this module.
pub(super) fn failure(replica: ReplicaId, error: &io::Error) -> ApiError {
    ApiError::internal(object(replica), format!("failed to move the writable layer: {error}"))
}

fn create_private(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

fn rename_existing(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layer_passes_on_once_with_its_user_ids() {
        let root = tempfile::tempdir().expect("a directory");
        let [first, skipped, second, third] = ["1", "2", "3", "4"].map(|name| root.path().join(name));
        fs::create_dir_all(first.join(LAYER).join("data")).expect("a layer");
        fs::write(first.join(user_ids::FILE), "1 2").expect("a range");
        let sources = [skipped, first.clone()];
        for _ in 0..2 {
            keep(&first).expect("kept");
            assert!(inherit(&second, &sources).expect("inherited"));
            restore(&second).expect("restored");
            assert!(second.join(LAYER).join("data").is_dir() && second.join(user_ids::FILE).is_file());
        }
        assert!(!first.join(user_ids::FILE).exists());
        assert!(!inherit(&third, &sources).expect("nothing to inherit"));
    }
}
