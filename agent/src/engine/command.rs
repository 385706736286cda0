//! The requests that the engine sends to the actor of a container.

use gantry_lifecycle::StopOptions;
use gantry_model::container::{NetworkMembership, RunSpec};
use gantry_model::spec::{Resources, RestartPolicy};
use gantry_model::{ApiError, ReplicaId};
use tokio::sync::oneshot;

use crate::container::attach::AttachRequest;

/// Receives the result of a command.
pub(crate) type Reply = oneshot::Sender<Result<(), ApiError>>;

/// A request to a container's actor.
#[derive(Debug)]
pub(crate) enum Command {
    /// Start the container.
    Start {
        watcher: Option<AttachRequest>,
        reply: Reply,
    },
    /// Attach a client to the current run, or else to the next one. `exits` receives the number of exits before that run.
    Attach {
        client: AttachRequest,
        exits: oneshot::Sender<u64>,
    },
    /// Stop the container, and restart it if `then_start` is set.
    Stop { stop: Stop, then_start: bool, reply: Reply },
    /// Send a signal to the init process.
    Kill { signal: i32, reply: Reply },
    /// Pause or unpause the container.
    Freeze { frozen: bool, reply: Reply },
    /// Remove the container. With `force`, also if it is running.
    Remove { force: bool, volumes: bool, reply: Reply },
    /// Rename the container.
    Rename { name: String, reply: Reply },
    /// Connect the container to a network.
    Connect { joined: NetworkMembership, reply: Reply },
    /// Disconnect the container from a network.
    Disconnect { network: String, reply: Reply },
    /// Reply once the record has been synced to disk.
    Persist { reply: Reply },
    /// Update the resource limits and restart policy.
    Update {
        changes: Box<ContainerUpdate>,
        reply: Reply,
    },
}

/// An update to a container. `None` fields are left unchanged.
#[derive(Debug, Clone, Default)]
pub(crate) struct ContainerUpdate {
    /// Only the limits that are set are changed.
    pub(crate) resources: Option<Resources>,
    /// The restart policy, and whether an explicit stop disables it (`unless-stopped`).
    pub(crate) restart: Option<(RestartPolicy, bool)>,
    /// See [`RunSpec::docker_config`].
    pub(crate) docker_config: Option<String>,
    pub(crate) removes_cpu_limit: bool,
    /// The alias of a link to remove. A running container keeps its host entry until it starts again.
    pub(crate) removed_link: Option<String>,
}

impl ContainerUpdate {
    /// Replaces the parts of a spec that are set.
    pub(super) fn apply(self, spec: &mut RunSpec) {
        if let Some((restart, unless_stopped)) = self.restart {
            spec.restart = restart;
            spec.unless_stopped = unless_stopped;
        }
        if let Some(resources) = self.resources {
            spec.resources = resources;
        }
        spec.links
            .retain(|link| Some(&link.alias) != self.removed_link.as_ref());
        if self.docker_config.is_some() {
            spec.docker_config = self.docker_config;
        }
    }
}

/// Options for stopping a container.
pub(crate) type Stop = StopOptions;

/// Returns the error for a container whose actor has exited.
pub(crate) fn removed_error(id: ReplicaId) -> ApiError {
    ApiError::not_found(format!("container {id}"), "has been removed")
}
