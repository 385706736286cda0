//! Token requests and token reviews. No token is stored.

use axum::body::Body;
use axum::response::Response;
use gantry_auth::Principal;
use gantry_kube_objects::normalize::normalize;
use gantry_kube_objects::schema::Schemas;
use gantry_kube_objects::webhook::Operation;
use gantry_kube_objects::{Json, Status, decode};
use gantry_kube_translate::Write;
use gantry_kube_translate::accounts::{self, AccountToken, Creator, ISSUER};
use gantry_model::Timestamp;
use gantry_state::State;
use hyper::header::CONTENT_TYPE;
use serde_json::{Value, json};

use super::commit::Commit;
use super::input::{is_dry_run, set_type};
use super::request::{Request, cost_of, read_body};
use super::response;
use super::submission::Admission;
use crate::access::token_holder;

const API_VERSION: &str = "authentication.k8s.io/v1";
const KIND: &str = "TokenRequest";

/// Issues a token for a service account.
pub async fn create(request: &Request, creator: Option<Creator>, body: Body) -> Result<Response, Status> {
    let why = "a console session cannot request a token: use a certificate or a bearer token";
    let creator = creator.ok_or_else(|| Status::forbidden(request.resource(), &request.target.name, why))?;
    let bytes = read_body(body).await?;
    let mut state = request.linearizable().await?;
    let parse = || {
        let mut asked = decode::body(request.header(CONTENT_TYPE), &bytes)?.value;
        set_type(&mut asked, API_VERSION, KIND)?;
        let schemas = Schemas::of_kind(API_VERSION, KIND).expect("the kind is built in");
        let unknown = normalize(schemas.root(), &mut asked)?;
        request.warn(unknown.iter().map(|path| format!("unknown field {path:?}")));
        Ok(asked)
    };
    let mut asked = request.compute(cost_of(&bytes), parse).await?;
    let is_dry_run = is_dry_run("CreateOptions", request.query.all("dryRun"))?;
    let key = request.target.key();
    let mut account = request.find(&state, &key)?;
    if let Some(admission) = Admission::of(request, &state, Operation::Create, &request.target.name, is_dry_run) {
        asked.set("metadata.name", request.target.name.as_str());
        asked.set("metadata.namespace", request.target.namespace.as_str());
        admission.admit(&mut asked).await?;
    }
    if accounts::stored_at(&state, &key).is_none() && !is_dry_run {
        let commit = Commit {
            request,
            old: Some(&account),
            key: &key,
            is_dry_run,
            cost: cost_of(&bytes),
        };
        let store = |write: &mut Write<'_>| accounts::store_default(write, &key.namespace).map(|()| None);
        commit.run(store).await?;
        state = request.linearizable().await?;
        account = request.find(&state, &key)?;
    }
    let issue = || {
        accounts::issue(
            &state,
            request.context.env.as_ref(),
            &account.value,
            &creator,
            &mut asked,
        )
    };
    let warnings = request.compute(cost_of(&bytes), issue).await?;
    request.warn(warnings);
    if is_dry_run {
        asked.set("status.token", "");
    }
    Ok(response::json(201, &asked))
}

/// Returns the status of a review. The token must be meant for one of the audiences in `spec`, or else for this API.
pub fn review(state: &State, spec: &Value, now: Timestamp) -> Value {
    let mut audiences = spec.strings("audiences");
    if audiences.is_empty() {
        audiences.push(ISSUER.to_string());
    }
    let (user, meant_for) = holder(state, spec.text("token"), now).unwrap_or_default();
    audiences.retain(|audience| meant_for.contains(audience));
    if audiences.is_empty() {
        return json!({"user": {}, "error": "invalid bearer token"});
    }
    json!({"authenticated": true, "user": user, "audiences": audiences})
}

/// Returns the holder of a valid token, and its audiences.
fn holder(state: &State, token: &str, now: Timestamp) -> Option<(Value, Vec<String>)> {
    let Some(token) = AccountToken::parse(token) else {
        return Some((user_info(&token_holder(state, token, now)?), vec![ISSUER.to_string()]));
    };
    let holder = accounts::authenticate(state, &token, now)?;
    Some((holder.user_info(), holder.audiences))
}

/// Returns a principal as a `UserInfo`.
fn user_info(principal: &Principal) -> Value {
    json!({"username": principal.name, "groups": principal.groups})
}
