//! Finds the requests that Traefik, which prefers the longer rule or the higher priority, would give to another router than the ingress.

use gantry_model::spec::{HostPattern, IngressRule, PathPattern, RuleSource, ValueMatch};
use gantry_model::{Name, Timestamp};

/// A rule, and the router that it comes from.
pub struct Routed {
    /// The service or route that has the rule.
    pub service: Name,
    /// The name of the router.
    pub router: String,
    /// The router's priority, by default the length of its rule.
    pub priority: i64,
    /// The translated rule.
    pub rule: IngressRule,
}

/// Returns a rule with a lower priority that may get requests of `preferred`; if possible, one with other protections.
#[must_use]
pub fn inversion<'a>(preferred: &Routed, all: &'a [Routed]) -> Option<&'a Routed> {
    let rank = |routed: &Routed| {
        let source = RuleSource {
            created_at: Timestamp::default(),
            namespace: preferred.service.clone(),
            name: preferred.service.clone(),
        };
        routed.rule.precedence(source, 0)
    };
    let rivals = all.iter().filter(|other| {
        other.priority < preferred.priority
            && may_overlap(&preferred.rule, &other.rule)
            // Rules of one service with equal ranks are in the order of their priorities.
            && (rank(other) < rank(preferred) || (rank(other) == rank(preferred) && other.service != preferred.service))
    });
    rivals.max_by_key(|other| other.rule.protections != preferred.rule.protections)
}

fn may_overlap(first: &IngressRule, second: &IngressRule) -> bool {
    let covers = |outer: &HostPattern, inner: &HostPattern| match inner {
        HostPattern::Exact(host) => outer.matches(host),
        HostPattern::Wildcard(domain) | HostPattern::Suffix(domain) => outer.matches(&format!("a.{domain}")),
        HostPattern::Any => true,
    };
    let differ = |own: &[ValueMatch], others: &[ValueMatch]| {
        let mut pairs = own.iter().flat_map(|own| others.iter().map(move |other| (own, other)));
        pairs.any(|(own, other)| own.name == other.name && own.value != other.value && !own.is_regex && !other.is_regex)
    };
    let methods = first.conditions.method.as_ref().zip(second.conditions.method.as_ref());
    (covers(&first.host, &second.host) || covers(&second.host, &first.host))
        && (may_start(&first.path, &second.path) || may_start(&second.path, &first.path))
        && methods.is_none_or(|(own, other)| own == other)
        && !differ(&first.conditions.headers, &second.conditions.headers)
        && !differ(&first.conditions.query, &second.conditions.query)
}

/// Returns whether `outer` may match the paths that start like those of `inner`.
fn may_start(outer: &PathPattern, inner: &PathPattern) -> bool {
    match outer {
        PathPattern::Exact(_) => outer == inner,
        PathPattern::Prefix(_) | PathPattern::Regex(..) => literal_start(inner).starts_with(literal_start(outer)),
    }
}

/// Returns a text with which every matching path starts.
fn literal_start(path: &PathPattern) -> &str {
    match path {
        PathPattern::Exact(text) | PathPattern::Prefix(text) => text,
        PathPattern::Regex(text, _) => {
            let start = text.split(['.', '[', '(', '\\', '$', '+']).next().unwrap_or_default();
            match start.split_once(['*', '?', '{']) {
                // These make the preceding character optional.
                Some((before, _)) => before.get(..before.len().saturating_sub(1)).unwrap_or_default(),
                None => start,
            }
        }
    }
}
