//! On-disk blob storage in `blobs/sha256/HEX`, as in the OCI image layout.
//!
//! **Invariant:** a file under `blobs/` is complete, durable and matches the digest in its name. Content is written to
//! `tmp/` or `partial/`, verified, synced and only then renamed into place.
//!
//! **Invariant:** everything in `tmp/` belongs to an operation of this process. The directory is cleared when the store
//! is opened.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use gantry_env::sync_dir;
use gantry_image_spec::{Descriptor, Hasher, digest_of};
use gantry_model::{Digest, Timestamp};

use crate::error::{ImageError, Result};
use crate::limits::DOCUMENT_BYTES_MAX;
use gantry_archive::compression::Compression;

/// Unpacked layers contain set-user-ID programs, which must be inaccessible to users of the host.
const STORE_MODE: u32 = 0o700;
const BLOBS: &str = "blobs/sha256";
const PARTIAL: &str = "partial";
const TMP: &str = "tmp";
const LAYERS: &str = "layers";
const RECORDS: &str = "records";
const RETIRED: &str = "retired";
const UPLOADS: &str = "uploads";
const COPY_BUFFER_BYTES: usize = 128 << 10;

/// The directories of a store.
#[derive(Debug)]
pub(crate) struct Blobs {
    dir: PathBuf,
    next_tmp: AtomicU64,
}

/// A complete file in `tmp/`, removed unless it is published.
#[derive(Debug)]
pub(crate) struct StagedBlob {
    path: PathBuf,
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    pub(crate) compression: Compression,
}

impl Drop for StagedBlob {
    fn drop(&mut self) {
        // A published file has already been moved. A leftover is removed the next time the store is opened.
        let _ = fs::remove_file(&self.path);
    }
}

impl StagedBlob {
    pub(crate) const fn at(path: PathBuf, digest: Digest, size: u64, compression: Compression) -> Self {
        Self {
            path,
            digest,
            size,
            compression,
        }
    }

    /// Leaves the file where it is.
    pub(crate) fn keep(mut self) {
        self.path.clear();
    }

    /// Reads the whole content, which must be a small JSON document.
    pub(crate) fn read_document(&self, name: &str) -> Result<Vec<u8>> {
        if self.size > DOCUMENT_BYTES_MAX {
            return Err(too_large(name));
        }
        fs::read(&self.path).map_err(ImageError::io("read", &self.path))
    }

    /// Opens the content for reading.
    pub(crate) fn open(&self) -> Result<File> {
        File::open(&self.path).map_err(ImageError::io("open", &self.path))
    }
}

/// Writes content of unknown digest to `tmp/`.
pub(crate) struct StageWriter {
    file: BufWriter<File>,
    hasher: Hasher,
    start: Vec<u8>,
    staged: StagedBlob,
}

impl StageWriter {
    pub(crate) fn create(path: PathBuf) -> Result<Self> {
        let file = File::create_new(&path).map_err(ImageError::io("create", &path))?;
        Ok(Self {
            file: BufWriter::with_capacity(COPY_BUFFER_BYTES, file),
            hasher: Hasher::default(),
            start: Vec::with_capacity(4),
            staged: StagedBlob::at(path, digest_of(b""), 0, Compression::None),
        })
    }

    /// Writes all content. `read` fills the buffer and returns the byte count, or 0 at EOF.
    pub(crate) fn fill(mut self, mut read: impl FnMut(&mut [u8]) -> Result<usize>) -> Result<StagedBlob> {
        let mut buffer = vec![0; COPY_BUFFER_BYTES];
        loop {
            let count = read(&mut buffer)?;
            if count == 0 {
                return self.finish();
            }
            let written = self.append(&buffer[..count]);
            written.map_err(ImageError::io("write", &self.staged.path))?;
        }
    }

    /// Appends all of `data`.
    pub(crate) fn append(&mut self, data: &[u8]) -> io::Result<()> {
        self.start.extend(data.iter().take(4 - self.start.len()));
        self.hasher.update(data);
        self.staged.size += data.len() as u64;
        self.file.write_all(data)
    }

