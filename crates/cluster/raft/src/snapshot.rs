//! Snapshot files: written under a temporary name, synced, renamed, and verified in full when read.
//!
//! ```text
//! magic (8) | header length (4, little endian) | header: MessagePack | state: MessagePack | SHA-256 of the above (32)
//! ```
//! This is the form that servers exchange. A server with a data key stores it in encrypted segments.
//! **Invariant:** a file named `*.snapshot` was complete and synced before it got that name. After each write, only the
//! newest remains.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use gantry_env::sync_dir;
use gantry_state::State;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::OpenError;
use crate::cipher::{Cipher, PREFIX_BYTES};
use crate::codec::decode_verified;
use crate::keyring::Keyring;
use crate::segments::{self, Reader, Writer};
use crate::types::{SnapshotMeta, TypeConfig};

const MAGIC: &[u8; 8] = b"GANTRYS1";
const CHECKSUM_BYTES: usize = 32;
const EXTENSION: &str = "snapshot";
const TEMPORARY: &str = "part";

/// Bytes read and hashed at once.
const BUFFER_BYTES: usize = 256 * 1024;

/// A snapshot as openraft handles it.
pub type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>;

/// A snapshot's metadata.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    meta: SnapshotMeta,
}

/// A complete snapshot on disk, kept readable by its open file even when a newer one replaces it.
#[derive(Debug, Clone)]
pub struct SnapshotFile {
    file: Arc<File>,
    cipher: Option<Arc<Cipher>>,
    path: Arc<FilePath>,
    /// Set when [`SnapshotFile::check`] has failed.
    is_damaged: Arc<AtomicBool>,
}

/// A path that is deleted on drop if it is a temporary file that was never installed.
#[derive(Debug)]
struct FilePath {
    path: PathBuf,
    temporary: bool,
}

impl Drop for FilePath {
    fn drop(&mut self) {
        if self.temporary
            && self.path.exists()
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(path = %self.path.display(), %error, "failed to remove an unused snapshot");
        }
    }
}

/// The snapshot directory.
#[derive(Debug)]
pub struct Snapshots {
    dir: PathBuf,
    keys: Keyring,
    current: Mutex<Option<(SnapshotMeta, SnapshotFile)>>,
    temporary_count: AtomicU64,
}

/// The snapshot that a server starts from.
#[derive(Debug, Default)]
pub struct LoadedSnapshot {
    pub meta: SnapshotMeta,
    pub state: State,
}

impl Snapshots {
    /// Opens the directory, removes partial files left by a crash, and reads the newest snapshot. Blocking.
    pub fn open(dir: &Path, keys: Keyring) -> Result<(Self, LoadedSnapshot), OpenError> {
        let failed = |source| OpenError::Io {
            path: dir.to_path_buf(),
            source,
        };
        let snapshots = Self {
            dir: dir.to_path_buf(),
            keys,
            current: Mutex::new(None),
            temporary_count: AtomicU64::new(0),
        };
        remove_all(dir, |path| has_extension(path, TEMPORARY)).map_err(failed)?;
        let Some(newest) = newest(dir).map_err(failed)? else {
            return Ok((snapshots, LoadedSnapshot::default()));
        };
        let unreadable = |error| OpenError::reading(&newest, error);
        let file = SnapshotFile::open(newest.clone(), &snapshots.keys).map_err(unreadable)?;
        let loaded = read(&file).map_err(unreadable)?;
        *snapshots.lock() = Some((loaded.meta.clone(), file));
        Ok((snapshots, loaded))
    }

    pub fn current(&self) -> Option<(SnapshotMeta, SnapshotFile)> {
        self.lock().clone()
    }

    /// Writes a snapshot of `state` and makes it the current one. Blocking.
    pub fn write(&self, meta: &SnapshotMeta, state: &State) -> io::Result<SnapshotFile> {
        let file = self.temporary()?;
        write(file.writer(), meta, state)?;
        self.install(meta, &file)
    }

