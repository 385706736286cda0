//! The Docker Engine API of any node, for a client whose certificate chain selects that node. See `docs/design/docker.md`.
//!
//! **Invariant:** a request is translated into gRPC calls that pass through the access layer with the caller's certificate. It is also
//! authorized before that, because the translator reads documents, stores build contexts and keeps connections without any call.

use std::path::PathBuf;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::Response;
use futures::FutureExt;
use gantry_auth::{resource, verb};
use gantry_docker::{Backend, Scope};
use gantry_model::ApiError;
use gantry_rpc::Caller;
use gantry_rpc::http::DockerNode;
use gantry_rpc::status::from_error;
use hyper::HeaderMap;
use hyper::header::HeaderValue;
use tonic::service::Routes;
use tower::ServiceExt;

use crate::access::{Audit, Layer, NODE_HEADER, Refusal, Requirement, guard_response};
use crate::context::Context;

struct Host {
    access: Layer,
    api: Router,
    spool_dir: PathBuf,
}

/// Returns the router of Docker's clients. `api` must include the access layer.
pub fn paths(context: &Arc<Context>, api: &Routes, spool_dir: PathBuf) -> Router {
    Router::new().fallback(serve).with_state(Arc::new(Host {
        access: Layer::new(context),
        api: api.clone().prepare().into_axum_router(),
        spool_dir,
    }))
}

async fn serve(State(host): State<Arc<Host>>, request: Request) -> Response {
    let caller = request.extensions().get::<Caller>().cloned();
    let node = request.extensions().get::<DockerNode>().cloned();
    let (Some(caller), Some(DockerNode(node))) = (caller, node) else {
        return gantry_docker::refuse(ApiError::internal("request", "has no caller"));
    };
    // The query may contain a container's environment.
    let method = format!("{} {}", request.method(), request.uri().path());
    match host.backend(caller, &node, &method).await {
        Ok(backend) => gantry_docker::handle(backend, request).await,
        Err(error) => gantry_docker::refuse(error),
    }
}

impl Host {
    /// Authorizes a request, which `method` describes in the audit log if it is denied.
    async fn backend(&self, caller: Caller, node: &str, method: &str) -> Result<Backend, ApiError> {
        let header = HeaderValue::from_str(node).map_err(|_| ApiError::invalid("node", "invalid name"))?;
        let needed = Requirement::new(verb::CREATE, resource::NODES_PROXY, gantry_auth::Scope::Cluster).targeting(node);
        let headers = HeaderMap::new();
        let admitted = self
            .access
            .admit((&caller, &headers), method, needed, Audit::Read)
            .await;
        let admitted = admitted.map_err(explain)?;
        // The listener cannot close a hijacked connection when its certificate is revoked.
        let lost = admitted.until_denied().map(|error| from_error(&error)).boxed().shared();
        let name = format!("{} on {node}", admitted.call.credential);
        let api = self.api.clone();
        let denied = lost.clone().map(drop).boxed();
        let backend = Backend::new(Scope::Node, move |mut request| {
            request.extensions_mut().insert(caller.clone());
            request.headers_mut().insert(NODE_HEADER, header.clone());
            let lost = lost.clone();
            let guard = move |Ok(response): Result<Response, std::convert::Infallible>| {
                response.map(|body| guard_response(body, lost))
            };
            api.clone().oneshot(request).map(guard).boxed()
        });
        Ok(backend.with_builds(&name, &self.spool_dir).until(denied))
    }
}

fn explain(refusal: Refusal) -> ApiError {
    match refusal {
        Refusal::Unauthenticated(error) | Refusal::Other(error) => error,
        Refusal::Forbidden(user, _) => {
            let reason = "permission denied: the Docker API of a node requires `create nodes/proxy` in the cluster";
            ApiError::denied(format!("user {user}"), reason)
                .hint("it amounts to root on the node; the role cluster-admin has it")
        }
    }
}
