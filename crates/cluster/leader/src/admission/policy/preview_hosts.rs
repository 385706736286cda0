//! The hosts to which the preview of a CI rule is kept, because the author of any pull request chooses what it deploys.
//!
//! For example, the preview `pr-7` of a rule with the domain `example.com` may add `pr-7.example.com` and `api.pr-7.example.com`, but not
//! `pr-8.example.com`. If the rule is removed, its objects keep their hosts and get no others.
//!
//! Out of scope: refusing other hosts, and an isolated preview, whose settings list its hosts (both in `isolation`).

use gantry_model::Name;
use gantry_model::spec::HostPattern;
use gantry_state::State;

/// Returns the hosts that a preview may add; `None` if the namespace is isolated or no preview of a CI rule.
#[must_use]
pub fn preview_hosts(state: &State, namespace: &Name) -> Option<Vec<HostPattern>> {
    let settings = state
        .namespace(namespace)
        .filter(|settings| settings.isolation.is_none())?;
    let creator = settings.expiry.as_ref()?.rule.as_ref()?;
    let rule = state.ci_rules().find(|rule| rule.name == *creator);
    let Some(previews) = rule.and_then(|rule| rule.previews.as_ref()) else {
        return Some(Vec::new());
    };
    let host = format!("{namespace}.{}", previews.domain);
    Some(vec![HostPattern::Exact(host.clone()), HostPattern::Suffix(host)])
}
