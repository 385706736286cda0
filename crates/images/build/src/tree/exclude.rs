//! The patterns of `COPY --exclude`.

use std::path::Path;

use gantry_dockerfile::{Diagnostic, IgnoreRules};

use crate::error::{BuildError, Result};

/// Maximum bytes in the patterns of one instruction. Each becomes a token that is matched against every path.
const PATTERN_BYTES_MAX: usize = 64 << 10;

/// `--exclude` patterns, matched against paths relative to the copied directory or against a file's name.
#[derive(Debug, Clone, Default)]
pub(crate) struct ExcludeRules(IgnoreRules);

impl ExcludeRules {
    pub(crate) fn new(patterns: &[String]) -> Result<Self> {
        if patterns.iter().map(String::len).sum::<usize>() > PATTERN_BYTES_MAX {
            return Err(BuildError::rejected(
                format!("the --exclude patterns exceed {PATTERN_BYTES_MAX} bytes"),
                "use fewer or shorter patterns",
            ));
        }
        let rules = IgnoreRules::from_patterns(patterns.iter().map(String::as_str));
        rules
            .map(Self)
            .map_err(|error| BuildError::Dockerfile(Diagnostic::error(None, error.to_string())))
    }

    pub(crate) fn excludes(&self, path: &Path) -> bool {
        !self.0.is_empty() && self.0.is_ignored(&path.to_string_lossy())
    }

    pub(crate) fn has_exceptions(&self) -> bool {
        self.0.has_exceptions()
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
