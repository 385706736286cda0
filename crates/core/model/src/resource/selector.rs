//! Label selectors in their text form (`app=web,tier in (a,b)`) and their object form (`matchLabels`, `matchExpressions`).
//!
//! Native labels may contain any text. The functions for the Kubernetes API also apply its rules for keys and values.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{ApiError, Name};

/// The label that every replica has. Its value is the name of the replica's service.
pub const LABEL_SERVICE: &str = "gantry.service";

/// Maximum number of requirements. Each is evaluated for every listed resource.
const REQUIREMENTS_MAX: usize = 64;

/// The forms of a requirement, for errors.
const FORMS: &str = "KEY=VALUE, KEY!=VALUE, KEY in (VALUES), KEY notin (VALUES), KEY or !KEY";

/// The error for an invalid label selector, in the words of kube-apiserver.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SelectorError {
    /// This text follows a key instead of an operator.
    #[error("found '{0:.64}', expected: in, notin, =, ==, !=, gt, lt")]
    ExpectedOperator(String),
    /// This text follows `in` or `notin` instead of a set.
    #[error("found '{0:.64}', expected: values in parentheses")]
    ExpectedSet(String),
    /// `In` or `NotIn` has no values.
    #[error("for 'in', 'notin' operators, values set can't be empty")]
    MissingValues,
    /// `Exists` or `DoesNotExist` has values.
    #[error("values set must be empty for exists and does not exist")]
    UnexpectedValues,
    /// An item of `matchExpressions` has this unknown operator.
    #[error("{0:?} is not a valid label selector operator")]
    UnknownOperator(String),
    /// No label can have this key.
    #[error("key: Invalid value: \"{0:.320}\": not a valid label key")]
    Key(String),
    /// No label can have this value.
    #[error("values: Invalid value: \"{0:.64}\": not a valid label value")]
    Value(String),
    /// This operand of `>` or `<` is not an integer.
    #[error("values: Invalid value: {0:?}: must be an integer")]
    NotAnInteger(String),
}

/// Requirements on labels that must all hold. The default selects everything.
///
/// ```
/// use gantry_model::resource::LabelSelector;
///
/// let selector = LabelSelector::parse("app=db,role notin (standby)")?;
/// assert!(selector.matches(&[("app".to_string(), "db".to_string())].into()));
/// # Ok::<(), gantry_model::ApiError>(())
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LabelSelector {
    /// Sorted by key.
    requirements: Vec<Requirement>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    selects_nothing: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Requirement {
    key: String,
    operator: Operator,
    /// Empty for `Exists` and `DoesNotExist`.
    values: BTreeSet<String>,
}

/// `NotEquals` and `NotIn` also hold if the label is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Operator {
    Equals,
    NotEquals,
    In,
    NotIn,
    Exists,
    DoesNotExist,
    GreaterThan,
    LessThan,
}

impl LabelSelector {
    /// The selector that matches no labels.
    pub const NOTHING: Self = Self {
        requirements: Vec::new(),
        selects_nothing: true,
    };

    /// Parses the text form. An empty text selects everything.
    ///
    /// # Errors
    /// Fails if a requirement is malformed or there are too many.
    pub fn parse(text: &str) -> Result<Self, ApiError> {
        let invalid = |reason: String| ApiError::invalid("label selector", reason);
        let mut requirements = Vec::new();
        for term in split_requirements(text) {
            if requirements.len() == REQUIREMENTS_MAX {
                return Err(invalid(format!("has more than {REQUIREMENTS_MAX} requirements")));
            }
            let requirement = Requirement::parse(term.trim()).ok().filter(Requirement::has_plain_key);
            let reason = || format!("invalid requirement '{term}': expected {FORMS}");
            requirements.push(requirement.ok_or_else(|| invalid(reason()))?);
        }
        Ok(Self::of(requirements))
    }

    /// Parses the text form, and accepts only the keys and values that Kubernetes does.
    ///
    /// # Errors
    /// Fails if a requirement is malformed, or has an invalid key or value.
    pub fn parse_strict(text: &str) -> Result<Self, SelectorError> {
        let requirements = split_requirements(text).map(|term| Requirement::parse(term.trim())?.checked());
        requirements.collect::<Result<_, _>>().map(Self::of)
    }

