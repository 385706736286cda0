//! Errors and warnings that point into a source file, and their rendering for a terminal.
//!
//! **Invariant:** the crate is pure and knows no file format.

mod render;
pub mod suggest;

use serde::{Deserialize, Serialize};

pub use render::render;

/// A file that diagnostics refer to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    /// The name shown in diagnostics.
    pub name: String,
    /// The file content.
    pub text: String,
}

/// The severity of a diagnostic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The input cannot be used.
    Error,
    /// The input can be used, but part of it has no effect or is probably a mistake.
    Warning,
}

/// A range in a file. Lines and columns are 1-based, columns count characters, and the end is exclusive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Span {
    /// Start line.
    pub line: u32,
    /// Start column.
    pub column: u32,
    /// End line.
    pub end_line: u32,
    /// Column just after the last character.
    pub end_column: u32,
}

/// A message about a location in a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnostic {
    /// Error or warning.
    pub severity: Severity,
    /// The name of the [`Source`]. Empty if no file is involved, as with an invalid project name on the
    /// command line.
    pub source: String,
    /// The location in the source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub span: Option<Span>,
    /// The label of the span: a field path such as `services.web.ports[0]`, or a lint rule. May be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path: String,
    /// The message, in lower case and without a final period.
    pub message: String,
    /// A hint for fixing the problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub help: Option<String>,
}
