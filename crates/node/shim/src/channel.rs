//! The sync channel between a process that is being set up and its parent. The process sends requests or a failure; EOF
//! means that it has executed its program.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use gantry_sys::{Errno, socket};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use serde::{Deserialize, Serialize};

use crate::Failure;
use crate::failure::FailureContext;
use crate::wire::MESSAGE_LENGTH_MAX;

/// One end of the channel.
#[derive(Debug)]
pub(crate) struct Channel(OwnedFd);

/// A message from the process, in wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Message {
    /// The attached descriptor is the master of the process's terminal.
    Terminal,
    /// The process is waiting for the host hooks to run.
    Hooks,
    /// The process is set up and waiting to be started.
    Created,
    /// Setup failed.
    Failed(Failure),
}

/// A message received over a [`Channel`].
#[derive(Debug)]
pub(crate) enum InitMessage {
    /// The master of the process's terminal.
    Terminal(OwnedFd),
    /// The process is waiting for the host hooks to run, followed by [`Channel::resume`].
    Hooks,
    /// The process is set up and waiting to be started.
    Created,
    /// Setup failed.
    Failed(Failure),
    /// The process has executed its program.
    Executed,
}

/// The message that resumes a waiting process.
const RESUME: &[u8] = b"resume";

impl Channel {
    /// Creates the parent's and the child's ends.
    pub(crate) fn pair() -> Result<(Self, Self), Failure> {
        socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)
            .map(|(left, right)| (Self(left), Self(right)))
            .context("create", "a socket pair")
    }

    /// Wraps an existing connection.
    pub(crate) fn from_connection(connection: OwnedFd) -> Self {
        Self(connection)
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    pub(crate) fn send_terminal(&self, master: &OwnedFd) -> Result<(), Failure> {
        self.send(&Message::Terminal, &[master.as_fd()])
    }

    pub(crate) fn request_hooks(&self) -> Result<(), Failure> {
        self.send(&Message::Hooks, &[])?;
        self.wait()
    }

    pub(crate) fn send_created(&self) -> Result<(), Failure> {
        self.send(&Message::Created, &[])
    }

    /// Reports a failure to the peer. Errors are ignored, because there is nowhere else to report them.
    pub(crate) fn send_failure(&self, failure: &Failure) {
        let _ = self.send(&Message::Failed(failure.clone()), &[]);
    }

    fn send(&self, message: &Message, fds: &[BorrowedFd<'_>]) -> Result<(), Failure> {
        let text = serde_json::to_vec(message).map_err(|error| Failure::with_reason("send to", "the shim", error))?;
        socket::send(&self.0, &text, fds).context("send to", "the shim")
    }

    /// Resumes a waiting process.
    pub(crate) fn resume(&self) -> Result<(), Failure> {
        socket::send(&self.0, RESUME, &[]).context("resume", "the process")
    }

    /// Resumes a held process, and waits until it has executed its program.
    pub(crate) fn start(&self) -> Result<(), Failure> {
        self.resume()?;
        loop {
            match self.receive()? {
                InitMessage::Executed => return Ok(()),
                InitMessage::Failed(failure) => return Err(failure),
                InitMessage::Terminal(_) | InitMessage::Hooks | InitMessage::Created => {}
            }
        }
    }

    /// Waits for [`Channel::resume`].
    pub(crate) fn wait(&self) -> Result<(), Failure> {
        let mut buffer = [0; RESUME.len()];
        match socket::receive(&self.0, &mut buffer) {
            Ok((length, _)) if buffer[..length] == *RESUME => Ok(()),
            Ok(_) | Err(Errno::ECONNRESET) => Err(Failure::with_reason(
                "wait for",
                "the start signal",
                "the peer closed the connection",
            )),
            Err(errno) => Err(Failure::new("wait for", "the start signal", errno)),
        }
    }

    /// Waits for the next message.
    pub(crate) fn receive(&self) -> Result<InitMessage, Failure> {
        let mut buffer = vec![0; MESSAGE_LENGTH_MAX];
        let (length, fds) = match socket::receive(&self.0, &mut buffer) {
            Err(Errno::ECONNRESET) => return Ok(InitMessage::Executed),
            result => result.context("receive from", "the process")?,
        };
        if length == 0 {
            return Ok(InitMessage::Executed);
        }
        let message = serde_json::from_slice(&buffer[..length])
            .map_err(|error| Failure::with_reason("receive from", "the process", error))?;
        match (message, fds.into_iter().next()) {
            (Message::Terminal, Some(master)) => Ok(InitMessage::Terminal(master)),
            (Message::Terminal, None) => Err(Failure::with_reason(
                "receive from",
                "the process",
                "missing terminal descriptor",
            )),
            (Message::Hooks, _) => Ok(InitMessage::Hooks),
            (Message::Created, _) => Ok(InitMessage::Created),
            (Message::Failed(failure), _) => Ok(InitMessage::Failed(failure)),
        }
    }
}

/// Starts a held container through a `connection` to its start socket, and returns once it has executed its program.
///
/// # Errors
/// Returns the reason why the exec failed. The container has exited in that case.
pub fn start_held(connection: OwnedFd) -> Result<(), Failure> {
    Channel::from_connection(connection).start()
}
