//! Checks one image against rules: gathers the evidence that it lacks, stores that, and explains each violation.

use std::time::Duration;

use gantry_leader::admission::unchanged;
use gantry_leader::signatures::{self, Subject};
use gantry_model::limits::{IDENTIFIER_BYTES_MAX, MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{SignatureRule, Verification};
use gantry_model::resource::image_namespace;
use gantry_model::{ApiError, Digest, ErrorCode, ImageReference};
use gantry_state::{Key, Op, Outcome, State, Transaction};

use super::cosign::Mismatch;
use super::search::{Search, is_transient};
use super::sources::{ClusterSource, ExternalSource};
use crate::context::Context;
use crate::registry::resolve_cluster_reference;

/// Time for a search, including the wait for its turn. It is below the 30 s for which a client waits.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);

/// Attempts to store evidence. Each node that receives the image also changes its record.
const STORE_ATTEMPTS_MAX: usize = 16;

/// The check of one image.
pub(super) struct Check {
    pub(super) subject: Subject,
    /// At first, all rules for the subject's namespace.
    pub(super) rules: Vec<SignatureRule>,
    search: Search,
}

impl Check {
    pub(super) fn new(context: &Context, state: &State, mut subject: Subject) -> Self {
        for (position, reference) in subject.references.iter_mut().enumerate() {
            let name = resolve_cluster_reference(context, &reference.to_string());
            if let Some(resolved) = name.and_then(|name| name.parse::<ImageReference>().ok()) {
                subject.is_cluster_only |= position == 0;
                subject.names.insert(resolved.name());
                *reference = resolved;
            }
        }
        let rules = signatures::rules(state)
            .iter()
            .filter(|rule| rule.applies_in(subject.namespace.as_ref()));
        let rules = rules.cloned().collect();
        Self {
            rules,
            subject,
            search: Search::default(),
        }
    }

    pub(super) fn is_satisfied(&self) -> bool {
        self.subject.violated(&self.rules).is_empty()
    }

    /// Searches until the rules are satisfied. The searches of one `owner` take turns.
    pub(super) async fn gather(&mut self, context: &Context, state: &State, owner: &str) {
        if self.is_satisfied() {
            return;
        }
        self.search.keys = self
            .subject
            .violated(&self.rules)
            .iter()
            .flat_map(|rule| rule.keys.clone())
            .collect();
        let searching = Box::pin(self.search_repositories(context, state, owner));
        let searched = tokio::time::timeout(SEARCH_TIMEOUT, searching).await;
        let timeout = |_| Err(ApiError::unavailable("", "the registry did not respond in time"));
        if let Err(error) = searched.unwrap_or_else(timeout) {
            self.search.failure = Some(error);
        }
        self.note_signers();
    }

    async fn search_repositories(&mut self, context: &Context, state: &State, owner: &str) -> Result<(), ApiError> {
        let digest: Digest = gantry_proto::parse_id("digest", &self.subject.digest)?;
        let _turn = context.signature_limiter.0.acquire(owner).await;
        let mut references = self.subject.references.clone();
        for reference in &references {
            let source = ClusterSource {
                context,
                state,
                repository: reference.name(),
            };
            self.search.run(&source, reference, digest).await;
        }
        references.retain(|reference| !self.subject.is_cluster_only && image_namespace(&reference.name()).is_none());
        for reference in &references {
            self.note_signers();
            if self.is_satisfied() {
                break;
            }
            let source = ExternalSource::new(context, state, &self.subject, reference)?;
            let is_exempt = self
                .subject
                .violated(&self.rules)
                .iter()
                .any(|rule| rule.exempts(&reference.name()));
            if is_exempt && self.search.is_served(&source, digest).await {
                self.subject.verification.evidence.origins.insert(reference.name());
            }
            if !self.is_satisfied() {
                self.search.run(&source, reference, digest).await;
            }
        }
        Ok(())
    }

    fn note_signers(&mut self) {
        self.subject
            .verification
            .evidence
            .keys
            .extend(self.search.signers.iter().cloned());
    }

    /// Adds the keys and origins that were found to the image's record.
    pub(super) async fn store(&self, context: &Context) -> Result<(), ApiError> {
        let found = &self.subject.verification.evidence;
        let add = |stored: &mut Verification| {
            stored.evidence.keys.extend(found.keys.iter().cloned());
            stored.evidence.origins.extend(found.origins.iter().cloned());
        };
        edit_verification(context, &self.subject.digest, &add).await
    }

    /// Returns the warnings about the image, which `object` uses.
    ///
    /// # Errors
    /// Fails if it violates an enforced rule: with `ErrorCode::Timeout` if a registry was unavailable, which unlike `Unavailable` does not
    /// make a client ask every other server, and otherwise with `ErrorCode::Denied`.
    pub(super) fn verdict(&self, object: &str) -> Result<Vec<String>, ApiError> {
        let violated = self.subject.violated(&self.rules);
        let Some(enforced) = violated.iter().find(|rule| !rule.only_warns) else {
            return Ok(violated.iter().map(|rule| self.explain(rule)).collect());
        };
        let reason = self.explain(enforced);
        tracing::warn!(object, reason, "an image violates a signature rule");
        if self.search.failure.as_ref().is_some_and(is_transient) {
            return Err(ApiError::new(ErrorCode::Timeout, object, reason)
                .hint("if the image is signed, try again when its registry is available"));
        }
        Err(ApiError::denied(object, reason)
            .hint("sign the image with `cosign sign --key`; `gantry image policy ls` shows the rules"))
    }

    fn explain(&self, rule: &SignatureRule) -> String {
        let subject = &self.subject;
        let evidence = &subject.verification.evidence;
        let mut mismatches = self.search.mismatches.clone();
        mismatches.extend(evidence.keys.first().map(|_| Mismatch::OtherKey));
        let mut found: Vec<String> = mismatches.iter().map(ToString::to_string).collect();
        if found.is_empty() {
            found.push("no signature".to_string());
        }
        match subject
            .untrusted_base(rule, &self.rules)
            .filter(|_| rule.trusts_builder(evidence))
        {
            Some(base) => found.push(format!("a build from the untrusted image {}", base.image)),
            None if !rule.builders.is_empty() => found.push("no build by a builder of the rule".to_string()),
            None => {}
        }
        if let Some(name) = subject.names.iter().find(|name| rule.exempts(name)) {
            found.push(format!("no such digest in the exempt repository {name}"));
        }
        let failure = self.search.failure.as_ref();
        let failure = failure.map(|error| {
            format!(
                "; the search is incomplete: {}",
                truncate(&error.reason, MESSAGE_BYTES_MAX / 8)
            )
        });
        format!(
            "image {} ({}) violates signature rule {}: found {}{}",
            truncate(&subject.image, IDENTIFIER_BYTES_MAX),
            truncate(&subject.digest, IDENTIFIER_BYTES_MAX),
            rule.name,
            found.join(", and "),
            failure.unwrap_or_default()
        )
    }
}

/// Edits what is verified about an image, if the cluster has it. This proposes by itself, because it runs inside a commit.
pub(super) async fn edit_verification(
    context: &Context,
    digest: &str,
    edit: &(dyn Fn(&mut Verification) + Sync),
) -> Result<(), ApiError> {
    let mut state = context.raft.state();
    for _ in 0..STORE_ATTEMPTS_MAX {
        let Some(mut record) = state.image(digest).cloned() else {
            return Ok(());
        };
        let verification: &mut Verification = record.verification.get_or_insert_default();
        let before = verification.clone();
        edit(verification);
        if *verification == before {
            return Ok(());
        }
        let write = Transaction::new(context.env.now(), vec![Op::put(record)]);
        let write = write.requiring(unchanged(&state, Key::Image(digest.to_string())));
        if matches!(context.raft.propose(write).await?, Outcome::Committed { .. }) {
            return Ok(());
        }
        state = context.raft.linearizable().await?;
    }
    Err(ApiError::conflict(format!("image {digest}"), "its record keeps changing").hint("try again"))
}
