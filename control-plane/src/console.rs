//! The web console of a server. See `docs/design/console.md`.
//!
//! **Invariant:** a browser's call passes through the same access layer as any other, with a bearer token as its only credential.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use futures::future::BoxFuture;
use gantry_rpc::Caller;
use gantry_web::{Assets, Backend, Files};
use hyper::header::{AUTHORIZATION, HeaderValue};
use tonic::Status;
use tonic::service::Routes;
use tower::ServiceExt;

/// With this prefix, browsers accept the cookie only over HTTPS and only for this host.
const COOKIE_NAME: &str = "__Host-gantry-session";

/// Returns the route table. `api` must include the access layer.
pub fn paths(files: Files, api: &Routes) -> Router {
    let api = Arc::new(Api(api.clone().prepare().into_axum_router()));
    gantry_web::pages(Assets::Embedded(files)).merge(gantry_web::gateway(api, COOKIE_NAME.to_string()))
}

struct Api(Router);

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
            let Ok(response) = self.0.clone().oneshot(request).await;
            response
        })
    }
}
