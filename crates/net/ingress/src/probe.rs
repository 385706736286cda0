//! Recognizes health checks and scrapes, which must neither wake a service nor keep it awake.

use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue, USER_AGENT};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};

use crate::reply::text;
use crate::response_body::ServerBody;

/// The starts of their `User-Agent` headers. `docs/reference/ingress/README.md` lists them too.
const USER_AGENTS: [&str; 12] = [
    "Amazon-Route53-Health-Check-Service",
    "Blackbox Exporter/",
    "Blackbox-Exporter/",
    "Consul Health Check",
    "ELB-HealthChecker/",
    "GoogleHC/",
    "kube-probe/",
    "Mozilla/5.0 (compatible; UptimeRobot/",
    "Mozilla/5.0+(compatible; UptimeRobot/",
    "Prometheus/",
    "Uptime-Kuma/",
    "vm_promscrape",
];

/// Returns whether a request is a health check or a scrape.
pub(crate) fn is_probe(request: &Parts) -> bool {
    let is_known = |agent: &HeaderValue| {
        let mut known = USER_AGENTS.iter();
        known.any(|start| agent.as_bytes().starts_with(start.as_bytes()))
    };
    matches!(request.method, Method::GET | Method::HEAD) && request.headers.get(USER_AGENT).is_some_and(is_known)
}

/// Returns the response on behalf of a service that is asleep.
pub(crate) fn asleep_response() -> Response<ServerBody> {
    let mut response = text(StatusCode::OK, "");
    let headers = response.headers_mut();
    // Prometheus 3 fails a scrape without a content type that it knows.
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4"));
    // A cache would serve the empty page to other clients.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert("x-gantry-asleep", HeaderValue::from_static("true"));
    response
}
