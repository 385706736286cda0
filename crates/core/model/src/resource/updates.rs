//! What a service stores about the updates that no user requests: those of a followed image, and restarts for changed data.

use regex_lite::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

/// Maximum size of a compiled [`ReloadRule::names`]. It is compiled for each change of a config or secret in the namespace.
const PATTERN_BYTES_MAX: usize = 128 << 10;

/// The updates of a service that follows its image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FollowStatus {
    /// The revision of the latest update, until it has succeeded or failed.
    pub monitored_revision: Option<u32>,
    /// The revision of the latest update, if it may have migrated data. Only a user rolls it back.
    pub kept_revision: Option<u32>,
    /// The latest digests that have failed or were rolled back, oldest first.
    pub skipped: Vec<String>,
}

/// The configs and secrets whose new content replaces the replicas of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReloadRules {
    /// Selects configs.
    pub configs: ReloadRule,
    /// Selects secrets.
    pub secrets: ReloadRule,
}

/// Selects configs or secrets of the service's namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReloadRule {
    /// Selects those that the replicas use.
    pub used: bool,
    /// Selects those that the replicas use and that are marked for this.
    pub marked: bool,
    /// Regular expressions for whole names, whether or not the replicas use those.
    pub names: Vec<String>,
    /// Names that are never selected.
    pub excluded: Vec<String>,
}

impl ReloadRule {
    /// Compiles [`Self::names`].
    ///
    /// # Errors
    /// Fails if an expression is invalid, or they are too large.
    pub fn pattern(&self) -> Result<Regex, regex_lite::Error> {
        let pattern = format!("^(?:{})$", self.names.join("|"));
        RegexBuilder::new(&pattern).size_limit(PATTERN_BYTES_MAX).build()
    }
}
