//! The plain HTTP paths of servers and agents: everything that is neither gRPC nor the registry. That includes gRPC-Web.
//!
//! **Invariant:** these paths bypass the access layer, so a handler that reveals more than a health status must authenticate its
//! caller. A revoked certificate never reaches them. A connection that a handler has upgraded is no longer closed on revocation.

use axum::Router;
use axum::routing::get;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::{HeaderMap, Request, StatusCode, Uri};

/// All paths share the console's origin, and some return what users or containers have written.
static SECURITY_HEADERS: [(HeaderName, HeaderValue); 6] = [
    header("x-content-type-options", "nosniff"),
    header("content-security-policy", "default-src 'none'; frame-ancestors 'none'"),
    header("referrer-policy", "same-origin"),
    header("cross-origin-opener-policy", "same-origin"),
    header("cross-origin-resource-policy", "same-origin"),
    header("cache-control", "no-store"),
];

const fn header(name: &'static str, value: &'static str) -> (HeaderName, HeaderValue) {
    (HeaderName::from_static(name), HeaderValue::from_static(value))
}

/// The prefix under which an agent's own port serves the paths of the kubelet, for the node proxy of servers.
pub const KUBELET_PREFIX: &str = "/kubelet";

/// The extension of every request on a connection whose certificate chain selects a node. Such a connection speaks only the Docker
/// Engine API, whose paths overlap with others. The text is not verified.
#[derive(Debug, Clone)]
pub struct DockerNode(pub String);

/// Adds the headers that keep a browser from running, embedding or storing a response, unless its handler has set them.
pub fn add_security_headers(headers: &mut HeaderMap) {
    headers.reserve(SECURITY_HEADERS.len());
    for (name, value) in &SECURITY_HEADERS {
        headers.entry(name).or_insert_with(|| value.clone());
    }
}

/// Returns a router with `/healthz` and `/livez`, which succeed while the process serves requests, and `/readyz`, which fails with 503
/// and the reason that `ready` returns. `check` names what that checks. Other paths are 404.
pub fn probes<F, Fut, E>(check: &'static str, ready: F) -> Router
where
    F: Fn() -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Result<(), E>> + Send + 'static,
    E: std::error::Error + Send + 'static,
{
    let readyz = move |uri: Uri| {
        let readiness = ready();
        async move {
            match readiness.await {
                Ok(()) => (StatusCode::OK, passed(&uri, &["ping", check])),
                Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
            }
        }
    };
    let live = get(|uri: Uri| async move { passed(&uri, &["ping"]) });
    Router::new()
        .route("/healthz", live.clone())
        .route("/livez", live)
        .route("/readyz", get(readyz))
}

/// Returns the body of a successful probe. With the parameter `verbose`, it lists the checks as kube-apiserver does.
fn passed(uri: &Uri, checks: &[&str]) -> String {
    let mut parameters = uri.query().unwrap_or_default().split('&');
    if !parameters.any(|parameter| parameter.split('=').next() == Some("verbose")) {
        return "ok".to_string();
    }
    let probe = uri.path().trim_start_matches('/');
    format!("[+]{} ok\n{probe} check passed\n", checks.join(" ok\n[+]"))
}

/// Splits the path of a request for the subresource `proxy` of a pod, Service or node after that word. The second part is empty or
/// starts with a slash.
#[must_use]
pub fn split_proxy_path(path: &str) -> Option<(&str, &str)> {
    let segments: Vec<&str> = path.strip_prefix("/api/v1/")?.splitn(6, '/').collect();
    let count = match segments.as_slice() {
        ["namespaces", _, "pods" | "services", _, "proxy", ..] => 5,
        ["nodes", _, "proxy", ..] => 3,
        _ => return None,
    };
    let length: usize = segments[..count].iter().map(|segment| segment.len() + 1).sum();
    Some(path.split_at("/api/v1".len() + length))
}

/// Returns whether a request is for the plain HTTP paths. gRPC reports its errors with status 200, which a load balancer would take
/// for success.
pub(crate) fn is_plain<B>(request: &Request<B>) -> bool {
    !is_grpc(request.headers()) && !is_registry(request.uri().path())
}

pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE);
    let variant = content_type.and_then(|value| value.as_bytes().strip_prefix(b"application/grpc"));
    variant.is_some_and(|variant| !variant.starts_with(b"-web"))
}

pub(crate) fn is_registry(path: &str) -> bool {
    path == "/v2" || path.starts_with("/v2/")
}
