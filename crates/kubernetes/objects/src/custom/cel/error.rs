//! The errors of compiling, checking and evaluating an expression.
//!
//! A loop can raise and discard an error for each item, so text from an object is truncated before it is put into an error.

use crate::custom::budget::{Exhausted, PatternError};

/// Why an expression has no value. It is kept small, because each level of the recursive evaluator returns it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CelError {
    #[error(transparent)]
    Exhausted(#[from] Exhausted),
    #[error(transparent)]
    Pattern(#[from] PatternError),
    #[error(transparent)]
    Type(Box<TypeError>),
    /// The first diagnostic of the parser in the `cel` crate.
    #[error("{0}")]
    Syntax(String),
    /// The diagnostic of a function in the `cel` crate, whose own error would retain the operands.
    #[error("{0}")]
    Execution(String),
    #[error("internal error")]
    Panic,
    #[error("the expression is too long")]
    TooLong,
    #[error("the expression is nested too deeply")]
    TooDeep,
    #[error("a value is nested too deeply")]
    ValueTooDeep,
    #[error("undeclared reference to '{0:.64}'")]
    Undeclared(String),
    #[error("messages cannot be constructed")]
    MessageLiteral,
    #[error("unsupported expression")]
    Unsupported,
    #[error("a macro needs a target")]
    MacroWithoutTarget,
    #[error(transparent)]
    Base64(#[from] base64::DecodeError),
    #[error("no such attribute: oldSelf")]
    NoOldSelf,
    #[error("no such key: {0}")]
    NoSuchKey(String),
    #[error("unsupported key type")]
    KeyType,
    #[error("index out of bounds")]
    IndexOutOfBounds,
    #[error("no such overload for {0}")]
    NoOverload(String),
    #[error("{0} called on empty list")]
    EmptyList(String),
    #[error("\"{argument}\" is not a valid argument of {function}")]
    InvalidArgument { function: Box<str>, argument: Box<str> },
    /// The cause is truncated text, because variables that use each other would nest errors without a bound.
    #[error("composited variable {name:?} fails to evaluate: {cause}")]
    Variable { name: Box<str>, cause: Box<str> },
    #[error("cel expression must evaluate to a bool")]
    RuleNotBool,
    #[error("must evaluate to bool")]
    ConditionNotBool,
    #[error("must evaluate to string or null")]
    NotStringOrNull,
}

/// What the type checker rejects. Types are given by their names.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TypeError {
    #[error("cel expression must evaluate to a {expected}, but has the type {found}")]
    WrongResult { expected: String, found: String },
    #[error("expected type '{expected}' but found '{found}'")]
    Mismatch { expected: String, found: String },
    #[error("found no matching overload for '{function}' applied to '({:.256})'", .arguments.join(", "))]
    NoOverload { function: String, arguments: Vec<String> },
    #[error("expression of type '{0}' cannot be range of a comprehension")]
    NotIterable(String),
    #[error("type '{0}' does not support field selection")]
    NoFields(String),
    #[error("undefined field '{0:.64}'")]
    UndefinedField(String),
}

impl From<TypeError> for CelError {
    fn from(error: TypeError) -> Self {
        Self::Type(Box::new(error))
    }
}
