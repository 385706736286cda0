//! Sends the HTTP requests of another client, such as a browser, with this client's credentials and failover.

use gantry_model::ApiError;
use gantry_rpc::{BearerChannel, Idempotency};
use http_body_util::Full;
use tonic::body::Body;
use tonic::codegen::Bytes;
use tonic::codegen::http::{Request, Response};
use tonic::{Code, Status};
use tower::ServiceExt as _;

use super::{Client, stream_error};

impl Client {
    /// Sends a request to any available server, and returns the response as soon as its headers arrive.
    ///
    /// # Errors
    /// Fails if no server is available. Any other status is a response.
    pub async fn forward(&self, repeat: Idempotency, request: &Request<Bytes>) -> Result<Response<Body>, ApiError> {
        let send = |channel| {
            let copy = request.clone().map(|bytes| Body::new(Full::new(bytes)));
            let sending = exchange(self.bearer.attach(channel), copy);
            async move { sending.await.map(tonic::Response::new) }
        };
        self.pool.call(repeat, send).await
    }

    /// Like [`Client::forward`], for a request whose body cannot be resent.
    ///
    /// # Errors
    /// Fails if no server is reachable, or the first reachable one is not available.
    pub async fn forward_stream(&self, request: Request<Body>) -> Result<Response<Body>, ApiError> {
        let response = exchange(self.channel().await?, request).await;
        response.map_err(|status| stream_error(&status))
    }
}

async fn exchange(channel: BearerChannel, request: Request<Body>) -> Result<Response<Body>, Status> {
    let response = channel.oneshot(request).await;
    let response = response.map_err(|error| Status::from_error(error.into()))?;
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() == Code::Unavailable => Err(status),
        Some(_) | None => Ok(response.map(Body::new)),
    }
}
