//! A server's data keys, and the file that stores them. See `docs/design/keys.md`.
//!
//! **Invariant:** a key is on the disk before it encrypts anything, and stays there until [`Keyring::finish_rotation`].

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::{fs, io};

use arc_swap::ArcSwap;
use gantry_env::{WriteOptions, write_atomic};
use gantry_model::object::{KeyPolicy, UnlockKey};
use serde::{Deserialize, Serialize};

use crate::OpenError;
use crate::cipher::{Cipher, Secret, key_id};
use crate::codec::{decode_checksummed, encode_checksummed};

/// The name of the file in a server's data directory, and the context of its checksum and encryption.
const FILE: &str = "keys";

/// The data keys of one server; clones share them. The default, which tests use, has no file and never gets a key, so it stores
/// data unencrypted.
#[derive(Debug, Clone, Default)]
pub struct Keyring {
    keys: Arc<ArcSwap<Keys>>,
    /// Locked while the keys change.
    path: Arc<Mutex<Option<PathBuf>>>,
}

#[derive(Debug, Clone, Default)]
struct Keys {
    policy: KeyPolicy,
    /// The last one encrypts new data.
    ciphers: Vec<Arc<Cipher>>,
    is_rotating: bool,
}

/// The content of the file, which the unlock key encrypts if there is one.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Stored {
    generation: u64,
    secrets: Vec<Secret>,
    is_rotating: bool,
}

impl Keyring {
    /// Reads the keys of a server's data directory, with whichever of the unlock keys fits. Writes nothing. Blocking.
    ///
    /// # Errors
    /// [`OpenError::UnlockKeyRequired`] if the directory is locked and none fits. Also fails if the file is corrupt.
    pub fn open(data_dir: &Path, unlock_keys: &[UnlockKey]) -> Result<Self, OpenError> {
        let path = data_dir.join(FILE);
        let keys = match fs::read(&path) {
            Ok(stored) => Keys::decode(&path, stored, unlock_keys)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Keys::default(),
            Err(source) => return Err(OpenError::Io { path, source }),
        };
        Ok(Self {
            keys: Arc::new(ArcSwap::from_pointee(keys)),
            path: Arc::new(Mutex::new(Some(path))),
        })
    }

    /// Returns the policy for which the current key was generated, or `None` if there is no key.
    #[must_use]
    pub fn policy(&self) -> Option<KeyPolicy> {
        let keys = self.keys.load();
        (!keys.ciphers.is_empty()).then(|| keys.policy.clone())
    }

    /// Returns whether the server needs an unlock key to start.
    #[must_use]
    pub fn has_unlock_key(&self) -> bool {
        self.keys.load().policy.unlock_key.is_some()
    }

    /// Returns whether stored data may still have an earlier key, or none.
    #[must_use]
    pub fn is_rotating(&self) -> bool {
        self.keys.load().is_rotating
    }

    /// Generates and stores the key for new data, unless the current one is for this policy or a later one. An earlier policy occurs
    /// while the log is replayed. Blocking.
    ///
    /// # Errors
    /// Fails if the file cannot be written; the current key then stays in use.
    pub fn rotate(&self, policy: &KeyPolicy) -> Result<(), OpenError> {
        self.change(|keys| {
            if !keys.ciphers.is_empty() && (keys.policy == *policy || keys.policy.generation > policy.generation) {
                return None;
            }
            keys.with_new_key(policy)
        })
    }

    /// Generates and stores the key of a new server, whatever the generation of the keys that an earlier server left. Blocking.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn initialize(&self, policy: &KeyPolicy) -> Result<(), OpenError> {
        self.change(|keys| keys.with_new_key(policy))
    }

    /// Deletes the earlier keys. Since the last [`Keyring::rotate`], the caller must have run [`crate::Replicated::reencrypt`] and
    /// rewritten its own files. Blocking.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn finish_rotation(&self) -> Result<(), OpenError> {
        self.change(|keys| {
            keys.is_rotating.then(|| Keys {
                policy: keys.policy.clone(),
                ciphers: keys.ciphers.last().cloned().into_iter().collect(),
                is_rotating: false,
            })
        })
    }

    /// Encrypts with the current key, if there is one. `context` names the place of the data.
    ///
    /// # Errors
    /// Fails if the cryptographic library fails.
    pub fn encrypt(&self, context: &[u8], plain: Vec<u8>) -> io::Result<Vec<u8>> {
        match self.keys.load().ciphers.last() {
            Some(cipher) => cipher.encrypt(context, &plain),
            None => Ok(plain),
        }
    }

    /// Reverses [`Keyring::encrypt`].
    ///
    /// # Errors
    /// Fails if the data is corrupt, or its key is missing.
    pub fn decrypt<'a>(&self, context: &[u8], stored: &'a [u8]) -> io::Result<Cow<'a, [u8]>> {
        match self.cipher_of(stored)? {
            Some(cipher) => cipher.decrypt(context, stored).map(Cow::Owned),
            None => Ok(Cow::Borrowed(stored)),
        }
    }

    /// Returns the key for new data.
    pub(crate) fn current(&self) -> Option<Arc<Cipher>> {
        self.keys.load().ciphers.last().cloned()
    }

    /// Returns the key of stored data, or `None` if it is not encrypted.
    pub(crate) fn cipher_of(&self, stored: &[u8]) -> io::Result<Option<Arc<Cipher>>> {
        let Some(id) = key_id(stored) else {
            return Ok(None);
        };
        if self.keys.load().ciphers.is_empty() {
            // The data is most likely intact, so this must not look like corruption.
            let reason = "it is encrypted, and the file `keys` of the data directory is missing";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }
        let found = self.keys.load().ciphers.iter().find(|cipher| cipher.id == id).cloned();
        let reason = "it is encrypted with a key that the file `keys` of the data directory does not contain";
        found
            .map(Some)
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, reason))
    }

    fn change(&self, change: impl FnOnce(&Keys) -> Option<Keys>) -> Result<(), OpenError> {
        let guard = self.path.lock().unwrap_or_else(PoisonError::into_inner);
        let (Some(path), Some(keys)) = (guard.as_ref(), change(&self.keys.load_full())) else {
            return Ok(());
        };
        let written = keys
            .encode()
            .and_then(|stored| write_atomic(path, &stored, WriteOptions::PRIVATE));
        written.map_err(|source| OpenError::WriteKeys {
            path: path.clone(),
            source,
        })?;
        self.keys.store(Arc::new(keys));
        Ok(())
    }
}

