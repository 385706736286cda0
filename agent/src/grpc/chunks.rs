//! Carries bytes between gRPC streams and blocking readers and writers.

use std::io::{self, Write};

use bytes::Bytes;
use gantry_model::ApiError;
use gantry_proto::api::Chunk;
use gantry_rpc::status::{from_error, to_error};
use gantry_rpc::task;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{ResponseStream, STREAM_BUFFER, Sender};
use crate::host::{ChunkReader, blocking};
use crate::limits::CHUNK_BYTES;

/// Passes the data of a request stream to a blocking reader. Returns how the stream ended, and the result of the reader.
pub(super) async fn receive_bytes<M: Send + 'static, T: Send + 'static>(
    mut input: Streaming<M>,
    object: &'static str,
    data: fn(M) -> Option<Bytes>,
    read: impl FnOnce(ChunkReader) -> T + Send + 'static,
) -> (Result<(), ApiError>, T) {
    let (chunks, source) = mpsc::channel(STREAM_BUFFER);
    // This future is dropped if the caller disconnects, so only a separate task can signal to the reader that the stream was cut short.
    let receiving = task::spawn(async move {
        loop {
            match input.message().await {
                Ok(Some(message)) => {
                    let Some(mut data) = data(message) else { continue };
                    // In pieces, so that the queue cannot hold many of the largest messages.
                    while !data.is_empty() {
                        let piece = data.split_to(data.len().min(CHUNK_BYTES));
                        // If the reader stops early, it reports its own error.
                        if chunks.send(Ok(piece)).await.is_err() {
                            return Ok(());
                        }
                    }
                }
                Ok(None) => return Ok(()),
                Err(status) => {
                    let error = to_error(&status, object);
                    let _ = chunks.send(Err(io::Error::other(error.to_string()))).await;
                    return Err(error);
                }
            }
        }
    });
    let result = blocking(move || read(ChunkReader::new(source))).await;
    (receiving.await.unwrap_or(Ok(())), result)
}

pub(super) fn read_error(error: &io::Error) -> ApiError {
    ApiError::internal("blob", format!("failed to read: {error}"))
}

/// Streams the bytes that a blocking writer produces.
pub(super) fn send_bytes(
    write: impl FnOnce(&mut ChunkWriter) -> Result<(), ApiError> + Send + 'static,
) -> ResponseStream<Chunk> {
    let (sender, responses) = mpsc::channel(STREAM_BUFFER);
    task::spawn_blocking(move || {
        let mut sink = ChunkWriter {
            sender,
            buffer: Vec::with_capacity(CHUNK_BYTES),
        };
        let written = write(&mut sink).and_then(|()| sink.flush().map_err(|error| read_error(&error)));
        if let Err(error) = written {
            // The client may have disconnected.
            drop(sink.sender.blocking_send(Err(from_error(&error))));
        }
    });
    ReceiverStream::new(responses)
}

pub(super) struct ChunkWriter {
    sender: Sender<Chunk>,
    buffer: Vec<u8>,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(CHUNK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..length]);
        if self.buffer.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let full = std::mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK_BYTES));
        let chunk = Chunk { data: full.into() };
        let sent = self.sender.blocking_send(Ok(chunk));
        sent.map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the receiver disconnected"))
    }
}
