//! Negotiates the version of a request, and finds its endpoint.

use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_model::ApiError;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use percent_encoding::percent_decode_str;

use crate::backend::{Backend, Scope};
use crate::endpoint::Endpoint;
use crate::error::{Error, Result};
use crate::request::{Request, VERSION_MAX, VERSION_MIN};
use crate::{build, containers, images, networks, scoped, streams, system, volumes};

const TABLE: &[&[Endpoint]] = &[
    system::ENDPOINTS,
    containers::ENDPOINTS,
    streams::ENDPOINTS,
    images::ENDPOINTS,
    build::ENDPOINTS,
    networks::ENDPOINTS,
    volumes::ENDPOINTS,
    scoped::ENDPOINTS,
];

/// Responds to a request of the Docker Engine API.
pub fn handle(backend: Backend, request: axum::extract::Request) -> BoxFuture<'static, Response> {
    let handling = async move {
        let (version, path) = split_version(request.uri().path())?;
        let (endpoint, name) = find(&backend.scope, request.method().as_str(), path)?;
        let name = percent_decode_str(name).decode_utf8_lossy().into_owned();
        (endpoint.handler)(Request::new(backend, name, version, request)).await
    };
    handling.map(finish).boxed()
}

/// Returns the response to a request that its host does not pass to [`handle`].
#[must_use]
pub fn refuse(error: ApiError) -> Response {
    finish(Err(error.into()))
}

fn finish(result: Result<Response>) -> Response {
    let mut response = result.unwrap_or_else(IntoResponse::into_response);
    let version = HeaderValue::try_from(format!("1.{VERSION_MAX}")).expect("a number is ASCII");
    let headers = response.headers_mut();
    headers.insert("api-version", version);
    headers.insert("docker-experimental", HeaderValue::from_static("false"));
    headers.insert(
        "server",
        HeaderValue::from_static(concat!("Gantry/", env!("CARGO_PKG_VERSION"), " (linux)")),
    );
    headers.insert("ostype", HeaderValue::from_static("linux"));
    response
}

/// Returns the minor version that a path names, and the rest of the path. Clients parse the errors in order to negotiate.
fn split_version(path: &str) -> Result<(u32, &str)> {
    let versioned = path
        .strip_prefix("/v")
        .and_then(|rest| Some(rest.split_at(rest.find('/')?)));
    let is_version = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let Some((text, rest)) = versioned.filter(|(text, _)| is_version(text)) else {
        return Ok((VERSION_MAX, path));
    };
    let mut numbers = text.split('.').map(|number| number.parse::<u32>().unwrap_or(0));
    let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    if version > (1, VERSION_MAX) {
        let message = format!("client version {text} is too new. Maximum supported API version is 1.{VERSION_MAX}");
        return Err(Error::invalid(message));
    }
    if version < (1, VERSION_MIN) {
        let message = format!("client version {text} is too old. Minimum supported API version is 1.{VERSION_MIN}");
        return Err(Error::invalid(message));
    }
    Ok((version.1, rest))
}

/// Returns the endpoint and the value of its parameter. Of several routes, the one that leaves the least to its parameter matches.
fn find<'a>(scope: &Scope, method: &str, path: &'a str) -> Result<(&'static Endpoint, &'a str)> {
    let path = path.strip_suffix('/').unwrap_or(path);
    let endpoints = TABLE.iter().copied().flatten();
    let matching = endpoints.filter_map(|endpoint| Some((endpoint, endpoint.parameter(method, path)?)));
    let found = matching.min_by_key(|(endpoint, name)| (name.len(), !endpoint.is_in(scope)));
    match (found, scope) {
        (Some((endpoint, name)), _) if endpoint.is_in(scope) => Ok((endpoint, name)),
        (Some((endpoint, _)), Scope::Namespace(namespace)) => {
            let route = endpoint.route;
            let message = format!(
                "{route} is not available: this socket shows the replicas of namespace {namespace}, not a node"
            );
            Err(Error::new(StatusCode::FORBIDDEN, message))
        }
        // Clients take this status for a daemon without Swarm, and continue.
        (Some(_), Scope::Node) => {
            let message = "This node is not a swarm manager. Manage Gantry's services with `gantry service`";
            Err(Error::new(StatusCode::SERVICE_UNAVAILABLE, message))
        }
        (None, _) => Err(Error::new(StatusCode::NOT_FOUND, "page not found")),
    }
}
