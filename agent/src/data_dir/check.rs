//! Reads files only to find out whether this build can. Nothing here writes, repairs or records a fault, and a missing file passes.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use gantry_env::read_checksummed;
use gantry_model::ApiError;
use gantry_model::assignment::Assignment;
use serde::de::DeserializeOwned;

use super::{Record, io_error, read};

/// Checks the files that [`super::Disk`] reads.
pub(crate) fn assignments(data_dir: &Path, run_dir: &Path) -> Result<(), ApiError> {
    durable::<Vec<String>>(&data_dir.join("servers.json"))?;
    durable::<Vec<Assignment>>(&data_dir.join("set.json"))?;
    durable::<Vec<Assignment>>(&run_dir.join("secrets.json"))?;
    for replica in directories(&data_dir.join("replicas"))? {
        durable::<Record>(&replica.join("record.json"))?;
        disposable::<String>(&replica.join("boot.json"))?;
    }
    Ok(())
}

/// Fails if a record is damaged or has another format.
pub(crate) fn durable<T: DeserializeOwned>(path: &Path) -> Result<(), ApiError> {
    read::<T>(path).map(drop)
}

/// Fails if a record is intact and has another format. A power cut may have torn it.
pub(crate) fn disposable<T: DeserializeOwned>(path: &Path) -> Result<(), ApiError> {
    match read_checksummed(path).map(|content| serde_json::from_slice::<T>(&content)) {
        Ok(Err(error)) => Err(io_error("read", path, &error.into())),
        Ok(Ok(_)) | Err(_) => Ok(()),
    }
}

/// Fails if `is_valid` rejects the content of a file that has a format of its own.
pub(crate) fn content(path: &Path, is_valid: fn(&[u8]) -> bool) -> Result<(), ApiError> {
    match fs::read(path) {
        Ok(content) if is_valid(&content) => Ok(()),
        Ok(_) => Err(io_error("read", path, &ErrorKind::InvalidData.into())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(io_error("read", path, &error)),
    }
}

/// Returns the paths of the entries of a directory.
pub(crate) fn entries(dir: &Path) -> Result<Vec<PathBuf>, ApiError> {
    let listed = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    match listed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(|error| io_error("list", dir, &error)),
    }
}

/// Like [`entries`], for the subdirectories.
pub(crate) fn directories(dir: &Path) -> Result<Vec<PathBuf>, ApiError> {
    let mut paths = entries(dir)?;
    paths.retain(|path| path.is_dir());
    Ok(paths)
}
