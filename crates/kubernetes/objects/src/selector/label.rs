//! Label selectors in their text form (`app=web,tier in (a,b)`) and their object form (`matchLabels`, `matchExpressions`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::Value;

use crate::{Json, Status};

/// A conjunction of requirements. The default selects everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabelSelector {
    requirements: Vec<Requirement>,
    selects_nothing: bool,
}

/// A condition on one label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requirement {
    /// The key of the label.
    pub key: String,
    /// The comparison.
    pub operator: Operator,
    /// The operands; empty for `Exists` and `DoesNotExist`.
    pub values: BTreeSet<String>,
}

/// The comparison of a [`Requirement`]. `NotEquals` and `NotIn` also hold if the label is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operator {
    /// `key=value`
    Equals,
    /// `key!=value`
    NotEquals,
    /// `key in (a,b)`
    In,
    /// `key notin (a,b)`
    NotIn,
    /// `key`
    Exists,
    /// `!key`
    DoesNotExist,
    /// `key>1`
    GreaterThan,
    /// `key<1`
    LessThan,
}

impl LabelSelector {
    /// Parses the query parameter `labelSelector`. An empty text selects everything.
    ///
    /// # Errors
    /// 400 if the syntax, a key or a value is invalid.
    pub fn parse(text: &str) -> Result<Self, Status> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        let mut is_in_set = false;
        let terms = text.split(|character| {
            is_in_set = character == '(' || (is_in_set && character != ')');
            character == ',' && !is_in_set
        });
        let requirements: Result<_, _> = terms.map(|term| Requirement::parse(term.trim())).collect();
        let refuse = |why| Status::bad_request(format!("unable to parse requirement: {why}"));
        requirements.map(Self::of).map_err(refuse)
    }

    /// Reads an object with `matchLabels` and `matchExpressions`. An empty object selects everything, and null nothing.
    ///
    /// # Errors
    /// Returns the reason if an operator, a key or a value is invalid.
    pub fn from_json(selector: &Value) -> Result<Self, String> {
        let labels = Self::from_map(&selector.string_map("matchLabels")).requirements;
        let expressions = selector.items("matchExpressions").iter().map(Requirement::from_json);
        let requirements = labels.into_iter().map(Requirement::checked).chain(expressions);
        Ok(Self {
            selects_nothing: selector.is_null(),
            ..Self::of(requirements.collect::<Result<_, _>>()?)
        })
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

    /// Returns whether it selects every object.
    #[must_use]
    pub fn is_everything(&self) -> bool {
        !self.selects_nothing && self.requirements.is_empty()
    }

    /// Returns the requirements, sorted by key; `None` if it selects nothing.
    #[must_use]
    pub fn requirements(&self) -> Option<&[Requirement]> {
        (!self.selects_nothing).then_some(&self.requirements)
    }
}

impl Requirement {
    fn new<'a>(key: &str, operator: Operator, values: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            key: key.trim().to_string(),
            operator,
            values: values.into_iter().map(String::from).collect(),
        }
    }

    fn parse(term: &str) -> Result<Self, String> {
        if let Some(key) = term.strip_prefix('!') {
            return Self::new(key, Operator::DoesNotExist, []).checked();
        }
        let key_end = term.find(|character: char| character.is_whitespace() || "=!<>(".contains(character));
        let (key, rest) = term.split_at(key_end.unwrap_or(term.len()));
        let rest = rest.trim_start();
        if rest.is_empty() {
            return Self::new(key, Operator::Exists, []).checked();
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
        let unknown = || format!("found '{rest:.64}', expected: in, notin, =, ==, !=, gt, lt");
        let (operator, operand) = symbols.into_iter().find_map(split).ok_or_else(unknown)?;
        if !matches!(operator, Operator::In | Operator::NotIn) {
            return Self::new(key, operator, [operand]).checked();
        }
        let set = operand.strip_prefix('(').and_then(|set| set.strip_suffix(')'));
        let set = set.ok_or_else(|| format!("found '{operand:.64}', expected: values in parentheses"))?;
        Self::new(key, operator, set.split(',').map(str::trim)).checked()
    }

    fn from_json(expression: &Value) -> Result<Self, String> {
        let values = expression.items("values");
        let operator = match (expression.text("operator"), values.is_empty()) {
            ("In", false) => Operator::In,
            ("NotIn", false) => Operator::NotIn,
            ("Exists", true) => Operator::Exists,
            ("DoesNotExist", true) => Operator::DoesNotExist,
            ("In" | "NotIn", true) => return Err("for 'in', 'notin' operators, values set can't be empty".into()),
            ("Exists" | "DoesNotExist", false) => {
                return Err("values set must be empty for exists and does not exist".into());
            }
            (other, _) => return Err(format!("{other:?} is not a valid label selector operator")),
        };
        let values = values.iter().map(|value| value.text(""));
        Self::new(expression.text("key"), operator, values).checked()
    }

    fn checked(self) -> Result<Self, String> {
        let (prefix, name) = self.key.split_once('/').unwrap_or(("a", &self.key));
        let is_dns_label = |part: &str| is_word(part, |byte| !byte.is_ascii_uppercase() && byte != b'_');
        if name.is_empty() || !is_label_value(name) || prefix.len() > 253 || !prefix.split('.').all(is_dns_label) {
            return Err(format!(
                "key: Invalid value: \"{:.320}\": not a valid label key",
                self.key
            ));
        }
        let is_ordering = matches!(self.operator, Operator::GreaterThan | Operator::LessThan);
        for value in &self.values {
            if !is_label_value(value) {
                return Err(format!(
                    "values: Invalid value: \"{value:.64}\": not a valid label value"
                ));
            }
            if is_ordering && value.parse::<i64>().is_err() {
                return Err(format!("values: Invalid value: {value:?}: must be an integer"));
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
