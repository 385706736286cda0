//! Selects lines by a pattern and by the fields of JSON objects.
//!
//! ripgrep's searcher skips through a whole block to the lines that may match. Only those are parsed, and then matched without their
//! time and stream.

use std::collections::BTreeMap;
use std::io;

use grep_matcher::Matcher;
use grep_regex::{RegexMatcher, RegexMatcherBuilder};
use grep_searcher::SearcherBuilder;
use grep_searcher::sinks::Bytes;
use serde_json::Value;

use crate::chunk::{Record, records};

/// The limits of a filter, as `streams.proto` states them.
const PATTERN_BYTES_MAX: usize = 1024;
const FIELDS_MAX: usize = 16;

/// The memory of a compiled pattern, and that of its cache. The time per byte grows with the first. `\w{20}` fits.
const COMPILED_BYTES_MAX: usize = 2 << 20;

/// Why a filter is invalid.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    /// The pattern or the number of fields exceeds its limit.
    #[error("expected a pattern of at most {PATTERN_BYTES_MAX} bytes, and at most {FIELDS_MAX} fields")]
    TooLarge,
    /// The pattern is no regular expression, or too complex.
    #[error(transparent)]
    Pattern(#[from] grep_regex::Error),
}

/// The conditions that a line must meet. The default has none.
#[derive(Debug, Clone, Default)]
pub struct LineFilter {
    pattern: Option<RegexMatcher>,
    fields: BTreeMap<String, String>,
    /// Matches the whole record of every selected line.
    candidates: Option<RegexMatcher>,
}

impl LineFilter {
    /// Compiles the conditions of the API's `LogFilter`. An empty pattern selects all lines.
    ///
    /// # Errors
    /// Fails if the pattern is invalid, or the filter is too large.
    pub fn new(pattern: &str, is_literal: bool, fields: BTreeMap<String, String>) -> Result<Self, FilterError> {
        if pattern.len() > PATTERN_BYTES_MAX || fields.len() > FIELDS_MAX {
            return Err(FilterError::TooLarge);
        }
        let compiled = (!pattern.is_empty())
            .then(|| compile(pattern, is_literal))
            .transpose()?;
        // The text does not start where its record does.
        let may_be_anchored = !is_literal && (pattern.contains('^') || pattern.contains("\\A"));
        let unescaped = fields.values().filter(|value| is_written_plainly(value));
        let candidates = match (&compiled, unescaped.max_by_key(|value| value.len())) {
            (Some(compiled), _) if !may_be_anchored => Some(compiled.clone()),
            (_, Some(value)) => Some(compile(value, true)?),
            (_, None) => None,
        };
        Ok(Self {
            pattern: compiled,
            fields,
            candidates,
        })
    }

    /// Returns whether it selects all lines.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pattern.is_none() && self.fields.is_empty()
    }

    /// Returns whether it selects a line with this text.
    #[must_use]
    pub fn matches(&self, text: &[u8]) -> bool {
        let has_pattern = |pattern: &RegexMatcher| pattern.is_match(text).unwrap_or(false);
        self.pattern.as_ref().is_none_or(has_pattern) && (self.fields.is_empty() || self.has_fields(text))
    }

    fn has_fields(&self, text: &[u8]) -> bool {
        let Ok(object) = serde_json::from_slice::<Value>(text) else {
            return false;
        };
        self.fields.iter().all(|(key, wanted)| {
            // Some loggers write keys with dots, and others nest objects.
            let nested = || key.split('.').try_fold(&object, |value, part| value.get(part));
            match object.get(key).or_else(nested) {
                Some(Value::String(value)) => value == wanted,
                Some(value) => serde_json::from_str::<Value>(wanted).is_ok_and(|wanted| wanted == *value),
                None => false,
            }
        })
    }

    /// Calls `found` with each selected record of a block.
    pub(crate) fn scan(&self, block: &[u8], mut found: impl FnMut(Record<'_>)) -> io::Result<()> {
        let Some(candidates) = &self.candidates else {
            records(block)
                .filter(|record| self.matches(record.text))
                .for_each(found);
            return Ok(());
        };
        let mut searcher = SearcherBuilder::new().bom_sniffing(false).build();
        let sink = Bytes(|_number, line| {
            if let Some(record) = Record::parse(line).filter(|record| self.matches(record.text)) {
                found(record);
            }
            Ok(true)
        });
        searcher.search_slice(candidates, block, sink)
    }
}

fn compile(pattern: &str, is_literal: bool) -> Result<RegexMatcher, grep_regex::Error> {
    RegexMatcherBuilder::new()
        .fixed_strings(is_literal)
        .case_smart(true)
        .multi_line(true)
        .line_terminator(Some(b'\n'))
        .size_limit(COMPILED_BYTES_MAX)
        .dfa_size_limit(COMPILED_BYTES_MAX)
        .build(pattern)
}

/// Returns whether no JSON encoder escapes any character of a value.
fn is_written_plainly(value: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.: ".contains(&byte);
    (1..=PATTERN_BYTES_MAX).contains(&value.len()) && value.bytes().all(is_plain)
}
