//! Helpers that copy between a container process's file descriptors and gRPC messages.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use gantry_proto::api::TerminalSize;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;

use super::Sender;
use crate::drivers::AttachedOutput;
use crate::host::descriptor::register_fd;

/// Maximum bytes per read.
const READ_BYTES: usize = 32 * 1024;
/// After a process exits, its output is awaited for this many intervals. A surviving child would keep it open forever.
const DRAIN_INTERVALS: u32 = 10;
const DRAIN_INTERVAL: Duration = Duration::from_millis(50);

/// A file descriptor registered with the event loop.
type Stream = Arc<AsyncFd<OwnedFd>>;

/// An output stream of a process.
#[derive(Debug, Clone, Copy)]
pub(super) enum Output {
    Stdout,
    Stderr,
}

/// How the input stream of a client ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum InputEnd {
    /// The client closed its input and is waiting for the exit.
    Eof,
    /// The client detached, leaving the process running.
    Detached,
    Disconnected,
}

/// The standard input of a process, until it is closed.
pub(super) struct Stdin(Option<Stream>);

impl Stdin {
    pub(super) fn open(fd: Option<OwnedFd>) -> io::Result<Self> {
        fd.map(|fd| make_async(fd, Interest::WRITABLE)).transpose().map(Self)
    }

    /// Writes the data. Once the process has closed its end, input is discarded.
    pub(super) async fn write(&mut self, data: &[u8]) {
        if let Some(fd) = &self.0
            && write_all(fd, data).await.is_err()
        {
            self.0 = None;
        }
    }

    /// Closes this writer, and returns whether it was open.
    pub(super) fn close(&mut self) -> bool {
        self.0.take().is_some()
    }
}

/// The output streams of a process.
pub(super) struct Outputs(Vec<(Output, Stream)>);

impl Outputs {
    /// Opens a terminal, which counts as standard output, or the pipes that are wanted.
    pub(super) fn open(output: AttachedOutput, is_wanted: impl Fn(Output) -> bool) -> io::Result<Self> {
        let fds = match output {
            AttachedOutput::Terminal(fd) => vec![(Output::Stdout, fd)],
            AttachedOutput::Pipes { stdout, stderr } => {
                let both = [(Output::Stdout, stdout), (Output::Stderr, stderr)];
                both.into_iter().filter(|(output, _)| is_wanted(*output)).collect()
            }
        };
        let mut streams = Vec::new();
        for (output, fd) in fds {
            streams.push((output, make_async(fd, Interest::READABLE)?));
        }
        Ok(Self(streams))
    }

    /// Sends the output as messages, until the streams or the client close.
    pub(super) async fn forward<T>(&self, sender: &Sender<T>, message: fn(Output, Bytes) -> T) {
        let mut pumps = Vec::new();
        for (output, fd) in &self.0 {
            let send = move |data| async move { sender.send(Ok(message(*output, data))).await.is_ok() };
            pumps.push(pump(Arc::clone(fd), send));
        }
        join_all(pumps).await;
    }

    /// Reads the output until the streams close, so that the process does not block on a full pipe.
    pub(super) async fn discard(self) {
        let mut pumps = Vec::new();
        for (_, fd) in self.0 {
            pumps.push(pump(fd, |_| std::future::ready(true)));
        }
        join_all(pumps).await;
    }
}

fn make_async(fd: OwnedFd, interest: Interest) -> io::Result<Stream> {
    let flags = OFlag::from_bits_retain(fcntl(fd.as_fd(), FcntlArg::F_GETFL)?);
    fcntl(fd.as_fd(), FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
    register_fd(fd, interest).map(Arc::new)
}

/// Converts a terminal size to the kernel's rows and columns.
pub(super) fn dimensions(size: TerminalSize) -> (u16, u16) {
    let dimension = |value: u32| u16::try_from(value).unwrap_or(u16::MAX);
    (dimension(size.rows), dimension(size.columns))
}

/// Forwards data from `fd` until EOF, or until `forward` returns false.
async fn pump<F: Future<Output = bool>>(fd: Stream, mut forward: impl FnMut(Bytes) -> F) {
    let mut buffer = vec![0; READ_BYTES];
    // Reading a terminal fails once its last process has exited.
    while let Ok(length @ 1..) = fd
        .async_io(Interest::READABLE, |fd| Ok(nix::unistd::read(fd, &mut buffer)?))
        .await
    {
        if !forward(Bytes::copy_from_slice(&buffer[..length])).await {
            return;
        }
    }
}

/// Runs the pumps of an exited process until EOF or a timeout. The timeout is suspended while `responses` is full, so a
/// slow client receives all output.
pub(super) async fn drain<T>(pumps: impl Future, responses: &mpsc::Sender<T>) {
    let mut pumps = std::pin::pin!(pumps);
    let mut intervals = 0;
    while intervals < DRAIN_INTERVALS && tokio::time::timeout(DRAIN_INTERVAL, &mut pumps).await.is_err() {
        if responses.capacity() > 0 || responses.is_closed() {
            intervals += 1;
        }
    }
}

async fn write_all(fd: &AsyncFd<OwnedFd>, mut data: &[u8]) -> io::Result<()> {
    while !data.is_empty() {
        let written = fd
            .async_io(Interest::WRITABLE, |fd| Ok(nix::unistd::write(fd, data)?))
            .await?;
        data = &data[written..];
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Drains a pipe that contains `output` to a client that starts reading after twice the timeout.
    async fn drain_to_slow_client(output: &[u8], has_surviving_writer: bool) -> Vec<u8> {
        let (reader, writer) = nix::unistd::pipe2(OFlag::O_CLOEXEC).expect("a pipe");
        nix::unistd::write(&writer, output).expect("the output fits in the pipe");
        let _writer = has_surviving_writer.then_some(writer);
        let (sender, mut receiver) = mpsc::channel(1);
        sender.send(Bytes::new()).await.expect("the channel has capacity");
        let client = tokio::spawn(async move {
            tokio::time::sleep(DRAIN_INTERVAL * DRAIN_INTERVALS * 2).await;
            let mut received = Vec::new();
            while let Some(data) = receiver.recv().await {
                received.extend(data);
            }
            received
        });
        let reader = make_async(reader, Interest::READABLE).expect("registered");
        let responses = &sender;
        let forward = |data| async move { responses.send(data).await.is_ok() };
        drain(pump(reader, forward), responses).await;
        drop(sender);
        client.await.expect("the client finishes")
    }

    #[tokio::test]
    async fn slow_client_receives_the_last_output() {
        assert_eq!(drain_to_slow_client(b"last line", false).await, b"last line");
    }

    #[tokio::test]
    async fn surviving_writer_does_not_block_the_exit() {
        assert_eq!(drain_to_slow_client(b"last line", true).await, b"last line");
    }
}
