//! `router.priority`. The more specific rule always wins, so a priority that contradicts that is reported.

use std::collections::BTreeSet;

use gantry_kube_objects::{FieldError, KubeKind, ResourceType, Status};
use gantry_model::resource::Spec;
use gantry_model::spec::{HostPattern, IngressRule, PathPattern};
use gantry_state::State;
use gantry_traefik::{Routed, inversion};

use super::{annotations, field};
use crate::network::ingress::route_of;
use crate::{Write, document};

const PRIORITY: &str = "router.priority";

/// Maximum number of rules for the hosts with priorities in a namespace. They are compared in pairs.
const RULES_MAX: usize = 1024;

/// Checks the stored routes of a namespace. Fails if a request would avoid the protections that its priorities call for.
pub(crate) fn check_priorities(write: &mut Write<'_>, namespace: &str) -> Result<(), Status> {
    let ingresses = ResourceType::named(KubeKind::Ingress);
    let all = competing_rules(write.state(), namespace);
    if !all.is_empty() {
        write.depend_on_all(ingresses, namespace);
    }
    for preferred in &all {
        let refuse = |reason: String| {
            Status::invalid(
                ingresses,
                &preferred.router,
                &[FieldError::forbidden(field(PRIORITY), reason)],
            )
        };
        if all.len() > RULES_MAX {
            return Err(refuse(format!(
                "the hosts with priorities have more than {RULES_MAX} paths"
            )));
        }
        let Some(other) = inversion(preferred, &all) else {
            continue;
        };
        let message = format!(
            "Traefik prefers Ingress {} ({}), but the built-in ingress may prefer Ingress {} ({}): \
             give the more specific path the higher priority",
            preferred.router, preferred.rule, other.router, other.rule
        );
        let protections = &preferred.rule.protections;
        if !protections.is_default() && *protections != other.rule.protections {
            return Err(refuse(message));
        }
        write.warn(message);
    }
    Ok(())
}

/// Returns the served rules for the hosts of the Ingresses that have a priority; at most one more than [`RULES_MAX`].
fn competing_rules(state: &State, namespace: &str) -> Vec<Routed> {
    let ingresses = ResourceType::named(KubeKind::Ingress);
    let mut hosts = BTreeSet::new();
    let mut rules = Vec::new();
    for entry in document::list(state, ingresses, Some(namespace)) {
        let route = route_of(&entry.key).stored(state).map(|route| &route.spec);
        let (Some(stored), Some(Spec::Route(route))) = (document::source(state, &entry), route) else {
            continue;
        };
        // Most documents need not be parsed.
        let mut priority = None;
        if let Spec::Generic(generic) = &stored.spec
            && std::str::from_utf8(&generic.body.0).is_ok_and(|text| text.to_ascii_lowercase().contains(PRIORITY))
        {
            let ingress = document::value_of(ingresses, stored);
            priority = annotations(&ingress)
                .get(PRIORITY)
                .and_then(|text| text.parse::<i64>().ok());
        }
        for rule in route.rules.iter().filter(|rule| rule.filters.fixed_response.is_none()) {
            hosts.extend(priority.map(|_| &rule.host));
            rules.push((&stored.metadata.name, priority.filter(|number| *number != 0), rule));
        }
    }
    let has_wildcard = hosts.iter().any(|host| !matches!(host, HostPattern::Exact(_)));
    rules.retain(|(_, _, rule)| has_wildcard || hosts.contains(&rule.host));
    let routed = rules.into_iter().map(|(name, priority, rule)| Routed {
        service: name.clone(),
        router: name.to_string(),
        priority: priority.unwrap_or_else(|| default_priority(rule)),
        rule: rule.clone(),
    });
    routed.take(RULES_MAX + 1).collect()
}

/// Returns the length of the rule that Traefik would write.
fn default_priority(rule: &IngressRule) -> i64 {
    let path = match &rule.path {
        PathPattern::Exact(path) => format!("Path(`{path}`)"),
        PathPattern::Prefix(path) | PathPattern::Regex(path, _) => {
            format!("PathPrefix(`/{}`)", path.trim_start_matches('/').replace('\\', ""))
        }
    };
    i64::try_from(format!("Host(`{}`) && {path}", rule.host).len()).unwrap_or(i64::MAX)
}
