//! The agent's handle to the ingress process.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

use super::ProcessError;
use super::wire::{Identity, READY, Request, Response, Start};
use crate::snapshot::IngressSnapshot;
use crate::stats::{Report, ResponseCounts};

/// Timeout for the process to start or respond.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The command that starts the ingress process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Launcher {
    /// The program, which must call [`super::run`] when given the arguments.
    pub program: PathBuf,
    /// Its arguments.
    pub arguments: Vec<OsString>,
    /// Its name in process listings.
    pub name: OsString,
    /// Its log file.
    pub log: PathBuf,
}

/// A handle to a running ingress process.
#[derive(Debug)]
pub struct Handle {
    socket: PathBuf,
    identity: Identity,
    /// A connection that closes when the process exits.
    liveness: UnixStream,
}

impl Handle {
    /// Connects to the process that serves a control socket, regardless of which agent started it. Returns `None` if
    /// there is none.
    pub async fn find(socket: &Path) -> Option<Self> {
        let liveness = UnixStream::connect(socket).await.ok()?;
        let Ok(Response::Identity(identity)) = call(socket, &Request::Identify).await else {
            return None;
        };
        Some(Self {
            socket: socket.to_path_buf(),
            identity: *identity,
            liveness,
        })
    }

    /// Starts a process that replaces any running one and takes over its listening sockets.
    ///
    /// # Errors
    /// Fails if the process does not start.
    pub async fn start(launcher: &Launcher, identity: Identity, socket: &Path) -> Result<Self, ProcessError> {
        let start = Start {
            identity,
            socket: socket.to_path_buf(),
        };
        let first_line = tokio::time::timeout(TIMEOUT, spawn(launcher, &start)).await;
        let failed = |detail: String| ProcessError::Start { detail };
        match first_line {
            Ok(Ok(line)) if line.trim_end() == READY => {}
            Ok(Ok(_)) => return Err(failed(format!("see {}", launcher.log.display()))),
            Ok(Err(error)) => return Err(failed(error.to_string())),
            Err(_) => return Err(failed(format!("not ready within {} s", TIMEOUT.as_secs()))),
        }
        let liveness = UnixStream::connect(socket).await;
        Ok(Self {
            socket: start.socket,
            identity: start.identity,
            liveness: liveness.map_err(|error| unreachable_error(socket, error))?,
        })
    }

    /// Returns the build and configuration of the process.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Waits until the process exits.
    pub async fn exited(&self) {
        loop {
            // The process never writes to this connection.
            match self
                .liveness
                .readable()
                .await
                .and_then(|()| self.liveness.try_read(&mut [0]))
            {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(_) | Err(_) => return,
            }
        }
    }

    /// Returns whether the process has exited.
    #[must_use]
    pub fn has_exited(&self) -> bool {
        !matches!(self.liveness.try_read(&mut [0]), Err(error) if error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Updates the process from `before` to `next`, or replaces its whole state if `before` is `None`. Returns the
    /// errors that affect serving.
    ///
    /// # Errors
    /// Fails if the process is unreachable or rejects the update.
    pub async fn apply(
        &self,
        before: Option<&IngressSnapshot>,
        next: &IngressSnapshot,
    ) -> Result<Vec<String>, ProcessError> {
        let delta = match before {
            Some(before) => before.delta_to(next),
            None => next.full_delta(),
        };
        match self.call(&Request::Change(Box::new(delta))).await? {
            Response::Changed(problems) => Ok(problems),
            other => Err(unexpected(other)),
        }
    }

    /// Returns the metrics of the process since it started.
    ///
    /// # Errors
    /// Fails if the process is unreachable.
    pub async fn report(&self) -> Result<Report, ProcessError> {
        match self.call(&Request::Report).await? {
            Response::Report(report) => Ok(*report),
            other => Err(unexpected(other)),
        }
    }

    /// Returns the responses since the previous call, also if another agent made it.
    ///
    /// # Errors
    /// Fails if the process is unreachable.
    pub async fn take_responses(&self) -> Result<ResponseCounts, ProcessError> {
        match self.call(&Request::TakeResponses).await? {
            Response::Counts(counts) => Ok(counts),
            other => Err(unexpected(other)),
        }
    }

    /// Requests that the process drain its connections and exit.
    ///
    /// # Errors
    /// Fails if the process is unreachable.
    pub async fn shutdown(&self) -> Result<(), ProcessError> {
        self.call(&Request::Shutdown).await.map(drop)
    }

    async fn call(&self, request: &Request) -> Result<Response, ProcessError> {
        let response = call(&self.socket, request).await;
        response.map_err(|error| unreachable_error(&self.socket, error))
    }
}

fn unreachable_error(path: &Path, source: io::Error) -> ProcessError {
    ProcessError::Unreachable {
        path: path.to_path_buf(),
        source,
    }
}

fn unexpected(response: Response) -> ProcessError {
    match response {
        Response::Rejected(reason) => ProcessError::Rejected(reason),
        Response::Identity(_)
        | Response::Changed(_)
        | Response::Report(_)
        | Response::Counts(_)
        | Response::ShuttingDown => ProcessError::Rejected("unexpected response".to_string()),
    }
}

async fn call(socket: &Path, request: &Request) -> io::Result<Response> {
    let exchange = async {
        let mut stream = UnixStream::connect(socket).await?;
        stream.write_all(&serde_json::to_vec(request)?).await?;
        stream.shutdown().await?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await?;
        Ok(serde_json::from_slice(&response)?)
    };
    let timed_out = |_| io::Error::from(io::ErrorKind::TimedOut);
    tokio::time::timeout(TIMEOUT, exchange).await.map_err(timed_out)?
}

/// Spawns the process and returns its first line of output. It runs in its own process group, so that terminal signals
/// reach only the agent.
async fn spawn(launcher: &Launcher, start: &Start) -> io::Result<String> {
    let log = std::fs::File::options().create(true).append(true).open(&launcher.log)?;
    let mut command = std::process::Command::new(&launcher.program);
    command
        .arg0(&launcher.name)
        .args(&launcher.arguments)
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(log);
    // The child outlives its handle and this process. While this process runs, the runtime reaps it.
    let mut child = tokio::process::Command::from(command).spawn()?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(&serde_json::to_vec(start)?).await?;
    }
    let mut line = String::new();
    if let Some(output) = child.stdout.take() {
        BufReader::new(output).read_line(&mut line).await?;
    }
    Ok(line)
}