    /// Flushes and returns the staged file.
    pub(crate) fn finish(mut self) -> Result<StagedBlob> {
        self.file.flush().map_err(ImageError::io("write", &self.staged.path))?;
        self.staged.digest = self.hasher.digest();
        self.staged.compression = Compression::detect(&self.start);
        Ok(self.staged)
    }
}

impl Blobs {
    /// Creates the directories and clears `tmp/`. The caller must hold the store's lock.
    pub(crate) fn open(dir: &Path) -> Result<Self> {
        let tmp = dir.join(TMP);
        gantry_sys::tree::remove_if_exists(&tmp).map_err(ImageError::io("clear", &tmp))?;
        for name in [BLOBS, PARTIAL, TMP, LAYERS, RECORDS, RETIRED, UPLOADS] {
            create_dir(&dir.join(name))?;
        }
        Ok(Self {
            dir: dir.to_path_buf(),
            next_tmp: AtomicU64::new(0),
        })
    }

    pub(crate) fn path(&self, digest: Digest) -> PathBuf {
        self.dir.join(BLOBS).join(digest.hex())
    }

    pub(crate) fn layers_dir(&self) -> PathBuf {
        self.dir.join(LAYERS)
    }

    pub(crate) fn records_dir(&self) -> PathBuf {
        self.dir.join(RECORDS)
    }

    pub(crate) fn retired_dir(&self) -> PathBuf {
        self.dir.join(RETIRED)
    }

    pub(crate) fn layer_path(&self, chain: Digest) -> PathBuf {
        self.layers_dir().join(chain.hex())
    }

    /// Returns an unused path in `tmp/`.
    pub(crate) fn tmp_path(&self) -> PathBuf {
        let number = self.next_tmp.fetch_add(1, Ordering::Relaxed);
        self.dir.join(TMP).join(number.to_string())
    }

    /// Returns the size of the blob, or `None` if it is not present.
    pub(crate) fn size(&self, digest: Digest) -> Option<u64> {
        fs::metadata(self.path(digest)).ok().map(|metadata| metadata.len())
    }

