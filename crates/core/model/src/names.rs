//! User-supplied names. One rule applies to namespaces, services, networks, volumes, configs and secrets.

use std::fmt;
use std::str::FromStr;

use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{ReplicaId, Text};

/// Longest name: a DNS label holds 63 octets (RFC 1035, 2.3.4), and service names are DNS labels.
pub const NAME_LENGTH_MAX: usize = 63;

/// Longest name of a resource that is never a DNS label: that of a DNS subdomain, as in Kubernetes.
pub const LONG_NAME_LENGTH_MAX: usize = 253;

/// The error for an invalid name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid name '{text}': expected 1 to {length_max} characters of a-z, A-Z, 0-9, '_', '.', '-', starting with a letter or digit"
)]
pub struct NameError {
    text: String,
    length_max: usize,
}

/// A name that is valid in Compose (`[a-zA-Z0-9][a-zA-Z0-9._-]*`). Clones share the string, because every replica holds
/// its service's name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name(Text);

impl Name {
    /// Validates a name.
    ///
    /// # Errors
    /// Fails if the text is empty, longer than 63 characters or contains an invalid character.
    pub fn new(text: impl AsRef<str>) -> Result<Self, NameError> {
        Self::checked(text.as_ref(), NAME_LENGTH_MAX)
    }

    /// Like [`Name::new`], for up to 253 characters.
    ///
    /// # Errors
    /// Fails if the text is empty, too long or contains an invalid character.
    pub fn long(text: impl AsRef<str>) -> Result<Self, NameError> {
        Self::checked(text.as_ref(), LONG_NAME_LENGTH_MAX)
    }

    fn checked(text: &str, length_max: usize) -> Result<Self, NameError> {
        let valid_start = text.bytes().next().is_some_and(|byte| byte.is_ascii_alphanumeric());
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        if valid_start && text.len() <= length_max && text.bytes().all(allowed) {
            Ok(Self(text.into()))
        } else {
            Err(NameError {
                text: text.to_string(),
                length_max,
            })
        }
    }

    /// Returns the name as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name as a text that shares its string.
    pub(crate) fn to_text(&self) -> Text {
        self.0.clone()
    }
}

/// Every id is a valid name.
impl From<ReplicaId> for Name {
    fn from(id: ReplicaId) -> Self {
        Self(id.to_string().into())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&self.0)
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?}", self.0)
    }
}

impl FromStr for Name {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        Self::new(text)
    }
}

impl AsRef<str> for Name {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl std::borrow::Borrow<str> for Name {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl Serialize for Name {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(NameVisitor)
    }
}

struct NameVisitor;

impl Visitor<'_> for NameVisitor {
    type Value = Name;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a name")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Name, E> {
        // Stored names were checked against their own limit when they were written.
        Name::long(text).map_err(E::custom)
    }
}

/// A name within its namespace, shown as `namespace/name`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QualifiedName {
    /// The namespace.
    pub namespace: Name,
    /// The name within the namespace.
    pub name: Name,
}

impl fmt::Display for QualifiedName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_validated() {
        for text in ["web", "Web_1.a-b", "0"] {
            assert!(Name::new(text).is_ok(), "{text}");
        }
        let long = "a".repeat(64);
        for text in ["", "-a", ".a", "a/b", "a b", "ä", long.as_str()] {
            assert!(Name::new(text).is_err(), "{text}");
        }
        assert!(Name::long("a".repeat(253)).is_ok() && Name::long("a".repeat(254)).is_err());
    }
}
