//! The error of the enums that users write as one of a few words.

/// The error for a word that names no variant of an enum.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {what} '{text}': expected {expected}")]
pub struct KeywordError {
    what: &'static str,
    text: String,
    expected: &'static str,
}

impl KeywordError {
    /// Creates the error for `text`. `what` names the enum for users, and `expected` lists its words.
    #[must_use]
    pub fn new(what: &'static str, text: &str, expected: &'static str) -> Self {
        Self {
            what,
            text: text.to_string(),
            expected,
        }
    }
}
