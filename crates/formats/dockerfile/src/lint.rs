//! Lint configuration and warning collection.

use std::collections::BTreeSet;

use crate::ast::{CheckOptions, Word};
use crate::diagnostic::{Diagnostic, Rule, Span};
use crate::limits::DIAGNOSTICS_MAX;

/// Collects warnings from enabled rules.
#[derive(Debug, Clone, Default)]
pub(crate) struct Lints {
    of_file: CheckOptions,
    /// The options of the instruction that is being checked.
    current: CheckOptions,
    found: Vec<Diagnostic>,
}

impl Lints {
    pub fn new(options: CheckOptions) -> Self {
        Self {
            of_file: options.clone(),
            current: options,
            found: Vec::new(),
        }
    }

    /// Begins to check an instruction, whose `check=` comments add to the file's options.
    pub fn enter(&mut self, comments: &[Word]) {
        let own = comments
            .iter()
            .filter_map(|comment| CheckOptions::parse(comment.text.strip_prefix("check=")?).ok());
        self.current = own.fold(self.of_file.clone(), CheckOptions::merged);
    }

    /// Records a warning if its rule is enabled.
    pub fn add(&mut self, rule: Rule, span: Span, message: impl Into<String>) {
        self.add_with_help(Diagnostic::warning(rule, span, message));
    }

    /// Records a prebuilt warning, which may carry a hint, if its rule is enabled.
    pub fn add_with_help(&mut self, warning: Diagnostic) {
        let runs = warning.rule.is_none_or(|rule| self.current.is_enabled(rule));
        if runs && self.found.len() < DIAGNOSTICS_MAX && !self.found.contains(&warning) {
            self.found.push(warning);
        }
    }

    /// Returns the warnings in line order.
    pub fn into_sorted(mut self) -> Vec<Diagnostic> {
        self.found.sort_by_key(|warning| warning.span);
        self.found
    }
}

/// The error for an invalid `check` directive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckOptionError {
    #[error("invalid check option '{0}': expected skip=RULE,RULE or error=true")]
    MissingValue(String),
    #[error("invalid check option error={0}: expected error=true or error=false")]
    NotABoolean(String),
    #[error("unknown check option '{0}': expected skip, error or experimental")]
    Unknown(String),
}

impl CheckOptions {
    /// Parses options such as `skip=A,B;error=true;experimental=all`.
    pub(crate) fn parse(text: &str) -> Result<Self, CheckOptionError> {
        let mut options = Self::default();
        for part in text.split(';').map(str::trim).filter(|part| !part.is_empty()) {
            let Some((key, value)) = part.split_once('=') else {
                return Err(CheckOptionError::MissingValue(part.to_string()));
            };
            let value = value.trim();
            match key.trim() {
                "skip" if value == "all" => options.skip_all = true,
                "skip" => options.skip = distinct(named_rules(value)),
                "experimental" if value == "all" => options.experimental_all = true,
                "experimental" => options.experimental = distinct(named_rules(value)),
                "error" => match value.to_ascii_lowercase().as_str() {
                    "true" | "1" | "t" => options.error = true,
                    "false" | "0" | "f" => options.error = false,
                    _ => return Err(CheckOptionError::NotABoolean(value.to_string())),
                },
                other => return Err(CheckOptionError::Unknown(other.to_string())),
            }
        }
        Ok(options)
    }

    pub(crate) fn is_enabled(&self, rule: Rule) -> bool {
        let wanted = !rule.is_experimental() || self.experimental_all || self.experimental.contains(&rule);
        wanted && !self.skip_all && !self.skip.contains(&rule)
    }

    fn merged(mut self, own: Self) -> Self {
        self.skip_all |= own.skip_all;
        self.skip = distinct(self.skip.into_iter().chain(own.skip));
        self.experimental_all |= own.experimental_all;
        self.experimental = distinct(self.experimental.into_iter().chain(own.experimental));
        self
    }
}

fn named_rules(names: &str) -> impl Iterator<Item = Rule> {
    names.split(',').filter_map(|name| Rule::named(name.trim()))
}

/// Drops repetitions, because the list is copied for each instruction and searched for each warning.
fn distinct(rules: impl Iterator<Item = Rule>) -> Vec<Rule> {
    let mut seen = BTreeSet::new();
    rules.filter(|rule| seen.insert(*rule)).collect()
}

/// Returns an error if `# check=error=true` is set and there are warnings.
#[must_use]
pub fn warnings_as_error(options: &CheckOptions, warnings: &[Diagnostic]) -> Option<Diagnostic> {
    if !options.error || warnings.is_empty() {
        return None;
    }
    let mut rules: Vec<&str> = warnings
        .iter()
        .filter_map(|warning| warning.rule)
        .map(Rule::name)
        .collect();
    rules.sort_unstable();
    rules.dedup();
    let message = format!(
        "lint warnings are treated as errors in this Dockerfile: {}",
        rules.join(", ")
    );
    let help = "fix the warnings, or remove 'check=error=true'".to_string();
    Some(Diagnostic::error(None, message).help(help))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_check_options() {
        let options = CheckOptions::parse("skip=StageNameCasing, fromascasing,FromAsCasing;error=true").expect("valid");
        assert_eq!(options.skip, [Rule::StageNameCasing, Rule::FromAsCasing]);
        assert!(options.error && !options.is_enabled(Rule::FromAsCasing) && options.is_enabled(Rule::UndefinedVar));
        assert!(!options.is_enabled(Rule::CopyIgnoredFile));
        assert!(
            CheckOptions::parse("experimental=all")
                .expect("valid")
                .is_enabled(Rule::CopyIgnoredFile)
        );
        assert!(CheckOptions::parse("skip=all").expect("valid").skip_all);
        for wrong in ["skip", "error=maybe", "colour=red"] {
            assert!(CheckOptions::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn error_option_turns_warnings_into_an_error() {
        let warning = Diagnostic::warning(Rule::UndefinedVar, Span::default(), "x");
        let strict = CheckOptions::parse("error=true").expect("valid");
        assert!(warnings_as_error(&strict, std::slice::from_ref(&warning)).is_some());
        assert!(warnings_as_error(&strict, &[]).is_none());
        assert!(warnings_as_error(&CheckOptions::default(), &[warning]).is_none());
    }
}
