//! The secret with which a join is repeated after its response was lost, although its token is used up.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use data_encoding::HEXLOWER;
use gantry_env::{Env, WriteOptions, write_atomic};
use gantry_model::ApiError;
use sha2::{Digest, Sha256};

use crate::{PkiError, ensure_private_dir};

/// The file that holds the secret until the identity is saved.
const FILE: &str = "join-secret";

/// The length of a generated secret, and the least that a server accepts.
const SECRET_BYTES: usize = 16;

/// Random bytes that only the joining machine knows, unlike its token, which may be in the cloud's metadata.
pub struct RetrySecret(Vec<u8>);

impl RetrySecret {
    /// Generates a secret.
    #[must_use]
    pub fn generate(env: &dyn Env) -> Self {
        let mut bytes = vec![0; SECRET_BYTES];
        env.fill_random(&mut bytes);
        Self(bytes)
    }

    /// Returns the secret that a request has presented; `None` if it is short enough to be guessed.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        (bytes.len() >= SECRET_BYTES).then(|| Self(bytes.to_vec()))
    }

    /// Returns the secret of an unfinished join from a daemon's data directory, or else saves a new one there.
    ///
    /// # Errors
    /// Fails if the secret cannot be saved.
    pub fn load_or_create(data_dir: &Path, env: &dyn Env) -> Result<Self, ApiError> {
        let path = data_dir.join(FILE);
        if let Some(secret) = fs::read(&path).ok().and_then(|bytes| Self::parse(&bytes)) {
            return Ok(secret);
        }
        ensure_private_dir(data_dir)?;
        let secret = Self::generate(env);
        write_atomic(&path, &secret.0, WriteOptions::PRIVATE).map_err(|source| PkiError::Write { path, source })?;
        Ok(secret)
    }

    /// Deletes the saved secret, once the identity is saved.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn delete(data_dir: &Path) -> Result<(), PkiError> {
        let path = data_dir.join(FILE);
        match fs::remove_file(&path) {
            Err(source) if source.kind() != ErrorKind::NotFound => Err(PkiError::Write { path, source }),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Returns the bytes for the request.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the hexadecimal digest, which is what the cluster stores.
    #[must_use]
    pub fn sha256(&self) -> String {
        HEXLOWER.encode(&Sha256::digest(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use gantry_env::System;

    use super::*;

    #[test]
    fn a_restarted_daemon_has_the_same_secret_until_it_has_joined() {
        let dir = tempfile::tempdir().unwrap();
        let load = || RetrySecret::load_or_create(dir.path(), &System).unwrap().sha256();
        let first = load();
        assert_eq!(load(), first);
        RetrySecret::delete(dir.path()).unwrap();
        assert_ne!(load(), first);
        assert!(RetrySecret::parse(b"").is_none());
    }
}
