//! The ingress process: an ingress controlled by the local agent.

use std::fs::Permissions;
use std::io::{self, Write};
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use gantry_env::Env;
use gantry_sys::socket;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::ProcessError;
use super::wire::{Identity, READY, REQUEST_BYTES_MAX, Request, Response, Start};
use crate::certificates::Certificates;
use crate::ingress::Ingress;
use crate::snapshot::{IngressSnapshot, SnapshotDelta};
use crate::table::Table;
use crate::with_source;

/// How long a process keeps its routes, which are no longer updated, after handing over its sockets. Only a client that ignores the
/// shutdown of its HTTP/2 connection starts a request later.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between checks for remaining connections.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The response payload that carries the sockets.
const SOCKETS: &[u8] = b"sockets";

/// Runs the process until the agent stops it or another process replaces it. The configuration is read from standard
/// input.
///
/// # Errors
/// Fails if the ingress cannot start.
pub async fn run(env: Arc<dyn Env>) -> Result<(), ProcessError> {
    let failed = |detail: String| ProcessError::Start { detail };
    let start: Start = serde_json::from_reader(io::stdin()).map_err(|error| failed(error.to_string()))?;
    let sockets = take_over(&start.socket);
    let listener = listen(&start.socket).map_err(|error| failed(format!("{}: {error}", start.socket.display())))?;
    let ingress = Ingress::new(start.identity.config.clone(), env).map_err(|error| failed(with_source(&error)))?;
    ingress.adopt(sockets);
    let server = Arc::new(Server {
        ingress,
        identity: start.identity,
        snapshot: Mutex::default(),
        shutdown: CancellationToken::new(),
    });
    writeln!(io::stdout(), "{READY}").map_err(|error| failed(error.to_string()))?;
    while let Some(accepted) = server.shutdown.run_until_cancelled(listener.accept()).await {
        match accepted {
            Ok((stream, _)) => drop(tokio::spawn(Arc::clone(&server).handle_connection(stream))),
            Err(error) => {
                tracing::warn!(%error, "failed to accept a control connection");
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
            }
        }
    }
    server.drain().await;
    Ok(())
}

/// Takes over the listening sockets of a running process, which then drains and exits. Returns no sockets if there is
/// no such process.
fn take_over(path: &Path) -> Vec<TcpListener> {
    let request_sockets = || -> io::Result<Vec<TcpListener>> {
        let mut stream = StdUnixStream::connect(path)?;
        stream.write_all(&serde_json::to_vec(&Request::HandOver)?)?;
        stream.shutdown(std::net::Shutdown::Write)?;
        let (_, sockets) = socket::receive(&stream, &mut [0; SOCKETS.len()])?;
        Ok(sockets.into_iter().map(TcpListener::from).collect())
    };
    // The request fails if the previous process was killed.
    request_sockets().unwrap_or_default()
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

struct Server {
    ingress: Ingress,
    identity: Identity,
    snapshot: Mutex<IngressSnapshot>,
    shutdown: CancellationToken,
}

impl Server {
    async fn handle_connection(self: Arc<Self>, mut stream: UnixStream) {
        let mut bytes = Vec::new();
        let read = (&mut stream).take(REQUEST_BYTES_MAX).read_to_end(&mut bytes).await;
        // A connection without a request only monitors that this process is alive.
        if read.is_err() || bytes.is_empty() {
            return;
        }
        let response = match serde_json::from_slice(&bytes) {
            Ok(Request::Identify) => Response::Identity(Box::new(self.identity.clone())),
            Ok(Request::Change(change)) => self.apply_delta(*change).await,
            Ok(Request::Report) => Response::Report(Box::new(self.ingress.report())),
            Ok(Request::TakeResponses) => Response::Counts(self.ingress.take_responses()),
            Ok(Request::HandOver) => return self.hand_over(stream),
            Ok(Request::Shutdown) => {
                self.shutdown.cancel();
                Response::ShuttingDown
            }
            Err(error) => Response::Rejected(error.to_string()),
        };
        let written = match serde_json::to_vec(&response) {
            Ok(bytes) => stream.write_all(&bytes).await,
            Err(error) => Err(error.into()),
        };
        if let Err(error) = written {
            tracing::debug!(%error, "failed to send the response to the agent");
        }
    }

    async fn apply_delta(&self, change: SnapshotDelta) -> Response {
        let mut snapshot = self.snapshot.lock().await;
        snapshot.apply(change);
        self.ingress.avoid_ports(snapshot.host_ports.clone());
        let (certificates, mut problems) = snapshot.certificates();
        match self.ingress.apply(snapshot.table(), certificates).await {
            Ok(()) => {
                problems.extend(self.ingress.report().problems);
                Response::Changed(problems)
            }
            Err(error) => Response::Rejected(with_source(&error)),
        }
    }

    fn hand_over(&self, stream: UnixStream) {
        let sockets = self.ingress.sockets();
        let fds: Vec<_> = sockets.iter().map(AsFd::as_fd).collect();
        let sent = stream.into_std().map_err(|error| error.to_string());
        let sent = sent.and_then(|stream| socket::send(&stream, SOCKETS, &fds).map_err(|errno| errno.to_string()));
        match sent {
            Ok(()) => self.shutdown.cancel(),
            // The successor starts without the sockets and fails to bind them, which is better than having no listener.
            Err(error) => tracing::error!(error, "failed to hand over the listening sockets"),
        }
    }

    /// Waits until the last connection has closed. There is no deadline, because streams may last for days.
    async fn drain(&self) {
        self.ingress.drain(ROUTING_TIMEOUT).await;
        if let Err(error) = self.ingress.apply(Table::default(), Certificates::default()).await {
            tracing::warn!(%error, "failed to remove the routes");
            return;
        }
        while self.ingress.report().connections > 0 {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }
}
