//! Negotiates the version of a request, and finds its endpoint.

use std::collections::BTreeMap;

use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_model::{ApiError, Name};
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

/// The first segments of Swarm's paths.
const SWARM_OBJECTS: [&str; 6] = ["swarm", "nodes", "services", "tasks", "secrets", "configs"];

/// Responds to a request of the Docker Engine API.
pub fn handle(backend: Backend, request: axum::extract::Request) -> BoxFuture<'static, Response> {
    let handling = async move {
        let (version, path) = split_version(request.uri().path())?;
        let (endpoint, name) = find(&backend.scope, request.method().as_str(), path)?;
        let name = percent_decode_str(name).decode_utf8_lossy().into_owned();
        let is_write = !request.method().is_safe();
        let response = (endpoint.handler)(Request::new(backend.clone(), name, version, request)).await?;
        if backend.scope == Scope::Node {
            return Ok(response);
        }
        if is_write {
            scoped::invalidate(&backend).await;
        }
        backend.budget.count(response).await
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
    let is_swarm = SWARM_OBJECTS.contains(&path.split('/').nth(1).unwrap_or_default());
    let matching = endpoints.filter_map(|endpoint| Some((endpoint, endpoint.parameter(method, path)?)));
    // The names of Swarm's objects have no slash, so the rest is another endpoint, such as a service's update.
    let matching = matching.filter(|(_, name)| !is_swarm || !name.contains('/'));
    let found = matching.min_by_key(|(endpoint, name)| (name.len(), !endpoint.is_in(scope)));
    match found {
        Some((endpoint, name)) if endpoint.is_in(scope) => Ok((endpoint, name)),
        None if !is_swarm => Err(Error::new(StatusCode::NOT_FOUND, "page not found")),
        Some(_) | None => Err(unavailable(scope, method, path)),
    }
}

/// Returns the error for an endpoint that Docker has, but this scope does not.
fn unavailable(scope: &Scope, method: &str, path: &str) -> Error {
    const REMEDY: &str = "Use `gantry stack` and `gantry service` for the services of Gantry's cluster";
    match (scope, path) {
        // `docker inspect` tries each kind of object, and passes over an error with these words.
        (Scope::Namespace(namespace), _) => {
            let message = format!(
                "{method} {path} is not supported: this socket only shows the replicas of namespace {namespace}"
            );
            Error::new(StatusCode::FORBIDDEN, message)
        }
        (Scope::Node, "/swarm/init" | "/swarm/join") => Error::new(
            StatusCode::NOT_IMPLEMENTED,
            format!("This node cannot be part of a swarm. {REMEDY}"),
        ),
        // Clients take this status for a daemon without Swarm, and continue.
        (Scope::Node, _) => Error::new(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("This node is not a swarm manager. {REMEDY}"),
        ),
    }
}

/// Returns the manual's table of endpoints, in Markdown.
#[must_use]
pub fn reference() -> String {
    let scopes = [
        Scope::Node,
        Scope::Namespace(Name::new("any").expect("the name is valid")),
    ];
    let mut rows = BTreeMap::<(&str, &str), [&str; 2]>::new();
    for endpoint in TABLE.iter().copied().flatten() {
        let (method, path) = endpoint.route.split_once(' ').unwrap_or_default();
        for (cell, scope) in rows.entry((path, method)).or_insert(["no"; 2]).iter_mut().zip(&scopes) {
            if endpoint.is_in(scope) {
                *cell = "yes";
            }
        }
    }
    let mut table = "\n| Endpoint | Node | Namespace |\n|---|---|---|\n".to_string();
    for ((path, method), [node, namespace]) in rows {
        table += &format!("| `{method} {path}` | {node} | {namespace} |\n");
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_may_name_a_supported_version() {
        assert_eq!(split_version("/v1.24/info"), Ok((24, "/info")));
        assert_eq!(split_version("/volumes/v1.24"), Ok((VERSION_MAX, "/volumes/v1.24")));
        assert_eq!(split_version("/version"), Ok((VERSION_MAX, "/version")));
        for path in ["/v1.49/info", "/v2.0/info", "/v1.23/info", "/v1.9/info"] {
            assert_eq!(split_version(path).unwrap_err().status, 400, "{path}");
        }
    }

    #[test]
    fn a_name_may_contain_slashes_and_the_words_of_routes() {
        for (method, path, name) in [
            (
                "GET",
                "/images/example.org:5000/shop/json/json",
                "example.org:5000/shop/json",
            ),
            ("DELETE", "/images/shop/web:v1", "shop/web:v1"),
            ("GET", "/images/get", ""),
            ("GET", "/networks/", ""),
            ("GET", "/containers//web/logs", "web"),
        ] {
            assert_eq!(
                find(&Scope::Node, method, path).map(|found| found.1),
                Ok(name),
                "{path}"
            );
        }
    }

    #[test]
    fn an_endpoint_of_the_other_scope_is_explained() {
        let status = |scope: &Scope, method: &str, path: &str| {
            find(scope, method, path).err().map(|error| error.status.as_u16())
        };
        let namespace = Scope::Namespace("shop".parse().unwrap());
        assert_eq!(status(&namespace, "POST", "/build"), Some(403));
        assert_eq!(status(&Scope::Node, "GET", "/services"), Some(503));
        assert_eq!(status(&Scope::Node, "POST", "/swarm/leave"), Some(503));
        assert_eq!(status(&Scope::Node, "POST", "/swarm/init"), Some(501));
        assert_eq!(status(&Scope::Node, "GET", "/other"), Some(404));
    }

    #[test]
    fn no_route_has_two_handlers_in_a_scope() {
        for scope in [Scope::Node, Scope::Namespace("shop".parse().unwrap())] {
            let mut seen = std::collections::BTreeSet::new();
            for endpoint in TABLE
                .iter()
                .copied()
                .flatten()
                .filter(|endpoint| endpoint.is_in(&scope))
            {
                assert!(seen.insert(endpoint.route), "{}", endpoint.route);
            }
        }
    }
}
