//! Permissions on HTTP paths that are not those of objects.
//!
//! # Example
//!
//! A cluster role has the rule `nonResourceURLs: ["/metrics", "/debug/*"]` with the verb `get`. A cluster-wide binding to it allows
//! `GET /metrics` and `GET /debug/heap`, but neither `GET /metrics/x` nor `POST /metrics`. A binding in a namespace allows none of
//! them. `GET /apis/apps` needs no rule, because it is below one of [`OPEN_PATHS`]; `GET /apisx` is not.

use gantry_model::resource::{Rule, WILDCARD};

use crate::attributes::{includes, lists};
use crate::{Authorizer, GROUP_MASTERS, Principal, Scope, verb};

/// The paths that every user may get, with everything below them.
pub const OPEN_PATHS: [&str; 9] = [
    "/.well-known/openid-configuration",
    "/api",
    "/apis",
    "/healthz",
    "/livez",
    "/openapi",
    "/openid/v1/jwks",
    "/readyz",
    "/version",
];

impl Authorizer<'_> {
    /// Returns whether the principal may use a method, in lower case, on a path. Only cluster-wide bindings grant that.
    #[must_use]
    pub fn allows_path(&self, principal: &Principal, method: &str, path: &str) -> bool {
        if principal.is_in(GROUP_MASTERS) || (method == verb::GET && is_open(path)) {
            return true;
        }
        let rules = self.rules(principal, &Scope::Cluster);
        rules.into_iter().any(|rule| grants(rule, method, path))
    }
}

/// Returns whether the path is one of [`OPEN_PATHS`], or below one.
fn is_open(path: &str) -> bool {
    OPEN_PATHS
        .iter()
        .filter_map(|root| path.strip_prefix(*root))
        .any(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns whether a rule allows the method on the path.
fn grants(rule: &Rule, method: &str, path: &str) -> bool {
    // A rule for every verb on every object is full access, which includes the paths although it lists none.
    if lists(&rule.verbs, WILDCARD) && lists(&rule.api_groups, WILDCARD) && lists(&rule.resources, WILDCARD) {
        return rule.resource_names.is_empty();
    }
    includes(&rule.verbs, method) && rule.non_resource_urls.iter().any(|pattern| matches_path(pattern, path))
}

/// Matches as Kubernetes does: a final `*` stands for any rest, including further segments.
fn matches_path(pattern: &str, path: &str) -> bool {
    match pattern.strip_suffix(WILDCARD) {
        Some(prefix) => path.starts_with(prefix),
        None => pattern == path,
    }
}
