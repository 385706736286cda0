//! Searching and paging of the rows of a list.

use gantry_model::ApiError;
use gantry_proto::api::{self, SummaryCondition};

use super::status::is_problem;

const LIMIT_DEFAULT: u32 = 50;

/// Keeps a result within the 4 MiB that gRPC clients accept by default.
const LIMIT_MAX: u32 = 500;

const SEARCH_BYTES_MAX: usize = 256;

/// The selected rows of a list.
pub struct Window {
    offset: usize,
    limit: usize,
    /// In lower case.
    words: Vec<String>,
    pub only_problems: bool,
}

impl Window {
    /// # Errors
    /// Fails if the limit or the search is too large.
    pub fn new(window: Option<&api::Window>) -> Result<Self, ApiError> {
        let window = window.cloned().unwrap_or_default();
        let invalid = |field: &str, reason: String| ApiError::invalid(field, reason);
        if window.limit > LIMIT_MAX {
            return Err(invalid("window.limit", format!("exceeds {LIMIT_MAX}")).hint("request several windows"));
        }
        if window.search.len() > SEARCH_BYTES_MAX {
            let reason = format!("exceeds {SEARCH_BYTES_MAX} bytes");
            return Err(invalid("window.search", reason).hint("use fewer words"));
        }
        let limit = if window.limit == 0 { LIMIT_DEFAULT } else { window.limit };
        Ok(Self {
            offset: window.offset as usize,
            limit: limit as usize,
            words: window.search.split_whitespace().map(str::to_ascii_lowercase).collect(),
            only_problems: window.only_problems,
        })
    }

    /// Returns whether a row matches. `text` returns its searched fields, and is called only for a search.
    pub fn admits(&self, condition: SummaryCondition, text: impl FnOnce() -> String) -> bool {
        (!self.only_problems || is_problem(condition)) && self.finds(text)
    }

    /// Returns whether the text has every word of the search.
    pub fn finds(&self, text: impl FnOnce() -> String) -> bool {
        self.words.is_empty() || {
            let text = text().to_ascii_lowercase();
            self.words.iter().all(|word| text.contains(word.as_str()))
        }
    }

    /// Returns the messages of the rows inside the window, and the number of all rows.
    pub fn page<T, M>(&self, rows: Vec<T>, message: impl FnMut(T) -> M) -> (Vec<M>, u32) {
        let total = count(rows.len());
        let inside = rows.into_iter().skip(self.offset).take(self.limit);
        (inside.map(message).collect(), total)
    }
}

/// Converts a number of rows for a message.
pub fn count(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}
