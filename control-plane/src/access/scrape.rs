//! Authorizes scrapes, of this server and on behalf of agents.
//!
//! **Invariant:** the decision uses only the local state, because metrics matter most when there is no quorum.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use gantry_auth::{Attributes, Authorizer, Principal, Scope, resource, verb};
use gantry_kube_translate::accounts::AccountToken;
use gantry_model::audit::{AuditOutcome, AuditRecord};
use gantry_model::{Name, NodeId, Timestamp};
use gantry_pki::AccessSecret;
use gantry_proto::internal::{AuthorizeScrapeReply, AuthorizeScrapeRequest};
use gantry_rpc::Caller;
use gantry_state::State;
use gantry_telemetry::{Refusal, Visibility};
use hyper::HeaderMap;

use super::identity::Credential;
use crate::context::Context;

/// Returns what the caller of a plain HTTP path may read.
pub fn authorize_scrape(context: &Context, caller: &Caller, headers: &HeaderMap) -> Result<Visibility, Refusal> {
    let credential = Credential::of(caller.peer.as_ref(), headers).ok();
    decide(context, credential, &[], caller.remote).map(|(visibility, _)| visibility)
}

/// Returns what the holder of a token may read from the agent of `node`, which is at `agent`.
pub fn authorize_agent_scrape(
    context: &Context,
    request: &AuthorizeScrapeRequest,
    node: NodeId,
    agent: SocketAddr,
) -> AuthorizeScrapeReply {
    let state = context.raft.state();
    let name = state.node(node).map_or("", |node| node.name.as_str());
    let permission = |resource: &String| Attributes {
        api_group: String::new(),
        ..Attributes::new(verb::GET, resource, Scope::Cluster).named(name)
    };
    let alternatives: Vec<Attributes> = request.resources.iter().map(permission).collect();
    let credential = AccessSecret::parse(&request.token).map(Credential::Bearer);
    let credential = credential.or_else(|| AccountToken::parse(&request.token).map(Credential::Account));
    let mut reply = AuthorizeScrapeReply::default();
    match decide(context, credential, &alternatives, agent) {
        Ok((visibility, expires_at)) => {
            reply.expires_at_ms = expires_at.millis();
            match visibility {
                Visibility::Cluster => reply.cluster_wide = true,
                Visibility::Namespaces(names) => reply.namespaces = names.iter().map(ToString::to_string).collect(),
            }
        }
        Err(Refusal::Forbidden(reason)) => reply.denial = reason,
        Err(Refusal::Unauthenticated(_) | Refusal::Unavailable(_)) => {}
    }
    reply
}

/// Returns the visibility and when the credential expires, or audits the denial. One of the `alternatives`, if there are any, is
/// needed instead of the permission for Gantry's metrics.
fn decide(
    context: &Context,
    credential: Option<Credential>,
    alternatives: &[Attributes],
    source: SocketAddr,
) -> Result<(Visibility, Timestamp), Refusal> {
    let state = context.raft.state();
    let now = context.env.now();
    let identity = credential.as_ref().and_then(|own| own.authenticate(&state, now).ok());
    let (principal, refusal) = match identity {
        Some(identity) => match visibility(&state, &identity.principal, alternatives) {
            Some(visibility) => return Ok((visibility, identity.expires_at)),
            None => {
                let name = &identity.principal.name;
                let needed = match alternatives.first() {
                    Some(permission) => format!("`get {}`", permission.resource),
                    None => "`get metrics`, which the role view has".to_string(),
                };
                let reason = format!("user {name}: permission denied: requires {needed}");
                (identity.principal, Refusal::Forbidden(reason))
            }
        },
        None => (Principal::anonymous(), Refusal::unauthenticated()),
    };
    let record = AuditRecord {
        at: now,
        user: principal.name,
        credential: credential.map(|own| own.id()).unwrap_or_default(),
        source: source.ip().to_canonical().to_string(),
        method: "GET".to_string(),
        verb: verb::GET.to_string(),
        resource: alternatives
            .first()
            .map_or(resource::METRICS, |first| &first.resource)
            .to_string(),
        outcome: AuditOutcome::Denied,
        ..AuditRecord::default()
    };
    context.audit_later(record.bounded());
    Err(refusal)
}

fn visibility(state: &State, principal: &Principal, alternatives: &[Attributes]) -> Option<Visibility> {
    let authorizer = Authorizer::new(state.rbac());
    if !alternatives.is_empty() {
        let is_allowed = alternatives.iter().any(|needed| authorizer.allows(principal, needed));
        return is_allowed.then_some(Visibility::Cluster);
    }
    let allows = |scope: Scope| authorizer.allows(principal, &Attributes::new(verb::GET, resource::METRICS, scope));
    if allows(Scope::Cluster) || authorizer.allows_path(principal, verb::GET, "/metrics") {
        return Some(Visibility::Cluster);
    }
    let bound = authorizer.namespaces(principal).into_iter();
    let allowed: BTreeSet<Name> = bound.filter(|name| allows(Scope::of(name.as_str()))).cloned().collect();
    (!allowed.is_empty()).then_some(Visibility::Namespaces(allowed))
}
