//! Makes connections take turns at reading.
//!
//! HTTP/2 buffers all that a connection has received before any of its requests runs, even if they are about to be refused. Without
//! turns, that would be a whole flow control window for each connection of a flood.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::WaitForCancellationFutureOwned;

use crate::limiter::Connection;

/// The bytes after which a connection yields, unless it is that of a member or an admin: two TLS records.
const TURN_BYTES: usize = 32 << 10;

/// A stream that yields to other tasks between reads.
pub(crate) struct PacedStream<T> {
    stream: T,
    turn_bytes: usize,
    read_bytes: usize,
    /// Keeps the request of an upgraded connection counted until the socket is closed.
    connection: Arc<Connection>,
    /// Set once the connection is upgraded, after which the listener can no longer close it.
    aborted: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

impl<T> PacedStream<T> {
    pub(crate) fn new(stream: T, connection: Arc<Connection>) -> Self {
        Self {
            stream,
            turn_bytes: if connection.is_reserved() {
                usize::MAX
            } else {
                TURN_BYTES
            },
            read_bytes: 0,
            connection,
            aborted: None,
        }
    }

    /// Fails if the limiter has evicted an upgraded connection.
    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if !self.connection.is_upgraded() {
            return Ok(());
        }
        let watch = || Box::pin(self.connection.abort.clone().cancelled_owned());
        match self.aborted.get_or_insert_with(watch).as_mut().poll(context) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionAborted.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for PacedStream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(context)?;
        if self.read_bytes >= self.turn_bytes {
            self.read_bytes = 0;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let filled = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.read_bytes = match polled {
            Poll::Ready(_) => self.read_bytes + buffer.filled().len() - filled,
            Poll::Pending => 0,
        };
        polled
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for PacedStream<T> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
