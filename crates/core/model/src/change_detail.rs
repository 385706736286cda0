//! One line in the description of a changed object.

use std::fmt;

/// A changed field or a note. Displayed as `FIELD: BEFORE -> TEXT`, without the parts that it lacks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangeDetail {
    /// Such as `container.image`; empty for a note about the whole object.
    pub field: String,
    /// The old value, if both values are shown.
    pub before: Option<String>,
    /// The new value, or a description.
    pub text: String,
}

impl ChangeDetail {
    /// Shows the old and the new value of a field.
    pub fn changed(field: impl Into<String>, before: impl Into<String>, after: impl Into<String>) -> Self {
        Self {
            before: Some(before.into()),
            ..Self::field(field, after)
        }
    }

    /// Describes a field without its old value.
    pub fn field(field: impl Into<String>, text: impl Into<String>) -> Self {
        Self {
            field: field.into(),
            before: None,
            text: text.into(),
        }
    }

    /// Describes the whole object.
    pub fn note(text: impl Into<String>) -> Self {
        Self::field("", text)
    }
}

impl fmt::Display for ChangeDetail {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.field.is_empty() {
            write!(formatter, "{}: ", self.field)?;
        }
        if let Some(before) = &self.before {
            write!(formatter, "{before} -> ")?;
        }
        formatter.write_str(&self.text)
    }
}
