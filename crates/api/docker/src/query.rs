//! Query parameters and filters, in the forms that Docker's clients send.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::Deserialize;

use crate::error::{Error, Result};
use crate::pattern;

/// The parameters of a request. Unknown ones are ignored, as some clients repeat the body here.
#[derive(Default)]
pub(crate) struct Query(Vec<(String, String)>);

/// The values of each filter in the parameter `filters`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Filters(BTreeMap<String, Vec<String>>);

/// Go clients send a set, and others a list.
#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    List(Vec<String>),
    Set(BTreeMap<String, bool>),
}

impl Query {
    pub(crate) fn parse(text: &str) -> Self {
        Self(url::form_urlencoded::parse(text.as_bytes()).into_owned().collect())
    }

    /// Iterates over the values of a parameter that can be repeated, apart from empty ones.
    pub(crate) fn all<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        let named = self
            .0
            .iter()
            .filter(move |(key, value)| key == name && !value.is_empty());
        named.map(|(_, value)| value.as_str())
    }

    /// Returns the first value of a parameter. An empty one counts as absent.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.all(name).next()
    }

    /// Returns a boolean that is false by default.
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.flag_or(name, false)
    }

    /// Returns a boolean. As in Docker, every value is true but `0`, `no`, `false` and `none`.
    pub(crate) fn flag_or(&self, name: &str, default: bool) -> bool {
        let is_true = |value: &str| !matches!(value.trim().to_lowercase().as_str(), "0" | "no" | "false" | "none");
        self.get(name).map_or(default, is_true)
    }

    /// Returns a number. An invalid one is a 400.
    pub(crate) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let parse = |value: &str| {
            let invalid = |_| Error::invalid(format!("invalid {name} '{value}': expected a number"));
            value.parse().map_err(invalid)
        };
        self.get(name).map(parse).transpose()
    }

    /// Returns the filters. One that is not `known` is a 400, because clients delete whatever a filtered list returns.
    pub(crate) fn filters(&self, known: &[&str]) -> Result<Filters> {
        let parsed: Option<BTreeMap<String, Option<Values>>> =
            serde_json::from_str(self.get("filters").unwrap_or("null")).map_err(|_| {
                Error::invalid("invalid filter: expected a JSON object with a list of strings for each name")
            })?;
        let mut filters = BTreeMap::new();
        for (name, values) in parsed.unwrap_or_default() {
            if !known.contains(&name.as_str()) {
                return Err(Error::invalid(format!("invalid filter '{name}'")));
            }
            let values = match values {
                Some(Values::List(list)) => list,
                Some(Values::Set(set)) => set.into_keys().collect(),
                None => Vec::new(),
            };
            filters.insert(name, values);
        }
        Ok(Filters(filters))
    }
}

impl Filters {
    /// Returns the values of a filter; none if it is absent.
    pub(crate) fn get(&self, name: &str) -> &[String] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns whether a filter is absent or one of its values matches.
    pub(crate) fn allows(&self, name: &str, is_match: impl Fn(&str) -> bool) -> bool {
        let values = self.get(name);
        values.is_empty() || values.iter().any(|value| is_match(value))
    }

    /// Returns a test of whether a filter is absent, or a text equals or contains a match of one of its regular expressions. Expressions
    /// that are too complex are a 400.
    pub(crate) fn patterns(&self, name: &str) -> Result<impl Fn(&str) -> bool + use<>> {
        let values = self.get(name).to_vec();
        let mut compiled = Vec::new();
        for value in &values {
            let invalid = |_| Error::invalid(format!("invalid filter '{name}': expected {}", pattern::EXPECTED));
            compiled.extend(pattern::compile(value, values.len()).map_err(invalid)?);
        }
        Ok(move |text: &str| {
            values.is_empty()
                || values.iter().any(|value| value == text)
                || compiled.iter().any(|pattern| pattern.is_match(text))
        })
    }

    /// Returns whether the labels have every `KEY` and `KEY=VALUE` of the filter `label`, and none of `label!`.
    pub(crate) fn allows_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        let has = |wanted: &String| crate::filter::has_label(labels, wanted);
        self.get("label").iter().all(has) && !self.get("label!").iter().any(has)
    }

    /// Returns the value of a boolean filter. An invalid or contradictory one is a 400.
    pub(crate) fn flag(&self, name: &str) -> Result<Option<bool>> {
        let values = self.get(name);
        let all_are = |spellings: [&str; 3]| values.iter().all(|value| spellings.contains(&value.as_str()));
        match (all_are(["true", "True", "1"]), all_are(["false", "False", "0"])) {
            (true, true) => Ok(None),
            (false, false) => Err(Error::invalid(format!("invalid filter '{name}={}'", values.join(",")))),
            (value, _) => Ok(Some(value)),
        }
    }

    /// Returns every value as `NAME=VALUE`, which is the form of the gRPC API.
    pub(crate) fn pairs(&self) -> Vec<String> {
        let mut pairs = Vec::new();
        for (name, values) in &self.0 {
            pairs.extend(values.iter().map(|value| format!("{name}={value}")));
        }
        pairs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn booleans_have_the_spellings_of_every_client() {
        let query = Query::parse("a=1&b=True&c=true&d=0&e=False&f=&g=None");
        let flags = ["a", "b", "c", "d", "e", "f", "g", "h"].map(|name| query.flag(name));
        assert_eq!(flags, [true, true, true, false, false, false, false, false]);
        assert!(query.flag_or("h", true));
    }

    #[test]
    fn both_forms_of_filters_are_equal() {
        for text in [r#"{"label":{"a%3Db":true,"c":true}}"#, r#"{"label":["a%3Db","c"]}"#] {
            let filters = Query::parse(&format!("filters={text}")).filters(&["label"]).unwrap();
            assert_eq!(filters.pairs(), ["label=a=b", "label=c"]);
        }
    }

    #[test]
    fn unknown_and_malformed_filters_are_rejected() {
        for text in [r#"{"lable":["a"]}"#, r#"{"label":"a"}"#, "label=a"] {
            let error = Query::parse(&format!("filters={text}"))
                .filters(&["label"])
                .unwrap_err();
            assert_eq!(error.status, 400, "{text}");
        }
    }
}
