//! Patterns of `${NAME#…}`, `${NAME%…}` and `${NAME/…/…}`: `*` and `?`, no brackets.
//!
//! **Invariant:** matching takes at most [`WORK_MAX`] comparisons.

use super::ExpandError;
use crate::limits::VALUE_BYTES_MAX;

/// Comparison budget per substitution: about 0.1 s.
pub(super) const WORK_MAX: usize = 1 << 26;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token {
    Literal(char),
    AnyChar,
    Star,
}

/// A parsed pattern.
#[derive(Debug, Clone)]
pub(crate) struct Pattern(Vec<Token>);

impl Pattern {
    pub fn parse(text: &str) -> Result<Self, ExpandError> {
        let mut tokens = Vec::new();
        let mut characters = text.chars();
        while let Some(character) = characters.next() {
            let token = match character {
                '*' => Token::Star,
                '?' => Token::AnyChar,
                '\\' => match characters.next() {
                    Some(escaped @ ('*' | '?' | '\\' | '}' | '/')) => Token::Literal(escaped),
                    Some(other) => return Err(ExpandError::BadPatternEscape(other)),
                    None => return Err(ExpandError::BadPatternEscape(' ')),
                },
                other => Token::Literal(other),
            };
            if !(token == Token::Star && tokens.last() == Some(&Token::Star)) {
                tokens.push(token);
            }
        }
        Ok(Self(tokens))
    }

    /// Strips the shortest or longest matching prefix.
    pub fn without_prefix(&self, value: &str, longest: bool, work: &mut usize) -> Result<String, ExpandError> {
        let characters: Vec<char> = value.chars().collect();
        let end = find_end(&self.0, &characters, longest, work)?;
        Ok(characters[end.unwrap_or(0)..].iter().collect())
    }

    /// Strips the shortest or longest matching suffix.
    pub fn without_suffix(&self, value: &str, longest: bool, work: &mut usize) -> Result<String, ExpandError> {
        let characters: Vec<char> = value.chars().rev().collect();
        let tokens: Vec<Token> = self.0.iter().rev().copied().collect();
        let end = find_end(&tokens, &characters, longest, work)?;
        Ok(characters[end.unwrap_or(0)..].iter().rev().collect())
    }

    /// Replaces the first match, or all matches. Matching is greedy.
    pub fn replaced(&self, value: &str, replacement: &str, all: bool, work: &mut usize) -> Result<String, ExpandError> {
        let characters: Vec<char> = value.chars().collect();
        let mut result = String::new();
        let mut position = 0;
        // An empty match just after a match does not count.
        let mut last_end = None;
        while position <= characters.len() {
            match find_end(&self.0, &characters[position..], true, work)? {
                Some(length) if length > 0 || last_end != Some(position) => {
                    result.push_str(replacement);
                    position += length;
                    last_end = Some(position);
                    if !all {
                        break;
                    }
                    if length == 0 {
                        result.extend(characters.get(position));
                        position += 1;
                    }
                }
                Some(_) | None => {
                    result.extend(characters.get(position));
                    position += 1;
                }
            }
            if result.len() > VALUE_BYTES_MAX {
                return Err(ExpandError::TooLong);
            }
        }
        result.extend(characters.get(position..).unwrap_or_default());
        Ok(result)
    }
}

/// Returns the length of the shortest or longest matching prefix.
fn find_end(tokens: &[Token], text: &[char], longest: bool, work: &mut usize) -> Result<Option<usize>, ExpandError> {
    // Without a wildcard a match is as long as the pattern.
    let text = if tokens.contains(&Token::Star) {
        text
    } else {
        &text[..text.len().min(tokens.len())]
    };
    *work = work.checked_sub(text.len() + 1).ok_or(ExpandError::MatchTooExpensive)?;
    // reached[n]: the tokens so far match the first n characters.
    let mut reached = vec![false; text.len() + 1];
    reached[0] = true;
    let mut furthest = 0;
    for token in tokens {
        let span = if *token == Token::Star { text.len() } else { furthest };
        *work = work.checked_sub(span + 1).ok_or(ExpandError::MatchTooExpensive)?;
        match token {
            Token::Star => {
                let mut inside = false;
                for (index, place) in reached.iter_mut().enumerate() {
                    // As in BuildKit, a wildcard does not match a newline.
                    inside = *place || (inside && text.get(index.wrapping_sub(1)) != Some(&'\n'));
                    *place = inside;
                }
                furthest = text.len();
            }
            Token::AnyChar | Token::Literal(_) => {
                for index in (0..=furthest.min(text.len())).rev() {
                    let matches = reached[index] && text.get(index).is_some_and(|next| accepts(*token, *next));
                    if let Some(place) = reached.get_mut(index + 1) {
                        *place = matches;
                    }
                }
                reached[0] = false;
                furthest += 1;
            }
        }
    }
    Ok(if longest {
        reached.iter().rposition(|reached| *reached)
    } else {
        reached.iter().position(|reached| *reached)
    })
}

fn accepts(token: Token, character: char) -> bool {
    match token {
        Token::Literal(expected) => expected == character,
        Token::AnyChar => character != '\n',
        Token::Star => true,
    }
}
