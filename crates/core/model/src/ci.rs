//! The rules by which CI jobs get access with their own ID tokens. See `docs/reference/ci.md`.
//!
//! # Example
//!
//! The rule `shop` has the conditions `repository_id=42` and `ref=refs/heads/main`.
//!
//! - A push to that branch satisfies both, so its job acts as the user `ci:shop`.
//! - A stranger opens a pull request, which starts a workflow on `pull_request_target`. Its token also satisfies both, although the job
//!   may run the stranger's code. It is refused, because a rule that names no events accepts only those that need write access.
//!
//! Out of scope: the signature, issuer, audience and lifetime of a token, which the caller verifies first.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::limits::truncate;
use crate::sign_in::Issuer;
use crate::{DurationMs, Name, Timestamp};

/// Precedes the name of a rule in the name of its user.
pub const USER_PREFIX: &str = "ci:";

/// The number of exchanged tokens that a rule records individually. Each exchange stores all of them again, at 37 bytes each.
const USED_TOKENS_MAX: usize = 256;

/// The length up to which a message repeats a claim. Three fit into the name of an audit record.
const CLAIM_BYTES_MAX: usize = 80;

/// The software that runs the jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CiPlatform {
    /// GitHub Actions.
    Github,
    /// GitLab CI/CD.
    Gitlab,
    /// Forgejo Actions, which has the claims of GitHub, but no `jti`.
    Forgejo,
}

/// The names that a platform has for its claims and events.
#[derive(Debug)]
pub struct ClaimNames {
    /// The path of the repository, which another one can get after a rename or deletion.
    pub repository: &'static str,
    /// The immutable id of the repository.
    pub repository_id: &'static str,
    /// The path of its organization, group or user.
    pub owner: &'static str,
    /// The immutable id of that owner.
    pub owner_id: &'static str,
    /// The full Git reference. GitLab's `ref` is the same for a branch and a tag of one name.
    pub reference: &'static str,
    /// What has started the job.
    pub event: &'static str,
    run: &'static str,
    actor: &'static str,
    /// The events that only a user with write access can cause, and that run the code of the reference.
    deploy_events: &'static [&'static str],
    /// The events of pull requests. A fork gets either no token for them, or one that names the fork.
    preview_events: &'static [&'static str],
}

impl CiPlatform {
    /// Returns the names of its claims.
    #[must_use]
    pub const fn claims(self) -> &'static ClaimNames {
        match self {
            Self::Github | Self::Forgejo => &ClaimNames {
                repository: "repository",
                repository_id: "repository_id",
                owner: "repository_owner",
                owner_id: "repository_owner_id",
                reference: "ref",
                event: "event_name",
                run: "run_id",
                actor: "actor",
                deploy_events: &["push", "release", "schedule", "workflow_dispatch"],
                preview_events: &["pull_request"],
            },
            Self::Gitlab => &ClaimNames {
                repository: "project_path",
                repository_id: "project_id",
                owner: "namespace_path",
                owner_id: "namespace_id",
                reference: "ref_path",
                event: "pipeline_source",
                run: "pipeline_id",
                actor: "user_login",
                deploy_events: &["push", "schedule", "web"],
                preview_events: &["merge_request_event"],
            },
        }
    }
}

/// The jobs that act as one user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CiRule {
    /// The name.
    pub name: Name,
    /// The platform.
    pub platform: CiPlatform,
    /// The issuer of the jobs' tokens.
    pub issuer: Issuer,
    /// The audience of those tokens, which no other rule has.
    pub audience: String,
    /// Each claim that is named must match one of its conditions.
    pub conditions: Vec<ClaimCondition>,
    /// How long an exchange gives access.
    pub session_ttl: DurationMs,
    /// Set if the jobs may create previews.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previews: Option<PreviewPolicy>,
    /// The tokens that can no longer be exchanged.
    pub used: UsedTokens,
}

/// An allowed value of a claim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClaimCondition {
    /// The name of the claim.
    pub claim: String,
    /// The value; a final `*` matches any rest.
    pub value: String,
}

/// The expiring namespaces that the jobs of a rule may create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PreviewPolicy {
    /// The start of their names.
    pub prefix: String,
    /// A preview's host is its name under this domain.
    pub domain: String,
    /// Their default and longest lifetime.
    pub lifetime: DurationMs,
    /// Their maximum number, including those that are being deleted.
    pub count_max: u32,
    /// The namespace whose quota, Pod Security level and isolation a new one gets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<Name>,
}

