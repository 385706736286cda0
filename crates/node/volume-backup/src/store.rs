//! Opens and creates repositories, and reads and writes their encrypted JSON files.

use gantry_archive::compression::{ZstdDecompressor, is_worker_failure};
use gantry_dialer::Dialer;
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::backend::{self, Backend, Name, Section};
use crate::crypto::{Key, KeyFile, random};
use crate::error::Context;
use crate::id::Id;
use crate::{Credentials, Error, Location, Result, chunker, now};

/// The first byte of a compressed JSON file.
const COMPRESSED: u8 = 2;

/// The largest JSON file after decompression. restic's index files have about 8 MiB.
const JSON_BYTES_MAX: u64 = 256 << 20;

/// How many key files are tried, as in restic.
const KEYS_MAX: usize = 20;

pub struct Store {
    pub backend: Box<dyn Backend>,
    pub key: Key,
    pub id: String,
    /// False for version 1 of the format.
    pub compresses: bool,
    decompressor: ZstdDecompressor,
}

#[derive(Serialize, Deserialize)]
struct Config {
    version: u32,
    id: String,
    chunker_polynomial: String,
}

impl Store {
    pub fn open(location: &Location, credentials: &Credentials, dialer: &Dialer) -> Result<Self> {
        let backend = connect(location, credentials, dialer)?;
        let config = read_config(&*backend, location)?;
        let key = unlock(&*backend, location, &credentials.password, &config)?;
        Self::new(backend, key, config)
    }

    /// Every creator writes a key file and then tries to write `config`. The key that opens `config` is the valid one.
    pub fn open_or_create(location: &Location, credentials: &Credentials, dialer: &Dialer) -> Result<Self> {
        match Self::open(location, credentials, dialer) {
            Err(Error::NoRepository { .. }) => {}
            result => return result,
        }
        let backend = connect(location, credentials, dialer)?;
        backend.prepare()?;
        if !backend.list(Section::Snapshots)?.is_empty() {
            return Self::open(location, credentials, dialer).map_err(|error| match error {
                Error::NoRepository { .. } => Error::damaged(Name::Config, "the file is missing, but snapshots exist"),
                error => error,
            });
        }
        let key = Key::generate();
        let key_file = to_json(&KeyFile::new(&key, &credentials.password, now().to_string()));
        let key_name = Name::File(Section::Keys, Id::of(&key_file));
        backend.write(key_name, &key_file)?;
        let config = Config {
            version: 2,
            id: Id(random()).to_string(),
            chunker_polynomial: format!("{:x}", chunker::random_polynomial()),
        };
        let mut sealed = Vec::new();
        key.seal(&to_json(&config), &mut sealed);
        backend.write(Name::Config, &sealed)?;
        if read_config(&*backend, location)? == sealed {
            return Self::new(backend, key, sealed);
        }
        backend.delete(key_name)?;
        Self::open(location, credentials, dialer)
    }

    pub fn new(backend: Box<dyn Backend>, key: Key, config: Vec<u8>) -> Result<Self> {
        let config: Config = from_json(&key.open(config).unwrap_or_default(), Name::Config)?;
        if !matches!(config.version, 1 | 2) {
            let value = config.version.to_string();
            return Err(Error::Invalid {
                what: "repository version",
                value,
                expected: "1 or 2",
            });
        }
        if Id::parse(&config.id).is_none() {
            return Err(Error::damaged(
                Name::Config,
                "its ID does not have 64 hexadecimal digits",
            ));
        }
        Ok(Self {
            backend,
            key,
            id: config.id,
            compresses: config.version == 2,
            decompressor: ZstdDecompressor::default(),
        })
    }

    pub fn ids(&self, section: Section) -> Result<Vec<Id>> {
        Ok(self.backend.list(section)?.into_iter().map(|(id, _)| id).collect())
    }

    /// Returns `None` if the file is missing.
    pub fn load<T: DeserializeOwned>(&self, section: Section, id: Id) -> Result<Option<T>> {
        let name = Name::File(section, id);
        let Some(plaintext) = self.read_plaintext(section, id)? else {
            return Ok(None);
        };
        let Some(compressed) = plaintext.strip_prefix(&[COMPRESSED]) else {
            return from_json(&plaintext, name).map(Some);
        };
        let json = self.decompress(compressed, JSON_BYTES_MAX, |reason| Error::damaged(name, reason))?;
        from_json(&json, name).map(Some)
    }

    /// Decrypts a file without decompressing it. Returns `None` if it is missing.
    pub fn read_plaintext(&self, section: Section, id: Id) -> Result<Option<Vec<u8>>> {
        let name = Name::File(section, id);
        let Some(sealed) = self.backend.read(name, None)? else {
            return Ok(None);
        };
        let plaintext = (Id::of(&sealed) == id).then(|| self.key.open(sealed)).flatten();
        let plaintext = plaintext.ok_or_else(|| Error::damaged(name, "the checksum does not match"))?;
        Ok(Some(plaintext))
    }

