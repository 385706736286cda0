//! Passes requests to aggregated API servers, which APIServices register. See `docs/reference/kubernetes/extending.md`.
//!
//! **Invariant:** a request is authenticated, authorized and audited here first. The other server gets the user's identity from this one,
//! and neither the caller's credential nor an identity that the caller claims.

mod availability;
mod backend;
mod collector;
mod documents;
mod objects;

use axum::extract::Request as HttpRequest;
use axum::response::Response;
use futures::FutureExt;
use gantry_kube_objects::Status;
use gantry_kube_translate::api_services;
use hyper::Method;
use hyper::header::{CONTENT_SECURITY_POLICY, SET_COOKIE};
use serde_json::Value;

pub use self::availability::CheckApiServices;
pub use self::backend::get;
pub use self::collector::{CollectAggregated, await_dependents, delete_contents, orphan_dependents};
pub use self::documents::{DocumentKind, Documents};
use super::proxy;
use super::response::cluster_error;
use super::streams::Sessions;
use crate::access::HttpCall;
use crate::context::Context;

/// What a connection to another server counts as: its flow control window and the buffers on the way.
const CONNECTION_BYTES: usize = 512 << 10;

/// Returns the APIService whose server answers a request. One that has no target may only get a discovery or OpenAPI document.
pub fn service_of(context: &Context, http: &HttpRequest, has_target: bool) -> Option<Value> {
    let path = http.uri().path().trim_end_matches('/');
    let mut segments = path
        .strip_prefix("/openapi/v3")
        .unwrap_or(path)
        .strip_prefix("/apis/")?
        .split('/');
    let group = segments.next()?;
    let version = segments.next()?;
    if !has_target && (segments.next().is_some() || http.method() != Method::GET) {
        return None;
    }
    api_services::remote(&context.raft.state(), group, version)
}

/// Passes a request on. The server is tried even if its last check has failed, since it may have recovered.
pub async fn serve(
    context: &Context,
    sessions: &Sessions,
    admitted: &HttpCall,
    service: &Value,
    mut http: HttpRequest,
) -> Result<Response, Status> {
    let memory = admitted.call.share.reserve(CONNECTION_BYTES).map_err(cluster_error)?;
    let user = admitted.call.user_info(&context.raft.state(), context.env.now());
    backend::prepare(&mut http, service, &user)?;
    let connection = backend::connect(context, service).await?;
    let denied = admitted.until_denied();
    let denied = async move {
        let _memory = memory;
        denied.await
    };
    let mut response = proxy::exchange(connection, http, sessions, denied.boxed().shared()).await?;
    proxy::refuse_redirect(&response)?;
    // The response has the origin of the console, so it gets the listener's policy.
    response.headers_mut().remove(CONTENT_SECURITY_POLICY);
    response.headers_mut().remove(SET_COOKIE);
    Ok(response)
}
