//! The version, discovery and OpenAPI documents.

use axum::response::{IntoResponse, Response};
use gantry_kube_objects::{Status, discovery, openapi};
use hyper::Method;
use hyper::header::CONTENT_TYPE;
use hyper::http::request::Parts;
use serde_json::json;

use super::Api;
use super::response::{self, cluster_error, method_not_allowed, no_such_path};
use crate::context::Cost;

/// Returns the version of Kubernetes whose API is served. Charts compare it with their constraints, which a pre-release suffix fails.
pub fn version() -> Response {
    let architecture = if cfg!(target_arch = "aarch64") {
        "arm64"
    } else {
        "amd64"
    };
    let version = json!({
        "major": "1",
        "minor": "34",
        "gitVersion": "v1.34.3+gantry",
        "gitCommit": "",
        "gitTreeState": "",
        "buildDate": "",
        "goVersion": "",
        "compiler": "rustc",
        "platform": format!("linux/{architecture}"),
    });
    response::json(200, &version)
}

/// Returns the document at a path that is not that of objects.
pub(super) async fn serve(api: &Api, request: Parts) -> Result<Response, Status> {
    if request.method != Method::GET {
        return Err(method_not_allowed());
    }
    let path = request.uri.path().trim_end_matches('/');
    if path == "/openapi/v2" {
        // kubectl and Helm require it, and accept an empty protobuf message.
        return Ok([(CONTENT_TYPE, "application/octet-stream")].into_response());
    }
    let state = api.context.raft.linearizable().await.map_err(cluster_error)?;
    let is_openapi = path.starts_with("/openapi");
    let build = || {
        let types = api.catalog.all(&state);
        let document = if is_openapi {
            openapi::document(&types, path)
        } else {
            discovery::document(&types, path)
        };
        Ok(document.map(|document| response::json(200, &document)))
    };
    let cost = if is_openapi { Cost::High } else { Cost::Low };
    let built = api.context.isolation.run(cost, build).await;
    built.map_err(cluster_error)?.ok_or_else(no_such_path)
}