    /// `damaged` makes the error if the data is at fault.
    pub fn decompress(
        &self,
        compressed: &[u8],
        bytes_max: u64,
        damaged: impl FnOnce(String) -> Error,
    ) -> Result<Vec<u8>> {
        match self.decompressor.decompress(compressed, bytes_max) {
            Err(error) if !is_worker_failure(&error) => Err(damaged(error.to_string())),
            result => result.context("decompress", "a repository file"),
        }
    }

    pub fn save(&self, section: Section, value: &impl Serialize) -> Result<Id> {
        let mut plaintext = to_json(value);
        if self.compresses {
            plaintext = zstd::bulk::compress(&plaintext, 0).context("compress", "a repository file")?;
            plaintext.insert(0, COMPRESSED);
        }
        self.write_plaintext(section, &plaintext)
    }

    /// Encrypts and writes a file. Its name is always new, because the nonce is random.
    pub fn write_plaintext(&self, section: Section, plaintext: &[u8]) -> Result<Id> {
        let mut sealed = Vec::new();
        self.key.seal(plaintext, &mut sealed);
        let id = Id::of(&sealed);
        self.backend.write(Name::File(section, id), &sealed)?;
        Ok(id)
    }

    pub fn delete(&self, section: Section, id: Id) -> Result<()> {
        self.backend.delete(Name::File(section, id))
    }
}

fn connect(location: &Location, credentials: &Credentials, dialer: &Dialer) -> Result<Box<dyn Backend>> {
    if credentials.password.is_empty() {
        return Err(Error::MissingCredential {
            location: location.to_string(),
            name: "password",
        });
    }
    backend::connect(location, credentials, dialer)
}

fn read_config(backend: &dyn Backend, location: &Location) -> Result<Vec<u8>> {
    backend.read(Name::Config, None)?.ok_or_else(|| Error::NoRepository {
        location: location.to_string(),
    })
}

/// Finds the master key that opens `config`.
fn unlock(backend: &dyn Backend, location: &Location, password: &str, config: &[u8]) -> Result<Key> {
    let mut error = Error::damaged("keys", "no key file is usable");
    let mut password_matched = false;
    for (id, _) in backend.list(Section::Keys)?.into_iter().take(KEYS_MAX) {
        let content = backend.read(Name::File(Section::Keys, id), None)?.unwrap_or_default();
        let file = serde_json::from_slice::<KeyFile>(&content)
            .ok()
            .filter(|_| Id::of(&content) == id);
        match file.and_then(|file| Some(file.unlock(&file.derive(password)?))) {
            Some(Some(key)) if key.open(config.to_vec()).is_some() => return Ok(key),
            Some(Some(_)) => password_matched = true,
            Some(None) => {
                error = Error::WrongPassword {
                    location: location.to_string(),
                }
            }
            None => {}
        }
    }
    Err(if password_matched {
        Error::damaged(Name::Config, "the key does not open it")
    } else {
        error
    })
}

pub fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the types of the format have only string keys")
}

pub fn from_json<T: DeserializeOwned>(json: &[u8], object: impl ToString) -> Result<T> {
    serde_json::from_slice(json).map_err(|error| Error::damaged(object, error))
}

/// Parses an RFC 3339 time in `object`.
pub fn parse_time(text: &str, object: impl ToString) -> Result<Timestamp> {
    text.parse().map_err(|error| Error::damaged(object, error))
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::index::BlobType;
    use crate::lock::Lock;
    use crate::pack::Writer;

    /// Returns an empty store without key files.
    pub fn temporary() -> (tempfile::TempDir, Store) {
        let directory = tempfile::tempdir().unwrap();
        let location = Location::Directory(directory.path().into());
        let backend = backend::connect(&location, &Credentials::default(), &Dialer::unrestricted()).unwrap();
        backend.prepare().unwrap();
        (
            directory,
            Store {
                backend,
                key: Key::generate(),
                id: String::new(),
                compresses: true,
                decompressor: ZstdDecompressor::default(),
            },
        )
    }

    /// Returns a repository with one blob, whose index is one file.
    pub fn with_blob() -> (tempfile::TempDir, Store, Id) {
        let (directory, store) = temporary();
        let blob = Id::of(b"content");
        let lock = Lock::exclusive(&store).unwrap();
        let writer = Writer::new(&store, &lock);
        writer
            .run_here(None, |queue| queue.push(BlobType::Data, blob, b"content".to_vec()))
            .unwrap();
        writer.finish().unwrap();
        drop(lock);
        (directory, store, blob)
    }
}
