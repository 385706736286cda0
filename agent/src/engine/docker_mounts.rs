//! Gives the node's Docker socket to the standalone containers that mount it.
//!
//! Each container gets a socket of its own with the same owner, mode and rights, which a restarted agent can replace.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fs, io};

use gantry_docker::Backend;
use gantry_model::ReplicaId;
use gantry_model::spec::{Mount, MountKind, Propagation};
use gantry_rpc::task::JoinSetExt;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::config::AgentConfig;
use crate::drivers::{ReadyMount, ReadySource};
use crate::host::socket_file::{self, Access};
use crate::limits::DOCKER_CONNECTIONS_MAX;

/// The sockets of all standalone containers. The default is that of a node without a Docker socket.
#[derive(Default)]
pub(crate) struct DockerMounts {
    /// The node's socket, if it is enabled.
    pub(crate) path: Option<PathBuf>,
    /// Has a directory for each container.
    dir: PathBuf,
    group: Option<u32>,
    /// `None` until the agent serves its API. Clients wait until then.
    backend: watch::Sender<Option<Backend>>,
    tasks: Mutex<BTreeMap<ReplicaId, JoinSet<()>>>,
}

impl DockerMounts {
    pub(crate) fn new(config: &AgentConfig) -> Self {
        Self {
            path: config.docker_socket_path(),
            dir: config.run_dir.join("docker.containers"),
            group: config.docker_socket_group,
            ..Self::default()
        }
    }

    /// Serves the sockets with a backend, or stops to serve them.
    pub(crate) fn set_backend(&self, backend: Option<Backend>) {
        if backend.is_none() {
            self.tasks().clear();
        }
        self.backend.send_replace(backend);
    }

    /// Replaces the source `/var/run/docker.sock` with the node's socket, wherever that is.
    pub(super) fn redirect(&self, mut mounts: Vec<Mount>) -> Vec<Mount> {
        for mount in mounts.iter_mut().filter(|mount| mount.is_docker_socket()) {
            if let (MountKind::Bind { source, .. }, Some(path)) = (&mut mount.kind, &self.path) {
                *source = path.display().to_string();
            }
        }
        mounts
    }

    /// Replaces the node's socket with a new one, in the mounts of a container that is about to start.
    pub(super) fn open(&self, id: ReplicaId, mounts: &mut [ReadyMount]) -> io::Result<()> {
        let is_socket =
            |mount: &&mut ReadyMount| matches!(&mount.source, ReadySource::Bind { path, .. } if self.is_socket(path));
        let mut sockets = mounts.iter_mut().filter(is_socket).peekable();
        if sockets.peek().is_none() {
            return Ok(());
        }
        let (listener, path) = socket_file::create(&self.socket_dir(id), Access::Root(self.group))?;
        self.serve(id, listener);
        for mount in sockets {
            mount.source = ReadySource::Bind {
                path: path.clone(),
                propagation: Propagation::Rslave,
            };
        }
        Ok(())
    }

    /// Serves the socket that a previous agent has given to a container, if any.
    pub(super) fn resume(&self, id: ReplicaId) {
        if self.path.is_none() {
            return;
        }
        match socket_file::replace(&self.socket_dir(id), Access::Root(self.group)) {
            Ok(Some(listener)) => self.serve(id, listener),
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(%error, container = %id, "failed to restore the Docker socket; restart the container")
            }
        }
    }

    /// Closes and removes the socket of a container, if it has one.
    pub(super) fn close(&self, id: ReplicaId) {
        self.tasks().remove(&id);
        if let Err(error) = socket_file::remove_all(&self.dir.join(id.to_string())) {
            tracing::warn!(%error, container = %id, "failed to remove the Docker socket");
        }
    }

    fn is_socket(&self, source: &Path) -> bool {
        let resolved = |path: &Path| fs::canonicalize(path).ok();
        let own = self.path.as_deref().filter(|own| own.file_name() == source.file_name());
        own.and_then(resolved).is_some_and(|own| resolved(source) == Some(own))
    }

    fn serve(&self, id: ReplicaId, listener: UnixListener) {
        let mut receiver = self.backend.subscribe();
        let mut task = JoinSet::new();
        task.spawn_boxed(async move {
            let backend = receiver
                .wait_for(Option::is_some)
                .await
                .ok()
                .and_then(|set| set.clone());
            if let Some(backend) = backend {
                gantry_docker::serve(listener, backend, DOCKER_CONNECTIONS_MAX).await;
            }
        });
        self.tasks().insert(id, task);
    }

    fn socket_dir(&self, id: ReplicaId) -> PathBuf {
        self.dir.join(id.to_string()).join("socket")
    }

    fn tasks(&self) -> MutexGuard<'_, BTreeMap<ReplicaId, JoinSet<()>>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
