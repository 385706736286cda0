//! Checks that this build understands the records in a bundle, which another build may have written.

use std::fs;
use std::io;
use std::path::Path;

use gantry_env::read_checksummed;
use gantry_shim::plan::ProcessPlan;
use gantry_shim::{EXIT_FILE, ExitRecord};
use serde::de::DeserializeOwned;

use crate::HandleError;
use crate::handle::{CONTAINER_FILE, ContainerRecord};
use crate::prepare::{PROCESS_FILE, ROOT_FILE, RootRecord};

/// Reads the records of a bundle. Changes nothing.
///
/// # Errors
/// Fails if one is intact, but has a format that this build does not read. A missing or torn one is normal after a power cut.
pub fn check_records(bundle: &Path) -> Result<(), HandleError> {
    check::<ContainerRecord>(&bundle.join(CONTAINER_FILE), read_checksummed)?;
    check::<ProcessPlan>(&bundle.join(PROCESS_FILE), read_checksummed)?;
    check::<RootRecord>(&bundle.join(ROOT_FILE), read_checksummed)?;
    check::<ExitRecord>(&bundle.join(EXIT_FILE), |path| fs::read(path))
}

fn check<T: DeserializeOwned>(path: &Path, read: fn(&Path) -> io::Result<Vec<u8>>) -> Result<(), HandleError> {
    match read(path).map(|content| serde_json::from_slice::<T>(&content)) {
        Ok(Err(error)) if error.is_data() => Err(HandleError::io("read", path)(error.into())),
        Ok(_) | Err(_) => Ok(()),
    }
}
