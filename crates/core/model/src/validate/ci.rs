//! Validation of the rules for CI jobs.

use super::Violations;
use super::field::{Field, collect};
use crate::DurationMs;
use crate::ci::{CiRule, PreviewPolicy, is_preview_name};
use crate::resource::Expiry;
use crate::spec::HostPattern;

/// Maximum number of conditions of a rule. An exchange compares each with every other.
const CONDITIONS_MAX: usize = 64;

/// Maximum size of an issuer's CAs, which each exchange stores again.
const CA_BYTES_MAX: usize = 16 << 10;

/// The longest session: the time limit of a job on GitHub's runners.
const SESSION_TTL_MAX: DurationMs = DurationMs::secs(6 * 3600);

impl CiRule {
    /// Checks that the rule is bounded, and is not satisfied by the jobs of strangers.
    ///
    /// # Errors
    /// The broken rules.
    pub fn validate(&self) -> Result<(), Violations> {
        collect(|root| {
            root.key("audience").identifier(&self.audience);
            root.key("issuer").identifier(&self.issuer.url);
            root.key("ca_pem").length(self.issuer.ca_pem.len(), CA_BYTES_MAX);
            root.key("session_ttl")
                .within(self.session_ttl, DurationMs::secs(1)..=SESSION_TTL_MAX);
            check_conditions(root.key("conditions"), self);
            if let Some(previews) = &self.previews {
                check_previews(root.key("previews"), previews);
            }
        })
    }
}

fn check_conditions(at: Field<'_>, rule: &CiRule) {
    let names = rule.platform.claims();
    let identifying = [names.repository_id, names.owner_id, names.repository, names.owner];
    if !identifying.iter().any(|claim| rule.restricts(claim)) {
        let reason = "must name a repository or its owner, because any customer of the issuer can get a token";
        at.reject_with(reason, "add --repository-id or --owner-id");
    }
    at.list(&rule.conditions, CONDITIONS_MAX, |at, condition| {
        let claim = condition.claim.as_str();
        at.key("claim").identifier(claim);
        at.key("value").identifier(&condition.value);
        let literal = match condition.value.strip_suffix('*') {
            Some(prefix) if !identifying.contains(&claim) && claim != names.event => prefix,
            Some(_) | None => condition.value.as_str(),
        };
        if literal.contains('*') {
            at.key("value")
                .reject("can have `*` only at its end, and not for a repository, owner or event");
        }
    });
}

fn check_previews(at: Field<'_>, previews: &PreviewPolicy) {
    if !previews.prefix.strip_suffix('-').is_some_and(is_preview_name) {
        at.key("prefix")
            .reject("must consist of a-z, 0-9 and '-', and end in '-', such as shop-pr-");
    }
    if !matches!(previews.domain.parse::<HostPattern>(), Ok(HostPattern::Exact(domain)) if domain == previews.domain) {
        at.key("domain")
            .reject("must be a domain in lower case, such as preview.example.com");
    }
    at.key("lifetime").within(previews.lifetime, Expiry::LIFETIMES);
    at.key("count_max")
        .within(previews.count_max, 1..=Expiry::NAMESPACES_MAX);
}
