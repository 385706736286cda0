//! The options of a definition, in the flat notation of labels.

use std::collections::BTreeMap;
use std::num::ParseIntError;
use std::str::FromStr;

use gantry_model::DurationMs;
use serde_json::Value;

use crate::error::ConfigError;

/// Maximum size of a flattened definition, in bytes: room for about 1,000 address ranges. Each rule gets a copy.
const DEFINITION_BYTES_MAX: usize = 64 << 10;

/// Values by keys in lower case, such as `stripprefix.prefixes`. A list is one value with commas, or has a numbered key for each item.
pub type Definition = BTreeMap<String, String>;

/// Converts a definition from a file or a Kubernetes object.
///
/// # Errors
/// Fails if it is too large.
pub fn flatten(tree: &Value) -> Result<Definition, ConfigError> {
    let mut definition = Definition::new();
    let mut bytes = 0;
    for (key, value) in tree.as_object().into_iter().flatten() {
        let count = definition.len();
        add(&mut definition, &mut bytes, key, value)?;
        // `plugin: {name: {}}` has no options, but must not vanish.
        if definition.len() == count && key.eq_ignore_ascii_case("plugin") {
            definition.insert("plugin".to_string(), "true".to_string());
        }
    }
    Ok(definition)
}

fn add(definition: &mut Definition, bytes: &mut usize, key: &str, value: &Value) -> Result<(), ConfigError> {
    *bytes += key.len() + value.as_str().map_or(0, str::len);
    if *bytes > DEFINITION_BYTES_MAX {
        return Err(ConfigError::TooLarge(DEFINITION_BYTES_MAX));
    }
    let text = match value {
        // `compress: {}` is the label `compress=true`.
        Value::Object(entries) if entries.is_empty() && !key.contains('.') => "true".to_string(),
        Value::Object(entries) => {
            return entries
                .iter()
                .try_for_each(|(name, entry)| add(definition, bytes, &format!("{key}.{name}"), entry));
        }
        Value::Array(items) => {
            let mut numbered = items.iter().enumerate();
            return numbered.try_for_each(|(index, item)| add(definition, bytes, &format!("{key}.{index:05}"), item));
        }
        Value::Null => String::new(),
        Value::String(text) => text.trim().to_string(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
    };
    definition.insert(key.to_ascii_lowercase(), text);
    Ok(())
}

/// The options of a definition that have not been read yet.
pub struct Options {
    /// The first part of the keys that are read.
    pub(crate) kind: String,
    pub(crate) unread: Definition,
}

impl Options {
    /// Reads an option, which is named in lower case and without the kind.
    pub fn text(&mut self, name: &str) -> Option<String> {
        self.unread.remove(&format!("{}.{name}", self.kind))
    }

    /// Like [`Self::text`].
    ///
    /// # Errors
    /// Fails if the option is missing.
    pub fn required(&mut self, name: &str) -> Result<String, ConfigError> {
        self.text(name).ok_or_else(|| self.missing(name))
    }

    fn missing(&self, name: &str) -> ConfigError {
        ConfigError::MissingOption(format!("{}.{name}", self.kind))
    }

    /// Reads a boolean in the notation of Go. Any other value stays unread, and is therefore refused.
    pub(crate) fn is_true(&mut self, name: &str) -> bool {
        let text = self.text(name).unwrap_or_default();
        match text.to_ascii_lowercase().as_str() {
            "true" | "t" | "1" => true,
            "false" | "f" | "0" | "" => false,
            _ => {
                self.unread.insert(format!("{}.{name}={text}", self.kind), text);
                false
            }
        }
    }

    pub(crate) fn parsed<T: FromStr<Err = ParseIntError>>(
        &mut self,
        name: &'static str,
    ) -> Result<Option<T>, ConfigError> {
        let parsed = self.text(name).map(|text| text.parse::<T>()).transpose();
        parsed.map_err(|_| ConfigError::Invalid(name, "a number that is not negative"))
    }

    /// Reads a duration, which without a unit is in seconds.
    pub(crate) fn duration(&mut self, name: &'static str) -> Result<Option<DurationMs>, ConfigError> {
        let parsed = self.text(name).map(|text| match text.parse::<u32>() {
            Ok(seconds) => Ok(DurationMs::secs(seconds.into())),
            Err(_) => text.parse::<DurationMs>(),
        });
        parsed
            .transpose()
            .map_err(|_| ConfigError::Invalid(name, "a duration such as 30s"))
    }

    pub(crate) fn list(&mut self, name: &str) -> Vec<String> {
        let text = self.text(name).unwrap_or_default();
        let numbered = self.map(name).into_iter().map(|(_, item)| item);
        let items = text.split(',').map(|item| item.trim().to_string()).chain(numbered);
        items.filter(|item| !item.is_empty()).collect()
    }

    pub(crate) fn required_list(&mut self, name: &str) -> Result<Vec<String>, ConfigError> {
        let items = self.list(name);
        if items.is_empty() {
            return Err(self.missing(name));
        }
        Ok(items)
    }

    /// Reads the options below a name, with the rest of their keys.
    pub(crate) fn map(&mut self, name: &str) -> Vec<(String, String)> {
        let prefix = format!("{}.{name}.", self.kind);
        let below = self.unread.extract_if(.., |key, _| key.starts_with(&prefix));
        below
            .map(|(key, value)| (key[prefix.len()..].to_string(), value))
            .collect()
    }
}
