//! Audits the requests of the registry, which do not pass the access layer.
//!
//! **Invariant:** the record of a manifest upload or a deletion is committed with that write, whatever the credential.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use gantry_auth::{Principal, resource, verb};
use gantry_model::audit::{AuditOutcome, AuditRecord};
use gantry_model::object::Role;
use gantry_rpc::Caller;
use hyper::{Method, StatusCode};

use super::auth::Holder;
use super::credential_holder;
use crate::access::{audit_name, certified};
use crate::context::Context;

/// Passes the record of a write to the registry as an extension, and records failed writes and denied requests. A request without a
/// valid credential is not recorded, because every client starts with one in order to get the challenge.
pub(super) async fn audit(State(context): State<Arc<Context>>, mut request: Request, next: Next) -> Response {
    let mut record = describe(&context, &request);
    // The name of a repository can contain these words too.
    let collection = request.uri().path().rsplit('/').nth(1).unwrap_or_default();
    let is_write = matches!(
        (request.method().as_str(), collection),
        ("PUT" | "DELETE", "manifests") | ("DELETE", "blobs")
    );
    if is_write {
        request.extensions_mut().insert(record.clone());
    }
    let response = next.run(request).await;
    record.outcome = match response.status() {
        _ if record.credential.is_empty() => return response,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => AuditOutcome::Denied,
        status if is_write && !status.is_success() => AuditOutcome::Failed,
        _ => return response,
    };
    context.audit_later(record);
    response
}

fn describe(context: &Context, request: &Request) -> AuditRecord {
    let (verb, resource) = match *request.method() {
        Method::GET | Method::HEAD => (verb::GET, resource::IMAGES_CONTENT),
        Method::DELETE => (verb::DELETE, resource::IMAGES),
        _ => (verb::UPDATE, resource::IMAGES),
    };
    let (user, credential) = identify(context, request).unwrap_or_else(|| (Principal::anonymous().name, String::new()));
    let caller = request.extensions().get::<Caller>();
    let source = caller.map(|caller| caller.remote.ip().to_canonical().to_string());
    let record = AuditRecord {
        at: context.env.now(),
        user,
        credential,
        source: source.unwrap_or_default(),
        method: request.method().to_string(),
        verb: verb.to_string(),
        resource: resource.to_string(),
        name: request.uri().path().trim_start_matches("/v2/").to_string(),
        ..AuditRecord::default()
    };
    record.bounded()
}

/// Returns the caller's name and the id of its credential. As in the registry, a valid certificate takes precedence over a login.
fn identify(context: &Context, request: &Request) -> Option<(String, String)> {
    let state = context.raft.state();
    let peer = request.extensions().get::<Caller>()?.peer.as_ref();
    let now = context.env.now();
    let certificate = peer.map(|peer| (audit_name(&state, peer), peer.id.clone()));
    if peer.is_some_and(|peer| peer.role != Role::User || certified(&state, peer.role, &peer.id, now).is_some()) {
        return certificate;
    }
    let principal = credential_holder(context, request.headers());
    match principal.as_deref().and_then(Holder::parse) {
        Some(Holder::Identity(role, id)) => Some((certified(&state, role, id, now)?.name, id.to_string())),
        Some(Holder::Token(id)) => {
            let name = state.registry_token(id).map(|token| token.name.clone());
            let name = name.filter(|name| !name.is_empty()).unwrap_or_else(|| id.to_string());
            Some((format!("system:registry-token:{name}"), id.to_string()))
        }
        None => certificate,
    }
}
