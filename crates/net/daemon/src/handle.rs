//! The agent's handle to a process.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use gantry_sys::process::close_at_exec_from;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::ProcessError;
use crate::wire::{FAILED, Identity, READY, Rejection, Request, Start};

/// Timeout for the process to start or respond.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The running binary, even if the file has since been replaced.
const SELF_EXE: &str = "/proc/self/exe";

/// How to start and reach a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Launcher {
    /// What the process serves, for messages.
    pub name: &'static str,
    /// The arguments that make this executable run the process.
    pub arguments: &'static [&'static str],
    /// Its control socket. The log is next to it, with the extension `log`.
    pub socket: PathBuf,
}

/// A handle to a running process that was started with a `Config`.
#[derive(Debug)]
pub struct Handle<Config> {
    launcher: Launcher,
    config: Config,
    is_this_build: bool,
    /// A connection that closes when the process exits.
    liveness: UnixStream,
}

impl<Config: Serialize + DeserializeOwned + PartialEq> Handle<Config> {
    /// Connects to the process that serves the control socket, regardless of which agent started it. Returns `None` if
    /// there is none, or if its configuration has another format.
    pub async fn find(launcher: &Launcher) -> Option<Self> {
        let liveness = UnixStream::connect(&launcher.socket).await.ok()?;
        let identity: Identity<Config> = exchange(&launcher.socket, &Request::<()>::Identify).await.ok()?;
        Some(Self {
            launcher: launcher.clone(),
            config: identity.config,
            is_this_build: identity.build == build_id(),
            liveness,
        })
    }

    /// Starts a process that replaces any running one and takes over its listening sockets. The process has `state`
    /// before it does that.
    ///
    /// # Errors
    /// Fails if the process does not start within 10 s.
    pub async fn start(launcher: &Launcher, config: Config, state: impl Serialize) -> Result<Self, ProcessError> {
        let failed = |detail: String| ProcessError::Start {
            name: launcher.name,
            detail,
        };
        let build = build_id();
        let start = Start {
            identity: Identity { build, config },
            socket: launcher.socket.clone(),
            state,
        };
        let input = serde_json::to_vec(&start).map_err(|error| failed(error.to_string()))?;
        let spawned = timeout(TIMEOUT, launcher.spawn(&input)).await;
        let spawned = spawned.map_err(|_| failed(format!("not ready within {} s", TIMEOUT.as_secs())))?;
        spawned.map_err(|error| failed(error.to_string()))?;
        let liveness = UnixStream::connect(&launcher.socket).await;
        Ok(Self {
            launcher: launcher.clone(),
            config: start.identity.config,
            is_this_build: true,
            liveness: liveness.map_err(|error| launcher.unreachable(error))?,
        })
    }

    /// Returns whether the process runs this executable with this configuration.
    #[must_use]
    pub fn is_current(&self, config: &Config) -> bool {
        self.is_this_build && self.config == *config
    }

    /// Returns the ID of the process; `None` if it is in another PID namespace.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        let pid = self.liveness.peer_cred().ok()?.pid()?;
        u32::try_from(pid).ok().filter(|pid| *pid > 0)
    }

    /// Waits until the process exits.
    pub async fn exited(&self) {
        while self.liveness.readable().await.is_ok() && !self.has_exited() {}
    }

    /// Returns whether the process has exited.
    #[must_use]
    pub fn has_exited(&self) -> bool {
        // The process never writes to this connection.
        !matches!(self.liveness.try_read(&mut [0]), Err(error) if error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Returns whether the process answers on its control socket within 10 s.
    pub async fn is_responsive(&self) -> bool {
        let identity = exchange::<Identity<Config>>(&self.launcher.socket, &Request::<()>::Identify).await;
        identity.is_ok()
    }

    /// Sends a request to the [`Service`](crate::Service) and returns its response.
    ///
    /// # Errors
    /// Fails if the process does not respond within 10 s, or rejects the request.
    pub async fn call<Response: DeserializeOwned>(&self, request: impl Serialize) -> Result<Response, ProcessError> {
        self.launcher.call(request).await
    }
}

impl Launcher {
    /// Like [`Handle::call`], for whichever process serves the socket.
    ///
    /// # Errors
    /// See [`Handle::call`].
    pub async fn call<Response: DeserializeOwned>(&self, request: impl Serialize) -> Result<Response, ProcessError> {
        let response = exchange(&self.socket, &Request::Call(request)).await;
        let response: Result<Response, Rejection> = response.map_err(|error| self.unreachable(error))?;
        response.map_err(|reason| ProcessError::Rejected {
            name: self.name,
            reason,
        })
    }

    /// Spawns the process and waits until it is ready. It runs in its own process group, so that terminal signals reach
    /// only the agent.
    async fn spawn(&self, input: &[u8]) -> io::Result<()> {
        let log_path = self.socket.with_extension("log");
        let log = std::fs::File::options().create(true).append(true).open(&log_path)?;
        // Otherwise the process would also keep open any descriptor that this one inherited, such as a lock.
        close_at_exec_from(3)?;
        let mut command = std::process::Command::new(SELF_EXE);
        command
            .arg0("gantry")
            .args(self.arguments)
            // The process parses what clients send, and could enroll a node with the agent's join token.
            .env_remove("GANTRY_TOKEN")
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log);
        // The child outlives its handle and this process. While this process runs, the runtime reaps it.
        let mut child = tokio::process::Command::from(command).current_dir("/").spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(input).await?;
        }
        let stdout = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let mut lines = BufReader::new(stdout).lines();
        while let Some(line) = lines.next_line().await? {
            if line == READY {
                return Ok(());
            }
            if let Some(reason) = line.strip_prefix(FAILED) {
                return Err(io::Error::other(reason));
            }
        }
        Err(io::Error::other(format!("see {}", log_path.display())))
    }

    fn unreachable(&self, source: io::Error) -> ProcessError {
        ProcessError::Unreachable {
            name: self.name,
            path: self.socket.clone(),
            source,
        }
    }
}

async fn exchange<Response: DeserializeOwned>(socket: &Path, request: &impl Serialize) -> io::Result<Response> {
    let request = serde_json::to_vec(request)?;
    let transfer = async {
        let mut stream = UnixStream::connect(socket).await?;
        stream.write_all(&request).await?;
        stream.shutdown().await?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await?;
        io::Result::Ok(response)
    };
    let response = timeout(TIMEOUT, transfer).await??;
    Ok(serde_json::from_slice(&response)?)
}

/// Returns an ID that distinguishes this binary from another one at the same path.
fn build_id() -> String {
    let file = std::fs::metadata(SELF_EXE).map(|file| format!("{}.{}.{}", file.dev(), file.ino(), file.mtime()));
    format!("{} {}", env!("CARGO_PKG_VERSION"), file.unwrap_or_default())
}
