//! Joins physical lines into logical lines, skipping comments and empty lines inside continuations. Here-documents are
//! read separately.
//!
//! **Invariant:** every byte of a logical line maps back to its source line and column.

use std::ops::Range;

use crate::ast::Word;
use crate::diagnostic::Span;

/// Maximum characters of a [`Piece`]. Each word counts characters from the start of its piece, which is quadratic in a long one.
const PIECE_CHARS_MAX: usize = 256;

/// Physical lines, with the position of the next one.
#[derive(Debug, Clone)]
pub(crate) struct Lines<'t> {
    lines: Vec<&'t str>,
    next: usize,
}

impl<'t> Lines<'t> {
    /// Splits `text` into lines, ignoring a leading byte order mark.
    pub fn new(text: &'t str) -> Self {
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        Self {
            lines: text.split_inclusive('\n').collect(),
            next: 0,
        }
    }

    /// Consumes the next line and returns it with its line ending and 1-based number.
    pub fn take(&mut self) -> Option<(&'t str, u32)> {
        let line = self.lines.get(self.next)?;
        self.next += 1;
        Some((line, number(self.next)))
    }

    /// Returns the next line without consuming it.
    pub fn peek(&self) -> Option<(&'t str, u32)> {
        Some((self.lines.get(self.next)?, number(self.next + 1)))
    }

    /// Returns the number of the last consumed line.
    pub fn last_number(&self) -> u32 {
        number(self.next).max(1)
    }
}

/// Converts a count to a 32-bit line number. The file size limit prevents overflow.
fn number(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Strips the line ending (`\n` or `\r\n`).
pub(crate) fn trim_line_ending(line: &str) -> &str {
    line.trim_end_matches(['\r', '\n'])
}

/// Whether the line contains only a comment.
pub(crate) fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with('#')
}

/// Returns the span of `text`, which begins at byte `start` of a physical line.
pub(crate) fn span_at(physical: &str, start: usize, text: &str, line: u32) -> Span {
    let column = number(physical[..start].chars().count() + 1);
    Span {
        line,
        column,
        end_line: line,
        end_column: column.saturating_add(number(text.chars().count())),
    }
}

/// A part of a logical line that comes from one physical line.
#[derive(Debug, Clone, Copy)]
struct Piece {
    /// Offset in the logical line.
    offset: usize,
    line: u32,
    column: u32,
}

/// A logical line, or the text of a trigger.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogicalLine {
    pub text: String,
    pieces: Vec<Piece>,
    /// If set, every range maps to this span.
    fixed: Option<Span>,
}

impl LogicalLine {
    /// Creates a line whose ranges all map to `span`.
    pub fn fixed(text: String, span: Span) -> Self {
        Self {
            text,
            pieces: Vec::new(),
            fixed: Some(span),
        }
    }

    fn push(&mut self, text: &str, line: u32, column: u32) {
        let offset = self.text.len();
        self.pieces.push(Piece { offset, line, column });
        for (count, (start, _)) in text.char_indices().enumerate().step_by(PIECE_CHARS_MAX).skip(1) {
            self.pieces.push(Piece {
                offset: offset + start,
                line,
                column: column.saturating_add(number(count)),
            });
        }
        self.text.push_str(text);
    }

    /// Returns the source span of a range.
    pub fn span(&self, range: Range<usize>) -> Span {
        if let Some(span) = self.fixed {
            return span;
        }
        let (line, column) = self.position(range.start);
        // The end belongs to the last character's line, not to the line after a continuation.
        let (end_line, end_column) = match self.text[range.clone()].char_indices().last() {
            Some((last, _)) => {
                let (line, column) = self.position(range.start + last);
                (line, column + 1)
            }
            None => (line, column),
        };
        Span {
            line,
            column,
            end_line,
            end_column,
        }
    }

