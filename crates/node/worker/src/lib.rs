//! Workers: processes without privileges, in which an agent runs the parsers of TLS, HTTP and compressed data.
//!
//! A worker is this binary, run as `gantry worker JOB` with an empty environment. Its standard input is a socket to the agent, over which
//! both sides send [`frame`]s. It confines itself before it reads any. The helpers of `gantry-helper` are started the same way.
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
use std::path::PathBuf;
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

/// Set in a helper, whose agent starts the workers.
static DELEGATE: OnceLock<Delegate> = OnceLock::new();

/// The variable with [`Launch::cgroup_files`].
const CGROUP_FILES: &str = "GANTRY_CGROUP_FILES";

enum Message {
    Spawn(Box<Command>, mpsc::SyncSender<io::Result<Child>>),
    Reap(Child),
}

/// Confines the calling process, which has one thread.
pub type Confine = fn() -> io::Result<()>;

/// Has another process start a worker, given the fields `job`, `channel` and `connection` of a [`Launch`].
pub type Delegate = Box<dyn Fn(&str, OwnedFd, Option<OwnedFd>) -> io::Result<()> + Send + Sync>;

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

/// Like [`enable`], for a process that cannot start workers itself. They end when their socket is closed.
pub fn delegate(start: Delegate) {
    DELEGATE.get_or_init(|| start);
}

/// Returns whether [`enable`] or [`delegate`] was called.
#[must_use]
pub fn is_enabled() -> bool {
    PARENT.get().is_some() || DELEGATE.get().is_some()
}

/// How to start a worker or a helper.
#[derive(Debug)]
pub struct Launch<'a> {
    /// The last argument of `gantry worker JOB`.
    pub job: &'a str,
    /// Its socket, which becomes its standard input.
    pub channel: OwnedFd,
    /// Becomes its standard output.
    pub connection: Option<OwnedFd>,
    /// The files through which it [joins](join_cgroup) a cgroup. Without any, it stays in that of the agent.
    pub cgroup_files: Vec<PathBuf>,
    /// Whether it gets the agent's environment variables.
    pub keeps_environment: bool,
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
        let spawned = Self::spawn(job, connection);
        let (worker, channel) = spawned.map_err(|error| failure(format!("failed to start: {error}")))?;
        match frame::read(&channel)? {
            (CONFINED, _) => Ok((worker, channel)),
            (_, reason) => Err(failure(frame::text(&reason))),
        }
    }

    fn spawn(job: &str, connection: Option<OwnedFd>) -> io::Result<(Self, UnixStream)> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(TIMEOUT))?;
        ours.set_write_timeout(Some(TIMEOUT))?;
        if let Some(start) = DELEGATE.get() {
            start(job, theirs.into(), connection)?;
            return Ok((Self(None), ours));
        }
        let worker = Self::launch(Launch {
            job,
            channel: theirs.into(),
            connection,
            cgroup_files: Vec::new(),
            keeps_environment: false,
        })?;
        Ok((worker, ours))
    }

    /// Starts the process, and does not wait for it.
    ///
    /// # Errors
    /// Fails if [`enable`] was not called, or the process cannot be created.
    pub fn launch(launch: Launch<'_>) -> io::Result<Self> {
        let parent = PARENT.get().ok_or(io::ErrorKind::Unsupported)?;
        let (reply, spawned) = mpsc::sync_channel(1);
        // If the thread is gone, so is `reply`.
        drop(parent.send(Message::Spawn(Box::new(command_for(launch)?), reply)));
        let child = spawned.recv().map_err(io::Error::other)??;
        Ok(Self(Some(child)))
    }

    /// Returns the process ID, unless another process has started it.
    #[must_use]
    pub fn id(&self) -> Option<u32> {
        self.0.as_ref().map(Child::id)
    }

    /// Returns whether the process has exited. Its ID may then be reused.
    pub fn has_exited(&mut self) -> bool {
        self.0
            .as_mut()
            .is_none_or(|child| matches!(child.try_wait(), Ok(Some(_))))
    }

    /// Kills the process, and waits until it has exited.
    pub fn stop(mut self) {
        if let Some(mut child) = self.0.take() {
            drop(child.kill());
            drop(child.wait());
        }
    }
}

fn command_for(launch: Launch<'_>) -> io::Result<Command> {
    // This is the running binary, even if an upgrade has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("gantry").args(["worker", launch.job]);
    if !launch.keeps_environment {
        command.env_clear();
    }
    if !launch.cgroup_files.is_empty() {
        let files = std::env::join_paths(launch.cgroup_files).map_err(io::Error::other)?;
        command.env(CGROUP_FILES, files);
    }
    command.stdin(launch.channel);
    command.stdout(launch.connection.map_or_else(Stdio::null, Stdio::from));
    command.stderr(Stdio::null());
    Ok(command)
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

/// Moves this process, which has one thread, into the cgroup that it was launched for. That is faster than being moved by the agent.
///
/// # Errors
/// Fails if the cgroup no longer exists.
pub fn join_cgroup() -> io::Result<()> {
    for file in std::env::var_os(CGROUP_FILES).iter().flat_map(std::env::split_paths) {
        let joined = std::fs::write(&file, "0");
        joined.map_err(|error| io::Error::other(format!("failed to join {}: {error}", file.display())))?;
    }
    Ok(())
}

/// Confines a worker, and reports the result to the agent. The worker can open no descriptor afterwards.
///
/// # Errors
/// Fails if `confine` does, or the agent has exited.
pub fn enter(confine: Confine) -> io::Result<()> {
    let channel = channel()?;
    match join_cgroup().and_then(|()| confine()) {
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
