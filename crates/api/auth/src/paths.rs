//! Permissions on HTTP paths that are not those of objects.

use gantry_model::resource::{Rule, WILDCARD};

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
        let is_below = |root: &&str| {
            let rest = path.strip_prefix(*root);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        if principal.is_in(GROUP_MASTERS) || (method == verb::GET && OPEN_PATHS.iter().any(is_below)) {
            return true;
        }
        let rules = self.rules(principal, &Scope::Cluster);
        rules.into_iter().any(|rule| grants(rule, method, path))
    }
}

fn grants(rule: &Rule, method: &str, path: &str) -> bool {
    let has_wildcard = |items: &[String]| items.iter().any(|item| item == WILDCARD);
    if has_wildcard(&rule.verbs) && has_wildcard(&rule.api_groups) && has_wildcard(&rule.resources) {
        return rule.resource_names.is_empty();
    }
    let is_match = |url: &String| match url.strip_suffix(WILDCARD) {
        Some(prefix) => path.starts_with(prefix),
        None => url == path,
    };
    let has_verb = has_wildcard(&rule.verbs) || rule.verbs.iter().any(|own| own == method);
    has_verb && rule.non_resource_urls.iter().any(is_match)
}
