//! Lets `tests/fuzz` write the files of a repository as someone with its password can, without the cost of deriving a key.

use std::path::Path;

use gantry_dialer::Dialer;

use crate::crypto::Key;
use crate::store::Store;
use crate::{Credentials, Location, Repository, Result, backend};

/// Creates the directories of a repository with a new key, and opens it with this content of `config`.
///
/// # Errors
/// Fails if the directories cannot be created, or the content is invalid.
pub fn create(directory: &Path, config: &[u8], dialer: &Dialer) -> Result<Repository> {
    let location = Location::Directory(directory.into());
    let backend = backend::connect(&location, &Credentials::default(), dialer)?;
    backend.prepare()?;
    let key = Key::generate();
    let mut sealed = Vec::new();
    key.seal(config, &mut sealed);
    Store::new(backend, key, sealed).map(|store| Repository { store })
}

/// Encrypts a file or a blob with the key of a repository, which adds 32 bytes.
#[must_use]
pub fn seal(repository: &Repository, plaintext: &[u8]) -> Vec<u8> {
    let mut sealed = Vec::new();
    repository.store.key.seal(plaintext, &mut sealed);
    sealed
}
