//! A client socket that saves packets and system calls, since the kernel spends more time on a short connection than
//! the ingress does.
//!
//! The response to the first request carries its ACK, and the last response carries the FIN. The socket is registered
//! with the reactor only when it would block, which on a busy node never happens for a single-request client. HAProxy
//! uses all three optimizations.
//!
//! **Invariant:** nothing that the client may be waiting for is delayed.

use std::io::{self, IoSlice, Read};
use std::net::{Shutdown, TcpStream as StdStream};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Sleep;

use crate::limits::{TCP_KEEPALIVE, UNREGISTERED_MAX};

/// A client socket with lazy reactor registration.
pub(crate) struct Socket {
    has_read: bool,
    /// Delays reactor registration when no more input is expected.
    register_delay: Option<Pin<Box<Sleep>>>,
    close_state: Arc<CloseState>,
}

#[derive(Default)]
enum Stream {
    Unregistered(StdStream),
    Registered(TcpStream),
    /// The socket has been dropped, or reactor registration failed.
    #[default]
    Closed,
}

/// The state that a socket shares with its connection, bypassing hyper and TLS.
#[derive(Default)]
pub(crate) struct CloseState {
    /// Only the connection's thread locks it, but hyper requires a socket that could be sent to another.
    stream: Mutex<Stream>,
    is_all_read: AtomicBool,
    is_last_write: AtomicBool,
    is_aborted: AtomicBool,
    received_bytes: AtomicU64,
}

impl CloseState {
    pub(crate) fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Relaxed)
    }

    /// Marks the last request. Further reads only detect a disconnect.
    pub(crate) fn last_request(&self) {
        self.is_all_read.store(true, Relaxed);
    }

    /// Marks the last response. The socket is shut down right after the next write.
    pub(crate) fn last_response(&self) {
        self.is_last_write.store(true, Relaxed);
    }

    /// Makes the connection end with a reset, so that the client does not take what it has received for complete.
    pub(crate) fn abort(&self) {
        self.is_aborted.store(true, Relaxed);
    }

    /// Waits until the client has closed its side or reset the connection, also behind input that has not been read.
    #[expect(deprecated, reason = "sound for an owned descriptor; the replacement is unsafe")]
    pub(crate) async fn closed_by_client(&self) -> io::Result<()> {
        // The readiness of the original descriptor belongs to its reader.
        let duplicate = self.stream().raw()?.try_clone()?;
        let duplicate = AsyncFd::with_interest(duplicate, Interest::READABLE)?;
        loop {
            let mut event = duplicate.readable().await?;
            if event.ready().is_read_closed() {
                return Ok(());
            }
            event.clear_ready();
        }
    }

    fn stream(&self) -> MutexGuard<'_, Stream> {
        self.stream.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Socket {
    /// Sets the listener options that accepted connections inherit.
    pub(crate) fn prepare(listener: &std::net::TcpListener) -> io::Result<()> {
        let listener = SockRef::from(listener);
        listener.set_tcp_nodelay(true)?;
        listener.set_tcp_keepalive(&TCP_KEEPALIVE)?;
        listener.set_tcp_quickack(false)
    }

    /// Wraps a connection accepted from a prepared listener.
    pub(crate) fn new(stream: StdStream, close_state: Arc<CloseState>) -> Self {
        *close_state.stream() = Stream::Unregistered(stream);
        Self {
            has_read: false,
            register_delay: None,
            close_state,
        }
    }

    fn poll_receive(&mut self, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut stream = self.close_state.stream();
        if let Stream::Unregistered(stream) = &mut *stream {
            if !self.has_read
                && let Some(read) = unless_blocked(stream.read(into.initialize_unfilled()))
            {
                return Poll::Ready(read.map(|count| into.advance(count)));
            }
            if self.close_state.is_all_read.load(Relaxed) {
                let register_delay = || Box::pin(tokio::time::sleep(UNREGISTERED_MAX));
                ready!(
                    self.register_delay
                        .get_or_insert_with(register_delay)
                        .as_mut()
                        .poll(context)
                );
            }
        }
        Pin::new(stream.register()?).poll_read(context, into)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let stream = std::mem::take(&mut *self.close_state.stream());
        if self.close_state.is_aborted.load(Relaxed) {
            // This fails only if the connection has ended already.
            let _ = stream.raw().and_then(|raw| raw.set_linger(Some(Duration::ZERO)));
        }
    }
}

