//! Selectors, which choose objects by their labels or by a few of their fields.

mod field;

pub use field::FieldSelector;
pub use gantry_model::resource::LabelSelector;

use crate::Status;

/// Parses the query parameter `labelSelector`. An empty text selects everything.
///
/// # Errors
/// 400 if the syntax, a key or a value is invalid.
pub fn parse_labels(text: &str) -> Result<LabelSelector, Status> {
    LabelSelector::parse_strict(text).map_err(|why| Status::bad_request(format!("unable to parse requirement: {why}")))
}
