//! The process's side: its startup parameters, the takeover from its predecessor, and its control socket.

use std::fs::Permissions;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use gantry_sys::{Errno, socket};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;

use crate::wire::{FAILED, READY, Rejection, Request, Start};

/// Maximum request size. Ten thousand services with ten replicas each use a few hundredths of it.
const REQUEST_BYTES_MAX: u64 = 1 << 30;
/// A predecessor that has not handed over its sockets by then is killed. Below the agent's timeout for the start.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(7);
/// Delay after a failed accept, such as when out of file descriptors, to avoid spinning.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The payload of each message that carries sockets.
const SOCKETS: &[u8] = b"sockets";

/// The server that a process runs.
pub trait Service: Send + Sync + 'static {
    /// The argument of [`Handle::call`](crate::Handle::call).
    type Request: DeserializeOwned + Send;
    /// Its result.
    type Response: Serialize + Send;
    /// Why a request fails. The agent receives it as a [`Rejection`].
    type Error: std::error::Error + Send;

    /// Handles a request from the agent.
    fn call(&self, request: Self::Request) -> impl Future<Output = Result<Self::Response, Self::Error>> + Send;

    /// Returns duplicates of the listening sockets, for a successor.
    fn sockets(&self) -> Vec<OwnedFd>;
}

/// The control socket of this process.
#[derive(Debug)]
pub struct Control {
    path: PathBuf,
    /// The encoded response to [`Request::Identify`].
    identity: Vec<u8>,
}

impl Control {
    /// Reads the arguments of [`Handle::start`](crate::Handle::start) from standard input.
    ///
    /// # Errors
    /// Fails if the process was not started by that function.
    pub fn from_stdin<Config, State>() -> io::Result<(Self, Config, State)>
    where
        Config: Serialize + DeserializeOwned,
        State: DeserializeOwned,
    {
        let mut input = Vec::new();
        io::stdin().read_to_end(&mut input)?;
        let start: Start<Config, State> = serde_json::from_slice(&input)?;
        let control = Self {
            path: start.socket,
            identity: serde_json::to_vec(&start.identity)?,
        };
        Ok((control, start.identity.config, start.state))
    }

    /// Returns the path of the socket.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Takes over the listening sockets of a running process, which then drains and exits. Returns no sockets if there
    /// is no such process, or if it hung and was killed. Blocks the thread.
    #[must_use]
    pub fn take_over(&self) -> Vec<OwnedFd> {
        self.request_sockets().unwrap_or_default()
    }

    fn request_sockets(&self) -> io::Result<Vec<OwnedFd>> {
        let mut stream = StdUnixStream::connect(&self.path)?;
        stream.set_read_timeout(Some(HANDOVER_TIMEOUT))?;
        stream.write_all(&serde_json::to_vec(&Request::<()>::HandOver)?)?;
        stream.shutdown(std::net::Shutdown::Write)?;
        let mut payload = [0; SOCKETS.len()];
        let mut received = socket::receive(&stream, &mut payload);
        if matches!(received, Err(Errno::EAGAIN)) {
            let predecessor = getsockopt(&stream, sockopt::PeerCredentials)?.pid();
            // The ID is 0 for a process in another PID namespace.
            if predecessor > 0 {
                tracing::warn!(pid = predecessor, "the previous process does not respond; killing it");
                kill(Pid::from_raw(predecessor), Signal::SIGKILL)?;
                // Returns once the process has exited.
                received = socket::receive(&stream, &mut payload);
            }
        }
        let (_, mut sockets) = received?;
        while let Ok((1.., more)) = socket::receive(&stream, &mut payload) {
            sockets.extend(more);
        }
        Ok(sockets)
    }

    /// Reports to the agent that the process is ready, and handles requests until `shutdown` is cancelled. A handover
    /// cancels it. `confine` runs once the control socket exists, after which the process needs no privileges for it.
    ///
    /// # Errors
    /// Fails if the control socket cannot be created, or `confine` fails.
    pub async fn serve<S: Service>(
        &self,
        service: Arc<S>,
        confine: impl FnOnce() -> io::Result<()>,
        shutdown: &CancellationToken,
    ) -> io::Result<()> {
        self.serve_until(service, confine, shutdown, shutdown).await
    }

    /// Like [`Self::serve`], but after `shutdown` it still handles calls until `drained` is cancelled.
    ///
    /// # Errors
    /// See [`Self::serve`].
    pub async fn serve_until<S: Service>(
        &self,
        service: Arc<S>,
        confine: impl FnOnce() -> io::Result<()>,
        shutdown: &CancellationToken,
        drained: &CancellationToken,
    ) -> io::Result<()> {
        let listener = listen(&self.path)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", self.path.display())))?;
        confine()?;
        // If the agent has exited in the meantime, the next one finds this process.
        let _ = writeln!(io::stdout(), "{READY}");
        let endpoint = Arc::new(Endpoint {
            service,
            identity: self.identity.clone(),
            shutdown: shutdown.clone(),
        });
        while let Some(accepted) = drained.run_until_cancelled(listener.accept()).await {
            match accepted {
                Ok((stream, _)) => drop(tokio::spawn(Arc::clone(&endpoint).handle_connection(stream))),
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a control connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
        Ok(())
    }
}

/// Makes [`Handle::start`](crate::Handle::start) fail with this one-line reason.
pub fn report_start_failure(reason: &str) {
    // Only the agent is interested, and it may have exited.
    let _ = writeln!(io::stdout(), "{FAILED}{reason}");
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// What the tasks of the control connections share.
struct Endpoint<S> {
    service: Arc<S>,
    identity: Vec<u8>,
    shutdown: CancellationToken,
}

impl<S: Service> Endpoint<S> {
    async fn handle_connection(self: Arc<Self>, stream: UnixStream) {
        if let Err(error) = self.respond(stream).await {
            tracing::debug!(%error, "failed to respond to the agent");
        }
    }

    async fn respond(&self, mut stream: UnixStream) -> io::Result<()> {
        let mut bytes = Vec::new();
        (&mut stream).take(REQUEST_BYTES_MAX).read_to_end(&mut bytes).await?;
        // A connection without a request only monitors that this process is alive.
        if bytes.is_empty() {
            return Ok(());
        }
        let request = serde_json::from_slice::<Request<S::Request>>(&bytes);
        drop(bytes);
        let result = match request {
            // No agent may adopt a process that accepts no clients.
            Ok(Request::Identify) if self.shutdown.is_cancelled() => return Ok(()),
            Ok(Request::Identify) => return stream.write_all(&self.identity).await,
            Ok(Request::HandOver) => {
                self.hand_over(&stream);
                return Ok(());
            }
            Ok(Request::Call(call)) => self.service.call(call).await.map_err(|error| Rejection::failed(&error)),
            Err(error) => Err(Rejection::Undecodable(error.to_string())),
        };
        let response = serde_json::to_vec(&result)?;
        stream.write_all(&response).await
    }

    fn hand_over(&self, stream: &UnixStream) {
        let sockets = self.service.sockets();
        let descriptors: Vec<_> = sockets.iter().map(AsFd::as_fd).collect();
        let mut batches = descriptors.chunks(socket::FDS_MAX);
        match batches.try_for_each(|batch| socket::send(stream, SOCKETS, batch)) {
            Ok(()) => self.shutdown.cancel(),
            // The successor starts without the sockets and fails to bind them, which is better than having no listener.
            Err(error) => tracing::error!(%error, "failed to hand over the listening sockets"),
        }
    }
}
