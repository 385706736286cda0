//! The variables of a container, and how they are expanded.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut};

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{DataReference, PodField};
use crate::Name;
use crate::boxed_or_default::static_default;

/// The variables that a container adds to those of its image, in order. A later one replaces an earlier one of the same name, and with
/// [`Expansion::Variables`] can refer to it. It serializes as a map.
///
/// ```
/// use gantry_model::spec::Environment;
///
/// let mut environment = Environment::default();
/// environment.insert("PORT".into(), Some("80".into()));
/// // Removes the variable of the image.
/// environment.insert("DEBUG".into(), None);
/// assert_eq!(environment.text("PORT"), Some("80"));
/// assert_eq!(environment.text("DEBUG"), None);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Environment(Box<[EnvVar]>);

/// An environment variable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnvVar {
    /// The name.
    pub name: String,
    /// The value.
    pub value: EnvValue,
}

/// The value of a variable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum EnvValue {
    /// Text, to which the container's [`Expansion`] applies.
    Text(String),
    /// Removes the variable of the image.
    Unset,
    /// A value that the node looks up at each start.
    Source(Box<ValueSource>),
}

/// Where a node finds the value of a variable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ValueSource {
    /// A key of a config or secret.
    Key {
        /// The config or secret.
        source: DataReference,
        /// The key.
        key: String,
    },
    /// A field of the replica or its node.
    Field(PodField),
    /// A key of a file that another container has written. Since cluster version 16.
    File(FileKey),
}

/// A key of a file with lines such as `KEY='value'`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileKey {
    /// The shared volume with the file. It has neither projected files nor a driver.
    pub volume: Name,
    /// The path of the file in that volume.
    pub path: String,
    /// The key.
    pub key: String,
    /// Whether the container starts without the variable if the file or the key is missing.
    pub is_optional: bool,
}

impl ValueSource {
    /// Returns the key of a file, if that is the source.
    #[must_use]
    pub const fn file_key(&self) -> Option<&FileKey> {
        match self {
            Self::File(key) => Some(key),
            Self::Key { .. } | Self::Field(_) => None,
        }
    }
}

/// The variables of a config or secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EnvFrom {
    /// The config or secret.
    pub source: DataReference,
    /// Prepended to each key.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
}

static_default!(Vec<EnvFrom>);

/// What a node replaces in the texts of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Expansion {
    /// [Placeholders](crate::placeholder) such as `{{.Task.Slot}}` in variables, as in Swarm.
    #[default]
    Placeholders,
    /// `$(NAME)` in variables, the command line and subpaths, as in Kubernetes; see [`expand_variables`].
    Variables,
}

/// The frontends whose addresses a container gets as variables, such as `DB_SERVICE_HOST`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceLinks {
    /// None.
    #[default]
    None,
    /// The cluster's API.
    Api,
    /// The cluster's API, and the frontends of the namespace on the pod network.
    Namespace,
}

impl Environment {
    /// Returns whether there are no variables.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the value that a variable ends up with.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&EnvValue> {
        let variable = self.iter().rfind(|variable| variable.name == name)?;
        Some(&variable.value)
    }

    /// Returns the value of a variable if that is text.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<&str> {
        self.get(name)?.text()
    }

    /// Iterates over the names and values of the variables whose value is text.
    pub fn literals(&self) -> impl Iterator<Item = (&str, &str)> {
        self.iter()
            .filter_map(|variable| Some((variable.name.as_str(), variable.value.text()?)))
    }

    /// Iterates over the values that the node looks up.
    pub fn sources(&self) -> impl Iterator<Item = &ValueSource> {
        self.iter().filter_map(|variable| match &variable.value {
            EnvValue::Source(source) => Some(&**source),
            EnvValue::Text(_) | EnvValue::Unset => None,
        })
    }

    /// Iterates over the keys that the node reads from files.
    pub fn file_keys(&self) -> impl Iterator<Item = &FileKey> {
        self.sources().filter_map(ValueSource::file_key)
    }

    /// Sets a variable, or with `None` unsets it. A sorted environment stays sorted, so that the order of edits creates no revision.
    pub fn insert(&mut self, name: String, value: Option<String>) {
        let value = value.into();
        if let Some(variable) = self.0.iter_mut().rfind(|variable| variable.name == name) {
            variable.value = value;
            return;
        }
        let mut variables = std::mem::take(&mut self.0).into_vec();
        let position = variables.partition_point(|variable| variable.name < name);
        variables.insert(position, EnvVar { name, value });
        self.0 = variables.into();
    }

    /// Like [`Self::insert`], unless the variable exists.
    pub fn or_insert(&mut self, name: String, value: Option<String>) {
        if self.get(&name).is_none() {
            self.insert(name, value);
        }
    }

    /// Removes a variable, so that the image's applies.
    pub fn remove(&mut self, name: &str) {
        self.0 = self.iter().filter(|variable| variable.name != name).cloned().collect();
    }
}

