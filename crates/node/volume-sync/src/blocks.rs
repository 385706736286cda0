//! Reading and comparing the content of regular files.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::error::Context;
use crate::limits::{BLOCK_BYTES, CHUNK_BYTES, DIGEST_BYTES};
use crate::{Control, Result};

/// The random key of one pass.
pub type Key = [u8; 16];

pub type Digest = [u8; DIGEST_BYTES];

/// An open regular file, with its path for error messages.
pub struct Content {
    pub file: File,
    pub path: PathBuf,
}

impl Content {
    /// Returns the first range within `range` that is not a hole, or an empty range at its end.
    pub fn first_extent(&self, range: Range<u64>) -> Result<Range<u64>> {
        let find = |position| match seek(&self.file, position) {
            Err(Errno::NXIO) => Ok(range.end),
            result => result
                .map(|found| found.min(range.end))
                .context("find holes in", &self.path),
        };
        let start = find(SeekFrom::Data(range.start))?;
        if start == range.end {
            return Ok(start..start);
        }
        // The extent may have become a hole in between, and the caller must still advance.
        Ok(start..find(SeekFrom::Hole(start))?.max(start + 1))
    }
}

/// Reads file data into one buffer, and computes digests.
///
/// A digest is GMAC (NIST SP 800-38D) with a constant nonce, used as a universal hash function because the time to
/// hash the changed files is downtime. Whatever a container writes, two different chunks collide with a probability
/// below 2⁻¹¹³, provided that it sees neither the key nor a digest. Both exist only in the stream and in memory.
pub struct Reader<'a> {
    key: LessSafeKey,
    buffer: Vec<u8>,
    control: &'a Control,
}

impl<'a> Reader<'a> {
    pub fn new(key: &Key, control: &'a Control) -> Self {
        Self {
            key: LessSafeKey::new(UnboundKey::new(&AES_128_GCM, key).expect("the key has 128 bits")),
            buffer: Vec::new(),
            control,
        }
    }

    /// Returns up to [`CHUNK_BYTES`] and their digest.
    pub fn chunk(&mut self, content: &Content, range: Range<u64>) -> Result<(&[u8], Digest)> {
        self.fill(content, range)?;
        Ok((&self.buffer, self.digest(&self.buffer)))
    }

    /// Returns the digest of each block, where blocks are the result of [`split`] for each range.
    pub fn digests(&mut self, content: &Content, ranges: &[Range<u64>]) -> Result<Vec<Digest>> {
        let mut digests = Vec::new();
        for chunk in ranges.iter().flat_map(|range| split(range, CHUNK_BYTES)) {
            self.fill(content, chunk)?;
            digests.extend(self.buffer.chunks(BLOCK_BYTES as usize).map(|block| self.digest(block)));
        }
        Ok(digests)
    }

    /// Bytes beyond the end of the file are zeros. The sender detects a truncation by the file's status.
    fn fill(&mut self, content: &Content, range: Range<u64>) -> Result<()> {
        self.control.check()?;
        self.buffer.resize(length(&range) as usize, 0);
        let mut filled = 0;
        while filled < self.buffer.len() {
            match content
                .file
                .read_at(&mut self.buffer[filled..], range.start + filled as u64)
            {
                Ok(0) => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => filled += result.context("read", &content.path)?,
            }
        }
        self.buffer[filled..].fill(0);
        self.control.update(|progress| progress.read_bytes += filled as u64);
        Ok(())
    }

    fn digest(&self, data: &[u8]) -> Digest {
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::from(data), &mut []);
        let tag = tag.expect("a chunk is within the limits of GCM");
        tag.as_ref().try_into().expect("a GCM tag has 16 bytes")
    }
}

pub fn length(range: &Range<u64>) -> u64 {
    range.end - range.start
}

/// Divides a range into pieces of `bytes`. The last one may be shorter.
pub fn split(range: &Range<u64>, bytes: u64) -> impl Iterator<Item = Range<u64>> + use<> {
    let end = range.end;
    (range.start..end)
        .step_by(bytes as usize)
        .map(move |start| start..end.min(start + bytes))
}
