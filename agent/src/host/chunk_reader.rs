//! Lets blocking code read an asynchronous stream.

use std::io::{self, Read};

use bytes::{Buf, Bytes};
use tokio::sync::mpsc;

/// Adapts an asynchronous stream of chunks to a blocking reader.
pub(crate) struct ChunkReader {
    source: mpsc::Receiver<Result<Bytes, io::Error>>,
    chunk: Bytes,
}

impl ChunkReader {
    pub(crate) fn new(source: mpsc::Receiver<Result<Bytes, io::Error>>) -> Self {
        Self {
            source,
            chunk: Bytes::new(),
        }
    }
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !self.chunk.has_remaining() {
            match self.source.blocking_recv() {
                Some(chunk) => self.chunk = chunk?,
                None => return Ok(0),
            }
        }
        let length = self.chunk.len().min(buffer.len());
        self.chunk.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}
