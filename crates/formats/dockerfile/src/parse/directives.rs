//! Parser directives: `# syntax=`, `# escape=`, `# check=`, before anything else.

use super::lines::{Lines, span_at, trim_line_ending};
use crate::ast::{CheckOptions, Directives, Word};
use crate::diagnostic::{Diagnostic, Span};

impl Default for Directives {
    fn default() -> Self {
        Self {
            syntax: None,
            escape: '\\',
            check: CheckOptions::default(),
        }
    }
}

/// Parses the directives at the start of a file.
pub(crate) struct DirectiveReader {
    directives: Directives,
    seen: Vec<String>,
}

impl DirectiveReader {
    /// Reads directives, stopping before the first line that is not a directive.
    pub fn read(lines: &mut Lines<'_>, errors: &mut Vec<Diagnostic>) -> Directives {
        let mut reader = Self {
            directives: Directives::default(),
            seen: Vec::new(),
        };
        if lines.peek().is_some_and(|(line, _)| line.starts_with("#!")) {
            lines.take();
        }
        while let Some((line, number)) = lines.peek() {
            let Some((name, value)) = directive(trim_line_ending(line)) else {
                break;
            };
            lines.take();
            let span = span_at(line, line.rfind(value).unwrap_or(0), value, number);
            if let Err(error) = reader.apply(&name, value, span) {
                errors.push(error);
            }
        }
        reader.directives
    }

    fn apply(&mut self, name: &str, value: &str, span: Span) -> Result<(), Diagnostic> {
        if self.seen.iter().any(|seen| seen == name) {
            return Err(Diagnostic::error(span, format!("duplicate directive '{name}'")));
        }
        self.seen.push(name.to_string());
        match name {
            "escape" => {
                self.directives.escape = match value {
                    "\\" => '\\',
                    "`" => '`',
                    other => {
                        let help = "use \\ or `".to_string();
                        return Err(Diagnostic::error(span, format!("invalid escape character '{other}'")).help(help));
                    }
                };
            }
            "check" => {
                self.directives.check =
                    CheckOptions::parse(value).map_err(|error| Diagnostic::error(span, error.to_string()))?;
            }
            _ => {
                self.directives.syntax = Some(Word {
                    text: value.to_string(),
                    span,
                });
            }
        }
        Ok(())
    }
}

/// `# name = value` with a known name.
fn directive(line: &str) -> Option<(String, &str)> {
    let (name, value) = line.trim_start().strip_prefix('#')?.trim_start().split_once('=')?;
    let name = name.trim_end().to_ascii_lowercase();
    let value = value.trim();
    let known = ["syntax", "escape", "check"].contains(&name.as_str());
    (known && !value.is_empty()).then_some((name, value))
}
