//! Selectors, which choose objects by their labels or by a few of their fields.

mod field;
mod label;

pub use field::FieldSelector;
pub use label::{LabelSelector, Operator, Requirement};
