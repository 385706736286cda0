//! Validation of specs, settings and agent reports. The server runs it on every write; the Compose loader runs the same code and
//! adds file positions.
//!
//! **Invariant:** validation is pure, does not panic on any value, and never quotes the content of a secret or environment variable.
//! Out of scope: rules that need the cluster's state (`leader/src/admission`).

mod application;
mod behavior;
mod ci;
mod container;
mod csi;
mod csi_report;
mod expansion;
mod field;
mod follow;
mod frontend;
mod ingress;
mod object;
mod projection;
mod resource;
mod resources;
mod run;
mod service;
mod signature;
mod template;
#[cfg(test)]
mod tests;
mod volume_policy;

use std::fmt;

use crate::ApiError;
pub use application::dependency_cycle;
pub use container::{MountTargets, ulimit, volume_subpath};
pub use ingress::IngressRoutes;
pub use object::labels;

/// One step of a field path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Segment {
    /// A field of a struct or a key of a map.
    Key(String),
    /// A position in a list, from 0.
    Index(usize),
}

/// The position of a value in the JSON form of the validated object, displayed as `services.web.ports[0].target`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldPath(pub Vec<Segment>);

impl fmt::Display for FieldPath {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, segment) in self.0.iter().enumerate() {
            match segment {
                Segment::Index(index) => write!(formatter, "[{index}]")?,
                Segment::Key(key) if key.contains(['.', '[', ' ']) => write!(formatter, "[{key:?}]")?,
                Segment::Key(key) if position == 0 => formatter.write_str(key)?,
                Segment::Key(key) => write!(formatter, ".{key}")?,
            }
        }
        Ok(())
    }
}

/// One validation failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The offending field.
    pub path: FieldPath,
    /// The cause; lower case, no full stop.
    pub reason: String,
    /// How to correct it, if the reason does not imply that.
    pub hint: Option<&'static str>,
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.path.0.is_empty() {
            write!(formatter, "{}: ", self.path)?;
        }
        formatter.write_str(&self.reason)
    }
}

/// The validation failures of an object: at least one, and at most the first 100.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Violations(Vec<Violation>);

/// Maximum number of violations listed in one error message.
const LISTED_MAX: usize = 5;

impl Violations {
    /// Returns all violations.
    #[must_use]
    pub fn all(&self) -> &[Violation] {
        &self.0
    }

    /// Converts the violations into a `ErrorCode::Invalid` error about `object`.
    #[must_use]
    pub fn into_error(self, object: impl Into<String>) -> ApiError {
        let hint = self.0.first().and_then(|first| first.hint);
        let listed = self.0.iter().take(LISTED_MAX);
        ApiError::invalid(object, self.to_string())
            .hint(hint.unwrap_or_default())
            .fields(listed.map(|violation| (violation.path.to_string(), violation.reason.clone())))
    }
}

impl fmt::Display for Violations {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let listed: Vec<String> = self.0.iter().take(LISTED_MAX).map(Violation::to_string).collect();
        formatter.write_str(&listed.join("; "))?;
        match self.0.len().saturating_sub(LISTED_MAX) {
            0 => Ok(()),
            more => write!(formatter, "; and {more} more"),
        }
    }
}
