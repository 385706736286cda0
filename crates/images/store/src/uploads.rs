//! Chunked uploads whose digest is given at the end, as in the registry protocol.
//!
//! An upload is a file (`uploads/ID`) that survives a restart. Its running hash is kept in memory and recomputed after
//! a restart.
//!
//! **Invariant:** a chunk is accepted only at the current end of the upload.

use std::fs::{self, OpenOptions};
use std::io::{self, BufReader, Read, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use gantry_image_spec::Hasher;
use gantry_model::{ByteSize, Digest, DurationMs};

use crate::blobs::{check_digest, read_source};
use crate::error::{ImageError, Result};
use crate::lease::{GcNode, Lease};
use crate::open_uploads::{Upload, UploadId, unknown};
use crate::store::Store;

const BUFFER_BYTES: usize = 128 << 10;

impl Store {
    /// Starts an upload.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn begin_upload(&self) -> Result<UploadId> {
        let id = UploadId(self.env.random_u64());
        let path = self.upload_path(id);
        let mut options = OpenOptions::new();
        let file = options.read(true).append(true).create_new(true).open(&path);
        let upload = Upload {
            file: file.map_err(ImageError::io("create", &path))?,
            hasher: Hasher::default(),
            size: 0,
        };
        self.uploads.lock().insert(id, Arc::new(Mutex::new(upload)));
        Ok(id)
    }

    /// Returns the number of bytes received.
    ///
    /// # Errors
    /// Fails if the upload does not exist.
    pub fn upload_len(&self, id: UploadId) -> Result<u64> {
        let upload = self.upload(id)?;
        let upload = upload.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(upload.size)
    }

    /// Appends the chunk that starts at `offset` and returns the new length. Received data is kept if the source fails.
    ///
    /// # Errors
    /// Fails if the upload does not exist, if `offset` is not its current length, if the source fails, or on an I/O
    /// error.
    pub fn append_upload(&self, id: UploadId, offset: u64, mut source: impl Read) -> Result<u64> {
        let upload = self.upload(id)?;
        let mut upload = upload.lock().unwrap_or_else(PoisonError::into_inner);
        if offset != upload.size {
            return Err(ImageError::UploadOffsetMismatch {
                upload: id.to_string(),
                expected: upload.size,
                offset,
            });
        }
        let what = format!("upload {id}");
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let count = read_source(&mut source, &mut buffer, &what)?;
            if count == 0 {
                return Ok(upload.size);
            }
            let written = upload.file.write_all(&buffer[..count]);
            if let Err(error) = written {
                // Undo a partial write, so that the length matches the hash.
                let size = upload.size;
                let _ = upload.file.set_len(size);
                return Err(ImageError::io("write", self.upload_path(id))(error));
            }
            upload.hasher.update(&buffer[..count]);
            upload.size += count as u64;
        }
    }

    /// Completes an upload as the blob `digest`, which the lease retains, and returns its size. On a digest mismatch
    /// the upload is deleted.
    ///
    /// # Errors
    /// Fails if the upload does not exist, on a digest mismatch, or on an I/O error.
    pub fn finish_upload(&self, lease: &Lease, id: UploadId, digest: Digest) -> Result<u64> {
        let upload = self.upload(id)?;
        let upload = upload.lock().unwrap_or_else(PoisonError::into_inner);
        let found = upload.hasher.digest();
        if let Err(error) = check_digest(&format!("upload {id}"), digest, found) {
            self.cancel_upload(id)?;
            return Err(error);
        }
        lease.retain(GcNode::Blob(digest))?;
        let _guard = self.blob_locks.lock(digest);
        if self.blobs.size(digest).is_some() {
            self.cancel_upload(id)?;
        } else {
            self.blobs.publish_file(&self.upload_path(id), digest)?;
            self.uploads.lock().remove(&id);
        }
        Ok(upload.size)
    }

    /// Cancels an upload.
    ///
    /// # Errors
    /// Fails if the upload does not exist, or on an I/O error.
    pub fn cancel_upload(&self, id: UploadId) -> Result<()> {
        self.uploads.lock().remove(&id);
        let path = self.upload_path(id);
        fs::remove_file(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => unknown(id),
            _ => ImageError::io("remove", &path)(error),
        })
    }

    /// Deletes uploads that have been idle for this long. Returns the bytes freed.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn expire_uploads(&self, idle: DurationMs) -> Result<ByteSize> {
        let dir = self.dir.join("uploads");
        let now = self.env.now();
        let mut freed = 0;
        for entry in fs::read_dir(&dir).map_err(ImageError::io("list", &dir))? {
            let entry = entry.map_err(ImageError::io("list", &dir))?;
            let id = entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse::<UploadId>().ok());
            let Some((id, metadata)) = id.zip(entry.metadata().ok()) else {
                continue;
            };
            let since = metadata
                .modified()
                .ok()
                .and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
            let at = since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
            if at.saturating_add(idle.0) <= now.0 {
                self.cancel_upload(id)?;
                freed += metadata.len();
            }
        }
        Ok(ByteSize(freed))
    }

    fn upload_path(&self, id: UploadId) -> PathBuf {
        self.dir.join("uploads").join(id.to_string())
    }

    fn upload(&self, id: UploadId) -> Result<Arc<Mutex<Upload>>> {
        let mut uploads = self.uploads.lock();
        if let Some(upload) = uploads.get(&id) {
            return Ok(Arc::clone(upload));
        }
        let path = self.upload_path(id);
        let file = OpenOptions::new().read(true).append(true).open(&path);
        let file = file.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => unknown(id),
            _ => ImageError::io("open", &path)(error),
        })?;
        let mut hasher = Hasher::default();
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, &file);
        let size = io::copy(&mut reader, &mut hasher).map_err(ImageError::io("read", &path))?;
        let upload = Arc::new(Mutex::new(Upload { file, hasher, size }));
        uploads.insert(id, Arc::clone(&upload));
        Ok(upload)
    }
}
