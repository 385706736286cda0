//! Brings the local state up to date before the registry authorizes a write on it, so that no revocation is missed.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use gantry_model::ApiError;
use gantry_model::audit::AuditRecord;
use hyper::StatusCode;
use hyper::header::CONTENT_TYPE;
use serde_json::json;

use crate::context::Context;

/// Waits for a linearizable view if the request is an audited write with a credential. Other uploads have no effect without a manifest.
pub(super) async fn catch_up(State(context): State<Arc<Context>>, request: Request, next: Next) -> Response {
    let write = request.extensions().get::<AuditRecord>();
    let has_credential = write.is_some_and(|record| !record.credential.is_empty());
    if has_credential && let Err(error) = context.raft.linearizable().await {
        let message = ApiError::from(error).to_string();
        let body = json!({ "errors": [{ "code": "UNAVAILABLE", "message": message }] });
        let headers = [(CONTENT_TYPE, "application/json")];
        return (StatusCode::SERVICE_UNAVAILABLE, headers, body.to_string()).into_response();
    }
    next.run(request).await
}
