//! Label selectors: comma-separated requirements of the forms `key=value`, `key!=value`, `key in (a,b)`, `key notin (a,b)`, `key`
//! and `!key`.

use std::collections::{BTreeMap, BTreeSet};

use crate::{ApiError, ErrorCode};

/// Maximum number of requirements. Each is evaluated for every listed resource.
const REQUIREMENTS_MAX: usize = 64;

/// The forms of a requirement, for errors.
const FORMS: &str = "KEY=VALUE, KEY!=VALUE, KEY in (VALUES), KEY notin (VALUES), KEY or !KEY";

/// Requirements that must all hold. The empty selector matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabelSelector(Vec<Requirement>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Requirement {
    key: String,
    /// `None` matches any value.
    values: Option<BTreeSet<String>>,
    is_negated: bool,
}

impl LabelSelector {
    /// Parses a selector.
    ///
    /// # Errors
    /// Fails if a requirement is malformed or there are too many.
    pub fn parse(text: &str) -> Result<Self, ApiError> {
        let invalid = |reason: String| ApiError::new(ErrorCode::Invalid, "label selector", reason);
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        let mut requirements = Vec::new();
        for part in split_requirements(text) {
            if requirements.len() == REQUIREMENTS_MAX {
                return Err(invalid(format!("has more than {REQUIREMENTS_MAX} requirements")));
            }
            let reason = || format!("invalid requirement '{part}': expected {FORMS}");
            requirements.push(Requirement::parse(part.trim()).ok_or_else(|| invalid(reason()))?);
        }
        Ok(Self(requirements))
    }

    /// Returns whether the labels meet every requirement. As in Kubernetes, `!=` and `notin` hold if the key is absent.
    #[must_use]
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.0.iter().all(|requirement| {
            let has_value = |actual: &String| requirement.values.as_ref().is_none_or(|values| values.contains(actual));
            labels.get(&requirement.key).is_some_and(has_value) != requirement.is_negated
        })
    }
}

/// Splits a selector at the commas that are not in a set. A parenthesis after `=` is part of a value.
fn split_requirements(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = Some(text);
    std::iter::from_fn(move || {
        let text = rest?;
        let set = text.find([',', '=', '(']).filter(|at| text[*at..].starts_with('('));
        let start = set.and_then(|_| text.find(')')).unwrap_or(0);
        let comma = text[start..].find(',').map(|at| start + at);
        rest = comma.map(|at| &text[at + 1..]);
        Some(&text[..comma.unwrap_or(text.len())])
    })
}

impl Requirement {
    fn parse(text: &str) -> Option<Self> {
        if let Some((head, list)) = text.split_once('(').filter(|(head, _)| !head.contains('=')) {
            return Self::parse_set(head, list.strip_suffix(')')?);
        }
        let (key, value, negated_key) = match text.split_once('=') {
            Some((key, value)) => (
                key,
                Some(value.strip_prefix('=').unwrap_or(value)),
                key.strip_suffix('!'),
            ),
            None => (text, None, text.strip_prefix('!')),
        };
        Some(Self {
            key: parse_key(negated_key.unwrap_or(key))?,
            values: value.map(|value| BTreeSet::from([value.trim().to_string()])),
            is_negated: negated_key.is_some(),
        })
    }

    /// Parses `KEY in` or `KEY notin`, and the comma-separated values of the set.
    fn parse_set(head: &str, list: &str) -> Option<Self> {
        let (key, operator) = head.trim_end().rsplit_once(' ')?;
        if !matches!(operator, "in" | "notin") || list.trim().is_empty() || list.contains(['(', ')']) {
            return None;
        }
        Some(Self {
            key: parse_key(key)?,
            values: Some(list.split(',').map(|value| value.trim().to_string()).collect()),
            is_negated: operator == "notin",
        })
    }
}

fn parse_key(text: &str) -> Option<String> {
    let key = text.trim();
    (!key.is_empty() && !key.contains(['!', ' '])).then(|| key.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_match_by_presence_and_value() {
        let labels = BTreeMap::from([("tier".to_string(), "web".to_string())]);
        let matches = |text: &str| {
            LabelSelector::parse(text)
                .ok()
                .map(|selector| selector.matches(&labels))
        };
        for text in ["", "tier", "tier=web", "tier == web", "tier!=db, !zone", "zone!=a"] {
            assert_eq!(matches(text), Some(true), "{text}");
        }
        for text in ["zone", "!tier", "tier=", "tier!=web", "tier,zone=a"] {
            assert_eq!(matches(text), Some(false), "{text}");
        }
        for text in [",", "=a", "!", "!tier=web"] {
            assert_eq!(matches(text), None, "{text}");
        }
    }

    #[test]
    fn selectors_match_by_set() {
        let labels = BTreeMap::from([("tier".to_string(), "web".to_string())]);
        for (text, expected) in [
            ("tier in (db, web)", Some(true)),
            ("tier,tier notin(db,cache), zone notin (a)", Some(true)),
            ("zone!=(a,tier", Some(true)),
            ("tier notin (db,web)", Some(false)),
            ("tier in (web),zone in (a,b)", Some(false)),
            ("tier in ()", None),
            ("tier in (web", None),
            ("tier in (web) x", None),
            ("tier of (web)", None),
            ("!tier in (web)", None),
            ("in (web)", None),
        ] {
            let selector = LabelSelector::parse(text).ok();
            assert_eq!(selector.map(|selector| selector.matches(&labels)), expected, "{text}");
        }
    }
}
