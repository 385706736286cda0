//! Readers and writers that compute a SHA-256 digest.

use std::io::{self, Read, Write};

use aws_lc_rs::digest::{Context, SHA256};
use gantry_model::Digest;

/// Computes a digest incrementally. AWS-LC has vector code for CPUs without SHA instructions, on which hashing dominates a pull.
#[derive(Clone)]
pub struct Hasher(Context);

impl Default for Hasher {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl Hasher {
    /// Appends bytes to the hashed content.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The digest of the content so far.
    #[must_use]
    pub fn digest(&self) -> Digest {
        let digest = self.0.clone().finish();
        Digest::from_bytes(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

impl Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl std::fmt::Debug for Hasher {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("Hasher").field(&self.digest()).finish()
    }
}

/// The digest of these bytes.
pub fn digest_of(bytes: &[u8]) -> Digest {
    let mut hasher = Hasher::default();
    hasher.update(bytes);
    hasher.digest()
}

/// A reader that hashes the data read.
pub struct HashingReader<R> {
    source: R,
    hasher: Hasher,
}

impl<R: Read> HashingReader<R> {
    /// Starts with the digest of nothing.
    pub fn new(source: R) -> Self {
        Self {
            source,
            hasher: Hasher::default(),
        }
    }

    /// The digest of everything read so far.
    pub fn digest(&self) -> Digest {
        self.hasher.digest()
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        Ok(count)
    }
}

/// A writer that hashes the data written.
pub struct HashingWriter<W> {
    sink: W,
    hasher: Hasher,
    size: u64,
}

impl<W: Write> HashingWriter<W> {
    /// Starts with the digest of nothing.
    pub fn new(sink: W) -> Self {
        Self {
            sink,
            hasher: Hasher::default(),
            size: 0,
        }
    }

    /// The digest of everything written so far.
    pub fn digest(&self) -> Digest {
        self.hasher.digest()
    }

    /// Bytes written so far.
    pub const fn size(&self) -> u64 {
        self.size
    }

    /// Returns the destination.
    pub fn into_sink(self) -> W {
        self.sink
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.sink.write(bytes)?;
        self.hasher.update(&bytes[..count]);
        self.size += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.sink.flush()
    }
}