    fn position(&self, offset: usize) -> (u32, u32) {
        let after = self.pieces.partition_point(|piece| piece.offset <= offset);
        let Some(piece) = after.checked_sub(1).and_then(|index| self.pieces.get(index)) else {
            return (1, 1);
        };
        let characters = self.text[piece.offset..offset].chars().count();
        (piece.line, piece.column.saturating_add(number(characters)))
    }

    /// Returns a range of the line as a word.
    pub fn word(&self, range: Range<usize>) -> Word {
        Word {
            text: self.text[range.clone()].to_string(),
            span: self.span(range),
        }
    }
}

/// A logical line and the position of any empty continuation line in it.
pub(crate) struct JoinedLine {
    pub line: LogicalLine,
    pub empty_inside: Option<u32>,
}

/// Joins the lines of the next instruction. Returns `None` if they contain only continuations.
pub(crate) fn join(lines: &mut Lines<'_>, escape: char) -> Option<JoinedLine> {
    let mut line = LogicalLine::default();
    let mut empty_inside = None;
    let mut first = true;
    while let Some((physical, number)) = lines.take() {
        let physical = trim_line_ending(physical);
        if !first && is_comment(physical) {
            continue;
        }
        if !first && physical.trim().is_empty() {
            empty_inside = Some(number);
            continue;
        }
        let shown = if first { physical.trim_start() } else { physical };
        let column = 1 + self::number(physical.chars().count() - shown.chars().count());
        let (content, continues) = match continuation(shown, escape) {
            Some(content) => (content, true),
            None => (shown, false),
        };
        line.push(content, number, column);
        first = false;
        if !continues {
            break;
        }
    }
    (!line.text.trim().is_empty()).then_some(JoinedLine { line, empty_inside })
}

/// Strips a single trailing escape character, which whitespace may follow. Returns `None` if the line does not
/// continue.
fn continuation(line: &str, escape: char) -> Option<&str> {
    let content = line.trim_end_matches([' ', '\t']).strip_suffix(escape)?;
    (!content.ends_with(escape)).then_some(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joined(text: &str) -> (String, Option<u32>) {
        let joined = join(&mut Lines::new(text), '\\').expect("a line");
        (joined.line.text, joined.empty_inside)
    }

    #[test]
    fn continuations_are_joined() {
        for (text, expected, empty) in [
            ("RUN a\nRUN b\n", "RUN a", None),
            ("RUN a \\\n  b\n", "RUN a   b", None),
            ("RUN a \\  \r\n b \\\r\n c", "RUN a  b  c", None),
            ("RUN a \\\n# no\n   # no\n b", "RUN a  b", None),
            ("RUN a \\\n\n \n b", "RUN a  b", Some(3)),
            ("RUN a \\\\\n b", "RUN a \\\\", None),
            ("  RUN a \\", "RUN a ", None),
            ("RUN a\\\nb", "RUN ab", None),
        ] {
            assert_eq!(joined(text), (expected.to_string(), empty), "{text:?}");
        }
        assert!(join(&mut Lines::new("\\\n\\\n"), '\\').is_none());
    }

    #[test]
    fn spans_survive_joining() {
        let joined = join(&mut Lines::new("\u{feff}  RUN é \\\n# c\n  béta\n"), '\\').expect("a line");
        let line = joined.line;
        let at = line.text.find("béta").expect("word is present");
        let span = line.span(at..at + "béta".len());
        assert_eq!((span.line, span.column, span.end_line, span.end_column), (3, 3, 3, 7));
        let keyword = line.span(0..3);
        assert_eq!((keyword.line, keyword.column, keyword.end_column), (1, 3, 6));
        let all = line.span(0..line.text.len());
        assert_eq!((all.line, all.end_line), (1, 3));
    }

    #[test]
    fn columns_continue_across_the_pieces_of_a_long_line() {
        let line = join(&mut Lines::new(&"é".repeat(600)), '\\').expect("a line").line;
        assert_eq!(line.pieces.len(), 3);
        assert_eq!(line.position(2 * 599), (1, 600));
    }
}
