//! Streams to and from a file that is either unencrypted or a sequence of encrypted segments.
//!
//! A segment is bound to its offset. Out of scope: missing segments at the end, which the checksum of a snapshot detects.

use std::fs::File;
use std::io::{self, Cursor, Read, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use crate::cipher::{Cipher, OVERHEAD_BYTES};

/// The plaintext of every segment but the last. Part of the stored format.
const SEGMENT_BYTES: usize = 256 * 1024;

/// Returns the size of the plaintext of an encrypted file.
pub fn plain_bytes(stored_bytes: u64) -> u64 {
    let segments = stored_bytes.div_ceil((SEGMENT_BYTES + OVERHEAD_BYTES) as u64);
    stored_bytes.saturating_sub(segments * OVERHEAD_BYTES as u64)
}

/// Fills an empty file. The last segment is written only by [`Writer::finish`].
pub struct Writer {
    file: Arc<File>,
    cipher: Option<Arc<Cipher>>,
    offset: u64,
    segment: Vec<u8>,
}

impl Writer {
    pub fn new(file: Arc<File>, cipher: Option<Arc<Cipher>>) -> Self {
        Self {
            file,
            cipher,
            offset: 0,
            segment: Vec::with_capacity(SEGMENT_BYTES),
        }
    }

    /// Writes the rest and syncs the file.
    pub fn finish(mut self) -> io::Result<()> {
        if !self.segment.is_empty() {
            self.write_segment()?;
        }
        self.file.sync_all()
    }

    fn write_segment(&mut self) -> io::Result<()> {
        let encrypt = |cipher: &Cipher| cipher.encrypt(&self.offset.to_be_bytes(), &self.segment);
        let encrypted = self.cipher.as_deref().map(encrypt).transpose()?;
        let stored = encrypted.as_ref().unwrap_or(&self.segment);
        self.file.write_all_at(stored, self.offset)?;
        self.offset += stored.len() as u64;
        self.segment.clear();
        Ok(())
    }
}

impl Write for Writer {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        if self.segment.len() == SEGMENT_BYTES {
            self.write_segment()?;
        }
        let length = buffer.len().min(SEGMENT_BYTES - self.segment.len());
        self.segment.extend_from_slice(&buffer[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a file from its start, independently of other readers.
pub struct Reader {
    file: Arc<File>,
    cipher: Option<Arc<Cipher>>,
    offset: u64,
    segment: Cursor<Vec<u8>>,
}

impl Reader {
    pub fn new(file: Arc<File>, cipher: Option<Arc<Cipher>>) -> Self {
        Self {
            file,
            cipher,
            offset: 0,
            segment: Cursor::default(),
        }
    }

    fn read_segment(&mut self) -> io::Result<()> {
        let left = self.file.metadata()?.len().saturating_sub(self.offset);
        let length = left.min((SEGMENT_BYTES + OVERHEAD_BYTES) as u64);
        let mut stored = vec![0; length as usize];
        self.file.read_exact_at(&mut stored, self.offset)?;
        self.segment = Cursor::new(match &self.cipher {
            Some(cipher) if length > 0 => cipher.decrypt(&self.offset.to_be_bytes(), &stored)?,
            Some(_) | None => stored,
        });
        self.offset += length;
        Ok(())
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.segment.position() == self.segment.get_ref().len() as u64 {
            self.read_segment()?;
        }
        self.segment.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_size_around_a_segment_boundary_round_trips() {
        for size in [
            0,
            1,
            SEGMENT_BYTES - 1,
            SEGMENT_BYTES,
            SEGMENT_BYTES + 1,
            2 * SEGMENT_BYTES,
        ] {
            for cipher in [None, Some(Arc::new(Cipher::generate()))] {
                let plain: Vec<u8> = (0..size).map(|index| (index % 251) as u8).collect();
                let file = Arc::new(tempfile::tempfile().unwrap());
                let mut writer = Writer::new(file.clone(), cipher.clone());
                writer.write_all(&plain).unwrap();
                writer.finish().unwrap();
                let stored = file.metadata().unwrap().len();
                assert_eq!(cipher.as_ref().map_or(stored, |_| plain_bytes(stored)), size as u64);
                let mut read = Vec::new();
                Reader::new(file, cipher).read_to_end(&mut read).unwrap();
                assert!(read == plain, "{size} bytes");
            }
        }
    }
}
