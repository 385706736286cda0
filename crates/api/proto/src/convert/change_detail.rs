//! Converts and displays the details of a change.

use std::fmt::{self, Display};

use gantry_model::ChangeDetail;

use crate::api;

message! { ChangeDetail => api::ChangeDetail }

impl Display for api::ChangeDetail {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { field, before, text } = self.clone();
        ChangeDetail { field, before, text }.fmt(formatter)
    }
}
