//! Workers: processes without privileges, in which an agent runs the parsers of TLS, HTTP and compressed data.
//!
//! A worker is this binary, run as `gantry worker JOB` with an empty environment. Its standard input is a socket to the agent, over which
//! both sides send [`frame`]s. It confines itself before it reads any. The process for a backup repository is started the same way, but
//! keeps its privileges and its environment.
//!
//! **Invariant:** after [`enable`], a job runs in a worker or fails. Other processes, such as the CLI, run the same code themselves.
//! **Invariant:** the agent trusts a worker no more than the server or the archive that the worker reads.
//!
//! Out of scope: the jobs, and the confinement.

pub mod frame;

use std::fmt::Display;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

/// The tags of a worker's first frame. The second has a reason.
const CONFINED: u8 = 0;
const NOT_CONFINED: u8 = 1;

/// Timeout for each blocking read or write. A worker that needs no network responds within a second, unless the node is overloaded.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Leads to the thread that is the parent of all workers. Each worker causes two messages, which bounds the queue.
static PARENT: OnceLock<mpsc::Sender<Message>> = OnceLock::new();

enum Message {
    Spawn(Box<Command>, mpsc::SyncSender<io::Result<Child>>),
    Reap(Child),
}

/// Confines the calling process, which has one thread.
pub type Confine = fn() -> io::Result<()>;

/// Makes this process use workers from now on. Its `main` must run the job when it is invoked as `gantry worker JOB`.
///
/// # Errors
/// Fails if a thread cannot be started.
pub fn enable() -> io::Result<()> {
    let (sender, receiver) = mpsc::channel();
    // The kernel sends the parent-death signal when the spawning *thread* exits, so that must live as long as the process.
    let thread = std::thread::Builder::new().name("workers".to_string());
    thread.spawn(move || receiver.into_iter().for_each(handle))?;
    PARENT.get_or_init(|| sender);
    Ok(())
}

fn handle(message: Message) {
    match message {
        Message::Spawn(mut command, reply) => {
            let child = command.spawn();
            // This closes the agent's copies of the worker's sockets.
            drop(command);
            drop(reply.send(child));
        }
        Message::Reap(mut child) => drop(child.wait()),
    }
}

/// Returns whether [`enable`] was called.
#[must_use]
pub fn is_enabled() -> bool {
    PARENT.get().is_some()
}

/// A running worker, which is killed when this is dropped.
#[derive(Debug)]
pub struct Worker(Option<Child>);

impl Worker {
    /// Starts a worker, and blocks until it is confined. `connection` becomes its standard output. Returns it with the socket to it.
    ///
    /// # Errors
    /// Fails with a [`failure`] if it cannot be started or confined.
    pub fn start(job: &str, connection: Option<OwnedFd>) -> io::Result<(Self, UnixStream)> {
        let mut command = command_for(job);
        command
            .env_clear()
            .stdout(connection.map_or_else(Stdio::null, Stdio::from));
        Self::start_command(command)
    }

    /// Like [`Worker::start`], for a job that opens its own connections, and so needs the agent's variables for proxies and CAs.
    ///
    /// # Errors
    /// As for [`Worker::start`].
    pub fn start_with_environment(job: &str) -> io::Result<(Self, UnixStream)> {
        Self::start_command(command_for(job))
    }

    fn start_command(command: Command) -> io::Result<(Self, UnixStream)> {
        let spawned = Self::spawn(command);
        let (worker, channel) = spawned.map_err(|error| failure(format!("failed to start: {error}")))?;
        match frame::read(&channel)? {
            (CONFINED, _) => Ok((worker, channel)),
            (_, reason) => Err(failure(frame::text(&reason))),
        }
    }

    fn spawn(mut command: Command) -> io::Result<(Self, UnixStream)> {
        let parent = PARENT.get().ok_or(io::ErrorKind::Unsupported)?;
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(TIMEOUT))?;
        ours.set_write_timeout(Some(TIMEOUT))?;
        command.stdin(OwnedFd::from(theirs));
        let (reply, spawned) = mpsc::sync_channel(1);
        // If the thread is gone, so is `reply`.
        drop(parent.send(Message::Spawn(Box::new(command), reply)));
        let child = spawned.recv().map_err(io::Error::other)??;
        Ok((Self(Some(child)), ours))
    }
}

fn command_for(job: &str) -> Command {
    // This is the running binary, even if an upgrade has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("gantry").args(["worker", job]);
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command
}

impl Drop for Worker {
    fn drop(&mut self) {
        if let (Some(mut child), Some(parent)) = (self.0.take(), PARENT.get()) {
            drop(child.kill());
            drop(parent.send(Message::Reap(child)));
        }
    }
}

/// Returns a worker's socket to the agent.
///
/// # Errors
/// Fails if standard input is closed.
pub fn channel() -> io::Result<UnixStream> {
    Ok(io::stdin().as_fd().try_clone_to_owned()?.into())
}

/// Confines a worker, and reports the result to the agent. The worker can open no descriptor afterwards.
///
/// # Errors
/// Fails if `confine` does, or the agent has exited.
pub fn enter(confine: Confine) -> io::Result<()> {
    let channel = channel()?;
    match confine() {
        Ok(()) => frame::write(&channel, CONFINED, &[]),
        Err(error) => frame::write(&channel, NOT_CONFINED, error.to_string().as_bytes()).and(Err(error)),
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the node's worker process {0}")]
struct Failure(String);

/// Returns an error that blames the worker, and not its input. `what` continues "the node's worker process".
pub fn failure(what: impl Display) -> io::Error {
    io::Error::other(Failure(what.to_string()))
}

/// Returns whether an error is a [`failure`].
#[must_use]
pub fn is_failure(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<Failure>())
}
