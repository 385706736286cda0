//! The replicas and services of a namespace. See `docs/reference/docker/socket.md`.

mod control;
mod source;
mod swarm;

pub(crate) use source::{containers, current_reference, events, find, invalidate};
pub(crate) use swarm::{LogSource, service_logs, task_logs};

use crate::endpoint::{Endpoint, endpoints};

pub(crate) const ENDPOINTS: &[Endpoint] = endpoints! {
    Namespace "POST /containers/{id}/start" => control::start,
    Namespace "POST /containers/{id}/stop" => control::stop,
    Namespace "POST /containers/{id}/restart" => control::restart,
    Namespace "GET /services" => swarm::list_services,
    Namespace "GET /services/{id}" => swarm::inspect_service,
    Namespace "GET /tasks" => swarm::list_tasks,
    Namespace "GET /tasks/{id}" => swarm::inspect_task,
    Namespace "GET /nodes" => swarm::list_nodes,
    Namespace "GET /nodes/{id}" => swarm::inspect_node,
};