impl Keys {
    fn with_new_key(&self, policy: &KeyPolicy) -> Option<Self> {
        let is_unique = |new: &Cipher| self.ciphers.iter().all(|old| old.id != new.id);
        let new = std::iter::repeat_with(Cipher::generate).find(is_unique)?;
        Some(Self {
            policy: policy.clone(),
            ciphers: self.ciphers.iter().cloned().chain([Arc::new(new)]).collect(),
            is_rotating: true,
        })
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        let stored = Stored {
            generation: self.policy.generation,
            secrets: self.ciphers.iter().map(|cipher| cipher.secret).collect(),
            is_rotating: self.is_rotating,
        };
        let plain = encode_checksummed(FILE.as_bytes(), &stored)?;
        match &self.policy.unlock_key {
            Some(key) => Cipher::from_text(key.as_str()).encrypt(FILE.as_bytes(), &plain),
            None => Ok(plain),
        }
    }

    fn decode(path: &Path, mut bytes: Vec<u8>, unlock_keys: &[UnlockKey]) -> Result<Self, OpenError> {
        let corrupt = |error: io::Error| OpenError::corrupt(path, error.to_string());
        let mut unlock_key = None;
        if let Some(id) = key_id(&bytes) {
            let mut candidates = unlock_keys.iter().map(|key| (key, Cipher::from_text(key.as_str())));
            let Some((key, cipher)) = candidates.find(|(_, cipher)| cipher.id == id) else {
                let path = path.to_path_buf();
                return Err(OpenError::UnlockKeyRequired { path });
            };
            bytes = cipher.decrypt(FILE.as_bytes(), &bytes).map_err(corrupt)?;
            unlock_key = Some(key.clone());
        }
        let stored: Stored = decode_checksummed(FILE.as_bytes(), &bytes).map_err(corrupt)?;
        Ok(Self {
            policy: KeyPolicy {
                generation: stored.generation,
                unlock_key,
            },
            ciphers: stored.secrets.into_iter().map(Cipher::new).map(Arc::new).collect(),
            is_rotating: stored.is_rotating,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(generation: u64, unlock: Option<u8>) -> KeyPolicy {
        KeyPolicy {
            generation,
            unlock_key: unlock.map(|byte| UnlockKey::from_bytes([byte; 32])),
        }
    }

    #[test]
    fn an_earlier_key_survives_restarts_until_the_rotation_is_finished() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Keyring::open(dir.path(), &[]).unwrap();
        assert_eq!(open().encrypt(b"", b"plain".to_vec()).unwrap(), b"plain");
        open().rotate(&policy(0, None)).unwrap();
        let first = open().encrypt(b"", b"first".to_vec()).unwrap();
        open().rotate(&policy(1, None)).unwrap();
        let second = open().encrypt(b"", b"second".to_vec()).unwrap();
        assert_eq!(&*open().decrypt(b"", &first).unwrap(), b"first");
        assert!(open().is_rotating());
        open().finish_rotation().unwrap();
        assert!(open().decrypt(b"", &first).is_err());
        assert_eq!(&*open().decrypt(b"", &second).unwrap(), b"second");
    }

    #[test]
    fn a_new_server_follows_its_cluster_despite_the_keys_of_another() {
        let dir = tempfile::tempdir().unwrap();
        let keys = Keyring::open(dir.path(), &[]).unwrap();
        keys.rotate(&policy(9, None)).unwrap();
        keys.initialize(&policy(0, None)).unwrap();
        keys.rotate(&policy(1, Some(7))).unwrap();
        assert!(keys.has_unlock_key());
    }

    #[test]
    fn only_the_unlock_key_opens_the_file_and_a_replayed_policy_does_not_remove_it() {
        let dir = tempfile::tempdir().unwrap();
        let keys = Keyring::open(dir.path(), &[]).unwrap();
        keys.rotate(&policy(2, Some(7))).unwrap();
        keys.rotate(&policy(1, None)).unwrap();
        let [wrong, right] = [6, 7].map(|byte| UnlockKey::from_bytes([byte; 32]));
        let refused = Keyring::open(dir.path(), std::slice::from_ref(&wrong));
        assert!(matches!(refused, Err(OpenError::UnlockKeyRequired { .. })));
        let opened = Keyring::open(dir.path(), &[wrong, right]).unwrap();
        assert_eq!(opened.policy(), Some(policy(2, Some(7))));
    }
}
