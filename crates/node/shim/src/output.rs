//! Splits the container's output into log records and forwards it to attached readers.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::unistd::pipe2;

use crate::Failure;
use crate::failure::FailureContext;
use crate::log::{LogWriter, Stream, TEXT_LENGTH_MAX};
use crate::stdio::set_nonblocking;

/// Bytes per read. A pipe holds 64 KiB.
const CHUNK_LENGTH: usize = 16 * 1024;

/// The shim's end of one of the container's output streams.
#[derive(Debug)]
pub(crate) struct Output {
    fd: OwnedFd,
    stream: Stream,
    /// The start of an incomplete line.
    rest: Vec<u8>,
    /// Whether the stream has reached EOF.
    pub(crate) is_closed: bool,
}

/// The result of a read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReadStatus {
    /// More data may be available.
    More,
    /// No data is currently available.
    Empty,
    /// The stream has reached EOF.
    Eof,
}

impl Output {
    /// `fd` must be non-blocking.
    pub(crate) fn new(fd: OwnedFd, stream: Stream) -> Self {
        Self {
            fd,
            stream,
            rest: Vec::new(),
            is_closed: false,
        }
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    pub(crate) fn stream(&self) -> Stream {
        self.stream
    }

    /// Reads once, logs the data and forwards it to attached readers.
    pub(crate) fn forward(&mut self, log: &mut LogWriter, attached: &mut [Attachment]) -> ReadStatus {
        let mut chunk = [0; CHUNK_LENGTH];
        match nix::unistd::read(&self.fd, &mut chunk) {
            Ok(0) => ReadStatus::Eof,
            Ok(length) => {
                self.accept(&chunk[..length], log);
                for attachment in attached
                    .iter_mut()
                    .filter(|attachment| attachment.stream == self.stream)
                {
                    attachment.send(&chunk[..length]);
                }
                ReadStatus::More
            }
            Err(Errno::EAGAIN) => ReadStatus::Empty,
            Err(Errno::EINTR) => ReadStatus::More,
            // A terminal returns EIO once its last user has closed it.
            Err(_) => ReadStatus::Eof,
        }
    }

    fn accept(&mut self, mut bytes: &[u8], log: &mut LogWriter) {
        while let Some(end) = bytes.iter().position(|byte| *byte == b'\n') {
            let line = &bytes[..end];
            let after = &bytes[end + 1..];
            self.rest.extend_from_slice(line);
            self.split_long_line(log);
            log.append(self.stream, true, &self.rest);
            self.rest.clear();
            bytes = after;
        }
        self.rest.extend_from_slice(bytes);
        self.split_long_line(log);
    }

    fn split_long_line(&mut self, log: &mut LogWriter) {
        while self.rest.len() > TEXT_LENGTH_MAX {
            let after = self.rest.split_off(TEXT_LENGTH_MAX);
            log.append(self.stream, false, &self.rest);
            self.rest = after;
        }
    }

    /// Logs a final line that has no line ending.
    pub(crate) fn finish(&mut self, log: &mut LogWriter) {
        if !self.rest.is_empty() {
            log.append(self.stream, false, &self.rest);
            self.rest.clear();
        }
    }
}

/// A reader that receives a copy of one output stream. As with a pipe, a slow reader blocks the container.
#[derive(Debug)]
pub(crate) struct Attachment {
    fd: OwnedFd,
    stream: Stream,
    /// Data that did not fit into the pipe.
    pending: Vec<u8>,
    /// Whether the reader has disconnected.
    pub(crate) is_closed: bool,
}

impl Attachment {
    /// Creates an attachment and returns it with the read end of its pipe.
    pub(crate) fn create(stream: Stream) -> Result<(Self, OwnedFd), Failure> {
        let (read, write) = pipe2(OFlag::O_CLOEXEC).context("create", "a pipe")?;
        set_nonblocking(&write)?;
        let attachment = Self {
            fd: write,
            stream,
            pending: Vec::new(),
            is_closed: false,
        };
        Ok((attachment, read))
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    pub(crate) fn stream(&self) -> Stream {
        self.stream
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    fn send(&mut self, bytes: &[u8]) {
        self.pending.extend_from_slice(bytes);
        self.flush();
    }

    /// Writes as much pending data as fits.
    pub(crate) fn flush(&mut self) {
        while !self.pending.is_empty() {
            match nix::unistd::write(&self.fd, &self.pending) {
                Ok(length) => drop(self.pending.drain(..length)),
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => return,
                Err(_) => {
                    self.pending.clear();
                    self.is_closed = true;
                }
            }
        }
    }
}
