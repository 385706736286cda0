//! The routes through which a browser logs in and calls the API.
//!
//! **Invariant:** only methods of the public API have a route, and no other route reads the cookie.

mod sign_in;

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures::future::BoxFuture;
use gantry_model::ApiError;
use gantry_proto::METHOD_PATHS;
use gantry_proto::api::WhoAmIResponse;
use gantry_rpc::status::from_error;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue, SET_COOKIE, TE};
use hyper::http::Extensions;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode, Uri, Version};
use prost::Message as _;
use serde_json::json;
use tonic::Status;
use tonic_web::GrpcWebLayer;
use tower::{Layer, ServiceExt, service_fn};

use crate::frames::{Messages, framed};
use crate::refusal::{Refusal, not_logged_in};
use crate::session::{self, Cookie};
use crate::terminal::Terminals;

const SESSION_PATH: &str = "/ui/session";
pub(crate) const WHO_AM_I_PATH: &str = "/gantry.api.v1.Access/WhoAmI";
pub(crate) const EXEC_PATH: &str = "/gantry.api.v1.Cluster/Exec";

/// What a gateway sends its calls to.
pub trait Backend: Send + Sync + 'static {
    /// Makes a gRPC call as the holder of `secret`, which is printable ASCII but not verified. The request has the extensions of
    /// the browser's request.
    fn call<'a>(&'a self, secret: &'a str, request: Request) -> BoxFuture<'a, Response>;

    /// Makes a call of the service `SignIn` without a credential. By default, the gateway offers no sign-in.
    fn call_sign_in(&self, _request: Request) -> BoxFuture<'_, Response> {
        let response: Response = Status::unimplemented("sign in at the address of a server").into_http();
        Box::pin(std::future::ready(response))
    }

    /// Returns the secret of a session for what a user presents to log in.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if it is known to be invalid.
    fn redeem(&self, presented: String, _extensions: &Extensions) -> Result<String, Status> {
        Ok(presented)
    }

    /// Returns what the browser stores in place of a secret that has proved valid.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if this kind of secret opens no session.
    fn keep(&self, secret: String) -> Result<String, Status>;

    /// Invalidates a secret that [`Self::keep`] has returned. Fails if it is still valid.
    fn forget<'a>(&'a self, secret: &'a str, extensions: &'a Extensions) -> BoxFuture<'a, Result<(), Status>>;
}

struct Gateway {
    backend: Arc<dyn Backend>,
    cookie: Cookie,
    terminals: Terminals,
}

/// Returns the routes of sessions, gRPC-Web and the terminal. A cookie whose name starts with `__Host-` requires HTTPS.
pub fn gateway(backend: Arc<dyn Backend>, cookie_name: String) -> Router {
    let mut router = sign_in::routes()
        .route(SESSION_PATH, post(log_in).delete(log_out))
        .route(EXEC_PATH, get(terminal));
    for path in METHOD_PATHS.iter().filter(|path| is_public(path)) {
        router = router.route(path, post(grpc_web));
    }
    router.with_state(Arc::new(Gateway {
        backend,
        cookie: Cookie::named(cookie_name),
        terminals: Terminals::default(),
    }))
}

/// Returns the unverified secret in the cookie of a request for a [`gateway()`], in order to attribute the request to a user.
#[must_use]
pub fn session_secret(cookie_name: &str, headers: &HeaderMap) -> Option<String> {
    Cookie::named(cookie_name.to_string()).open(headers)
}

fn is_public(path: &str) -> bool {
    let issues_certificate = path.starts_with("/gantry.api.v1.Enrollment/") || path.ends_with("/CertifySession");
    path.starts_with("/gantry.api.v1.") && !issues_certificate
}

async fn log_in(State(gateway): State<Arc<Gateway>>, head: Parts) -> Result<Response, Refusal> {
    check_origin(&head)?;
    let presented = session::bearer(&head.headers).ok_or_else(not_logged_in)?;
    let secret = gateway.backend.redeem(presented, &head.extensions)?;
    gateway.user(&secret, head.extensions).await?;
    Ok(gateway.session_response(&gateway.backend.keep(secret)?))
}

