//! A connection to a replica, with or without TLS, whose two directions can be used by different tasks of a worker.

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::peek::ignore_truncation;
use crate::socket::unless_blocked;

/// An established connection.
pub(crate) enum Stream {
    Tcp(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// The state that both halves share.
pub(crate) struct Transport {
    stream: RefCell<Stream>,
    pub(crate) read_bytes: Cell<u64>,
    pub(crate) written_bytes: Cell<u64>,
}

/// The read half of a connection. A clone keeps that half open.
#[derive(Clone)]
pub(crate) struct Reader(Rc<Transport>);

/// The write half of a connection, which is shut down when it is dropped. Written bytes must be flushed.
pub(crate) struct Writer {
    transport: Rc<Transport>,
    is_forgotten: bool,
}

impl Stream {
    pub(crate) fn split(self) -> (Reader, Writer) {
        let transport = Rc::new(Transport {
            stream: RefCell::new(self),
            read_bytes: Cell::new(0),
            written_bytes: Cell::new(0),
        });
        let reader = Reader(Rc::clone(&transport));
        let writer = Writer {
            transport,
            is_forgotten: false,
        };
        (reader, writer)
    }

    fn socket(&self) -> SockRef<'_> {
        match self {
            Self::Tcp(stream) => stream.into(),
            Self::Tls(stream) => stream.get_ref().0.into(),
        }
    }
}

impl Reader {
    pub(crate) fn transport(&self) -> &Transport {
        &self.0
    }

    /// Returns whether the reactor has seen neither data nor EOF. Needs no system call in that case.
    pub(crate) fn seems_idle(&self) -> bool {
        match &mut *self.0.stream.borrow_mut() {
            Stream::Tcp(stream) => unless_blocked(stream.try_read(&mut [0])).is_none(),
            Stream::Tls(stream) => {
                let mut context = Context::from_waker(Waker::noop());
                let is_drained = stream.get_ref().1.wants_read();
                let stream = Pin::new(&mut **stream);
                is_drained && stream.poll_read(&mut context, &mut ReadBuf::new(&mut [0])).is_pending()
            }
        }
    }

    /// Returns whether neither TLS nor the kernel has data or EOF.
    pub(crate) fn is_idle(&self) -> bool {
        let stream = self.0.stream.borrow();
        let is_drained = match &*stream {
            Stream::Tcp(_) => true,
            Stream::Tls(stream) => stream.get_ref().1.wants_read(),
        };
        is_drained && unless_blocked(stream.socket().peek(&mut [MaybeUninit::uninit()])).is_none()
    }
}

impl AsyncRead for Reader {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        let read = match &mut *self.0.stream.borrow_mut() {
            Stream::Tcp(stream) => Pin::new(stream).poll_read(context, into),
            Stream::Tls(stream) => Pin::new(&mut **stream).poll_read(context, into).map(ignore_truncation),
        };
        let count = (into.filled().len() - before) as u64;
        self.0.read_bytes.set(self.0.read_bytes.get() + count);
        read
    }
}

impl Writer {
    /// Drops this half without shutting it down.
    pub(crate) fn forget(mut self) {
        self.is_forgotten = true;
    }

    /// Makes the connection end with a reset, so that the replica does not take what it has received for complete.
    pub(crate) fn abort(self) {
        // This fails only if the connection has ended already.
        let _ = self.transport.stream.borrow().socket().set_linger(Some(Duration::ZERO));
        self.forget();
    }

    fn with_stream<T>(&self, operation: impl FnOnce(Pin<&mut (dyn AsyncWrite + Unpin)>) -> T) -> T {
        let mut stream = self.transport.stream.borrow_mut();
        let stream: &mut (dyn AsyncWrite + Unpin) = match &mut *stream {
            Stream::Tcp(stream) => stream,
            Stream::Tls(stream) => stream,
        };
        operation(Pin::new(stream))
    }

    fn count(&self, written: usize) -> usize {
        let total = &self.transport.written_bytes;
        total.set(total.get() + written as u64);
        written
    }
}

impl AsyncWrite for Writer {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(self.with_stream(|stream| stream.poll_write(context, bytes)))?;
        Poll::Ready(Ok(self.count(written)))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(self.with_stream(|stream| stream.poll_write_vectored(context, slices)))?;
        Poll::Ready(Ok(self.count(written)))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with_stream(|stream| stream.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with_stream(|stream| stream.poll_shutdown(context))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if !self.is_forgotten && Rc::strong_count(&self.transport) > 1 {
            // This fails only if the connection has ended already.
            let _ = self.transport.stream.borrow().socket().shutdown(Shutdown::Write);
        }
    }
}
