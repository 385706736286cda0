//! A server's identity file. It is encrypted while there is an unlock key, because the identity can read every secret from the other
//! servers.

use std::fs;
use std::path::Path;

use gantry_env::{WriteOptions, write_atomic};
use gantry_model::ApiError;
use gantry_model::object::UnlockKey;
use gantry_pki::{IDENTITY_FILE, Identity, PkiError};
use gantry_raft::Keyring;

use crate::init::identity_dir;

/// Reads the identity of a server's data directory. Blocking.
///
/// # Errors
/// Fails if the file is missing or corrupt.
pub fn load_identity(keys: &Keyring, data_dir: &Path) -> Result<Identity, ApiError> {
    let path = identity_dir(data_dir).join(IDENTITY_FILE);
    let plain = fs::read(&path).and_then(|stored| Ok(keys.decrypt(IDENTITY_FILE.as_bytes(), &stored)?.into_owned()));
    let plain = plain.map_err(|source| PkiError::Read { path, source })?;
    Ok(Identity::parse(&String::from_utf8_lossy(&plain))?)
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
    let written = stored.and_then(|stored| write_atomic(&path, &stored, WriteOptions::PRIVATE));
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
