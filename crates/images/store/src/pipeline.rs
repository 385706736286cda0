//! A bounded pipe that lets one thread read while another processes the data.

use std::io::{self, Read};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use gantry_archive::compression::decompress;

/// Size of a chunk.
pub(crate) const CHUNK_BYTES: usize = 128 << 10;
/// Chunks buffered between two threads (2 MiB), enough to smooth out a mix of small and large files.
pub(crate) const CHUNKS_MAX: usize = 16;

pub(crate) type Chunk = io::Result<Vec<u8>>;

/// Creates a channel whose receiving end is a reader.
pub(crate) fn channel() -> (SyncSender<Chunk>, ChunkReader) {
    let (sender, receiver) = sync_channel(CHUNKS_MAX);
    let reader = ChunkReader {
        receiver,
        chunk: Vec::new(),
        position: 0,
    };
    (sender, reader)
}

/// Sends all data from `source`. Stops early if the receiver is dropped.
pub(crate) fn pump(mut source: impl Read, sender: &SyncSender<Chunk>) {
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let read = source.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
        if !chunk.is_empty() && sender.send(Ok(chunk)).is_err() {
            return;
        }
        match read {
            Ok(CHUNK_BYTES) => {}
            Ok(_) => return,
            // The receiver may already have been dropped.
            Err(error) => return drop(sender.send(Err(error))),
        }
    }
}

/// Decompresses a blob on another thread while `consume` reads the result.
pub(crate) fn with_decompressed<T>(blob: impl Read + Send, consume: impl FnOnce(ChunkReader) -> T) -> T {
    std::thread::scope(|scope| {
        let (sender, plain) = channel();
        scope.spawn(move || match decompress(blob) {
            Ok((_, plain)) => pump(plain, &sender),
            // The receiver is gone if the consumer has failed.
            Err(error) => drop(sender.send(Err(error))),
        });
        consume(plain)
    })
}

/// Reads the chunks sent by the other thread. Reaches EOF when the sender is dropped.
pub(crate) struct ChunkReader {
    receiver: Receiver<Chunk>,
    chunk: Vec<u8>,
    position: usize,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.position == self.chunk.len() {
            match self.receiver.recv() {
                Ok(chunk) => {
                    self.chunk = chunk?;
                    self.position = 0;
                }
                Err(_) => return Ok(0),
            }
        }
        let rest = &self.chunk[self.position..];
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        self.position += count;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwards_data_and_errors() {
        let data: Vec<u8> = (0..CHUNK_BYTES * 3 + 5).map(|number| number as u8).collect();
        let (sender, mut reader) = channel();
        let source = data.clone();
        let thread = std::thread::spawn(move || pump(source.as_slice(), &sender));
        let mut received = Vec::new();
        reader.read_to_end(&mut received).expect("read succeeds");
        assert!(received == data);
        thread.join().expect("process exits");
        let (sender, mut reader) = channel();
        struct Broken;
        impl Read for Broken {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::Error::other("broken"))
            }
        }
        pump([1u8].as_slice().chain(Broken), &sender);
        drop(sender);
        let mut received = Vec::new();
        assert!(reader.read_to_end(&mut received).is_err());
        assert_eq!(received, [1]);
    }

    #[test]
    fn pump_stops_when_the_receiver_is_dropped() {
        let (sender, reader) = channel();
        let thread = std::thread::spawn(move || pump(io::repeat(1), &sender));
        drop(reader);
        thread.join().expect("process exits");
    }
}
