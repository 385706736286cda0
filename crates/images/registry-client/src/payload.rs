//! Replayable request bodies.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::mpsc;

use crate::limits::READ_BYTES;

/// File chunks buffered for the network.
const READ_AHEAD_CHUNKS: usize = 4;

/// The content of a request. Every attempt creates a new [`RequestBody`] from it.
#[derive(Debug, Clone)]
pub(crate) enum Payload {
    Bytes(Bytes),
    File { file: Arc<File>, offset: u64, len: u64 },
}

impl Payload {
    pub(crate) const EMPTY: Self = Self::Bytes(Bytes::new());

    pub(crate) fn len(&self) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes.len() as u64,
            Self::File { len, .. } => *len,
        }
    }

    /// Starts reading. `bytes_sent` counts the bytes handed to the connection.
    pub(crate) fn open(&self, bytes_sent: Arc<AtomicU64>) -> RequestBody {
        let source = match self {
            Self::Bytes(bytes) => Source::Bytes(bytes.clone()),
            Self::File { file, offset, len } => Source::File(read_ahead(file.clone(), *offset, *len)),
        };
        RequestBody {
            source,
            remaining: self.len(),
            bytes_sent,
        }
    }
}

/// Reads the file on a blocking thread. The channel provides backpressure if the network is slower than the disk.
fn read_ahead(file: Arc<File>, offset: u64, len: u64) -> mpsc::Receiver<io::Result<Bytes>> {
    let (sender, receiver) = mpsc::channel(READ_AHEAD_CHUNKS);
    tokio::task::spawn_blocking(move || {
        let mut at = offset;
        let end = offset + len;
        while at < end {
            let wanted = usize::try_from(end - at).unwrap_or(READ_BYTES).min(READ_BYTES);
            let mut chunk = vec![0; wanted];
            let read = file.read_exact_at(&mut chunk, at).map(|()| Bytes::from(chunk));
            let failed = read.is_err();
            if sender.blocking_send(read).is_err() || failed {
                return;
            }
            at += wanted as u64;
        }
    });
    receiver
}

enum Source {
    Bytes(Bytes),
    File(mpsc::Receiver<io::Result<Bytes>>),
}

/// A request body being sent.
pub(crate) struct RequestBody {
    source: Source,
    remaining: u64,
    bytes_sent: Arc<AtomicU64>,
}

impl RequestBody {
    fn next(&mut self, context: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        match &mut self.source {
            Source::Bytes(bytes) if bytes.is_empty() => Poll::Ready(None),
            Source::Bytes(bytes) => Poll::Ready(Some(Ok(std::mem::take(bytes)))),
            Source::File(receiver) => receiver.poll_recv(context),
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.next(context).map(|next| {
            let chunk = next?;
            Some(chunk.map(|chunk| {
                self.remaining = self.remaining.saturating_sub(chunk.len() as u64);
                self.bytes_sent.fetch_add(chunk.len() as u64, Ordering::Relaxed);
                Frame::data(chunk)
            }))
        })
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining)
    }
}
