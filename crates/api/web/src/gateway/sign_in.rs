//! The routes of the console's sign-in button. See `docs/design/console.md`.
//!
//! **Invariant:** the session's token goes into the cookie, and never to the page. The redirect from the provider has no effect by
//! itself: only the tab that has started a flow has its secret.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use bytes::Bytes;
use gantry_proto::api::{
    Empty, FinishSignInReply, FinishSignInRequest, SignInOptions, StartSignInReply, StartSignInRequest,
};
use hyper::Uri;
use hyper::header::CONTENT_TYPE;
use hyper::http::request::Parts;
use prost::Message;
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::{Gateway, check_origin, grpc_request};
use crate::frames::{Messages, framed};
use crate::refusal::Refusal;

const OPTIONS_PATH: &str = "/gantry.api.v1.SignIn/ListSignInOptions";
const START_PATH: &str = "/gantry.api.v1.SignIn/StartSignIn";
const FINISH_PATH: &str = "/gantry.api.v1.SignIn/FinishSignIn";

pub(super) fn routes() -> Router<Arc<Gateway>> {
    Router::new()
        .route("/ui/sign-in/providers", get(providers))
        .route("/ui/sign-in/start", post(start))
        .route("/ui/sign-in/finish", post(finish))
}

async fn providers(State(gateway): State<Arc<Gateway>>, head: Parts) -> Result<Response, Refusal> {
    let options: SignInOptions = match call(&gateway, OPTIONS_PATH, head, Empty {}).await {
        Err(status) if status.code() == Code::Unimplemented => SignInOptions::default(),
        result => result?,
    };
    Ok(json_response(&json!(options.providers)))
}

async fn start(State(gateway): State<Arc<Gateway>>, head: Parts, body: Bytes) -> Result<Response, Refusal> {
    check_origin(&head)?;
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let request = StartSignInRequest {
        provider: field(&body, "provider")?,
        redirect_uri: field(&body, "redirectUri")?,
    };
    let reply: StartSignInReply = call(&gateway, START_PATH, head, request).await?;
    Ok(json_response(&json!({"url": reply.url, "secret": reply.flow_secret})))
}

async fn finish(State(gateway): State<Arc<Gateway>>, head: Parts, body: Bytes) -> Result<Response, Refusal> {
    check_origin(&head)?;
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let request = FinishSignInRequest {
        provider: field(&body, "provider")?,
        redirect_uri: field(&body, "redirectUri")?,
        flow_secret: field(&body, "secret")?,
        callback_query: field(&body, "query")?,
    };
    let reply: FinishSignInReply = call(&gateway, FINISH_PATH, head, request).await?;
    Ok(gateway.session_response(&reply.token))
}

async fn call<R: Message + Default>(
    gateway: &Gateway,
    path: &'static str,
    head: Parts,
    request: impl Message,
) -> Result<R, Status> {
    let body = Body::from(framed(&request.encode_to_vec()));
    let request = grpc_request(Uri::from_static(path), head.extensions, body);
    let response = gateway.backend.call_sign_in(request).await;
    let message = Messages::of(response).receive().await?;
    R::decode(message).map_err(|error| Status::internal(error.to_string()))
}

fn field(body: &Value, name: &str) -> Result<String, Status> {
    match body[name].as_str() {
        None | Some("") => Err(Status::invalid_argument(format!(
            "expected a JSON object with the string {name}"
        ))),
        Some(text) => Ok(text.to_string()),
    }
}

fn json_response(value: &Value) -> Response {
    ([(CONTENT_TYPE, "application/json")], value.to_string()).into_response()
}
