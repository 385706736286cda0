//! Builds. The classic endpoint and BuildKit's protocol both become a call of `Engine.Build`.

mod buildkit;
mod call;
mod classic;
mod files;
mod memory;
mod session;
mod transfer;

use axum::response::Response;
use futures::future::{self, BoxFuture, FutureExt};

pub(crate) use self::call::download;
use crate::endpoint::{Endpoint, endpoints};
use crate::error::{Error, Result};
use crate::hijack::{Connection, RAW_STREAM, hijack};
use crate::request::Request;

pub(crate) const ENDPOINTS: &[Endpoint] = endpoints! {
    Node "POST /build" => classic::build,
    Node "POST /build/prune" => classic::prune,
    Node "POST /grpc" => grpc,
    Node "POST /session" => session,
};

/// Serves BuildKit's API on the connection.
async fn grpc(request: Request) -> Result<Response> {
    let backend = request.backend.clone();
    upgrade(request, move |connection| buildkit::serve(backend, connection)).await
}

/// Uses the connection to call the client.
async fn session(request: Request) -> Result<Response> {
    let id = request.header("x-docker-expose-session-uuid");
    let id = id.ok_or_else(|| Error::invalid("the header X-Docker-Expose-Session-Uuid is missing"))?;
    let key = (request.backend.caller.to_string(), id.to_string());
    upgrade(request, move |connection| session::offer(key, connection).boxed()).await
}

/// Runs `serve` on the connection, until the caller loses access. It stores contexts without any call that would check that.
async fn upgrade(
    request: Request,
    serve: impl FnOnce(Connection) -> BoxFuture<'static, ()> + Send + 'static,
) -> Result<Response> {
    if request.header("upgrade") != Some("h2c") {
        return Err(Error::invalid("the request must upgrade its connection to h2c"));
    }
    let buffers = memory::reserve(memory::BUFFER_BYTES)?;
    let denied = request.backend.denied.clone();
    let denied = denied.map_or_else(|| future::pending().boxed(), FutureExt::boxed);
    hijack(request, RAW_STREAM, move |connection| {
        future::select(serve(connection), denied).map(move |_| drop(buffers))
    })
    .await
}
