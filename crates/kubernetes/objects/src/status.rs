//! Errors in the form of the `Status` object. Clients branch on its code, reason and causes.

use std::fmt;

use serde_json::{Value, json};

use crate::{Json, ResourceType};

/// Maximum number of causes in one error, which bounds its size.
const CAUSES_MAX: usize = 100;

/// A failed request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    /// The HTTP status code.
    pub code: u16,
    /// The reason for programs, such as `NotFound`; may be empty.
    pub reason: &'static str,
    /// The human-readable reason.
    pub message: String,
    /// The `details` object, or null.
    pub details: Box<Value>,
}

/// An invalid field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldError {
    /// The path, such as `spec.containers[0].name` or `data[key]`.
    pub field: String,
    /// The type of the cause, such as `FieldValueRequired`.
    pub reason: &'static str,
    /// The text after the path, such as `Required value`.
    pub message: String,
}

impl Status {
    /// Creates an error without details.
    pub fn new(code: u16, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            code,
            reason,
            message: message.into(),
            details: Box::new(Value::Null),
        }
    }

    /// 400: the request cannot be interpreted.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(400, "BadRequest", message)
    }

    /// 403, with the reason for the refusal.
    pub fn forbidden(resource: &ResourceType, name: &str, why: impl fmt::Display) -> Self {
        let object = match name {
            "" => resource.qualified_plural(),
            _ => format!("{} {name:?}", resource.qualified_plural()),
        };
        Self::new(403, "Forbidden", format!("{object} is forbidden: {why}")).about(resource, name)
    }

    /// 404.
    #[must_use]
    pub fn not_found(resource: &ResourceType, name: &str) -> Self {
        let message = format!("{} {name:?} not found", resource.qualified_plural());
        Self::new(404, "NotFound", message).about(resource, name)
    }

    /// 405: the object does not support the operation.
    pub fn method_not_allowed(message: impl Into<String>) -> Self {
        Self::new(405, "MethodNotAllowed", message)
    }

    /// 409: the name is in use.
    #[must_use]
    pub fn already_exists(resource: &ResourceType, name: &str) -> Self {
        let message = format!("{} {name:?} already exists", resource.qualified_plural());
        Self::new(409, "AlreadyExists", message).about(resource, name)
    }

    /// 409: a precondition of the write does not hold.
    pub fn conflict(resource: &ResourceType, name: &str, why: impl fmt::Display) -> Self {
        let plural = resource.qualified_plural();
        let message = format!("Operation cannot be fulfilled on {plural} {name:?}: {why}");
        Self::new(409, "Conflict", message).about(resource, name)
    }

    /// 422, with one cause per invalid field.
    #[must_use]
    pub fn invalid(resource: &ResourceType, name: &str, errors: &[FieldError]) -> Self {
        let errors = &errors[..errors.len().min(CAUSES_MAX)];
        let listed = errors.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let listed = if errors.len() > 1 {
            format!("[{listed}]")
        } else {
            listed
        };
        let message = format!("{} {name:?} is invalid: {listed}", resource.qualified_kind());
        let cause =
            |error: &FieldError| json!({"reason": error.reason, "message": error.message, "field": error.field});
        let mut status = Self::new(422, "Invalid", message).about(resource, name);
        status.details.set("kind", resource.kind.as_str());
        status
            .details
            .set("causes", errors.iter().map(cause).collect::<Value>());
        status
    }

    /// 500.
    pub fn internal(message: impl fmt::Display) -> Self {
        Self::new(500, "InternalError", format!("Internal error occurred: {message}"))
    }

    /// Sets the details to the name and type of an object.
    #[must_use]
    pub fn about(mut self, resource: &ResourceType, name: &str) -> Self {
        self.details.set_or_omit("name", name);
        self.details.set_or_omit("group", resource.group.as_str());
        self.details.set("kind", resource.plural.as_str());
        self
    }

    /// Returns the `Status` object.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut status =
            json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure", "message": self.message});
        status.set_or_omit("reason", self.reason);
        status.set_or_omit("details", Value::clone(&self.details));
        status.set("code", self.code);
        status
    }
}

impl FieldError {
    /// The field is missing. `detail` may be empty, here and below.
    pub fn required(field: impl Into<String>, detail: impl fmt::Display) -> Self {
        Self::new(field, "FieldValueRequired", "Required value", detail)
    }

    /// The value is invalid.
    pub fn invalid(field: impl Into<String>, value: &Value, detail: impl fmt::Display) -> Self {
        Self::new(field, "FieldValueInvalid", &with_value("Invalid value", value), detail)
    }

    /// The value is none of `supported`.
    pub fn unsupported(field: impl Into<String>, value: &Value, supported: &[&str]) -> Self {
        let quoted: Vec<String> = supported.iter().map(|value| format!("{value:?}")).collect();
        let summary = with_value("Unsupported value", value);
        let detail = quoted.join(", ");
        let detail = format_args!("supported values: {detail}");
        Self::new(field, "FieldValueNotSupported", &summary, detail)
    }

    /// The value may be well formed, but is not allowed here.
    pub fn forbidden(field: impl Into<String>, detail: impl fmt::Display) -> Self {
        Self::new(field, "FieldValueForbidden", "Forbidden", detail)
    }

    /// The value must be unique.
    pub fn duplicate(field: impl Into<String>, value: &Value) -> Self {
        Self::new(field, "FieldValueDuplicate", &with_value("Duplicate value", value), "")
    }

    /// The value refers to something that does not exist.
    pub fn not_found(field: impl Into<String>, value: &Value) -> Self {
        Self::new(field, "FieldValueNotFound", &with_value("Not found", value), "")
    }

    /// Creates an error whose message is `summary`, followed by `detail` unless that is empty.
    pub fn new(field: impl Into<String>, reason: &'static str, summary: &str, detail: impl fmt::Display) -> Self {
        let detail = detail.to_string();
        let separator = if detail.is_empty() { "" } else { ": " };
        Self {
            field: field.into(),
            reason,
            message: format!("{summary}{separator}{detail}"),
        }
    }
}

/// Appends a value to a summary, cut off after 256 characters.
fn with_value(summary: &str, value: &Value) -> String {
    format!("{summary}: {:.256}", value.to_string())
}

impl fmt::Display for FieldError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.field, self.message)
    }
}
