//! Buffers the bytes received from a replica. The socket is read only on demand, so a slow client applies backpressure
//! to its replica.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use hyper::Method;
use hyper::body::Frame;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::ExchangeError;
use super::decode::{Decoder, SectionScanner};
use super::head::Head;
use crate::limits::{READ_BYTES_MAX, READ_BYTES_MIN};
use crate::transport::Reader;

/// The read half of a connection and its unconsumed bytes.
pub(super) struct ReadBuffer {
    pub(super) reader: Reader,
    bytes: BytesMut,
    /// Scan state of the incomplete head.
    scanner: SectionScanner,
    /// Capacity reserved for reads. It grows while reads fill it, if it may.
    read_size: usize,
    pub(super) may_grow: bool,
}

impl ReadBuffer {
    pub(super) fn new(reader: Reader) -> Self {
        Self {
            reader,
            bytes: BytesMut::new(),
            scanner: SectionScanner::default(),
            read_size: READ_BYTES_MIN,
            may_grow: false,
        }
    }

    /// Polls for the response head of a request with the given method.
    pub(super) fn poll_head(
        &mut self,
        context: &mut Context<'_>,
        method: &Method,
    ) -> Poll<Result<Head, ExchangeError>> {
        while ready!(self.poll_read(context))? > 0 {
            if let Some(head) = Head::parse(&mut self.bytes, &mut self.scanner, method)? {
                return Poll::Ready(Ok(head));
            }
        }
        Poll::Ready(Err(ExchangeError::Closed))
    }

    /// Polls for the next body frame. Yields `None` at the end.
    pub(super) fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
        decoder: &mut Decoder,
    ) -> Poll<Result<Option<Frame<Bytes>>, ExchangeError>> {
        loop {
            let frame = decoder.decode(&mut self.bytes)?;
            if frame.is_some() || decoder.is_done() {
                return Poll::Ready(Ok(frame));
            }
            if ready!(self.poll_read(context))? == 0 {
                if *decoder != Decoder::UntilClosed {
                    return Poll::Ready(Err(ExchangeError::Closed));
                }
                *decoder = Decoder::DONE;
            }
        }
    }

    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        // Reclaim the buffer if that is free, and allocate only if little space is left.
        if !self.bytes.try_reclaim(self.read_size) && self.spare() < self.read_size / 2 {
            self.bytes.reserve(self.read_size);
        }
        let count = ready!(tokio_util::io::poll_read_buf(
            Pin::new(&mut self.reader),
            context,
            &mut self.bytes
        ))?;
        if self.may_grow && self.spare() == 0 {
            self.read_size = (self.read_size * 4).min(READ_BYTES_MAX);
        }
        Poll::Ready(Ok(count))
    }

    fn spare(&self) -> usize {
        self.bytes.capacity() - self.bytes.len()
    }

    /// Takes `count` bytes if they are already buffered.
    pub(super) fn take(&mut self, count: u64) -> Option<Bytes> {
        let count = usize::try_from(count).ok().filter(|count| *count <= self.bytes.len())?;
        Some(self.bytes.split_to(count).freeze())
    }

    /// Prepares the buffer for the next response and shrinks it while idle. Returns `None` if unconsumed bytes remain.
    pub(super) fn reset(mut self) -> Option<Self> {
        self.may_grow = false;
        let is_small = self.read_size == READ_BYTES_MIN;
        self.bytes
            .is_empty()
            .then(|| if is_small { self } else { Self::new(self.reader) })
    }

    /// Returns a reader over the buffered bytes and the rest of the connection.
    pub(super) fn into_stream(self) -> impl AsyncRead + Unpin {
        io::Cursor::new(self.bytes.to_vec()).chain(self.reader)
    }
}