impl EnvValue {
    /// Returns the value if it is text.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            Self::Unset | Self::Source(_) => None,
        }
    }
}

impl From<Option<String>> for EnvValue {
    fn from(text: Option<String>) -> Self {
        text.map_or(Self::Unset, Self::Text)
    }
}

impl From<ValueSource> for EnvValue {
    fn from(source: ValueSource) -> Self {
        Self::Source(Box::new(source))
    }
}

impl Deref for Environment {
    type Target = [EnvVar];

    fn deref(&self) -> &[EnvVar] {
        &self.0
    }
}

impl DerefMut for Environment {
    fn deref_mut(&mut self) -> &mut [EnvVar] {
        &mut self.0
    }
}

impl FromIterator<EnvVar> for Environment {
    fn from_iter<I: IntoIterator<Item = EnvVar>>(variables: I) -> Self {
        Self(variables.into_iter().collect())
    }
}

impl From<BTreeMap<String, Option<String>>> for Environment {
    fn from(variables: BTreeMap<String, Option<String>>) -> Self {
        let variable = |(name, value): (String, Option<String>)| EnvVar {
            name,
            value: value.into(),
        };
        variables.into_iter().map(variable).collect()
    }
}

impl<const COUNT: usize> From<[(String, Option<String>); COUNT]> for Environment {
    fn from(variables: [(String, Option<String>); COUNT]) -> Self {
        BTreeMap::from(variables).into()
    }
}

impl Serialize for Environment {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter().map(|variable| (&variable.name, &variable.value)))
    }
}

impl<'de> Deserialize<'de> for Environment {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(EntriesInOrder)
    }
}

/// Reads a map with its order and its repeated keys.
struct EntriesInOrder;

impl<'de> Visitor<'de> for EntriesInOrder {
    type Value = Environment;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a map of variables")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Environment, A::Error> {
        let mut variables = Vec::new();
        while let Some((name, value)) = entries.next_entry()? {
            variables.push(EnvVar { name, value });
        }
        Ok(Environment(variables.into()))
    }
}

/// Replaces each `$(NAME)` for which `lookup` has a value, and `$$` by `$`. Everything else remains, as in Kubernetes. Returns `None`
/// if the result exceeds `bytes_max`.
pub fn expand_variables<'a>(text: &str, lookup: impl Fn(&str) -> Option<&'a str>, bytes_max: usize) -> Option<String> {
    let mut expanded = String::new();
    let mut rest = text;
    // Searching for a parenthesis that does not exist would take quadratic time.
    let mut may_close = true;
    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);
        let opened = after.strip_prefix('(').filter(|_| may_close);
        if let Some((name, tail)) = opened.and_then(|inner| inner.split_once(')')) {
            expanded.push_str(lookup(name).unwrap_or(&rest[before.len()..rest.len() - tail.len()]));
            rest = tail;
        } else {
            may_close &= opened.is_none();
            expanded.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
        }
        if expanded.len() > bytes_max {
            return None;
        }
    }
    expanded.push_str(rest);
    (expanded.len() <= bytes_max).then_some(expanded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_variables_are_expanded() {
        let expand = |text| expand_variables(text, |name| (name == "A").then_some("$(A)1"), 12);
        for (text, expected) in [
            ("x$(A)y", "x$(A)1y"),
            ("$(B)", "$(B)"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$$(A)1"),
            ("$A ${A} $", "$A ${A} $"),
            ("$(A $$", "$(A $"),
        ] {
            assert_eq!(expand(text).as_deref(), Some(expected), "{text}");
        }
        assert_eq!(expand("$(A)$(A)$(A)"), None);
    }

    #[test]
    fn stored_environment_keeps_its_order_and_repeated_names() {
        let text = r#"{"B":"1","A":null,"C":{"field":"pod_ip"},"D":{"field":{"node_cpu":1}},"B":"$(B)2"}"#;
        let environment: Environment = serde_json::from_str(text).expect("valid JSON");
        assert_eq!((environment.len(), environment.text("B")), (5, Some("$(B)2")));
        let stored = rmp_serde::to_vec_named(&environment).expect("MessagePack");
        let read: Environment = rmp_serde::from_slice(&stored).expect("valid MessagePack");
        assert_eq!(serde_json::to_string(&read).expect("JSON"), text);
        assert_eq!(size_of::<EnvValue>(), size_of::<String>());
    }

    #[test]
    fn order_of_insertions_does_not_matter() {
        let mut environment = Environment::default();
        for name in ["B", "C", "A", "B"] {
            environment.insert(name.to_string(), None);
        }
        let expected = ["A", "B", "C"].map(|name| (name.to_string(), None));
        assert_eq!(environment, Environment::from(expected));
    }
}
