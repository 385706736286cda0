//! Hides the confidential texts of a spec from those who may only view it.
//!
//! Out of scope: which fields can have such a text; `texts` classifies them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use super::texts::Classified;
use super::{IngressRule, ServiceSpec};

/// What replaces a confidential text.
pub const HIDDEN: &str = "<hidden>";

/// The label of a config whose content is [confidential](crate::resource::Resource::concealed).
pub const LABEL_CONFIDENTIAL: &str = "gantry.confidential";

impl ServiceSpec {
    /// Adds to [`Self::confidential`] those of the candidates that the spec contains.
    pub fn mark_confidential(&mut self, candidates: &BTreeSet<String>) {
        if candidates.is_empty() {
            return;
        }
        let mut found: BTreeSet<String> = self.confidential.iter().cloned().collect();
        self.visit_hidden(&mut |text| found.extend(candidates.get(text.as_str()).cloned()));
        // The text of a rule may be a part of what was written, such as one of a list of users.
        let mut add_if_part = |text: &mut String| {
            if candidates.iter().any(|candidate| is_part_of(text, candidate)) {
                found.insert(text.clone());
            }
        };
        self.ingress.visit_hidden(&mut add_if_part);
        self.confidential = Vec::from_iter(found).into();
    }

    /// Returns the spec with [`HIDDEN`] in place of its confidential texts.
    ///
    /// ```
    /// use gantry_model::spec::{ContainerSpec, HIDDEN, ServiceSpec};
    ///
    /// let command = Some(vec!["--password".to_string(), "s3cret".to_string()]);
    /// let container = ContainerSpec { command, ..ContainerSpec::default() };
    /// let mut spec = ServiceSpec { template: container.into(), ..ServiceSpec::default() };
    /// spec.mark_confidential(&["s3cret".to_string()].into());
    /// let command = spec.concealed().template.first().spec.command.clone();
    /// assert_eq!(command.unwrap_or_default(), ["--password", HIDDEN]);
    /// ```
    #[must_use]
    pub fn concealed(&self) -> Cow<'_, Self> {
        self.concealed_with(self)
    }

    /// Like [`Self::concealed`], and also hides the texts that are confidential in another spec, such as a later revision.
    #[must_use]
    pub fn concealed_with(&self, other: &Self) -> Cow<'_, Self> {
        let texts: BTreeSet<&String> = self.confidential.iter().chain(other.confidential.iter()).collect();
        if texts.is_empty() {
            return Cow::Borrowed(self);
        }
        let mut spec = self.clone();
        spec.confidential = Vec::new().into();
        spec.visit_hidden(&mut |text| {
            if texts.contains(&*text) {
                HIDDEN.clone_into(text);
            }
        });
        Cow::Owned(spec)
    }

    /// Returns those of some labels, which were derived from this spec, whose values are not confidential.
    #[must_use]
    pub fn public_labels(&self, labels: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let mut public = labels.clone();
        public.retain(|_, value| !self.confidential.contains(value));
        public
    }

    /// Returns an ingress rule of the service with [`HIDDEN`] in place of its confidential texts. This spec does not know those of a
    /// rule that a rollout has retained from an earlier revision, so such a rule has all its values hidden.
    #[must_use]
    pub fn public_rule<'a>(&self, rule: &'a IngressRule) -> Cow<'a, IngressRule> {
        let is_current = self.ingress.contains(rule);
        if is_current && self.confidential.is_empty() {
            return Cow::Borrowed(rule);
        }
        let mut public = rule.clone();
        public.visit_hidden(&mut |text| {
            if !is_current || self.confidential.contains(text) {
                HIDDEN.clone_into(text);
            }
        });
        Cow::Owned(public)
    }
}

/// Returns whether a text of a rule may be from a confidential text. A short one is in many by chance, unless it follows an operator.
fn is_part_of(text: &str, confidential: &str) -> bool {
    const BYTES_MIN: usize = 4;
    match text.len() {
        0 => false,
        1..BYTES_MIN => confidential.strip_prefix(['=', '~']) == Some(text),
        _ => confidential.contains(text),
    }
}
