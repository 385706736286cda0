//! Splits Rust source into words, strings and punctuation. Comments and character literals are dropped.

/// A word, a string with its quotes, or one other character.
#[derive(Debug, Clone, Copy)]
pub struct Token<'a> {
    pub text: &'a str,
    pub line: usize,
}

impl<'a> Token<'a> {
    /// Returns the content of a string, with its escapes as they are written.
    pub fn string(self) -> Option<&'a str> {
        self.text.strip_prefix('"')?.strip_suffix('"')
    }

    pub fn is_word(self) -> bool {
        self.text.starts_with(is_word_character)
    }
}

pub fn split(source: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut rest = source;
    let mut line = 1;
    while let Some(first) = rest.chars().next() {
        let (text, after) = rest.split_at(length(rest, first));
        let is_character = first == '\'' && text.len() > 1;
        if !first.is_whitespace() && !is_character && !text.starts_with("//") {
            tokens.push(Token { text, line });
        }
        line += text.bytes().filter(|byte| *byte == b'\n').count();
        rest = after;
    }
    tokens
}

/// Returns the length in bytes of the token at the start of `rest`.
fn length(rest: &str, first: char) -> usize {
    let end = match first {
        '/' if rest.starts_with("//") => rest.find('\n'),
        'r' if rest.starts_with("r#\"") => rest[3..].find("\"#").map(|end| end + 5),
        'r' if rest.starts_with("r\"") => rest[2..].find('"').map(|end| end + 3),
        '"' => quoted_length(rest, b'"'),
        // Otherwise the quote starts a lifetime.
        '\'' if rest.starts_with("'\\") || rest.chars().nth(2) == Some('\'') => quoted_length(rest, b'\''),
        _ if is_word_character(first) => rest.find(|next| !is_word_character(next)),
        _ if first.is_whitespace() => rest.find(|next: char| !next.is_whitespace()),
        _ => Some(first.len_utf8()),
    };
    end.unwrap_or(rest.len())
}

fn quoted_length(rest: &str, quote: u8) -> Option<usize> {
    let mut index = 1;
    loop {
        match *rest.as_bytes().get(index)? {
            b'\\' => index += 2,
            byte if byte == quote => return Some(index + 1),
            _ => index += 1,
        }
    }
}

fn is_word_character(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}
