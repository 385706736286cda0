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

use crate::access::Credential;
use crate::access::console_session::SessionToken;
use crate::context::Context;
use crate::operations::sign_in;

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

/// Returns the unverified credential of a browser's session.
pub fn credential(headers: &hyper::HeaderMap) -> Option<Credential> {
    let secret = gantry_web::session_secret(COOKIE_NAME, headers)?;
    let signed_in = AccessSecret::parse(&secret).map(Credential::Bearer);
    signed_in.or_else(|| SessionToken::parse(&secret).map(Credential::Session))
}

struct Api {
    context: Arc<Context>,
    router: Router,
}

impl Api {
    async fn send(&self, mut request: Request) -> Response {
        let Some(caller) = std::mem::take(request.extensions_mut()).remove::<Caller>() else {
            return Status::internal("the request has no caller").into_http();
        };
        // A browser presents an installed certificate on behalf of any page, and it would take precedence over the token.
        request.extensions_mut().insert(Caller { peer: None, ..caller });
        let Ok(response) = self.router.clone().oneshot(request).await;
        response
    }
}

impl Backend for Api {
    fn call<'a>(&'a self, secret: &'a str, mut request: Request) -> BoxFuture<'a, Response> {
        Box::pin(async move {
            let Ok(token) = HeaderValue::try_from(format!("Bearer {secret}")) else {
                return Status::internal("the secret is not printable").into_http();
            };
            request.headers_mut().insert(AUTHORIZATION, token);
            self.send(request).await
        })
    }

    fn call_sign_in(&self, request: Request) -> BoxFuture<'_, Response> {
        Box::pin(self.send(request))
    }

    /// Only a user's own token opens a session. A session that could open another one would outlive its logout.
    fn keep(&self, secret: String) -> Result<String, Status> {
        let token = AccessSecret::parse(&secret).ok_or_else(|| {
            let error = ApiError::denied("token", "is not the bearer token of a user");
            unauthenticated(&error.hint("log in with a token from `gantry user token`"))
        })?;
        // The token of a sign-in is itself ended by the logout.
        if self.context.raft.state().session(token.id()).is_some() {
            return Ok(secret);
        }
        SessionToken::issue(&self.context, token.id()).map_err(|error| from_error(&error))
    }

    fn forget<'a>(&'a self, secret: &'a str, extensions: &'a Extensions) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let Some(caller) = extensions.get::<Caller>() else {
                return Err(Status::internal("the request has no caller"));
            };
            let source = caller.remote.ip().to_canonical();
            let ended = match (SessionToken::parse(secret), AccessSecret::parse(secret)) {
                (Some(token), _) => token.end(&self.context, &source.to_string()).await,
                (None, Some(token)) => sign_in::sign_out(&self.context, &token, source).await,
                (None, None) => Ok(()),
            };
            ended.map_err(|error| from_error(&error))
        })
    }
}
