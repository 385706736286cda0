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

use crate::endpoint::{Endpoint, endpoints};

pub(crate) const ENDPOINTS: &[Endpoint] = endpoints! {
    Both "POST /containers/{id}/attach" => attach::attach,
    Node "GET /containers/{id}/attach/ws" => attach::attach_websocket,
    Both "POST /containers/{id}/resize" => attach::resize,
    Both "GET /containers/{id}/logs" => logs::logs,
    Namespace "GET /services/{id}/logs" => logs::service_logs,
    Namespace "GET /tasks/{id}/logs" => logs::task_logs,
    Both "POST /containers/{id}/exec" => exec::create,
    Both "POST /exec/{id}/start" => exec::start,
    Both "POST /exec/{id}/resize" => exec::resize,
    Both "GET /exec/{id}/json" => exec::inspect,
    Both "HEAD /containers/{id}/archive" => archive::head,
    Both "GET /containers/{id}/archive" => archive::get,
    Both "PUT /containers/{id}/archive" => archive::put,
    Both "GET /containers/{id}/export" => archive::export,
    Both "GET /containers/{id}/changes" => archive::changes,
    Both "GET /containers/{id}/stats" => stats::stats,
    Both "GET /containers/{id}/top" => stats::top,
};
