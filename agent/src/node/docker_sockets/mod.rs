//! Serves the Docker socket of each container of a replica that mounts it. See `docs/reference/docker/socket.md`.
//!
//! **Invariant:** a socket reaches only the servers, with the token of its replica. It never has the agent's identity or its engine.

mod account;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use gantry_docker::{Backend, Scope};
use gantry_model::ReplicaId;
use gantry_model::assignment::ReplicaAssignment;
use gantry_rpc::ServerPool;
use gantry_rpc::task::JoinSetExt;
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use self::account::Account;
use crate::host::socket_file::{self, Access};

/// Connections to one socket. Dashboards keep a stream open for each container.
const CONNECTIONS_MAX: usize = 128;

/// The sockets of all replicas. The default has no servers, and so cannot open any.
#[derive(Default)]
pub struct DockerSockets {
    /// Has a directory for each replica, and in that one for each container.
    dir: PathBuf,
    servers: Option<ServerPool>,
    by_replica: Mutex<BTreeMap<ReplicaId, Served>>,
}

struct Served {
    backend: Backend,
    /// The task of each container's socket.
    tasks: BTreeMap<ReplicaId, JoinSet<()>>,
}

impl DockerSockets {
    pub(crate) fn new(dir: PathBuf, servers: ServerPool) -> Self {
        Self {
            dir,
            servers: Some(servers),
            ..Self::default()
        }
    }

    /// Serves a new socket for a container that is about to start. Returns the path that it must mount with slave propagation.
    pub(crate) fn open(&self, item: &ReplicaAssignment, container: ReplicaId) -> io::Result<PathBuf> {
        let dir = self.dir_of(item.id).join(container.to_string());
        let (listener, path) = socket_file::create(&dir, Access::Everyone)?;
        self.serve(item, container, listener)?;
        Ok(path)
    }

    /// Serves the sockets that a previous agent has given to the containers of a replica.
    pub(crate) fn resume(&self, item: &ReplicaAssignment) -> io::Result<()> {
        for container in item.spec.template.container_ids(item.id) {
            let dir = self.dir_of(item.id).join(container.to_string());
            if let Some(listener) = socket_file::replace(&dir, Access::Everyone)? {
                self.serve(item, container, listener)?;
            }
        }
        Ok(())
    }

    /// Closes and removes the sockets of a replica that has ended.
    pub(crate) fn close(&self, item: &ReplicaAssignment) -> io::Result<()> {
        let served = self.lock().remove(&item.id);
        if self.servers.is_some() && (served.is_some() || item.spec.may_have_docker_socket()) {
            socket_file::remove_all(&self.dir_of(item.id))?;
        }
        Ok(())
    }

    fn serve(&self, item: &ReplicaAssignment, container: ReplicaId, listener: UnixListener) -> io::Result<()> {
        let servers = self
            .servers
            .as_ref()
            .ok_or_else(|| io::Error::other("no server address is known"))?;
        let mut by_replica = self.lock();
        let create = || {
            let account = Account::new(item.id, servers);
            let backend = Backend::new(Scope::Namespace(item.namespace.clone()), move |request| {
                account.call(request)
            });
            backend.of_replica(item.id, by_replica.values().map(|served| &served.backend))
        };
        let backend = by_replica
            .get(&item.id)
            .map_or_else(create, |served| served.backend.clone());
        let tasks = BTreeMap::new();
        let served = by_replica.entry(item.id).or_insert(Served { backend, tasks });
        let mut task = JoinSet::new();
        task.spawn_boxed(gantry_docker::serve(listener, served.backend.clone(), CONNECTIONS_MAX));
        served.tasks.insert(container, task);
        Ok(())
    }

    fn dir_of(&self, replica: ReplicaId) -> PathBuf {
        self.dir.join(replica.to_string())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ReplicaId, Served>> {
        self.by_replica.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
