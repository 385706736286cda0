//! Runs the blocking file transfer over a gRPC call.

use std::io::{self, Read, Write};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use gantry_volume_sync::Control;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::host::blocking;
use crate::limits::CHUNK_BYTES;

/// Number of outgoing chunks that may be queued.
pub(super) const QUEUE_CAPACITY: usize = 8;

/// Both directions of a call as a blocking byte stream. Cancellation fails a read or write that is waiting.
pub(super) struct CallStream<T> {
    incoming: BoxStream<'static, Result<Bytes, Status>>,
    unread: Bytes,
    outgoing: mpsc::Sender<T>,
    to_message: fn(Bytes) -> T,
    cancel: CancellationToken,
    runtime: Handle,
}

impl<T> CallStream<T> {
    pub(super) fn new(
        incoming: BoxStream<'static, Result<Bytes, Status>>,
        outgoing: mpsc::Sender<T>,
        to_message: fn(Bytes) -> T,
        cancel: CancellationToken,
    ) -> Self {
        Self {
            incoming,
            unread: Bytes::new(),
            outgoing,
            to_message,
            cancel,
            runtime: Handle::current(),
        }
    }
}

impl<T> Read for CallStream<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            let next = self.cancel.run_until_cancelled(self.incoming.next());
            match self.runtime.block_on(next).ok_or(io::ErrorKind::ConnectionAborted)? {
                Some(chunk) => self.unread = chunk.map_err(|status| io::Error::other(status.message().to_string()))?,
                None => return Ok(0),
            }
        }
        let chunk = self.unread.split_to(self.unread.len().min(buffer.len()));
        buffer[..chunk.len()].copy_from_slice(&chunk);
        Ok(chunk.len())
    }
}

impl<T> Write for CallStream<T> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let chunk = &buffer[..buffer.len().min(CHUNK_BYTES)];
        let send = self.outgoing.send((self.to_message)(Bytes::copy_from_slice(chunk)));
        match self.runtime.block_on(self.cancel.run_until_cancelled(send)) {
            Some(Ok(())) => Ok(chunk.len()),
            Some(Err(_)) | None => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Cancels an operation whose future is dropped.
struct CancelOnDrop(Control);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// Runs a blocking operation to its end, passing a cancellation on to it.
pub(super) async fn controlled<T: Send + 'static>(
    control: Control,
    cancel: &CancellationToken,
    operation: impl FnOnce(&Control) -> T + Send + 'static,
) -> T {
    let guard = CancelOnDrop(control.clone());
    let work = blocking(move || operation(&control));
    tokio::pin!(work);
    if let Some(outcome) = cancel.run_until_cancelled(&mut work).await {
        return outcome;
    }
    drop(guard);
    work.await
}