async fn log_out(State(gateway): State<Arc<Gateway>>, head: Parts) -> Result<Response, Refusal> {
    check_origin(&head)?;
    if let Some(secret) = gateway.cookie.open(&head.headers) {
        gateway.backend.forget(&secret, &head.extensions).await?;
    }
    Ok((StatusCode::NO_CONTENT, [(SET_COOKIE, gateway.cookie.removal())]).into_response())
}

async fn grpc_web(State(gateway): State<Arc<Gateway>>, request: Request) -> Response {
    let forward = service_fn(move |request: Request<tonic::body::Body>| {
        let forwarding = gateway.clone().forward(request.map(Body::new));
        async move { Ok::<Response, Infallible>(forwarding.await) }
    });
    let Ok(response) = GrpcWebLayer::new().layer(forward).oneshot(request).await;
    response.map(Body::new)
}

/// The caller is authenticated before the upgrade, because the listener does not limit upgraded connections.
async fn terminal(State(gateway): State<Arc<Gateway>>, mut head: Parts) -> Result<Response, Refusal> {
    let secret = gateway.secret(&head)?;
    let user = gateway.user(&secret, head.extensions.clone()).await?;
    let upgrade = gateway.terminals.accept(&mut head, &user)?;
    Ok(upgrade.start(move |input| async move {
        let request = grpc_request(Uri::from_static(EXEC_PATH), head.extensions, input);
        gateway.backend.call(&secret, request).await
    }))
}

impl Gateway {
    /// Returns the response that gives a browser the cookie and the key of a session.
    fn session_response(&self, secret: &str) -> Response {
        let (cookie, key) = self.cookie.seal(secret);
        let headers = [
            (SET_COOKIE, cookie.as_str()),
            (CONTENT_TYPE, "application/json"),
            (CACHE_CONTROL, "no-store"),
        ];
        (headers, json!({"key": key}).to_string()).into_response()
    }

    /// Returns the unverified secret of a request.
    fn secret(&self, head: &Parts) -> Result<String, Status> {
        if let Some(secret) = session::bearer(&head.headers) {
            return Ok(secret);
        }
        let secret = self.cookie.open(&head.headers).ok_or_else(not_logged_in)?;
        check_origin(head)?;
        Ok(secret)
    }

    /// Returns the name of the user that a secret belongs to.
    async fn user(&self, secret: &str, extensions: Extensions) -> Result<String, Status> {
        let request = grpc_request(Uri::from_static(WHO_AM_I_PATH), extensions, Body::from(framed(&[])));
        let response = self.backend.call(secret, request).await;
        let message = Messages::of(response).receive().await?;
        let identity = WhoAmIResponse::decode(message).map_err(|error| Status::internal(error.to_string()))?;
        Ok(identity.user)
    }

    /// Passes on a call with only the headers that the API defines.
    async fn forward(self: Arc<Self>, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let secret = match self.secret(&head) {
            Ok(secret) => secret,
            Err(status) => return status.into_http(),
        };
        let mut request = grpc_request(head.uri, head.extensions, body);
        for (name, value) in &head.headers {
            if name.as_str().starts_with("gantry-") || ["grpc-timeout", "traceparent"].contains(&name.as_str()) {
                request.headers_mut().append(name, value.clone());
            }
        }
        self.backend.call(&secret, request).await
    }
}

fn grpc_request(uri: Uri, extensions: Extensions, body: Body) -> Request {
    let (mut head, ()) = Request::new(()).into_parts();
    head.method = Method::POST;
    head.uri = uri;
    head.version = Version::HTTP_2;
    head.extensions = extensions;
    let grpc = HeaderValue::from_static("application/grpc");
    head.headers.insert(CONTENT_TYPE, grpc);
    head.headers.insert(TE, HeaderValue::from_static("trailers"));
    Request::from_parts(head, body)
}

fn check_origin(head: &Parts) -> Result<(), Status> {
    if session::is_same_origin(head) {
        return Ok(());
    }
    let error = ApiError::denied("request", "does not come from the console's origin");
    let hint = "a reverse proxy must keep the Host header; other clients must send a bearer token with each call";
    Err(from_error(&error.hint(hint)))
}
