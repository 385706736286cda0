//! A server's identity file. It is encrypted while there is an unlock key, because the identity can read every secret from the other
//! servers.

use std::io;
use std::path::Path;

use gantry_env::{WriteOptions, read_checksummed, write_checksummed};
use gantry_model::ApiError;
use gantry_model::object::UnlockKey;
use gantry_pki::{IDENTITY_FILE, Identity, PkiError};
use gantry_raft::Keyring;

use crate::membership::init::identity_dir;

/// Reads the identity of a server's data directory. Blocking.
///
/// # Errors
/// Fails if the file is missing or corrupt.
pub fn load_identity(keys: &Keyring, data_dir: &Path) -> Result<Identity, ApiError> {
    let path = identity_dir(data_dir).join(IDENTITY_FILE);
    let plain =
        read_checksummed(&path).and_then(|stored| Ok(keys.decrypt(IDENTITY_FILE.as_bytes(), &stored)?.into_owned()));
    let plain = plain.map_err(|source| match source.kind() {
        io::ErrorKind::InvalidData => unusable_identity(data_dir, &source.to_string()),
        _ => PkiError::Read { path, source }.into(),
    })?;
    Identity::parse(&String::from_utf8_lossy(&plain)).map_err(|error| unusable_identity(data_dir, &error.to_string()))
}

/// Returns the error for an identity file that is missing or corrupt.
pub fn unusable_identity(data_dir: &Path, reason: &str) -> ApiError {
    let path = identity_dir(data_dir).join(IDENTITY_FILE);
    ApiError::internal("this server", format!("cannot use {}: {reason}", path.display())).hint(
        "check the disk; then put back an intact copy of the file, or move the data directory away and join the cluster again, or use \
         `gantry cluster restore` if this is the only server",
    )
}

/// Atomically writes the identity of a server's data directory. Blocking.
///
/// # Errors
/// Fails on an I/O error.
pub fn save_identity(keys: &Keyring, data_dir: &Path, identity: &Identity) -> Result<(), ApiError> {
    let dir = identity_dir(data_dir);
    if !keys.has_unlock_key() {
        return Ok(identity.save(&dir)?);
    }
    gantry_pki::ensure_private_dir(&dir)?;
    let path = dir.join(IDENTITY_FILE);
    let stored = keys.encrypt(IDENTITY_FILE.as_bytes(), identity.to_text().into_bytes());
    let written = stored.and_then(|stored| write_checksummed(&path, &stored, WriteOptions::PRIVATE));
    Ok(written.map_err(|source| PkiError::Write { path, source })?)
}

/// Saves the decrypted identity of a server's data directory in `dir`. Blocking.
///
/// # Errors
/// Fails if the key is wrong, or on an I/O error.
pub fn export_identity(data_dir: &Path, key: UnlockKey, dir: &Path) -> Result<(), ApiError> {
    let keys = Keyring::open(data_dir, &[key])?;
    Ok(load_identity(&keys, data_dir)?.save(dir)?)
}
