//! The endpoints that describe the daemon.

use axum::response::{IntoResponse, Response};

use crate::endpoint::Endpoint;
use crate::error::Result;

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::both("GET /_ping", |_| Box::pin(ping())),
    Endpoint::both("HEAD /_ping", |_| Box::pin(ping())),
];

async fn ping() -> Result<Response> {
    Ok("OK".into_response())
}
