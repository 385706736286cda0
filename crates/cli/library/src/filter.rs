//! Docker's `--filter KEY=VALUE` for lists that are filtered by the client.

use std::collections::BTreeMap;

use gantry_model::ApiError;

/// The filters of a command line. Filters with the same key are alternatives, except that all labels must match.
#[derive(Debug)]
pub struct Filters<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Filters<'a> {
    /// Parses filters that may use these keys.
    ///
    /// # Errors
    /// Fails for any other key, and for a filter without `=`.
    pub fn parse(texts: &'a [String], keys: &[&str]) -> Result<Self, ApiError> {
        let parse = |text: &'a String| {
            let pair = text.split_once('=').filter(|(key, _)| keys.contains(key));
            pair.ok_or_else(|| {
                let error = ApiError::invalid(format!("--filter {text}"), "invalid filter");
                error.hint(format!("use KEY=VALUE with one of these keys: {}", keys.join(", ")))
            })
        };
        texts.iter().map(parse).collect::<Result<_, _>>().map(Self)
    }

    /// Returns whether the key is not filtered, or one of its values passes the test.
    pub fn allows(&self, key: &str, test: impl Fn(&str) -> bool) -> bool {
        let mut values = self.0.iter().filter(|(of, _)| *of == key).peekable();
        values.peek().is_none() || values.any(|(_, value)| test(value))
    }

    /// Returns whether the labels satisfy every `label=KEY[=VALUE]`.
    pub fn allows_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        let mut required = self.0.iter().filter(|(key, _)| *key == "label");
        required.all(|(_, label)| match label.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|found| found == value),
            None => labels.contains_key(*label),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_a_key_are_alternatives_and_labels_are_all_required() {
        let texts = ["name=a", "name=b", "label=x", "label=y=1"].map(String::from);
        assert!(Filters::parse(&texts, &["name"]).is_err());
        let filters = Filters::parse(&texts, &["name", "label"]).expect("valid");
        assert!(filters.allows("name", |name| name == "b") && filters.allows("id", |_| false));
        assert!(!filters.allows("name", |name| name == "c"));
        let labels = |y: &str| BTreeMap::from([("x".to_string(), String::new()), ("y".to_string(), y.to_string())]);
        assert!(filters.allows_labels(&labels("1")) && !filters.allows_labels(&labels("2")));
    }
}
