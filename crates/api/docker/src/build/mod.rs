//! Builds. The classic endpoint and BuildKit's protocol both become a call of `Engine.Build`.

mod buildkit;
mod call;
mod classic;
mod files;
mod session;
mod transfer;

use axum::response::Response;

use crate::endpoint::Endpoint;
use crate::error::{Error, Result};
use crate::hijack::{RAW_STREAM, hijack};
use crate::request::Request;

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::node("POST /build", |request| Box::pin(classic::build(request))),
    Endpoint::node("POST /build/prune", |request| Box::pin(classic::prune(request))),
    Endpoint::node("POST /grpc", |request| Box::pin(grpc(request))),
    Endpoint::node("POST /session", |request| Box::pin(session(request))),
];

/// Serves BuildKit's API on the connection.
async fn grpc(request: Request) -> Result<Response> {
    check_upgrade(&request)?;
    let backend = request.backend.clone();
    hijack(request, RAW_STREAM, move |connection| {
        buildkit::serve(backend, connection)
    })
    .await
}

/// Uses the connection to call the client.
async fn session(request: Request) -> Result<Response> {
    check_upgrade(&request)?;
    let id = request.header("x-docker-expose-session-uuid");
    let id = id.ok_or_else(|| Error::invalid("the header X-Docker-Expose-Session-Uuid is missing"))?;
    let key = (request.backend.caller.to_string(), id.to_string());
    hijack(request, RAW_STREAM, move |connection| session::offer(key, connection)).await
}

fn check_upgrade(request: &Request) -> Result<()> {
    match request.header("upgrade") {
        Some("h2c") => Ok(()),
        _ => Err(Error::invalid("the request must upgrade its connection to h2c")),
    }
}
