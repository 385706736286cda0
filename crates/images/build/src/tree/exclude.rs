//! The patterns of `COPY --exclude`.

use std::path::Path;

use gantry_dockerfile::{Diagnostic, IgnoreRules};

use crate::allowance::Allowance;
use crate::error::{BuildError, Result};

/// Maximum bytes in the patterns of one instruction. Each becomes a token that is matched against every path.
const PATTERN_BYTES_MAX: usize = 64 << 10;

/// `--exclude` patterns, matched against paths relative to the copied directory or against a file's name.
#[derive(Debug, Clone, Default)]
pub(crate) struct ExcludeRules {
    rules: IgnoreRules,
    pattern_bytes: usize,
}

impl ExcludeRules {
    pub(crate) fn new(patterns: &[String]) -> Result<Self> {
        let pattern_bytes: usize = patterns.iter().map(String::len).sum();
        if pattern_bytes > PATTERN_BYTES_MAX {
            return Err(BuildError::rejected(
                format!("the --exclude patterns exceed {PATTERN_BYTES_MAX} bytes"),
                "use fewer or shorter patterns",
            ));
        }
        let rules = IgnoreRules::from_patterns(patterns.iter().map(String::as_str));
        rules
            .map(|rules| Self { rules, pattern_bytes })
            .map_err(|error| BuildError::Dockerfile(Diagnostic::error(None, error.to_string())))
    }

    /// Returns whether a path is excluded. The worst case of matching is charged first.
    pub(crate) fn excludes(&self, path: &Path, allowance: &Allowance) -> Result<bool> {
        allowance.charge((self.pattern_bytes * path.as_os_str().len()) as u64)?;
        Ok(!self.rules.is_empty() && self.rules.is_ignored(&path.to_string_lossy()))
    }

    pub(crate) fn has_exceptions(&self) -> bool {
        self.rules.has_exceptions()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_share_one_limit() {
        let patterns = vec!["a".repeat(PATTERN_BYTES_MAX / 2); 3];
        assert!(ExcludeRules::new(&patterns[..2]).is_ok());
        assert!(ExcludeRules::new(&patterns).is_err());
    }
}