    /// Reads an object with `matchLabels` and `matchExpressions`. An empty object selects everything, and null nothing.
    ///
    /// # Errors
    /// Fails if an operator, a key or a value is invalid.
    pub fn from_json(selector: &Value) -> Result<Self, SelectorError> {
        if selector.is_null() {
            return Ok(Self::NOTHING);
        }
        let labels = selector["matchLabels"].as_object().into_iter().flatten();
        let labels = labels.map(|(key, value)| Requirement::new(key, Operator::Equals, [text_of(value)]).checked());
        let expressions = selector["matchExpressions"].as_array().into_iter().flatten();
        let requirements = labels.chain(expressions.map(Requirement::from_json));
        requirements.collect::<Result<_, _>>().map(Self::of)
    }

    /// Returns the object form, which is null if nothing is selected. Comparisons have the operators of node selectors.
    #[must_use]
    pub fn to_json(&self) -> Value {
        if self.selects_nothing {
            return Value::Null;
        }
        json!({"matchExpressions": Vec::from_iter(self.requirements.iter().map(Requirement::to_json))})
    }

    /// Selects the objects that have all of `labels`; an empty map selects everything.
    #[must_use]
    pub fn from_map(labels: &BTreeMap<String, String>) -> Self {
        let equals = |(key, value): (&String, &String)| Requirement::new(key, Operator::Equals, [value.as_str()]);
        Self::of(labels.iter().map(equals).collect())
    }

    fn of(mut requirements: Vec<Requirement>) -> Self {
        requirements.sort_by(|left, right| left.key.cmp(&right.key));
        Self {
            requirements,
            selects_nothing: false,
        }
    }

    /// Returns whether a set of labels is selected.
    #[must_use]
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.matches_with(|key| labels.get(key).map(String::as_str))
    }

    /// Returns whether the value of `metadata.labels`, which may be null, is selected.
    #[must_use]
    pub fn matches_json(&self, labels: &Value) -> bool {
        self.matches_with(|key| labels[key].as_str())
    }

    /// Returns whether the labels that `label` looks up are selected.
    pub fn matches_with<'a>(&self, label: impl Fn(&str) -> Option<&'a str>) -> bool {
        !self.selects_nothing
            && self
                .requirements
                .iter()
                .all(|requirement| requirement.holds_for(label(&requirement.key)))
    }

    /// Returns whether a replica of the named service with these labels is selected. Labels cannot override [`LABEL_SERVICE`].
    #[must_use]
    pub fn selects(&self, service: &Name, labels: &BTreeMap<String, String>) -> bool {
        self.matches_with(|key| match key {
            LABEL_SERVICE => Some(service.as_str()),
            _ => labels.get(key).map(String::as_str),
        })
    }

    /// Returns whether it selects every object.
    #[must_use]
    pub fn is_everything(&self) -> bool {
        !self.selects_nothing && self.requirements.is_empty()
    }

    /// Returns whether it is [`Self::NOTHING`].
    #[must_use]
    pub const fn is_nothing(&self) -> bool {
        self.selects_nothing
    }

    /// Iterates over the keys that it refers to.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.requirements.iter().map(|requirement| requirement.key.as_str())
    }

    /// Iterates over the labels that everything it selects has. An index can look up the candidates by any of them.
    pub fn required_labels(&self) -> impl Iterator<Item = (&str, &str)> {
        self.requirements.iter().filter_map(|requirement| {
            let is_exact = matches!(requirement.operator, Operator::Equals | Operator::In);
            let value = requirement.values.first()?;
            (is_exact && requirement.values.len() == 1).then_some((requirement.key.as_str(), value.as_str()))
        })
    }

    /// Returns the number of its requirements and of the values in their sets, which is the cost of evaluating it.
    #[must_use]
    pub fn terms(&self) -> usize {
        let terms = self.requirements.iter().map(|requirement| match requirement.operator {
            Operator::In | Operator::NotIn => 1 + requirement.values.len(),
            _ => 1,
        });
        terms.sum()
    }
}

