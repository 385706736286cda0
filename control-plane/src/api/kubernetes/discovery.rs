//! The version, discovery and OpenAPI documents.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use axum::response::{IntoResponse, Response};
use gantry_kube_objects::{Json, ResourceType, Status, discovery, openapi};
use gantry_kube_translate::api_services;
use hyper::header::{ACCEPT, CONTENT_TYPE, ETAG, HeaderName, IF_NONE_MATCH, VARY};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode};
use serde_json::{Value, json};

use super::Api;
use super::response::{self, cluster_error, method_not_allowed, no_such_path};
use crate::context::Cost;

/// The media type of aggregated discovery.
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// The media type of OpenAPI v2 in protobuf.
const GNOSTIC: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// Returns the version of Kubernetes whose API is served. Charts compare it with their constraints, which a pre-release suffix fails.
pub fn version() -> Response {
    let architecture = if cfg!(target_arch = "aarch64") {
        "arm64"
    } else {
        "amd64"
    };
    let version = json!({
        "major": "1",
        "minor": gantry_kube_objects::MINOR_VERSION,
        "gitVersion": gantry_kube_objects::GIT_VERSION,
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
    let headers = &request.headers;
    let state = api.context.raft.linearizable().await.map_err(cluster_error)?;
    let services = api_services::all_remote(&state);
    let is_aggregated = matches!(path, "/api" | "/apis") && prefers_aggregated(headers);
    let mut fetched = BTreeMap::new();
    if is_aggregated && path == "/apis" {
        fetched = api.resource_lists.current(&api.context, &services).await;
    } else if path == "/openapi/v2" {
        fetched = api.swaggers.current(&api.context, &services).await;
    }
    let is_openapi = path.starts_with("/openapi");
    let build = || {
        let mut types = api.catalog.all(&state);
        types.retain(|resource| !services.iter().any(|service| replaces(service, resource)));
        Ok(match path {
            "/openapi/v2" => Some(swagger(&types, &fetched, headers)),
            _ if is_openapi => openapi_v3(&types, &services, path),
            _ if is_aggregated => {
                let document = response::json(200, &discovery::aggregated(&types, &services, &fetched, path));
                Some(([(CONTENT_TYPE, AGGREGATED), (VARY, "Accept")], document).into_response())
            }
            _ => discovery::document(&types, &services, path).map(|document| response::json(200, &document)),
        })
    };
    let cost = if is_openapi { Cost::High } else { Cost::Low };
    let built = api.context.isolation.run(cost, build).await;
    built.map_err(cluster_error)?.ok_or_else(no_such_path)
}

fn replaces(service: &Value, resource: &ResourceType) -> bool {
    service.text("spec.group") == resource.group && service.text("spec.version") == resource.version
}

fn header(headers: &HeaderMap, name: HeaderName) -> &str {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default()
}

/// Returns whether the aggregated form precedes plain JSON in the `Accept` header.
fn prefers_aggregated(headers: &HeaderMap) -> bool {
    let preference = header(headers, ACCEPT).split(',').find_map(|range| {
        let parts: Vec<&str> = range.split(';').map(str::trim).collect();
        let is_aggregated = AGGREGATED.split(';').all(|part| parts.contains(&part));
        (is_aggregated || !range.contains("as=")).then_some(is_aggregated)
    });
    preference == Some(true)
}

/// Returns the OpenAPI v2 document, or 304 without building it.
fn swagger(types: &[ResourceType], parts: &BTreeMap<String, Value>, headers: &HeaderMap) -> Response {
    let is_protobuf = header(headers, ACCEPT).contains("application/com.github.proto-openapi.spec.v2");
    let mut hasher = DefaultHasher::new();
    parts.values().for_each(|part| part.to_string().hash(&mut hasher));
    let encoding = if is_protobuf { "P" } else { "J" };
    let tag = format!("\"{}{:016X}{encoding}\"", openapi::fingerprint(types), hasher.finish());
    let build = || parts.values().fold(openapi::swagger(types), openapi::merge_swagger);
    let response = if header(headers, IF_NONE_MATCH) == tag {
        StatusCode::NOT_MODIFIED.into_response()
    } else if is_protobuf {
        let mut encoded = openapi::to_protobuf(&build());
        encoded.shrink_to_fit();
        ([(CONTENT_TYPE, GNOSTIC)], encoded).into_response()
    } else {
        response::json(200, &build())
    };
    ([(ETAG, tag.as_str()), (VARY, "Accept")], response).into_response()
}

/// The index also lists the documents of other servers, to which requests for those are passed.
fn openapi_v3(types: &[ResourceType], services: &[Value], path: &str) -> Option<Response> {
    let mut document = openapi::document(types, path)?;
    for service in services.iter().filter(|_| path == "/openapi/v3") {
        let name = format!("apis/{}/{}", service.text("spec.group"), service.text("spec.version"));
        document["paths"][&name] = json!({"serverRelativeURL": format!("{path}/{name}")});
    }
    Some(response::json(200, &document))
}
