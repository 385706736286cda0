//! The web console of a server. See `docs/design/console.md`.
//!
//! **Invariant:** a browser's call passes through the same access layer as any other, with a bearer token as its only credential.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use futures::future::BoxFuture;
use gantry_model::ApiError;
use gantry_pki::AccessSecret;
use gantry_rpc::Caller;
use gantry_rpc::status::{from_error, unauthenticated};
use gantry_web::{Assets, Backend, Files};
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::http::Extensions;
use tonic::Status;
use tonic::service::Routes;
use tower::ServiceExt;

use crate::access::console_session::SessionToken;
use crate::context::Context;

/// With this prefix, browsers accept the cookie only over HTTPS and only for this host.
pub const COOKIE_NAME: &str = "__Host-gantry-session";

/// Returns the route table. `api` must include the access layer.
pub fn paths(context: &Arc<Context>, files: Files, api: &Routes) -> Router {
    let api = Arc::new(Api {
        context: context.clone(),
        router: api.clone().prepare().into_axum_router(),
    });
    gantry_web::pages(Assets::Embedded(files)).merge(gantry_web::gateway(api, COOKIE_NAME.to_string()))
}

/// Returns the unverified token of a browser's session.
pub fn session_token(headers: &hyper::HeaderMap) -> Option<SessionToken> {
    SessionToken::parse(&gantry_web::session_secret(COOKIE_NAME, headers)?)
}

struct Api {
    context: Arc<Context>,
    router: Router,
}

impl Backend for Api {
    fn call<'a>(&'a self, secret: &'a str, mut request: Request) -> BoxFuture<'a, Response> {
        Box::pin(async move {
            let caller = std::mem::take(request.extensions_mut()).remove::<Caller>();
            let (Some(caller), Ok(token)) = (caller, HeaderValue::try_from(format!("Bearer {secret}"))) else {
                return Status::internal("the request has no caller").into_http();
            };
            // A browser presents an installed certificate on behalf of any page, and it would take precedence over the token.
            request.extensions_mut().insert(Caller { peer: None, ..caller });
            request.headers_mut().insert(AUTHORIZATION, token);
            let Ok(response) = self.router.clone().oneshot(request).await;
            response
        })
    }

    /// Only a user's own token opens a session. A session that could open another one would outlive its logout.
    fn keep(&self, secret: String) -> Result<String, Status> {
        let token = AccessSecret::parse(&secret).ok_or_else(|| {
            let error = ApiError::denied("token", "is not the bearer token of a user");
            unauthenticated(&error.hint("log in with a token from `gantry user token`"))
        })?;
        SessionToken::issue(&self.context, token.id()).map_err(|error| from_error(&error))
    }

    fn forget<'a>(&'a self, secret: &'a str, extensions: &'a Extensions) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let Some(token) = SessionToken::parse(secret) else {
                return Ok(());
            };
            let source = extensions
                .get::<Caller>()
                .map(|caller| caller.remote.ip().to_canonical().to_string());
            let ended = token.end(&self.context, &source.unwrap_or_default()).await;
            ended.map_err(|error| from_error(&error))
        })
    }
}
