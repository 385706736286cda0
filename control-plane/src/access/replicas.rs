//! The calls of `Engine` that need only a permission in a namespace if they name a replica as `NAMESPACE/ID`.
//!
//! **Invariant:** an agent resolves that form to nothing but that replica, and any other request needs `nodes/proxy`.

use gantry_auth::resource::{NODES_PROXY, REPLICAS, REPLICAS_EXEC};
use gantry_auth::verb::{CREATE, GET};
use gantry_auth::{Attributes, Scope};
use gantry_leader::admission::policy::ExecOptions;
use gantry_model::{Name, ReplicaId};
use gantry_proto::api;

use super::requests::{Derived, Requirement};

fn on_container(verb: &str, resource: &str, container: Option<&str>) -> Derived {
    let parse = |text: &str| -> Option<(Name, ReplicaId)> {
        let (namespace, id) = text.split_once('/')?;
        Some((namespace.parse().ok()?, id.parse().ok()?))
    };
    let Some((namespace, id)) = container.and_then(parse) else {
        return Ok(on_node(container.unwrap_or_default()));
    };
    let permission = Attributes::new(verb, resource, Scope::of(namespace.as_str()));
    Ok(Requirement {
        target: id.to_string(),
        is_reference: true,
        replica: Some((namespace, id)),
        ..Requirement::of(permission)
    })
}

/// The container only describes the call in the audit log.
fn on_node(container: &str) -> Requirement {
    Requirement::new(CREATE, NODES_PROXY, Scope::Cluster).targeting(container)
}

/// A replica cannot be removed this way.
pub fn remove(request: api::RemoveContainerRequest) -> Derived {
    Ok(on_node(&request.container))
}

/// Removes the container from `NAMESPACE/ID/CONTAINER`.
fn replica_of(text: &str) -> &str {
    text.match_indices('/').nth(1).map_or(text, |(at, _)| &text[..at])
}

pub fn attach(request: api::AttachInput) -> Derived {
    let container = match request.input {
        Some(api::attach_input::Input::Start(start)) if start.run.is_none() => Some(start.container),
        Some(_) | None => None,
    };
    on_container(CREATE, REPLICAS_EXEC, container.as_deref().map(replica_of))
}

pub fn copy_from(request: api::CopyFromRequest) -> Derived {
    on_container(CREATE, REPLICAS_EXEC, Some(replica_of(&request.container)))
}

pub fn copy_to(request: api::CopyToInput) -> Derived {
    let container = match request.input {
        Some(api::copy_to_input::Input::Start(start)) => Some(start.container),
        Some(_) | None => None,
    };
    on_container(CREATE, REPLICAS_EXEC, container.as_deref().map(replica_of))
}

/// A command in the replica can do the same by ending its first process.
pub fn restart(request: api::StopContainerRequest) -> Derived {
    on_container(CREATE, REPLICAS_EXEC, Some(replica_of(&request.container)))
}

pub fn kill(request: api::KillContainerRequest) -> Derived {
    on_container(CREATE, REPLICAS_EXEC, Some(replica_of(&request.container)))
}

/// A signal can also suspend it. A command in it can read its variables and files.
pub fn enter(request: api::ContainerRequest) -> Derived {
    on_container(CREATE, REPLICAS_EXEC, Some(replica_of(&request.container)))
}

/// `Exec` checks the options again, but the docker CLI does not show why that call was refused.
pub fn create_exec(request: api::CreateExecRequest) -> Derived {
    let start = request.start.unwrap_or_default();
    Ok(Requirement {
        exec_options: ExecOptions {
            privileged: start.privileged,
            sets_user: !start.user.is_empty(),
        },
        ..on_container(CREATE, REPLICAS_EXEC, Some(replica_of(&request.container)))?
    })
}

pub fn inspect_exec(request: api::InspectExecRequest) -> Derived {
    on_container(CREATE, REPLICAS_EXEC, Some(replica_of(&request.container)))
}

pub fn resize_terminal(request: api::ResizeTerminalRequest) -> Derived {
    on_container(CREATE, REPLICAS_EXEC, Some(replica_of(&request.container)))
}

/// Command lines may hold secrets. Options are passed to the node's `ps`.
pub fn top(request: api::TopContainerRequest) -> Derived {
    let container = request.options.is_empty().then_some(replica_of(&request.container));
    on_container(CREATE, REPLICAS_EXEC, container)
}

pub fn stats(request: api::StatsContainersRequest) -> Derived {
    let only = request.containers.first().filter(|_| request.containers.len() == 1);
    on_container(GET, REPLICAS, only.map(|name| replica_of(name)))
}
