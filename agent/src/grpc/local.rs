//! The agent's Unix socket, which serves local root without going through a server.
//!
//! **Invariant:** only root may connect, as verified by the peer credentials. The socket's file mode enforces the same.
//! If a group is configured, the file mode alone admits root and that group.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use gantry_model::ApiError;
use gantry_rpc::LocalAccess;
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

/// Name of the socket in the run directory.
pub(crate) const SOCKET_FILE: &str = "agent.sock";

/// The bound agent socket.
pub(crate) struct LocalSocket {
    listener: UnixListener,
    path: PathBuf,
    access: LocalAccess,
}

impl LocalSocket {
    /// Binds the socket in the run directory, replacing one left by a previous agent.
    pub(crate) fn bind(run_dir: &Path, group: Option<u32>) -> Result<Self, ApiError> {
        let path = run_dir.join(SOCKET_FILE);
        let bind = || -> io::Result<UnixListener> {
            match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Ok(()) | Err(_) => {}
            }
            let listener = UnixListener::bind(&path)?;
            fs::set_permissions(&path, Permissions::from_mode(0o600))?;
            if group.is_some() {
                std::os::unix::fs::chown(&path, None, group)?;
                fs::set_permissions(&path, Permissions::from_mode(0o660))?;
            }
            Ok(listener)
        };
        let listener = bind().map_err(|error| {
            let reason = format!("failed to listen on {}: {error}", path.display());
            ApiError::unavailable("agent", reason)
        })?;
        let access = group.map_or(LocalAccess::Root, |_| LocalAccess::FileMode);
        Ok(Self { listener, path, access })
    }

    /// Serves until shutdown, then gives calls in progress a short grace period.
    pub(crate) async fn serve(self, routes: Routes, shutdown: CancellationToken) {
        gantry_rpc::serve_local(self.listener, self.access, routes, shutdown).await;
        // Best effort: the next agent replaces a stale socket anyway.
        let _ = fs::remove_file(&self.path);
    }
}
