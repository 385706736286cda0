//! Here-document parsing: `<<WORD` markers and their bodies.

use super::lines::{Lines, LogicalLine, trim_line_ending};
use crate::ast::Heredoc;
use crate::budget::Budget;
use crate::diagnostic::Diagnostic;
use crate::expand::{Lexer, NoVariables, expand};
use crate::limits::HEREDOCS_MAX;

/// A `<<WORD` in a line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Marker {
    pub name: String,
    pub chomp: bool,
    pub expand: bool,
    /// The whole marker, as returned by the lexer.
    pub word: String,
}

/// Returns the markers in a line, in order. A line with unterminated quotes has none.
pub(crate) fn markers(line: &str) -> Vec<Marker> {
    if !line.contains("<<") {
        return Vec::new();
    }
    let lexer = Lexer {
        raw_quotes: true,
        raw_escapes: true,
        keep_unset: true,
        ..Lexer::new('\\')
    };
    let words = expand(lexer, line, &NoVariables, &Budget::default())
        .map(|expansion| expansion.words)
        .unwrap_or_default();
    words.iter().filter_map(|word| marker(word)).collect()
}

/// `[N]<<[-]WORD`, where WORD is one word and has no `<`.
pub(crate) fn marker(word: &str) -> Option<Marker> {
    let rest = word
        .trim_start_matches(|digit: char| digit.is_ascii_digit())
        .strip_prefix("<<")?;
    let (chomp, rest) = match rest.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, rest),
    };
    let name = rest.trim_start();
    if name.is_empty() || name.contains('<') {
        return None;
    }
    let lexer = Lexer {
        keep_unset: true,
        ..Lexer::new('\\')
    };
    let plain = expand(lexer, name, &NoVariables, &Budget::default()).ok()?.words;
    let raw_lexer = Lexer {
        raw_quotes: true,
        ..lexer
    };
    let raw = expand(raw_lexer, name, &NoVariables, &Budget::default()).ok()?.words;
    let ([plain], [raw]) = (plain.as_slice(), raw.as_slice()) else {
        return None;
    };
    let quotes = |text: &str| text.chars().filter(|character| "'\"".contains(*character)).count();
    Some(Marker {
        name: plain.clone(),
        chomp,
        expand: quotes(plain) == quotes(raw),
        word: word.to_string(),
    })
}

/// Consumes the body of each marker.
pub(crate) fn read(
    markers: Vec<Marker>,
    line: &LogicalLine,
    lines: &mut Lines<'_>,
) -> Result<Vec<Heredoc>, Diagnostic> {
    if markers.len() > HEREDOCS_MAX {
        let message = format!("more than {HEREDOCS_MAX} here-documents in one instruction");
        return Err(Diagnostic::error(line.span(0..line.text.len()), message));
    }
    let mut documents = Vec::new();
    let mut searched = 0;
    for marker in markers {
        let at = line.text[searched..].find("<<").map_or(searched, |at| searched + at);
        let end = line.text[at..]
            .find(marker.name.as_str())
            .map_or(at + 2, |name| at + name + marker.name.len());
        searched = end;
        let span = line.span(at..end);
        let mut content = String::new();
        loop {
            let Some((physical, _)) = lines.take() else {
                let message = format!("unterminated here-document: missing delimiter '{}'", marker.name);
                let help = format!("add a line that contains only {}", marker.name);
                return Err(Diagnostic::error(span, message).help(help));
            };
            let plain = trim_line_ending(physical);
            let end = if marker.chomp {
                plain.trim_start_matches('\t')
            } else {
                plain
            };
            if end == marker.name {
                break;
            }
            content.push_str(physical);
        }
        documents.push(Heredoc {
            name: marker.name,
            content,
            chomp: marker.chomp,
            expand: marker.expand,
            span,
        });
    }
    Ok(documents)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_must_be_separate_words() {
        let names = |line: &str| -> Vec<(String, bool, bool)> {
            let found = markers(line).into_iter();
            found.map(|marker| (marker.name, marker.chomp, marker.expand)).collect()
        };
        let single = |name: &str, chomp, expand| vec![(name.to_string(), chomp, expand)];
        assert_eq!(names("RUN <<EOF"), single("EOF", false, true));
        assert_eq!(names("RUN << EOF cat"), single("EOF", false, true));
        assert_eq!(names("RUN <<-'EOF' cat"), single("EOF", true, false));
        assert_eq!(names("RUN python3 <<\"E OF\""), single("E OF", false, false));
        assert_eq!(names("RUN 3<<E 0<&3 cat"), single("E", false, true));
        assert_eq!(names("COPY <<a <<b /").len(), 2);
        assert_eq!(names("RUN echo '<<EOF'"), []);
        assert_eq!(names("RUN cat <<<text"), []);
        assert_eq!(names("RUN x=$((1<<2))"), []);
        assert_eq!(names("RUN <<$EOF"), single("$EOF", false, true));
    }
}