/// Splits a selector at the commas that are not in a set. A parenthesis after `=` is part of a value.
fn split_requirements(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = Some(text).filter(|text| !text.trim().is_empty());
    std::iter::from_fn(move || {
        let text = rest?;
        let set = text.find([',', '=', '(']).filter(|at| text[*at..].starts_with('('));
        let start = set.and_then(|_| text.find(')')).unwrap_or(0);
        let comma = text[start..].find(',').map(|at| start + at);
        rest = comma.map(|at| &text[at + 1..]);
        Some(&text[..comma.unwrap_or(text.len())])
    })
}

fn text_of(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl Requirement {
    fn to_json(&self) -> Value {
        let operator = match self.operator {
            Operator::Equals | Operator::In => "In",
            Operator::NotEquals | Operator::NotIn => "NotIn",
            Operator::Exists => "Exists",
            Operator::DoesNotExist => "DoesNotExist",
            Operator::GreaterThan => "Gt",
            Operator::LessThan => "Lt",
        };
        json!({"key": self.key, "operator": operator, "values": self.values})
    }

    fn new<'a>(key: &str, operator: Operator, values: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            key: key.trim().to_string(),
            operator,
            values: values.into_iter().map(String::from).collect(),
        }
    }

    fn parse(term: &str) -> Result<Self, SelectorError> {
        if let Some(key) = term.strip_prefix('!') {
            return Ok(Self::new(key, Operator::DoesNotExist, []));
        }
        let key_end = term.find(|character: char| character.is_whitespace() || "=!<>(".contains(character));
        let (key, rest) = term.split_at(key_end.unwrap_or(term.len()));
        let rest = rest.trim_start();
        if rest.is_empty() {
            return Ok(Self::new(key, Operator::Exists, []));
        }
        let symbols = [
            ("==", Operator::Equals),
            ("=", Operator::Equals),
            ("!=", Operator::NotEquals),
            (">", Operator::GreaterThan),
            ("<", Operator::LessThan),
            ("in", Operator::In),
            ("notin", Operator::NotIn),
        ];
        let split = |(symbol, operator): (&str, Operator)| Some((operator, rest.strip_prefix(symbol)?.trim_start()));
        let unknown = || SelectorError::ExpectedOperator(rest.to_string());
        let (operator, operand) = symbols.into_iter().find_map(split).ok_or_else(unknown)?;
        if !matches!(operator, Operator::In | Operator::NotIn) {
            return Ok(Self::new(key, operator, [operand]));
        }
        let set = operand.strip_prefix('(').and_then(|set| set.strip_suffix(')'));
        let set = set.ok_or_else(|| SelectorError::ExpectedSet(operand.to_string()))?;
        Ok(Self::new(key, operator, set.split(',').map(str::trim)))
    }

    fn has_plain_key(&self) -> bool {
        !self.key.is_empty() && !self.key.contains(['!', ' ', '='])
    }

    fn from_json(expression: &Value) -> Result<Self, SelectorError> {
        let values = expression["values"].as_array().map_or(&[][..], Vec::as_slice);
        let operator = match (text_of(&expression["operator"]), values.is_empty()) {
            ("In", false) => Operator::In,
            ("NotIn", false) => Operator::NotIn,
            ("Exists", true) => Operator::Exists,
            ("DoesNotExist", true) => Operator::DoesNotExist,
            ("In" | "NotIn", true) => return Err(SelectorError::MissingValues),
            ("Exists" | "DoesNotExist", false) => return Err(SelectorError::UnexpectedValues),
            (other, _) => return Err(SelectorError::UnknownOperator(other.to_string())),
        };
        Self::new(text_of(&expression["key"]), operator, values.iter().map(text_of)).checked()
    }

    fn checked(self) -> Result<Self, SelectorError> {
        let (prefix, name) = self.key.split_once('/').unwrap_or(("a", &self.key));
        let is_dns_label = |part: &str| is_word(part, |byte| !byte.is_ascii_uppercase() && byte != b'_');
        if name.is_empty() || !is_label_value(name) || prefix.len() > 253 || !prefix.split('.').all(is_dns_label) {
            return Err(SelectorError::Key(self.key.to_string()));
        }
        let is_ordering = matches!(self.operator, Operator::GreaterThan | Operator::LessThan);
        for value in &self.values {
            if !is_label_value(value) {
                return Err(SelectorError::Value(value.to_string()));
            }
            if is_ordering && value.parse::<i64>().is_err() {
                return Err(SelectorError::NotAnInteger(value.to_string()));
            }
        }
        Ok(self)
    }

    fn holds_for(&self, label: Option<&str>) -> bool {
        let is_listed = label.is_some_and(|label| self.values.contains(label));
        let order = || Some(label?.parse::<i64>().ok()?.cmp(&self.values.first()?.parse().ok()?));
        match self.operator {
            Operator::Equals | Operator::In => is_listed,
            Operator::NotEquals | Operator::NotIn => !is_listed,
            Operator::Exists => label.is_some(),
            Operator::DoesNotExist => label.is_none(),
            Operator::GreaterThan => order().is_some_and(std::cmp::Ordering::is_gt),
            Operator::LessThan => order().is_some_and(std::cmp::Ordering::is_lt),
        }
    }
}

