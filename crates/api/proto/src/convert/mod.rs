//! Conversions between messages and model types, which are also the stored format.
//!
//! Most conversions are declared with [`message!`], [`enumeration!`] and [`oneof!`]. They cover every field or variant of both
//! types, so adding one to only one side does not compile. `values.rs` converts scalars and collections.
//!
//! **Invariant:** an unknown enum value or a number out of range is an error, never a default.
//! Out of scope: rules beyond the syntax of single values (`gantry_model::validate`).

#[macro_use]
mod macros;

mod assignment;
mod build;
mod change_detail;
mod ci;
mod container;
mod csi;
mod environment;
mod frontend;
mod ingress;
mod node;
mod objects;
mod records;
mod remedy;
mod resource;
mod service;
mod service_spec;
mod standalone;
mod status;
mod structs;
mod template;
#[cfg(test)]
mod tests;
mod values;
mod version;
mod volume_move;

use std::fmt::{self, Display};

use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::{ApiError, ErrorCode, Name};

/// A model type with the wire form `P`. A type that converts to a message also converts to an `Option` of it, which is how
/// messages contain each other; `None` is decoded like an empty message.
pub trait Convert<P>: Sized {
    /// Returns the wire form.
    fn to_proto(&self) -> P;

    /// Decodes the wire form.
    ///
    /// # Errors
    /// The path of the first field that is missing, malformed or out of range.
    fn from_proto(proto: P) -> Result<Self, DecodeError>;
}

/// A field of a message that has no valid model value. It converts to an [`ApiError`] with [`ErrorCode::Invalid`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecodeError {
    /// The field, such as `ports[1].target`; empty for the message itself.
    pub path: String,
    /// What is wrong with it.
    pub reason: String,
}

impl DecodeError {
    /// Creates an error without a path.
    #[cold]
    pub fn new(reason: impl Display) -> Self {
        Self {
            path: String::new(),
            reason: bounded(&reason.to_string()),
        }
    }

    /// Prepends a field name, or an index in brackets, to the path.
    #[cold]
    #[must_use]
    pub fn within(mut self, parent: &str) -> Self {
        let is_joined = self.path.is_empty() || self.path.starts_with('[');
        self.path = format!("{}{}{}", bounded(parent), if is_joined { "" } else { "." }, self.path);
        self
    }
}

/// Errors travel in gRPC trailers, which are small.
fn bounded(text: &str) -> String {
    truncate(text, MESSAGE_BYTES_MAX / 8).to_string()
}

impl Display for DecodeError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.path.is_empty() { "" } else { ": " };
        write!(formatter, "{}{separator}{}", self.path, self.reason)
    }
}

impl std::error::Error for DecodeError {}

impl From<DecodeError> for ApiError {
    fn from(error: DecodeError) -> Self {
        Self::new(ErrorCode::Invalid, error.path, error.reason)
    }
}

/// Parses an id; `what` names it in the error, such as `node id`.
///
/// # Errors
/// [`ErrorCode::Invalid`] if the text is not a valid id.
pub fn parse_id<T: Convert<String>>(what: &str, text: &str) -> Result<T, ApiError> {
    Ok(field(what, text.to_string())?)
}

/// Decodes the field `name` of a message.
pub(crate) fn field<M: Convert<P>, P>(name: &str, proto: P) -> Result<M, DecodeError> {
    M::from_proto(proto).map_err(|error| error.within(name))
}

/// Decodes the field `name` of a message as a name of up to 253 characters.
fn long_name(name: &str, text: &str) -> Result<Name, DecodeError> {
    Name::long(text).map_err(|error| DecodeError::new(error).within(name))
}
