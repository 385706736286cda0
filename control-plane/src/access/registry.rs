//! Audits the registry requests of callers with a certificate. The registry authorizes them itself.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use gantry_auth::{resource, verb};
use gantry_model::audit::{AuditOutcome, AuditRecord};
use gantry_model::object::Role;
use gantry_pki::Peer;
use gantry_rpc::Caller;
use hyper::header::CONTENT_TYPE;
use hyper::{Method, StatusCode};
use serde_json::json;

use super::audit_limit;
use super::identity::{audit_name, certified};
use crate::context::Context;

/// Records denied requests, and the manifest uploads and deletions of admins and users.
pub async fn audit(State(context): State<Arc<Context>>, request: Request, next: Next) -> Response {
    let caller = request.extensions().get::<Caller>();
    let Some((peer, remote)) = caller.and_then(|caller| Some((caller.peer.clone()?, caller.remote))) else {
        return next.run(request).await;
    };
    let method = request.method().clone();
    let path = request.uri().path().to_string();
    let is_write = method == Method::DELETE || (method == Method::PUT && path.contains("/manifests/"));
    let is_audited = is_write && !matches!(peer.role, Role::Agent | Role::Server);
    let (verb, resource) = match method {
        Method::GET | Method::HEAD => (verb::GET, resource::IMAGES_CONTENT),
        Method::DELETE => (verb::DELETE, resource::IMAGES),
        _ => (verb::UPDATE, resource::IMAGES),
    };
    let mut record = AuditRecord {
        at: context.env.now(),
        user: audit_name(&context.raft.state(), &peer),
        credential: peer.id.clone(),
        source: remote.ip().to_canonical().to_string(),
        method: method.to_string(),
        verb: verb.to_string(),
        resource: resource.to_string(),
        name: path.trim_start_matches("/v2/").to_string(),
        ..AuditRecord::default()
    };
    let response = match is_audited.then(|| refusal(&context, &peer, &record)).flatten() {
        Some(refusal) => refusal,
        None => next.run(request).await,
    };
    record.outcome = match response.status() {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => AuditOutcome::Denied,
        _ if !is_audited => return response,
        status if status.is_success() => AuditOutcome::Allowed,
        _ => AuditOutcome::Failed,
    };
    context.audit_later(record.bounded());
    response
}

/// Returns the response to a write for which the audit log has no room, in the error format of the OCI distribution API.
fn refusal(context: &Context, peer: &Peer, record: &AuditRecord) -> Option<Response> {
    let state = context.raft.state();
    let principal = certified(&state, peer.role, &peer.id)?;
    let error = audit_limit::check(&state, &principal, record).err()?;
    let body = json!({ "errors": [{ "code": "TOOMANYREQUESTS", "message": error.to_string(), "detail": error.hint }] });
    let headers = [(CONTENT_TYPE, "application/json")];
    Some((StatusCode::TOO_MANY_REQUESTS, headers, body.to_string()).into_response())
}
