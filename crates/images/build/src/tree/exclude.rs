//! The patterns of `COPY --exclude`.

use std::path::Path;

use gantry_dockerfile::IgnoreRules;

use crate::error::{BuildError, Result};

/// `--exclude` patterns, matched against paths relative to the copied directory or against a file's name.
#[derive(Debug, Clone, Default)]
pub(crate) struct ExcludeRules(IgnoreRules);

impl ExcludeRules {
    pub(crate) fn new(patterns: &[String]) -> Result<Self> {
        let rules = IgnoreRules::from_patterns(patterns.iter().map(String::as_str));
        rules
            .map(Self)
            .map_err(|error| BuildError::rejected(error.to_string(), ""))
    }

    pub(crate) fn excludes(&self, path: &Path) -> bool {
        !self.0.is_empty() && self.0.is_ignored(&path.to_string_lossy())
    }

    pub(crate) fn has_exceptions(&self) -> bool {
        self.0.has_exceptions()
    }
}
