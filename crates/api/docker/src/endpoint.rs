//! An entry of the table that drives both routing and the manual's list of endpoints.

use axum::response::Response;
use futures::future::BoxFuture;

use crate::backend::Scope;
use crate::error::Result;
use crate::request::Request;

type Handler = fn(Request) -> BoxFuture<'static, Result<Response>>;

/// A method and a path with their handler.
pub(crate) struct Endpoint {
    /// Such as `GET /images/{name}/json`. It has at most one parameter, whose value may contain slashes.
    pub(crate) route: &'static str,
    pub(crate) handler: Handler,
    pub(crate) scope: Scopes,
}

/// The scopes that have an endpoint. Each may have its own handler for a route.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scopes {
    Node,
    Namespace,
    Both,
}

/// Lists endpoints as `SCOPES "ROUTE" => handler`, where a handler is an async function of a [`Request`].
macro_rules! endpoints {
    ($($scope:ident $route:literal => $handler:path,)*) => {
        &[$($crate::endpoint::Endpoint {
            route: $route,
            handler: |request| Box::pin($handler(request)),
            scope: $crate::endpoint::Scopes::$scope,
        }),*]
    };
}

pub(crate) use endpoints;

impl Endpoint {
    pub(crate) fn is_in(&self, scope: &Scope) -> bool {
        match scope {
            Scope::Node => self.scope != Scopes::Namespace,
            Scope::Namespace(_) => self.scope != Scopes::Node,
        }
    }

    /// Returns the value of the parameter if the route matches. It is empty if the route has none.
    pub(crate) fn parameter<'a>(&self, method: &str, path: &'a str) -> Option<&'a str> {
        let pattern = self.route.strip_prefix(method)?.strip_prefix(' ')?;
        let Some((prefix, rest)) = pattern.split_once('{') else {
            return (pattern == path).then_some("");
        };
        let (_, suffix) = rest.split_once('}')?;
        // Docker lists the names of containers with a leading slash, and accepts them in that form.
        let value = path.strip_prefix(prefix)?.strip_suffix(suffix)?.trim_start_matches('/');
        (!value.is_empty()).then_some(value)
    }
}
