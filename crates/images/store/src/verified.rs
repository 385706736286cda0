//! Digest verification of blobs as they are read from the store.

use std::fs::File;
use std::io::{self, Read};

use gantry_image_spec::Hasher;
use gantry_model::Digest;

use crate::error::{ImageError, Result};
use crate::store::Store;

/// Reads a blob while hashing it.
///
/// **Invariant:** EOF is reported only if the content matches its digest. Otherwise the read that would return the last
/// bytes fails, so a caller never forwards a complete corrupt blob.
#[derive(Debug)]
pub struct VerifiedReader {
    file: File,
    digest: Digest,
    size: u64,
    rest: u64,
    hasher: Hasher,
}

impl VerifiedReader {
    /// Returns the size of the blob.
    #[must_use]
    pub const fn size(&self) -> u64 {
        self.size
    }

    fn check(&self) -> io::Result<()> {
        let found = self.hasher.digest();
        if found == self.digest {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!(
                "blob {} is corrupt on disk: its content has digest {found}",
                self.digest
            ),
        ))
    }
}

impl Read for VerifiedReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.rest == 0 || buffer.is_empty() {
            return Ok(0);
        }
        let step = self.rest.min(buffer.len() as u64) as usize;
        let count = self.file.read(&mut buffer[..step])?;
        if count == 0 {
            let text = format!("blob {} is corrupt on disk: it has been truncated", self.digest);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        self.hasher.update(&buffer[..count]);
        self.rest -= count as u64;
        if self.rest == 0
            && let Err(error) = self.check()
        {
            // A repeated read must not look like EOF.
            self.rest = 1;
            return Err(error);
        }
        Ok(count)
    }
}

impl Store {
    /// Opens a blob for forwarding, starting at `offset`. The whole blob is verified; see [`VerifiedReader`].
    ///
    /// # Errors
    /// Fails if the blob is missing or shorter than `offset`.
    pub fn read_blob(&self, digest: Digest, offset: u64) -> Result<VerifiedReader> {
        let file = self.blobs.open_blob(digest)?;
        let path = self.blobs.path(digest);
        let size = file.metadata().map_err(ImageError::io("read", &path))?.len();
        if offset > size {
            return Err(ImageError::OffsetMismatch {
                digest,
                expected: size,
                offset,
            });
        }
        let mut reader = VerifiedReader {
            file,
            digest,
            size,
            rest: size,
            hasher: Hasher::default(),
        };
        if size == 0 {
            reader.check().map_err(ImageError::io("read", &path))?;
        }
        // The skipped part is hashed too.
        io::copy(&mut reader.by_ref().take(offset), &mut io::sink()).map_err(ImageError::io("read", &path))?;
        Ok(reader)
    }

    /// Returns the size of a blob, or `None` if it is missing.
    #[must_use]
    pub fn blob_size(&self, digest: Digest) -> Option<u64> {
        self.blobs.size(digest)
    }
}
