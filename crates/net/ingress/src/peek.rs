//! Reads the first bytes of a connection ahead, to decide how to serve it. Those that are not consumed are replayed.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// The HTTP/2 connection preface (RFC 9113, 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Size of a read. Most requests fit, and the allocator caches blocks up to this size.
const READ_BYTES: usize = 1024;

/// A connection whose first bytes can be read ahead. The caller must apply a timeout to that.
pub(crate) struct Peeked<T> {
    first: BytesMut,
    inner: T,
}

impl<T: AsyncRead + Unpin> Peeked<T> {
    pub(crate) fn new(inner: T) -> Self {
        Self {
            first: BytesMut::new(),
            inner,
        }
    }

    pub(crate) fn buffered(&self) -> &[u8] {
        &self.first
    }

    /// Reads at least one more byte ahead.
    pub(crate) async fn fill(&mut self) -> io::Result<()> {
        self.first.reserve(READ_BYTES);
        match self.inner.read_buf(&mut self.first).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    /// Discards `count` buffered bytes.
    pub(crate) fn consume(&mut self, count: usize) {
        self.first.advance(count);
        if self.first.is_empty() {
            self.first = BytesMut::new();
        }
    }

    /// Reads until it is clear whether the client uses HTTP/2.
    pub(crate) async fn is_http2(&mut self) -> io::Result<bool> {
        while self.first.len() < PREFACE.len() && PREFACE.starts_with(&self.first) {
            self.fill().await?;
        }
        Ok(self.first.starts_with(PREFACE))
    }
}

/// Treats the end of a TLS connection without `close_notify` as an ordinary end, as nginx and Go do. Many peers omit it.
pub(crate) fn ignore_truncation(read: io::Result<()>) -> io::Result<()> {
    match read {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
        read => read,
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Peeked<T> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.first.is_empty() {
            let count = self.first.len().min(into.remaining());
            into.put_slice(&self.first[..count]);
            self.consume(count);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.inner)
            .poll_read(context, into)
            .map(ignore_truncation)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Peeked<T> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }
}