impl Stream {
    fn register(&mut self) -> io::Result<&mut TcpStream> {
        if matches!(self, Self::Unregistered(_))
            && let Self::Unregistered(stream) = std::mem::replace(self, Self::Closed)
        {
            *self = Self::Registered(TcpStream::from_std(stream)?);
        }
        match self {
            Self::Registered(stream) => Ok(stream),
            Self::Unregistered(_) | Self::Closed => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    fn raw(&self) -> io::Result<SockRef<'_>> {
        match self {
            Self::Unregistered(stream) => Ok(stream.into()),
            Self::Registered(stream) => Ok(stream.into()),
            Self::Closed => Err(io::ErrorKind::NotConnected.into()),
        }
    }
}

/// Returns the result of a read or write, or `None` if it would block.
pub(crate) fn unless_blocked(done: io::Result<usize>) -> Option<io::Result<usize>> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
        done => Some(done),
    }
}

/// Returns whether the first read is a complete request. A client with more to send may wait for an ACK first (Nagle,
/// RFC 896), which would take 40 ms.
fn is_complete_request(first: &[u8]) -> bool {
    first.starts_with(b"GET ") && first.ends_with(b"\r\n\r\n")
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        ready!(self.poll_receive(context, into))?;
        // Only this thread writes it, so a locked addition is not needed.
        let received_bytes = self.close_state.received_bytes() + (into.filled().len() - before) as u64;
        self.close_state.received_bytes.store(received_bytes, Relaxed);
        if !std::mem::replace(&mut self.has_read, true) && !is_complete_request(into.filled()) {
            self.close_state.stream().raw()?.set_tcp_quickack(true)?;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let more = if self.close_state.is_last_write.load(Relaxed) {
            libc::MSG_MORE
        } else {
            0
        };
        let send = |socket: SockRef<'_>| socket.send_vectored_with_flags(slices, libc::MSG_NOSIGNAL | more);
        let mut stream = self.close_state.stream();
        if let Stream::Unregistered(stream) = &*stream
            && let Some(sent) = unless_blocked(send(stream.into()))
        {
            return Poll::Ready(sent);
        }
        let stream = &*stream.register()?;
        loop {
            ready!(stream.poll_write_ready(context))?;
            if let Some(sent) = unless_blocked(stream.try_io(Interest::WRITABLE, || send(stream.into()))) {
                return Poll::Ready(sent);
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.close_state.stream().raw()?.shutdown(Shutdown::Write))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::listener::{self, Listener};

    const GET: &str = "GET / HTTP/1.1\r\n\r\n";

    /// Returns a client and its server socket, which has read `first` without blocking.
    async fn connect_and_read(first: &str) -> io::Result<(TcpStream, Socket)> {
        let bound = listener::bind(([127, 0, 0, 1], 0).into())?;
        let listener = Listener::share(&bound)?;
        let mut client = TcpStream::connect(std::net::TcpListener::from(bound).local_addr()?).await?;
        let (stream, _) = listener.accept().await?;
        assert!(
            stream.nodelay()? && SockRef::from(&stream).keepalive()? && !SockRef::from(&stream).tcp_quickack()?,
            "inherited"
        );
        client.write_all(first.as_bytes()).await?;
        while stream.peek(&mut [0]).is_err() {
            tokio::task::yield_now().await;
        }
        let mut socket = Socket::new(stream, Arc::default());
        socket.read_exact(&mut vec![0; first.len()]).await?;
        Ok((client, socket))
    }

    #[tokio::test]
    async fn incomplete_request_is_acknowledged_immediately() -> io::Result<()> {
        for first in ["GET / HTTP/1.1\r\n", "POST / HTTP/1.1\r\n\r\n", "\x16\x03\x01"] {
            let (_client, socket) = connect_and_read(first).await?;
            assert!(socket.close_state.stream().raw()?.tcp_quickack()?, "{first}");
        }
        Ok(())
    }

    #[tokio::test]
    async fn last_response_registers_with_reactor_only_if_it_blocks() -> io::Result<()> {
        for (length, is_registered) in [(100, false), (64 << 20, true)] {
            let (mut client, mut socket) = connect_and_read(GET).await?;
            socket.close_state.last_request();
            socket.close_state.last_response();
            let respond = async {
                socket.write_all(&vec![0; length]).await?;
                socket.shutdown().await
            };
            let mut read = Vec::new();
            tokio::try_join!(respond, client.read_to_end(&mut read))?;
            assert_eq!(
                (
                    read.len(),
                    matches!(*socket.close_state.stream(), Stream::Registered(_))
                ),
                (length, is_registered)
            );
        }
        Ok(())
    }

    #[tokio::test]
    async fn disconnect_after_last_request_is_detected() -> io::Result<()> {
        let (client, mut socket) = connect_and_read(GET).await?;
        socket.close_state.last_request();
        drop(client);
        assert_eq!(socket.read(&mut [0]).await?, 0);
        Ok(())
    }
}
