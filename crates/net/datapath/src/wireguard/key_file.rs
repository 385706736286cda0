//! The private key of a link, stored so that the node has the same key after a reboot.
//!
//! **Invariant:** a file that cannot be read or written costs only that. The link gets a new key, which peers learn from a server.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use gantry_env::{Env, System, WriteOptions, write_atomic};

/// The file of one link's private key; `None` if keys are not stored.
#[derive(Clone)]
pub(crate) struct KeyFile(pub(crate) Option<PathBuf>);

impl KeyFile {
    /// Returns the stored key, or else a new one.
    pub(super) fn load(&self) -> [u8; 32] {
        let stored = self.0.as_ref().and_then(|path| fs::read(path).ok()?.try_into().ok());
        stored.unwrap_or_else(|| self.replace())
    }

    /// Generates and stores a key.
    pub(super) fn replace(&self) -> [u8; 32] {
        let mut secret = [0; 32];
        System.fill_random(&mut secret);
        if let Some(path) = &self.0
            && let Some(dir) = path.parent()
        {
            let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
            if let Err(error) = created.and_then(|()| write_atomic(path, &secret, WriteOptions::PRIVATE)) {
                tracing::warn!(%error, path = %path.display(), "failed to store a WireGuard key; a reboot will change the key");
            }
        }
        secret
    }
}
