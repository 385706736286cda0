//! Splits a command line into words as Docker Compose does, without any expansion.
//!
//! The rules differ from a POSIX shell's, and existing files depend on that: outside single quotes, `\n` and `\t` are a
//! newline and a tab and any other backslash is removed, and `$(…)` or backticks do not end a word at whitespace.

/// An error from splitting a command line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WordsError {
    #[error("unterminated {0} quote")]
    Quote(&'static str),
    #[error("trailing backslash")]
    Backslash,
}

/// The words of a command line.
#[derive(Debug, Default)]
pub(crate) struct Words {
    pub words: Vec<String>,
    /// The first unquoted shell operator. Docker Compose drops the rest of the line there.
    pub operator: Option<char>,
    /// Whether an unquoted backslash ends a line. Docker Compose makes the line break an argument.
    pub has_continuation: bool,
}

/// Splits a command line at whitespace, honoring quotes and backslashes.
pub(crate) fn split(text: &str) -> Result<Words, WordsError> {
    let mut found = Words::default();
    let mut word: Option<String> = None;
    // The characters that end the open quotation and the open command substitution.
    let mut quote = None;
    let mut substitution = None;
    let mut characters = text.chars();
    while let Some(mut character) = characters.next() {
        let is_bare = quote.is_none() && substitution.is_none();
        let before = &text[..text.len() - characters.as_str().len() - character.len_utf8()];
        let is_word_end = word.is_none() || before.ends_with(['"', '\'']);
        match character {
            '\\' if quote != Some('\'') => match characters.next().ok_or(WordsError::Backslash)? {
                '\n' if is_bare => {
                    found.has_continuation = true;
                    continue;
                }
                'n' => character = '\n',
                't' => character = '\t',
                escaped => character = escaped,
            },
            '\'' | '"' if quote == Some(character) || (quote.is_none() && substitution != Some(')')) => {
                quote = quote.xor(Some(character));
                word.get_or_insert_default();
                continue;
            }
            ')' | '`' if quote.is_none() && substitution == Some(character) => substitution = None,
            '`' if is_bare => substitution = Some('`'),
            '(' if is_bare && word.as_ref().is_some_and(|word| word.ends_with('$')) => substitution = Some(')'),
            // A terminator at the end of the line separates nothing.
            '&' | ';' if is_bare && is_word_end && characters.as_str().trim().is_empty() => break,
            '&' | ';' | '|' | '<' | '>' if is_bare => found.operator = found.operator.or(Some(character)),
            ' ' | '\t' | '\n' | '\r' if is_bare => {
                found.words.extend(word.take());
                continue;
            }
            _ => {}
        }
        word.get_or_insert_default().push(character);
    }
    found.words.extend(word);
    match quote {
        Some('"') => Err(WordsError::Quote("double")),
        Some(_) => Err(WordsError::Quote("single")),
        None => Ok(found),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_split_as_in_compose() {
        for (text, expected) in [
            ("", vec![]),
            ("  a  b\tc\n", vec!["a", "b", "c"]),
            ("/bin/sh -c \"echo 'x y'\"", vec!["/bin/sh", "-c", "echo 'x y'"]),
            ("a'b c'd", vec!["ab cd"]),
            ("'' \"\"", vec!["", ""]),
            (r"a\ b \\ \'", vec!["a b", "\\", "'"]),
            (r#""a\nb\"c\$""#, vec!["a\nb\"c$"]),
            (r#""\.php" '\.php' \t"#, vec![".php", "\\.php", "\t"]),
            ("a $(b 'c') `d e` f", vec!["a", "$(b 'c')", "`d e`", "f"]),
            ("a && b", vec!["a", "&&", "b"]),
            ("a 'b';\n", vec!["a", "b"]),
            ("a b& &", vec!["a", "b&"]),
            ("a \\\n b", vec!["a", "b"]),
            ("a#b #c", vec!["a#b", "#c"]),
        ] {
            assert_eq!(
                split(text).map(|found| found.words),
                Ok(expected.into_iter().map(String::from).collect()),
                "{text:?}"
            );
        }
        for text in ["'a", "\"a", "\"a\\", "a\\"] {
            assert!(split(text).is_err(), "{text:?}");
        }
    }
}
