//! Detects a dead peer within a fixed time of its last packet.
//!
//! TCP keep-alive does that for an idle connection. However, the kernel sends no keep-alive probes while data is unacknowledged, and
//! measures `TCP_USER_TIMEOUT` from the first transmission of that data. A write just before the keep-alive would have failed
//! therefore doubles the time, to more than a node's lease.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};

use crate::limits::{KEEPALIVE_TIMEOUT, SERVER_KEEPALIVE_INTERVAL, TCP_KEEPALIVE_IDLE, TCP_USER_TIMEOUT};

/// The time that a peer has to acknowledge a write, however long it was silent before. It allows for one retransmission.
const ACKNOWLEDGE_MIN: Duration = Duration::from_millis(500);

/// Enables TCP keep-alive and the user timeout on a stream.
pub(crate) fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
    set_keepalive(stream, TCP_KEEPALIVE_IDLE, TCP_USER_TIMEOUT)
}

/// Like [`enable_keepalive`], for the server's end of an agent's connection, which only has to be released eventually.
pub(crate) fn enable_slow_keepalive(stream: &TcpStream) -> io::Result<()> {
    set_keepalive(
        stream,
        SERVER_KEEPALIVE_INTERVAL,
        SERVER_KEEPALIVE_INTERVAL + KEEPALIVE_TIMEOUT,
    )
}

#[cfg_attr(
    not(target_os = "linux"),
    expect(unused_variables, reason = "only Linux has a user timeout")
)]
fn set_keepalive(stream: &TcpStream, idle: Duration, timeout: Duration) -> io::Result<()> {
    let seconds = |time: Duration| u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    #[cfg(target_os = "linux")]
    setsockopt(stream, sockopt::TcpKeepIdle, &seconds(idle))?;
    #[cfg(target_os = "macos")]
    setsockopt(stream, sockopt::TcpKeepAlive, &seconds(idle))?;
    setsockopt(stream, sockopt::TcpKeepInterval, &1)?;
    #[cfg(target_os = "linux")]
    setsockopt(stream, sockopt::TcpUserTimeout, &(seconds(timeout) * 1000))?;
    Ok(())
}

/// A connection whose reads fail once the peer has sent nothing, not even an acknowledgement, for [`TCP_USER_TIMEOUT`].
///
/// One task must both read and write, as HTTP/2 connections do.
#[derive(Debug)]
pub(crate) struct MonitoredStream {
    stream: TcpStream,
    /// The next check. Set from a write until everything is acknowledged, so that an idle connection needs no timer.
    check: Option<Pin<Box<Sleep>>>,
}

impl MonitoredStream {
    /// Enables TCP keep-alive and the user timeout on the stream.
    pub(crate) fn new(stream: TcpStream) -> io::Result<Self> {
        enable_keepalive(&stream)?;
        Ok(Self { stream, check: None })
    }

    fn schedule_check(&mut self, context: &mut Context<'_>) {
        if self.check.is_none() {
            let check = self.check.insert(Box::pin(sleep(ACKNOWLEDGE_MIN)));
            // Registers the task, whose next read then performs the check.
            let _ = check.as_mut().poll(context);
        }
    }

    /// Is ready only with an error.
    fn poll_check(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(check) = &mut self.check {
            ready!(check.as_mut().poll(context));
            #[cfg(target_os = "linux")]
            let silence = gantry_sys::socket::unacknowledged_silence(&self.stream)?;
            // Other systems do not report it.
            #[cfg(not(target_os = "linux"))]
            let silence = None::<Duration>;
            let remaining = silence.map(|silence| TCP_USER_TIMEOUT.saturating_sub(silence));
            if remaining == Some(Duration::ZERO) {
                return Poll::Ready(Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the peer stopped responding",
                )));
            }
            self.check = remaining.map(|remaining| Box::pin(sleep(remaining)));
        }
        Poll::Pending
    }
}

impl AsyncRead for MonitoredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.stream).poll_read(context, buffer) {
            Poll::Pending => self.poll_check(context),
            Poll::Ready(result) => Poll::Ready(result),
        }
    }
}

impl AsyncWrite for MonitoredStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.schedule_check(context);
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.schedule_check(context);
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

#[cfg(test)]
mod tests {
    use std::process::Command;

    use nix::sched::{CloneFlags, unshare};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_write_does_not_delay_the_detection_of_a_dead_peer() {
        if let Err(error) = unshare(CloneFlags::CLONE_NEWNET) {
            eprintln!("SKIP: cannot create a network namespace: {error}");
            return;
        }
        gantry_sys::loopback::bring_up().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connected = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut stream = MonitoredStream::new(connected).unwrap();

        // The peer's kernel acknowledges, although its process neither reads nor responds.
        stream.write_all(b"first").await.unwrap();
        let read = timeout(TCP_USER_TIMEOUT + ACKNOWLEDGE_MIN, stream.read_u8()).await;
        assert!(read.is_err(), "{read:?}");

        stream.write_all(b"second").await.unwrap();
        let drop_all = "add table ip test; add chain ip test in { type filter hook input priority 0; policy drop; }";
        assert!(Command::new("nft").arg(drop_all).status().unwrap().success());
        sleep(Duration::from_secs(1)).await;
        stream.write_all(b"third").await.unwrap();
        // The kernel's own `ETIMEDOUT` would come a second later.
        let error = timeout(4 * TCP_USER_TIMEOUT, stream.read_u8())
            .await
            .unwrap()
            .unwrap_err();
        assert_eq!(error.to_string(), "the peer stopped responding");
    }
}