    /// A new, empty file for the current key.
    pub fn temporary(&self) -> io::Result<SnapshotFile> {
        let number = self.temporary_count.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join(format!("{number}.{TEMPORARY}"));
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)?;
        Ok(SnapshotFile {
            file: Arc::new(file),
            cipher: self.keys.current(),
            path: Arc::new(FilePath { path, temporary: true }),
            is_damaged: Arc::default(),
        })
    }

    /// Encrypts the current snapshot with the current key. Blocking.
    pub fn reencrypt(&self) -> io::Result<()> {
        let Some((_, old)) = self.current() else {
            return Ok(());
        };
        let new = self.with_current_key(&old)?;
        // A snapshot that was installed in the meantime has the current key.
        if let Some((_, current)) = self.lock().as_mut()
            && Arc::ptr_eq(&current.file, &old.file)
        {
            *current = new.rename(old.path.path.clone())?;
        }
        sync_dir(&self.dir)
    }

    /// Returns the file if it has the current key, or else a temporary copy that has.
    fn with_current_key(&self, file: &SnapshotFile) -> io::Result<SnapshotFile> {
        if file.cipher.as_ref().map(|cipher| cipher.id) == self.keys.current().map(|cipher| cipher.id) {
            return Ok(file.clone());
        }
        let copy = self.temporary()?;
        let mut writer = copy.writer();
        io::copy(&mut file.reader(), &mut writer)?;
        writer.finish()?;
        Ok(copy)
    }

    /// Makes a complete, synced file the current snapshot and removes older ones, unless a newer one is current. Blocking.
    pub fn install(&self, meta: &SnapshotMeta, file: &SnapshotFile) -> io::Result<SnapshotFile> {
        let mut current = self.lock();
        if let Some((current_meta, current_file)) = current.as_ref()
            && current_meta.last_log_id >= meta.last_log_id
            && (current_meta.last_log_id > meta.last_log_id || !current_file.is_damaged())
        {
            return Ok(current_file.clone());
        }
        let name = meta
            .last_log_id
            .map_or((0, 0), |last| (last.index, last.committed_leader_id().term));
        let path = self.dir.join(format!("{:020}-{}.{EXTENSION}", name.0, name.1));
        // The key may have been rotated while the file was written.
        let installed = self.with_current_key(file)?.rename(path.clone())?;
        sync_dir(&self.dir)?;
        remove_all(&self.dir, |other| has_extension(other, EXTENSION) && other != path)?;
        *current = Some((meta.clone(), installed.clone()));
        Ok(installed)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<(SnapshotMeta, SnapshotFile)>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SnapshotFile {
    fn open(path: PathBuf, keys: &Keyring) -> io::Result<Self> {
        let file = File::open(&path)?;
        let mut prefix = [0; PREFIX_BYTES];
        file.read_exact_at(&mut prefix, 0)?;
        Ok(Self {
            file: Arc::new(file),
            cipher: keys.cipher_of(&prefix)?,
            path: Arc::new(FilePath { path, temporary: false }),
            is_damaged: Arc::default(),
        })
    }

    fn rename(&self, path: PathBuf) -> io::Result<Self> {
        fs::rename(&self.path.path, &path)?;
        Ok(Self {
            path: Arc::new(FilePath { path, temporary: false }),
            ..self.clone()
        })
    }

    /// Returns the size of what [`SnapshotFile::reader`] yields.
    pub fn bytes(&self) -> io::Result<u64> {
        let stored = self.file.metadata()?.len();
        Ok(match self.cipher {
            Some(_) => segments::plain_bytes(stored),
            None => stored,
        })
    }

    /// Returns the decrypted content.
    pub fn reader(&self) -> Reader {
        Reader::new(self.file.clone(), self.cipher.clone())
    }

    /// Returns the writer that fills a temporary file.
    pub fn writer(&self) -> Writer {
        Writer::new(self.file.clone(), self.cipher.clone())
    }

    /// Verifies the file's checksum. Blocking.
    pub fn check(&self) -> io::Result<()> {
        let checked = check(self).map(drop);
        self.is_damaged.store(checked.is_err(), Ordering::Relaxed);
        checked
    }

    /// Returns whether the last [`SnapshotFile::check`] has failed.
    pub fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    /// Reads and verifies the snapshot. Blocking.
    pub fn load(&self) -> io::Result<LoadedSnapshot> {
        read(self)
            .map_err(|error| io::Error::new(error.kind(), format!("snapshot {}: {error}", self.path.path.display())))
    }
}

fn write(file: Writer, meta: &SnapshotMeta, state: &State) -> io::Result<()> {
    let header = crate::codec::encode(&Header { meta: meta.clone() })?;
    let length = u32::try_from(header.len()).map_err(io::Error::other)?;
    let mut writer = Hashing {
        inner: file,
        hasher: Sha256::new(),
    };
    writer.write_all(MAGIC)?;
    writer.write_all(&length.to_le_bytes())?;
    writer.write_all(&header)?;
    crate::codec::encode_into(&mut writer, state)?;
    let Hashing { mut inner, hasher } = writer;
    inner.write_all(&hasher.finalize())?;
    inner.finish()
}

fn read(file: &SnapshotFile) -> io::Result<LoadedSnapshot> {
    let corrupt = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_string());
    let mut content = vec![0; usize::try_from(check(file)?).map_err(io::Error::other)?];
    file.reader().read_exact(&mut content)?;
    let (length, rest) = content
        .strip_prefix(MAGIC)
        .and_then(<[u8]>::split_first_chunk)
        .ok_or_else(|| corrupt("not a snapshot of this version"))?;
    let (header, state) = rest
        .split_at_checked(u32::from_le_bytes(*length) as usize)
        .ok_or_else(|| corrupt("the header is too long"))?;
    let header: Header = decode_verified(header)?;
    Ok(LoadedSnapshot {
        meta: header.meta,
        state: decode_verified(state)?,
    })
}

/// Verifies the checksum and returns the number of bytes before it.
fn check(file: &SnapshotFile) -> io::Result<u64> {
    let corrupt = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_string());
    let bytes = file.bytes()?;
    let content = bytes
        .checked_sub(CHECKSUM_BYTES as u64)
        .ok_or_else(|| corrupt("the file is too short"))?;
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, file.reader());
    let mut hasher = digest_io::IoWrapper(Sha256::new());
    io::copy(&mut Read::by_ref(&mut reader).take(content), &mut hasher)?;
    let mut sum = [0; CHECKSUM_BYTES];
    reader.read_exact(&mut sum)?;
    if hasher.0.finalize().as_slice() == sum {
        Ok(content)
    } else {
        Err(corrupt("checksum mismatch"))
    }
}

fn newest(dir: &Path) -> io::Result<Option<PathBuf>> {
    let mut found = None;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if has_extension(&path, EXTENSION) {
            found = found.max(Some(path));
        }
    }
    Ok(found)
}

fn remove_all(dir: &Path, unwanted: impl Fn(&Path) -> bool) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if unwanted(&path) {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}

struct Hashing<W> {
    inner: W,
    hasher: Sha256,
}

impl<W: Write> Write for Hashing<W> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(buffer)?;
        self.hasher.update(&buffer[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
