//! Step titles for progress output: `[build 2/5] RUN make`.

use crate::ast::{Instruction, Kind};
use crate::budget::Budget;
use crate::expand::{Lexer, Variables, expand};
use crate::redact::redact_credentials;

/// Numbers the non-metadata steps of a stage.
#[derive(Debug)]
pub(crate) struct Titles {
    /// Stage name followed by a space; empty for a single-stage build.
    stage: String,
    total: usize,
    next: usize,
}

impl Titles {
    pub fn new(stage: Option<&str>, total: usize) -> Self {
        Self {
            stage: stage.map(|stage| format!("{stage} ")).unwrap_or_default(),
            total,
            next: 0,
        }
    }

    /// Prefixes `text` with the next step number.
    pub fn numbered(&mut self, text: &str) -> String {
        self.next += 1;
        let width = self.total.to_string().len();
        format!("[{}{:>width$}/{}] {text}", self.stage, self.next, self.total)
    }
}

/// Whether the instruction is a numbered step.
pub(crate) const fn is_numbered(kind: &Kind) -> bool {
    matches!(kind, Kind::Run(_) | Kind::Copy(_) | Kind::Add(_) | Kind::Workdir(_))
}

/// Formats the instruction on one line, expanding variables where possible.
pub(crate) fn describe(instruction: &Instruction, escape: char, variables: &dyn Variables, budget: &Budget) -> String {
    let is_run = matches!(instruction.kind, Kind::Run(_));
    let lexer = Lexer {
        raw_quotes: is_run,
        keep_unset: is_run,
        ..Lexer::new(escape)
    };
    let mut text = instruction.text.clone();
    if is_run && let [document] = instruction.heredocs.as_slice() {
        let mut lines = document.content.trim().lines();
        let more = if document.content.trim().lines().count() > 1 {
            "..."
        } else {
            ""
        };
        text.push_str(&format!(" ({}{more})", lines.next().unwrap_or_default()));
    }
    let text = expand(lexer, &text, variables, budget).map_or(text, |expansion| expansion.text);
    let is_add = matches!(instruction.kind, Kind::Add(_));
    let text = if is_add { redact_credentials(&text) } else { text };
    match text.split_once([' ', '\t']) {
        Some((keyword, rest)) => format!("{} {}", keyword.to_uppercase(), rest.trim_start()),
        None => text.to_uppercase(),
    }
}