    pub(crate) fn open_blob(&self, digest: Digest) -> Result<File> {
        let path = self.path(digest);
        File::open(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => ImageError::not_found("blob", digest),
            _ => ImageError::io("open", &path)(error),
        })
    }

    /// Reads a manifest, index or config. Its digest is verified again, because decisions depend on the content.
    pub(crate) fn read_document(&self, digest: Digest) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let file = self.open_blob(digest)?;
        let read = file.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut bytes);
        read.map_err(ImageError::io("read", self.path(digest)))?;
        if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
            return Err(too_large(&digest.to_string()));
        }
        check_digest(&format!("blob {digest}"), digest, digest_of(&bytes))?;
        Ok(bytes)
    }

    /// Creates a file in `tmp/` for content of unknown digest.
    pub(crate) fn stage_writer(&self) -> Result<StageWriter> {
        StageWriter::create(self.tmp_path())
    }

    /// Writes content of unknown digest to `tmp/`, as [`StageWriter::fill`] does.
    pub(crate) fn stage(&self, read: impl FnMut(&mut [u8]) -> Result<usize>) -> Result<StagedBlob> {
        self.stage_writer()?.fill(read)
    }

    /// Detects a blob's compression from its magic bytes.
    pub(crate) fn compression(&self, digest: Digest) -> Result<Compression> {
        let mut start = Vec::with_capacity(4);
        let read = self.open_blob(digest)?.take(4).read_to_end(&mut start);
        read.map_err(ImageError::io("read", self.path(digest)))?;
        Ok(Compression::detect(&start))
    }

    /// Makes staged content visible under its digest.
    pub(crate) fn publish(&self, staged: &StagedBlob) -> Result<()> {
        self.publish_file(&staged.path, staged.digest)
    }

    /// Stores a document.
    pub(crate) fn publish_bytes(&self, bytes: &[u8]) -> Result<Digest> {
        let mut source = bytes;
        let staged = self.stage(|buffer| Ok(source.read(buffer).expect("reading from memory cannot fail")))?;
        self.publish(&staged)?;
        Ok(staged.digest)
    }

    /// Makes a complete and verified file visible as a blob.
    pub(crate) fn publish_file(&self, from: &Path, digest: Digest) -> Result<()> {
        let to = self.path(digest);
        let publish = || {
            File::open(from)?.sync_all()?;
            fs::rename(from, &to)?;
            sync_dir(&self.dir.join(BLOBS))
        };
        publish().map_err(ImageError::io("store", &to))
    }

    /// Removes a blob and returns its size.
    pub(crate) fn remove(&self, digest: Digest) -> Result<u64> {
        let size = self.size(digest).unwrap_or(0);
        let path = self.path(digest);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(ImageError::io("remove", &path)(error)),
            _ => Ok(size),
        }
    }

    /// Lists the digests of all blobs.
    pub(crate) fn list_blobs(&self) -> Result<Vec<Digest>> {
        list(&self.dir.join(BLOBS))
    }

    pub(crate) fn list_layers(&self) -> Result<Vec<Digest>> {
        list(&self.layers_dir())
    }

    /// Removes partial downloads that were last written at or before the cutoff. Returns the bytes freed.
    pub(crate) fn remove_partials(&self, cutoff: Timestamp) -> Result<u64> {
        let mut freed = 0;
        for digest in list(&self.dir.join(PARTIAL))? {
            let path = self.partial_path(digest);
            // The download may have completed in the meantime.
            let Ok(written) = fs::metadata(&path).and_then(|metadata| metadata.modified()) else {
                continue;
            };
            let written = written.duration_since(UNIX_EPOCH).unwrap_or_default();
            if written.as_millis() > u128::from(cutoff.0) {
                continue;
            }
            let length = self.partial_len(digest);
            match fs::remove_file(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => {
                    removed.map_err(ImageError::io("remove", &path))?;
                    freed += length;
                }
            }
        }
        Ok(freed)
    }

    /// Returns the total size of partial downloads.
    pub(crate) fn partials_size(&self) -> Result<u64> {
        let partials = list(&self.dir.join(PARTIAL))?;
        Ok(partials.into_iter().map(|digest| self.partial_len(digest)).sum())
    }

    fn partial_path(&self, digest: Digest) -> PathBuf {
        self.dir.join(PARTIAL).join(digest.hex())
    }

    /// Returns the size of a blob's partial download, which is the offset to resume from.
    pub(crate) fn partial_len(&self, digest: Digest) -> u64 {
        fs::metadata(self.partial_path(digest)).map_or(0, |metadata| metadata.len())
    }

    /// Receives a blob starting at `offset`, which is either the end of the previous transfer or 0 to restart. Received
    /// data is kept for the next attempt if the source fails, and discarded if it is invalid. `tee` receives every byte
    /// of the blob, including those from earlier transfers, once it is in the file at the given path.
    pub(crate) fn receive(
        &self,
        blob: &Descriptor,
        offset: u64,
        source: impl Read,
        tee: impl FnMut(&Path, &[u8]),
    ) -> Result<()> {
        let path = self.partial_path(blob.digest);
        let outcome = self.receive_into(&path, blob, offset, source, tee);
        // On a full disk, a partial blob only takes space that other operations need.
        let should_discard = |error: &ImageError| {
            matches!(error, ImageError::DigestMismatch { .. } | ImageError::TooLarge { .. }) || error.is_disk_full()
        };
        if outcome.as_ref().is_err_and(should_discard) {
            // Best effort: the next transfer can restart at 0 anyway.
            let _ = fs::remove_file(&path);
        }
        outcome
    }

    /// Receives a whole blob without using its partial download, which belongs to another transfer. A failure keeps nothing.
    pub(crate) fn receive_separately(
        &self,
        blob: &Descriptor,
        source: impl Read,
        tee: impl FnMut(&Path, &[u8]),
    ) -> Result<()> {
        let path = self.tmp_path();
        let outcome = self.receive_into(&path, blob, 0, source, tee);
        // A no-op after the rename. A leftover is removed the next time the store is opened.
        let _ = fs::remove_file(&path);
        outcome
    }

    fn receive_into(
        &self,
        path: &Path,
        blob: &Descriptor,
        offset: u64,
        mut source: impl Read,
        mut tee: impl FnMut(&Path, &[u8]),
    ) -> Result<()> {
        let what = format!("blob {}", blob.digest);
        let (mut file, mut hasher) = open_partial(path, blob.digest, offset, &mut tee)?;
        let (limit, unit) = match blob.size {
            Some(size) => (size, "bytes (its declared size)"),
            None => (DOCUMENT_BYTES_MAX, "bytes"),
        };
        let mut size = offset;
        let mut buffer = vec![0; COPY_BUFFER_BYTES];
        loop {
            let count = read_source(&mut source, &mut buffer, &what)?;
            if count == 0 {
                break;
            }
            size += count as u64;
            if size > limit {
                return Err(ImageError::TooLarge { what, limit, unit });
            }
            hasher.update(&buffer[..count]);
            file.write_all(&buffer[..count])
                .map_err(ImageError::io("write", path))?;
            tee(path, &buffer[..count]);
        }
        if let Some(expected) = blob.size.filter(|expected| *expected != size) {
            return Err(ImageError::SizeMismatch {
                what,
                expected,
                found: size,
            });
        }
        check_digest(&what, blob.digest, hasher.digest())?;
        drop(file);
        self.publish_file(path, blob.digest)
    }
}

