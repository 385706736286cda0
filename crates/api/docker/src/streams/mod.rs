//! The output, processes and files of containers.

mod archive;
mod attach;
mod exec;
mod logs;
mod session;
mod stats;
mod target;
#[cfg(test)]
mod tests;

use crate::endpoint::Endpoint;

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::both("POST /containers/{id}/attach", |request| {
        Box::pin(attach::attach(request))
    }),
    Endpoint::node("GET /containers/{id}/attach/ws", |request| {
        Box::pin(attach::attach_websocket(request))
    }),
    Endpoint::both("POST /containers/{id}/resize", |request| {
        Box::pin(attach::resize(request))
    }),
    Endpoint::both("GET /containers/{id}/logs", |request| Box::pin(logs::logs(request))),
    Endpoint::namespace("GET /services/{id}/logs", |request| {
        Box::pin(logs::service_logs(request))
    }),
    Endpoint::namespace("GET /tasks/{id}/logs", |request| Box::pin(logs::task_logs(request))),
    Endpoint::both("POST /containers/{id}/exec", |request| Box::pin(exec::create(request))),
    Endpoint::both("POST /exec/{id}/start", |request| Box::pin(exec::start(request))),
    Endpoint::both("POST /exec/{id}/resize", |request| Box::pin(exec::resize(request))),
    Endpoint::both("GET /exec/{id}/json", |request| Box::pin(exec::inspect(request))),
    Endpoint::both("HEAD /containers/{id}/archive", |request| {
        Box::pin(archive::head(request))
    }),
    Endpoint::both("GET /containers/{id}/archive", |request| {
        Box::pin(archive::get(request))
    }),
    Endpoint::both("PUT /containers/{id}/archive", |request| {
        Box::pin(archive::put(request))
    }),
    Endpoint::both("GET /containers/{id}/export", |request| {
        Box::pin(archive::export(request))
    }),
    Endpoint::both("GET /containers/{id}/changes", |request| {
        Box::pin(archive::changes(request))
    }),
    Endpoint::both("GET /containers/{id}/stats", |request| Box::pin(stats::stats(request))),
    Endpoint::both("GET /containers/{id}/top", |request| Box::pin(stats::top(request))),
];