/// A set of ID tokens in bounded space. It forgets none by the clock, so no step of a clock makes one valid again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UsedTokens {
    /// The time of issue and a digest of the latest tokens. Once it is full, every older token counts as used.
    latest: BTreeSet<(Timestamp, u64)>,
    /// When the rule was added. An earlier rule may have accepted an older token.
    pub recorded_since: Timestamp,
}

/// Why a verified token gives no access. It does not reveal what the rule expects, because any customer of an issuer can get a token.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CiRefusal {
    /// A claim is absent, or is a list or an object.
    #[error("it lacks the claim {0}")]
    Missing(String),
    /// A claim, and the value that no condition matches.
    #[error("the rule does not allow {0}={1:?}")]
    Mismatch(String, String),
    /// A replay.
    #[error("it has been exchanged already")]
    Used,
    /// A replay cannot be excluded.
    #[error("it is older than the rule, the cluster's last restore, or the last {USED_TOKENS_MAX} tokens of the rule")]
    TooOld,
}

impl CiRule {
    /// Returns the name of its jobs in bindings and audit records.
    #[must_use]
    pub fn user(&self) -> String {
        format!("{USER_PREFIX}{}", self.name)
    }

    /// Returns whether a condition names the claim.
    #[must_use]
    pub fn restricts(&self, claim: &str) -> bool {
        self.conditions.iter().any(|condition| condition.claim == claim)
    }

    /// Checks the claims of a verified token.
    ///
    /// # Errors
    /// The first claim that the rule does not allow.
    pub fn check_claims(&self, claims: &Value) -> Result<(), CiRefusal> {
        for ClaimCondition { claim, .. } in &self.conditions {
            let mut alternatives = self.conditions.iter().filter(|other| other.claim == *claim);
            check_claim(claims, claim, |value| alternatives.any(|other| other.matches(value)))?;
        }
        let names = self.platform.claims();
        if self.restricts(names.event) {
            return Ok(());
        }
        let events = match self.previews {
            Some(_) => names.preview_events,
            None => names.deploy_events,
        };
        check_claim(claims, names.event, |value| events.contains(&value))
    }

    /// Describes a job for the audit log, such as `acme/shop run 7 by alice`.
    #[must_use]
    pub fn describe_job(&self, claims: &Value) -> String {
        let names = self.platform.claims();
        let [repository, run, actor] = [names.repository, names.run, names.actor].map(|claim| {
            let value = text_of(claims, claim);
            truncate(value.as_deref().unwrap_or("unknown"), CLAIM_BYTES_MAX).to_string()
        });
        format!("{repository} run {run} by {actor}")
    }
}

impl ClaimCondition {
    fn matches(&self, value: &str) -> bool {
        match self.value.strip_suffix('*') {
            Some(prefix) => value.starts_with(prefix),
            None => value == self.value,
        }
    }
}

impl UsedTokens {
    /// Records a token. `restored_at` is when a restore may have lost records.
    ///
    /// # Errors
    /// Fails if the token has been, or may have been, recorded before.
    pub fn insert(
        &mut self,
        issued_at: Timestamp,
        digest: u64,
        restored_at: Option<Timestamp>,
    ) -> Result<(), CiRefusal> {
        let token = (issued_at, digest);
        let complete_since = self.recorded_since.max(restored_at.unwrap_or(Timestamp::ZERO));
        let is_full = self.latest.len() >= USED_TOKENS_MAX;
        // The time of issue is rounded down to a second.
        if issued_at.after(DurationMs::secs(1)) <= complete_since
            || (is_full && self.latest.first().is_some_and(|oldest| token < *oldest))
        {
            return Err(CiRefusal::TooOld);
        }
        if !self.latest.insert(token) {
            return Err(CiRefusal::Used);
        }
        if is_full {
            self.latest.pop_first();
        }
        Ok(())
    }
}

/// Returns whether a name is one label of a host name. Without `_`, the names of its volumes cannot be those of another namespace.
#[must_use]
pub fn is_preview_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    Name::new(name).is_ok() && name.bytes().all(is_allowed) && !name.starts_with('-') && !name.ends_with('-')
}

