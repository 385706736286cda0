//! The replicas and services of a namespace. See `docs/docker/socket.md`.

mod control;
mod source;
mod swarm;

pub(crate) use source::{containers, events, find};
pub(crate) use swarm::{LogSource, service_logs, task_logs};

use crate::endpoint::Endpoint;

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::namespace("POST /containers/{id}/start", |request| {
        Box::pin(control::start(request))
    }),
    Endpoint::namespace("POST /containers/{id}/stop", |request| Box::pin(control::stop(request))),
    Endpoint::namespace("POST /containers/{id}/restart", |request| {
        Box::pin(control::restart(request))
    }),
    Endpoint::namespace("POST /containers/{id}/kill", |request| Box::pin(control::kill(request))),
    Endpoint::namespace("POST /containers/{id}/pause", |request| {
        Box::pin(control::pause(request))
    }),
    Endpoint::namespace("POST /containers/{id}/unpause", |request| {
        Box::pin(control::unpause(request))
    }),
    Endpoint::namespace("GET /services", |request| Box::pin(swarm::list_services(request))),
    Endpoint::namespace("GET /services/{id}", |request| {
        Box::pin(swarm::inspect_service(request))
    }),
    Endpoint::namespace("GET /tasks", |request| Box::pin(swarm::list_tasks(request))),
    Endpoint::namespace("GET /tasks/{id}", |request| Box::pin(swarm::inspect_task(request))),
    Endpoint::namespace("GET /nodes", |request| Box::pin(swarm::list_nodes(request))),
    Endpoint::namespace("GET /nodes/{id}", |request| Box::pin(swarm::inspect_node(request))),
];
