//! Keeps the preview of a CI rule to its own hosts, because the author of any pull request chooses what it deploys.
//!
//! For example, the preview `pr-7` of a rule with the domain `example.com` may add `pr-7.example.com` and `api.pr-7.example.com`, but not
//! `pr-8.example.com`. If the rule is removed, its objects keep their hosts and get no others.
//!
//! Out of scope: an isolated preview, whose settings list its hosts (`isolation`).

use gantry_model::resource::Isolation;
use gantry_model::spec::HostPattern;
use gantry_model::{ApiError, Name};
use gantry_state::{Claimant, State};

use super::isolation::lacking_hosts;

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

/// Refuses a host outside the [`preview_hosts`], unless the stored object has it.
pub(super) fn check(state: &State, namespace: &Name, written: &[Claimant<'_>]) -> Result<(), ApiError> {
    let Some(hosts) = preview_hosts(state, namespace) else {
        return Ok(());
    };
    let given = Isolation {
        hosts,
        ..Isolation::default()
    };
    for claimant in written.iter().filter(|claimant| !claimant.is_deleting()) {
        let kept = state
            .claimant(claimant.id)
            .map(|stored| lacking_hosts(&given, stored))
            .unwrap_or_default();
        let lacking = lacking_hosts(&given, *claimant);
        if let Some(host) = lacking.difference(&kept).next() {
            let hint = match given.hosts.first() {
                Some(own) => format!("use {own} or a host under it"),
                None => "its CI rule has been removed: ask a cluster admin to add it again".to_string(),
            };
            let reason = format!("uses host {host}, which does not belong to preview {namespace}");
            return Err(ApiError::denied(claimant.object(), reason).hint(hint));
        }
    }
    Ok(())
}
