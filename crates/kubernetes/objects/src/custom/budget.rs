//! Bounds the work that one request spends on schemas, patterns and rules, all of which come from clients.

use std::collections::BTreeMap;
use std::rc::Rc;

use regex::{Regex, RegexBuilder};

/// The cost that one object may incur: Kubernetes' figure, with a unit of roughly one visited value or 16 bytes.
const COST_MAX: usize = 10_000_000;
/// Size limits of a compiled pattern in bytes, tried in this order. Compiling costs a 32nd of the limit.
const PATTERN_BYTES: [usize; 3] = [1 << 16, 1 << 19, 1 << 23];

/// The error for an exhausted budget.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("validation failed due to running out of cost budget")]
pub(crate) struct Exhausted;

/// Why a pattern cannot be searched for.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PatternError {
    /// The diagnostic of the regex parser.
    #[error("{0}")]
    Syntax(String),
    #[error("the regular expression is too large")]
    TooLarge,
    #[error(transparent)]
    Exhausted(#[from] Exhausted),
}

#[derive(Default)]
pub(crate) struct Budget {
    spent: usize,
    patterns: BTreeMap<String, Rc<Regex>>,
}

impl Budget {
    /// Once this has failed, it always fails.
    pub(super) fn charge(&mut self, cost: usize) -> Result<(), Exhausted> {
        self.spent = self.spent.saturating_add(cost);
        if self.is_exhausted() { Err(Exhausted) } else { Ok(()) }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.spent > COST_MAX
    }

    /// Compiles a pattern in Go's syntax, and charges for one search in `text`.
    pub(super) fn pattern(&mut self, pattern: &str, text: &str) -> Result<Rc<Regex>, PatternError> {
        self.charge((text.len() / 16 + 1).saturating_mul(pattern.len() / 8 + 1))?;
        if let Some(compiled) = self.patterns.get(pattern) {
            return Ok(Rc::clone(compiled));
        }
        let mut builder = RegexBuilder::new(&translate(pattern));
        for bytes in PATTERN_BYTES {
            self.charge(bytes / 32 + pattern.len() * 8)?;
            match builder
                .size_limit(bytes)
                .dfa_size_limit(PATTERN_BYTES[0])
                .build()
                .map(Rc::new)
            {
                Ok(compiled) => return Ok(Rc::clone(self.patterns.entry(pattern.into()).or_insert(compiled))),
                Err(regex::Error::CompiledTooBig(_)) => {}
                Err(error) => {
                    let diagnostic = error.to_string();
                    let summary = diagnostic.lines().last().unwrap_or_default();
                    return Err(PatternError::Syntax(summary.to_string()));
                }
            }
        }
        Err(PatternError::TooLarge)
    }
}

/// Rewrites what Go reads differently: its Perl classes are ASCII, character classes have no operators, and a brace that starts no
/// repetition is a literal.
fn translate(pattern: &str) -> String {
    let mut output = String::new();
    let mut rest = pattern;
    let mut in_class = false;
    while let Some(first) = rest.chars().next() {
        let through = |end: &str| {
            rest.get(..64)
                .unwrap_or(rest)
                .find(end)
                .map_or(2, |index| index + end.len())
        };
        let length = match first {
            '\\' if ["\\p{", "\\P{", "\\x{"].iter().any(|start| rest.starts_with(start)) => through("}"),
            '\\' => 1 + rest[1..].chars().next().map_or(0, char::len_utf8),
            '[' if in_class && rest.starts_with("[:") => through(":]"),
            '[' if !in_class => ["[^]", "[]"]
                .iter()
                .find(|start| rest.starts_with(**start))
                .map_or(1, |start| start.len()),
            _ => first.len_utf8(),
        };
        let token;
        (token, rest) = rest.split_at(length);
        output += match (token, in_class) {
            ("\\d", _) => "[0-9]",
            ("\\D", _) => "[^0-9]",
            ("\\w", _) => "[[:word:]]",
            ("\\W", _) => "[[:^word:]]",
            ("\\s", _) => "[\\t\\n\\f\\r ]",
            ("\\S", _) => "[^\\t\\n\\f\\r ]",
            ("\\<" | "\\>", _) => &token[1..],
            ("[", true) => "\\[",
            ("&", true) => "\\&",
            ("~", true) => "\\~",
            ("-", true) if rest.starts_with('-') || output.ends_with('-') => "\\x2d",
            ("{", false) if !rest.starts_with(|next: char| next.is_ascii_digit()) => "\\{",
            _ => token,
        };
        in_class = if in_class { token != "]" } else { first == '[' };
    }
    output
}