fn check_claim(claims: &Value, claim: &str, is_allowed: impl FnOnce(&str) -> bool) -> Result<(), CiRefusal> {
    let value = text_of(claims, claim).ok_or_else(|| CiRefusal::Missing(claim.to_string()))?;
    if is_allowed(&value) {
        return Ok(());
    }
    let shown = truncate(&value, CLAIM_BYTES_MAX).to_string();
    Err(CiRefusal::Mismatch(claim.to_string(), shown))
}

fn text_of(claims: &Value, claim: &str) -> Option<String> {
    match &claims[claim] {
        Value::String(text) => Some(text.clone()),
        scalar @ (Value::Number(_) | Value::Bool(_)) => Some(scalar.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn rule(platform: &str, conditions: &str) -> CiRule {
        let pairs = conditions.split(' ').filter_map(|pair| pair.split_once('='));
        let conditions = pairs.map(|(claim, value)| ClaimCondition {
            claim: claim.to_string(),
            value: value.to_string(),
        });
        CiRule {
            name: Name::new("shop").expect("a valid name"),
            platform: serde_json::from_value(json!(platform)).expect("a platform"),
            issuer: Issuer {
                url: "https://ci.example.com".to_string(),
                ca_pem: String::new(),
            },
            audience: "shop.example.com".to_string(),
            conditions: conditions.collect(),
            session_ttl: DurationMs::secs(60),
            previews: None,
            used: UsedTokens::default(),
        }
    }

    #[test]
    fn every_claim_must_have_one_of_its_values() {
        let rule = rule("github", "repository_id=42 ref=refs/heads/main ref=refs/tags/v*");
        for (repository, reference, is_allowed) in [
            (json!("42"), "refs/heads/main", true),
            (json!(42), "refs/tags/v1.2", true),
            (json!("42"), "refs/heads/main2", false),
            (json!("42"), "refs/tags/main", false),
            (json!("421"), "refs/heads/main", false),
            (json!(["42"]), "refs/heads/main", false),
            (Value::Null, "refs/heads/main", false),
        ] {
            let claims = json!({"repository_id": repository, "ref": reference, "event_name": "push"});
            assert_eq!(rule.check_claims(&claims).is_ok(), is_allowed, "{claims}");
        }
    }

    #[test]
    fn an_event_that_a_stranger_can_cause_must_be_named() {
        for event in ["pull_request_target", "pull_request", "workflow_run", "issue_comment"] {
            let claims = json!({"repository_id": "42", "ref": "refs/heads/main", "event_name": event});
            let refusal = CiRefusal::Mismatch("event_name".to_string(), event.to_string());
            assert_eq!(rule("forgejo", "repository_id=42").check_claims(&claims), Err(refusal));
            let named = rule("forgejo", &format!("repository_id=42 event_name={event}"));
            assert_eq!(named.check_claims(&claims), Ok(()));
        }
        let claims = json!({"project_id": "42", "pipeline_source": "merge_request_event"});
        assert!(rule("gitlab", "project_id=42").check_claims(&claims).is_err());
    }

    #[test]
    fn a_rule_needs_an_audience_and_an_exact_repository_or_owner() {
        for conditions in [
            "",
            "ref=refs/heads/main",
            "project_id=42",
            "repository=acme*",
            "repository_id=",
            "repository_id=42 event_name=pull*",
        ] {
            assert!(rule("github", conditions).validate().is_err(), "{conditions}");
        }
        let mut valid = rule("github", "repository_owner_id=7");
        assert!(valid.validate().is_ok());
        valid.audience.clear();
        assert!(valid.validate().is_err());
    }

    #[test]
    fn no_token_is_accepted_twice() {
        let mut used = UsedTokens::default();
        let backup = used.clone();
        for number in 0..1000 {
            assert_eq!(used.insert(Timestamp(number * 1000), number, None), Ok(()));
        }
        assert_eq!(used.latest.len(), USED_TOKENS_MAX);
        assert!((0..1000).all(|number| used.insert(Timestamp(number * 1000), number, None).is_err()));
        let mut restored = backup;
        assert_eq!(
            restored.insert(Timestamp(5000), 5, Some(Timestamp(9500))),
            Err(CiRefusal::TooOld)
        );
        assert_eq!(restored.insert(Timestamp(9000), 9, Some(Timestamp(9500))), Ok(()));
    }
}
