//! Authorizes scrapes, of this server and on behalf of agents.
//!
//! **Invariant:** the decision uses only the local state, because metrics matter most when there is no quorum.
//!
//! # Example
//!
//! Prometheus scrapes `/metrics` with the token of a user.
//!
//! - The user has `get metrics` cluster-wide, or may get the path `/metrics`: the response has all series.
//! - The user has the role `view` only in `shop`: the response has the series of that namespace.
//! - The user has neither, or the token is invalid: the scrape is refused and audited. An allowed scrape is not audited.
//!
//! An agent has no roles to consult, so it passes the token to a server. For the paths of a kubelet it also names the Kubernetes resources
//! that grant them, such as `nodes/metrics`. One of those is then needed, and `get metrics` does not count.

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

/// The most resources of an agent's request that are considered. A path of the kubelet has up to two.
const ALTERNATIVES_MAX: usize = 8;

/// An allowed scrape.
struct Allowed {
    visibility: Visibility,
    /// When the credential expires.
    expires_at: Timestamp,
}

/// Returns what the caller of a plain HTTP path may read.
pub fn authorize_scrape(context: &Context, caller: &Caller, headers: &HeaderMap) -> Result<Visibility, Refusal> {
    let credential = Credential::of(caller.peer.as_ref(), headers).ok();
    decide(context, credential, &[], caller.remote).map(|allowed| allowed.visibility)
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
    let alternatives = alternatives_of(&request.resources, name);
    let credential = match AccessSecret::parse(&request.token) {
        Some(secret) => Some(Credential::Bearer(secret)),
        None => AccountToken::parse(&request.token).map(Credential::Account),
    };
    let mut reply = AuthorizeScrapeReply::default();
    match decide(context, credential, &alternatives, agent) {
        Ok(Allowed { visibility, expires_at }) => {
            reply.expires_at_ms = expires_at.millis();
            match visibility {
                Visibility::Cluster => reply.cluster_wide = true,
                Visibility::Namespaces(names) => reply.namespaces = names.iter().map(ToString::to_string).collect(),
            }
        }
        Err(Refusal::Forbidden(reason)) => reply.denial = reason,
        // The empty reply grants nothing, and does not reveal why the token is invalid.
        Err(Refusal::Unauthenticated(_) | Refusal::Unavailable(_)) => {}
    }
    reply
}

/// Returns the permissions to get these resources of a node.
fn alternatives_of(resources: &[String], node_name: &str) -> Vec<Attributes> {
    let mut alternatives = Vec::new();
    for resource in resources.iter().take(ALTERNATIVES_MAX) {
        alternatives.push(Attributes {
            // Kubernetes' core group.
            api_group: String::new(),
            ..Attributes::new(verb::GET, resource, Scope::Cluster).named(node_name)
        });
    }
    alternatives
}

/// Returns the visibility and when the credential expires, or audits the denial. One of the `alternatives`, if there are any, is
/// needed instead of the permission for Gantry's metrics.
fn decide(
    context: &Context,
    credential: Option<Credential>,
    alternatives: &[Attributes],
    source: SocketAddr,
) -> Result<Allowed, Refusal> {
    let state = context.raft.state();
    let now = context.env.now();
    let identity = credential.as_ref().and_then(|own| own.authenticate(&state, now).ok());
    let (principal, refusal) = match identity {
        Some(identity) => {
            if let Some(visibility) = visibility(&state, &identity.principal, alternatives) {
                let expires_at = identity.expires_at;
                return Ok(Allowed { visibility, expires_at });
            }
            let refusal = forbidden(&identity.principal, alternatives);
            (identity.principal, refusal)
        }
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

/// Returns the refusal that names the missing permission.
fn forbidden(principal: &Principal, alternatives: &[Attributes]) -> Refusal {
    let needed = match alternatives.first() {
        Some(permission) => format!("`get {}`", permission.resource),
        None => "`get metrics`, which the role view has".to_string(),
    };
    Refusal::Forbidden(format!("user {}: permission denied: requires {needed}", principal.name))
}

/// Returns whose series the principal may read; `None` if there are none.
fn visibility(state: &State, principal: &Principal, alternatives: &[Attributes]) -> Option<Visibility> {
    let authorizer = Authorizer::new(state.rbac());
    if !alternatives.is_empty() {
        let is_allowed = alternatives.iter().any(|needed| authorizer.allows(principal, needed));
        return is_allowed.then_some(Visibility::Cluster);
    }
    // The roles in the manifests of Prometheus grant the path.
    if authorizer.allows(principal, &get_metrics(Scope::Cluster))
        || authorizer.allows_path(principal, verb::GET, "/metrics")
    {
        return Some(Visibility::Cluster);
    }
    let mut allowed: BTreeSet<Name> = BTreeSet::new();
    for namespace in authorizer.namespaces(principal) {
        if authorizer.allows(principal, &get_metrics(Scope::of(namespace.as_str()))) {
            allowed.insert(namespace.clone());
        }
    }
    (!allowed.is_empty()).then_some(Visibility::Namespaces(allowed))
}

fn get_metrics(scope: Scope) -> Attributes {
    Attributes::new(verb::GET, resource::METRICS, scope)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_a_bounded_number_of_permissions_checked() {
        let resources = vec!["nodes/metrics".to_string(); 1000];
        assert_eq!(alternatives_of(&resources, "alpha").len(), ALTERNATIVES_MAX);
    }
}