/// Opens a partial download for appending, after hashing its content and passing it to `tee`.
fn open_partial(
    path: &Path,
    digest: Digest,
    offset: u64,
    tee: &mut impl FnMut(&Path, &[u8]),
) -> Result<(File, Hasher)> {
    let error = |error| ImageError::io("open", path)(error);
    let mut options = OpenOptions::new();
    let file = options.read(true).append(true).create(true).open(path).map_err(error)?;
    let mut hasher = Hasher::default();
    if offset == 0 {
        file.set_len(0).map_err(ImageError::io("truncate", path))?;
        return Ok((file, hasher));
    }
    let expected = file.metadata().map_err(ImageError::io("read", path))?.len();
    if offset != expected {
        return Err(ImageError::OffsetMismatch {
            digest,
            expected,
            offset,
        });
    }
    let mut reader = BufReader::with_capacity(COPY_BUFFER_BYTES, &file);
    loop {
        let bytes = reader.fill_buf().map_err(ImageError::io("read", path))?;
        if bytes.is_empty() {
            return Ok((file, hasher));
        }
        hasher.update(bytes);
        tee(path, bytes);
        let count = bytes.len();
        reader.consume(count);
    }
}

/// Creates a store directory and its parents.
pub(crate) fn create_dir(path: &Path) -> Result<()> {
    let mut builder = fs::DirBuilder::new();
    let created = builder.recursive(true).mode(STORE_MODE).create(path);
    created.map_err(ImageError::io("create", path))
}

/// Creates an empty layer directory with the mode of a container's root.
pub(crate) fn create_layer_dir(path: &Path) -> Result<()> {
    let create = || {
        fs::create_dir(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))
    };
    create().map_err(ImageError::io("create", path))
}

pub(crate) fn check_digest(what: &str, expected: Digest, found: Digest) -> Result<()> {
    if expected == found {
        return Ok(());
    }
    Err(ImageError::DigestMismatch {
        what: what.to_string(),
        expected,
        found,
    })
}

fn list(path: &Path) -> Result<Vec<Digest>> {
    let mut digests = Vec::new();
    for entry in fs::read_dir(path).map_err(ImageError::io("list", path))? {
        let name = entry.map_err(ImageError::io("list", path))?.file_name();
        digests.extend(name.to_str().and_then(Digest::from_hex));
    }
    digests.sort();
    Ok(digests)
}

fn too_large(name: &str) -> ImageError {
    ImageError::too_large(format!("document {name}"), DOCUMENT_BYTES_MAX, "bytes")
}

/// Reads from a caller-provided source.
pub(crate) fn read_source(source: &mut impl Read, buffer: &mut [u8], what: &str) -> Result<usize> {
    loop {
        match source.read(buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result.map_err(ImageError::reading(what)),
        }
    }
}
