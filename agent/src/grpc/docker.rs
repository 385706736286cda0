//! The node's Docker socket, whose clients call `Engine` as local root.
//!
//! **Invariant:** the file mode admits only root and one group, and nothing at the path is replaced but a socket without a listener.

use std::fs::{self, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use gantry_docker::{Backend, Scope};
use gantry_model::ApiError;
use gantry_proto::api::engine_server::EngineServer;
use gantry_rpc::WithLimits;
use tokio::net::{UnixListener, UnixSocket, UnixStream};
use tonic::service::Routes;

use super::NodeService;
use crate::config::AgentConfig;
use crate::host::socket_file::Access;
use crate::limits::DOCKER_CONNECTIONS_MAX;

/// Connections that wait to be accepted.
const BACKLOG: u32 = 1024;

/// The bound socket.
pub(crate) struct DockerSocket {
    listener: UnixListener,
    file: SocketFile,
}

/// Removes the socket's file when dropped.
struct SocketFile {
    path: PathBuf,
    /// Docker replaces whatever is at its path when it starts, and that file must stay.
    inode: u64,
}

impl DockerSocket {
    /// Binds the socket, if the configuration enables it.
    ///
    /// # Errors
    /// Fails if another daemon serves the path, or the socket cannot be created.
    pub(crate) async fn bind(config: &AgentConfig) -> Result<Option<Self>, ApiError> {
        let Some(path) = config.docker_socket_path() else {
            return Ok(None);
        };
        remove_stale(&path).await?;
        let group = config.docker_socket_group;
        let listen = || -> io::Result<Self> {
            // A directory in `/run` is gone after every boot.
            if let Some(dir) = path.parent() {
                fs::DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
            }
            let socket = UnixSocket::new_stream()?;
            socket.bind(&path)?;
            let file = SocketFile {
                inode: fs::metadata(&path)?.ino(),
                path: path.clone(),
            };
            // No client can connect before `listen`, whatever the umask was.
            Access::Root(group).apply(&path)?;
            if let Some(group) = group.filter(|_| path.starts_with(&config.run_dir)) {
                admit(&config.run_dir, group)?;
            }
            let listener = socket.listen(BACKLOG)?;
            Ok(Self { listener, file })
        };
        listen().map(Some).map_err(|error| failed(&path, &error))
    }

    /// Serves this socket and its mounts in containers until shutdown. `service` must have the registries of root.
    pub(crate) async fn serve(self, service: NodeService) {
        let _file = self.file;
        let call = gantry_rpc::call_as_root(Routes::new(EngineServer::new(service.clone()).with_limits()));
        let backend = Backend::new(Scope::Node, call).with_builds("root", &service.diagnostics.data_dir);
        let mounts = &service.engine.context().docker;
        mounts.set_backend(Some(backend.clone()));
        let serving = gantry_docker::serve(self.listener, backend, DOCKER_CONNECTIONS_MAX);
        service.shutdown.run_until_cancelled(serving).await;
        mounts.set_backend(None);
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if fs::symlink_metadata(&self.path).is_ok_and(|metadata| metadata.ino() == self.inode) {
            // The next agent replaces a stale socket anyway.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Removes the socket of a daemon that has exited.
async fn remove_stale(path: &Path) -> Result<(), ApiError> {
    let taken = |reason: &str| {
        ApiError::conflict(object(path), reason).hint(
            "stop Docker with `systemctl disable --now docker.socket docker`, or give --docker-socket another path",
        )
    };
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(failed(path, &error)),
        Ok(metadata) if !metadata.file_type().is_socket() => {
            Err(ApiError::conflict(object(path), "exists, and is not a socket")
                .hint("remove it, or give --docker-socket another path"))
        }
        Ok(_) => match UnixStream::connect(path).await {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                fs::remove_file(path).map_err(|error| failed(path, &error))
            }
            Ok(_) | Err(_) => Err(taken("is in use by another daemon")),
        },
    }
}

/// Lets a group into the run directory. Its members can become root through the socket anyway.
fn admit(dir: &Path, group: u32) -> io::Result<()> {
    let admits =
        |metadata: &Metadata| metadata.mode() & 0o001 != 0 || (metadata.gid() == group && metadata.mode() & 0o010 != 0);
    if admits(&fs::metadata(dir)?) {
        return Ok(());
    }
    tracing::info!(dir = %dir.display(), group, "opening the run directory to the group of the Docker socket");
    chown(dir, None, Some(group))?;
    fs::set_permissions(dir, Permissions::from_mode(0o750))
}

fn object(path: &Path) -> String {
    format!("Docker socket {}", path.display())
}

fn failed(path: &Path, error: &io::Error) -> ApiError {
    ApiError::unavailable(object(path), format!("failed to listen: {error}"))
}

#[cfg(test)]
mod tests {
    use gantry_model::ErrorCode;

    use super::*;

    #[tokio::test]
    async fn only_a_socket_without_a_listener_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("docker.sock");
        let config = AgentConfig {
            docker_socket: Some(path.clone()),
            ..AgentConfig::default()
        };
        let refusal = async || DockerSocket::bind(&config).await.err().map(|error| error.code);
        fs::create_dir(&path).unwrap();
        assert_eq!(refusal().await, Some(ErrorCode::Conflict));
        fs::remove_dir(&path).unwrap();
        let other = UnixListener::bind(&path).unwrap();
        assert_eq!(refusal().await, Some(ErrorCode::Conflict));
        drop(other);
        let own = DockerSocket::bind(&config).await.unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);

        fs::remove_file(&path).unwrap();
        let _later = UnixListener::bind(&path).unwrap();
        drop(own);
        assert!(path.exists(), "the socket of a daemon that has started later stays");
    }
}