fn is_label_value(text: &str) -> bool {
    text.is_empty() || (text.len() <= 63 && is_word(text, |_| true))
}

/// Returns whether `text` consists of allowed letters, digits and `-_.`, and starts and ends with a letter or digit.
fn is_word(text: &str, is_allowed: impl Fn(u8) -> bool) -> bool {
    let is_inner = |byte: u8| (byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) && is_allowed(byte);
    let is_edge = |character: char| character.is_ascii_alphanumeric();
    text.starts_with(is_edge) && text.ends_with(is_edge) && text.bytes().all(is_inner)
}

/// The text form. It is empty both for a selector of everything and for one of nothing.
impl fmt::Display for LabelSelector {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let terms: Vec<String> = self.requirements.iter().map(ToString::to_string).collect();
        formatter.write_str(&terms.join(","))
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let values: Vec<&str> = self.values.iter().map(String::as_str).collect();
        let key = &self.key;
        let values = values.join(",");
        match self.operator {
            Operator::Equals => write!(formatter, "{key}={values}"),
            Operator::NotEquals => write!(formatter, "{key}!={values}"),
            Operator::In => write!(formatter, "{key} in ({values})"),
            Operator::NotIn => write!(formatter, "{key} notin ({values})"),
            Operator::Exists => write!(formatter, "{key}"),
            Operator::DoesNotExist => write!(formatter, "!{key}"),
            Operator::GreaterThan => write!(formatter, "{key}>{values}"),
            Operator::LessThan => write!(formatter, "{key}<{values}"),
        }
    }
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
            ("tier in ()", Some(false)),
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

    #[test]
    fn only_the_strict_form_restricts_keys_and_values() {
        assert!(LabelSelector::parse("path=/a b").is_ok());
        let error = LabelSelector::parse_strict("path=/a b").expect_err("not a label value");
        assert_eq!(
            error.to_string(),
            "values: Invalid value: \"/a b\": not a valid label value"
        );
    }

    #[test]
    fn the_object_form_equals_the_text_form() {
        let expression = serde_json::json!({"key": "tier", "operator": "In", "values": ["b", "a"]});
        let object = serde_json::json!({"matchLabels": {"app": "web"}, "matchExpressions": [expression]});
        let selector = LabelSelector::from_json(&object).expect("valid selector");
        assert_eq!(selector.to_string(), "app=web,tier in (a,b)");
        assert_eq!(LabelSelector::parse_strict(&selector.to_string()), Ok(selector.clone()));
        assert_eq!(selector.required_labels().collect::<Vec<_>>(), [("app", "web")]);
        assert_eq!(LabelSelector::from_json(&Value::Null), Ok(LabelSelector::NOTHING));
    }
}
