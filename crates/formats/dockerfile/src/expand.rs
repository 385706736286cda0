//! Variable expansion (`$NAME`, `${NAME…}`), quoting and escaping, compatible with BuildKit's shell lexer.
//!
//! **Invariant:** expansion terminates within the limits for any text and values.

mod pattern;

use std::collections::BTreeSet;

use crate::budget::{Budget, BudgetError};
use crate::limits::{NESTING_MAX, VALUE_BYTES_MAX};
use pattern::{Pattern, WORK_MAX};

/// A variable expansion error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExpandError {
    /// `'…` or `"…`.
    #[error("unterminated {0} quote")]
    Unclosed(&'static str),
    /// `${NAME`.
    #[error("missing '}}' after '${{{0}'")]
    MissingBrace(String),
    /// `${NAME/pattern}`.
    #[error("missing second '/' in '${{{0}/…'")]
    MissingSlash(String),
    /// `${}`, `${:x}`.
    #[error("missing variable name in '${{{0}'")]
    BadSubstitution(String),
    /// `${NAME^}`.
    #[error("unsupported modifier '{0}': expected :- - :+ + :? ? # ## % %% / or //")]
    UnknownModifier(String),
    /// `${NAME:?message}`.
    #[error("{name}: {message}")]
    Required {
        /// The variable.
        name: String,
        /// The message given in the Dockerfile.
        message: String,
    },
    /// `${NAME#\x}`.
    #[error("invalid escape '\\{0}' in pattern: expected \\* \\? or \\\\")]
    BadPatternEscape(char),
    /// The result exceeds [`VALUE_BYTES_MAX`].
    #[error("expanded value exceeds {VALUE_BYTES_MAX} bytes")]
    TooLong,
    /// Nesting exceeds [`NESTING_MAX`].
    #[error("substitutions are nested more than {NESTING_MAX} deep")]
    TooDeep,
    /// Matching would take too long.
    #[error("pattern and value are too long to match")]
    MatchTooExpensive,
    /// The build has used up its budget.
    #[error(transparent)]
    Budget(#[from] BudgetError),
}

/// Lexer options.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lexer {
    pub escape: char,
    /// Keep quotes in the result.
    pub raw_quotes: bool,
    /// Keep escape characters in the result.
    pub raw_escapes: bool,
    /// Quotes are ordinary characters.
    pub ignore_quotes: bool,
    /// Leave references to unset variables unexpanded.
    pub keep_unset: bool,
}

impl Lexer {
    /// Default options: quotes and escapes are interpreted and removed.
    pub const fn new(escape: char) -> Self {
        Self {
            escape,
            raw_quotes: false,
            raw_escapes: false,
            ignore_quotes: false,
            keep_unset: false,
        }
    }

    /// Options for here-document content.
    pub const fn heredoc() -> Self {
        Self {
            ignore_quotes: true,
            ..Self::new('\\')
        }
    }
}

/// A source of variable values.
pub(crate) trait Variables {
    fn value(&self, name: &str) -> Option<&str>;
    fn count(&self) -> usize;
}

/// An empty variable set.
pub(crate) struct NoVariables;

impl Variables for NoVariables {
    fn count(&self) -> usize {
        0
    }

    fn value(&self, _name: &str) -> Option<&str> {
        None
    }
}

/// The result of an expansion.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Expansion {
    pub text: String,
    /// The result split at unquoted whitespace.
    pub words: Vec<String>,
    /// Referenced variables that are set.
    pub matched: BTreeSet<String>,
    /// Referenced variables that are unset.
    pub unmatched: BTreeSet<String>,
}

/// Expands variables, quotes and escapes in `text`.
pub(crate) fn expand(
    lexer: Lexer,
    text: &str,
    variables: &dyn Variables,
    budget: &Budget,
) -> Result<Expansion, ExpandError> {
    budget.charge_bytes(text.len())?;
    let mut state = Expander {
        lexer,
        characters: text.chars().collect(),
        position: 0,
        variables,
        budget,
        depth: 0,
        matched: BTreeSet::new(),
        unmatched: BTreeSet::new(),
    };
    let (text, words) = state.until(None, lexer.raw_escapes)?;
    Ok(Expansion {
        text,
        words,
        matched: state.matched,
        unmatched: state.unmatched,
    })
}

/// Incrementally splits expanded text into words.
#[derive(Default)]
struct Words {
    done: Vec<String>,
    current: String,
}

impl Words {
    /// Appends an unquoted character; whitespace ends the current word.
    fn push(&mut self, character: char) {
        if !character.is_whitespace() {
            self.current.push(character);
        } else if !self.current.is_empty() {
            self.done.push(std::mem::take(&mut self.current));
        }
    }

    fn finish(mut self) -> Vec<String> {
        if !self.current.is_empty() {
            self.done.push(self.current);
        }
        self.done
    }
}

struct Expander<'v> {
    lexer: Lexer,
    characters: Vec<char>,
    position: usize,
    variables: &'v dyn Variables,
    budget: &'v Budget,
    depth: usize,
    matched: BTreeSet<String>,
    unmatched: BTreeSet<String>,
}

impl Expander<'_> {
    fn peek(&self) -> Option<char> {
        self.characters.get(self.position).copied()
    }

    fn next(&mut self) -> Option<char> {
        let character = self.peek()?;
        self.position += 1;
        Some(character)
    }

    /// Expands up to and including `stop`, or to the end of the input if `stop` is `None`.
    fn until(&mut self, stop: Option<char>, raw_escapes: bool) -> Result<(String, Vec<String>), ExpandError> {
        let mut text = String::new();
        let mut words = Words::default();
        while let Some(character) = self.peek() {
            if text.len() > VALUE_BYTES_MAX {
                return Err(ExpandError::TooLong);
            }
            if Some(character) == stop {
                self.position += 1;
                return Ok((text, words.finish()));
            }
            match character {
                '$' => {
                    let value = self.dollar()?;
                    // Only the outermost words are used, and they take many times the memory of their text.
                    if self.depth == 0 {
                        value.chars().for_each(|character| words.push(character));
                    }
                    text.push_str(&value);
                }
                '\'' | '"' if !self.lexer.ignore_quotes => {
                    let value = if character == '\'' {
                        self.single_quoted()?
                    } else {
                        self.double_quoted(raw_escapes)?
                    };
                    words.current.push_str(&value);
                    text.push_str(&value);
                }
                '<' => self.less_than(&mut text, &mut words),
                _ => self.plain(raw_escapes, &mut text, &mut words),
            }
        }
        match stop {
            Some(_) => Err(ExpandError::MissingBrace(String::new())),
            None if text.len() > VALUE_BYTES_MAX => Err(ExpandError::TooLong),
            None => Ok((text, words.finish())),
        }
    }

    /// Handles `<`. Whitespace between `<<` and its delimiter does not split the word.
    fn less_than(&mut self, text: &mut String, words: &mut Words) {
        let start = self.position;
        self.position += 1;
        if self.peek() == Some('<') {
            self.position += 1;
            while matches!(self.peek(), Some(' ' | '\t')) {
                self.position += 1;
            }
        }
        let taken = &self.characters[start..self.position];
        text.extend(taken);
        words.current.extend(taken);
    }

    fn plain(&mut self, raw_escapes: bool, text: &mut String, words: &mut Words) {
        let Some(character) = self.next() else { return };
        if character != self.lexer.escape {
            text.push(character);
            words.push(character);
            return;
        }
        if raw_escapes {
            text.push(character);
            words.current.push(character);
        }
        if let Some(escaped) = self.next() {
            text.push(escaped);
            words.current.push(escaped);
        }
    }

    fn single_quoted(&mut self) -> Result<String, ExpandError> {
        let start = self.position;
        self.position += 1;
        while let Some(character) = self.next() {
            if character == '\'' {
                let inner = if self.lexer.raw_quotes {
                    start..self.position
                } else {
                    start + 1..self.position - 1
                };
                return Ok(self.characters[inner].iter().collect());
            }
        }
        Err(ExpandError::Unclosed("single"))
    }

    fn double_quoted(&mut self, raw_escapes: bool) -> Result<String, ExpandError> {
        let mut text = String::new();
        self.position += 1;
        if self.lexer.raw_quotes {
            text.push('"');
        }
        while let Some(character) = self.peek() {
            match character {
                '"' => {
                    self.position += 1;
                    if self.lexer.raw_quotes {
                        text.push('"');
                    }
                    return Ok(text);
                }
                '$' => {
                    let value = self.dollar()?;
                    text.push_str(&value);
                }
                _ => self.quoted_character(raw_escapes, &mut text),
            }
            if text.len() > VALUE_BYTES_MAX {
                return Err(ExpandError::TooLong);
            }
        }
        Err(ExpandError::Unclosed("double"))
    }

    /// Within double quotes only `"`, `$` and the escape character itself can be escaped.
    fn quoted_character(&mut self, raw_escapes: bool, text: &mut String) {
        let Some(character) = self.next() else { return };
        if character != self.lexer.escape {
            text.push(character);
            return;
        }
        match self.peek() {
            None => {}
            Some(escaped) if escaped == '"' || escaped == '$' || escaped == self.lexer.escape => {
                if raw_escapes {
                    text.push(character);
                }
                self.position += 1;
                text.push(escaped);
            }
            Some(_) => text.push(character),
        }
    }

    fn dollar(&mut self) -> Result<String, ExpandError> {
        self.position += 1;
        if self.peek() == Some('{') {
            self.position += 1;
            self.depth += 1;
            if self.depth > NESTING_MAX {
                return Err(ExpandError::TooDeep);
            }
            let value = self.braced();
            self.depth -= 1;
            let value = value?;
            self.budget.charge_bytes(value.len())?;
            return Ok(value);
        }
        let name = self.name();
        if name.is_empty() {
            return Ok("$".to_string());
        }
        Ok(match self.value(&name)? {
            Some(value) => value,
            None if self.lexer.keep_unset => format!("${name}"),
            None => String::new(),
        })
    }

    /// Parses the substitution after `${`.
    fn braced(&mut self) -> Result<String, ExpandError> {
        match self.peek() {
            None => return Err(ExpandError::MissingBrace(String::new())),
            Some(character @ ('{' | '}' | ':')) => return Err(ExpandError::BadSubstitution(character.to_string())),
            Some(_) => {}
        }
        let name = self.name();
        let Some(modifier) = self.next() else {
            return Err(ExpandError::MissingBrace(name));
        };
        match modifier {
            '}' => Ok(match self.value(&name)? {
                Some(value) => value,
                None if self.lexer.keep_unset => format!("${{{name}}}"),
                None => String::new(),
            }),
            ':' => match self.next() {
                Some(modifier @ ('-' | '+' | '?')) => self.conditional(&name, modifier, true),
                Some(other) => Err(ExpandError::UnknownModifier(format!(":{other}"))),
                None => Err(ExpandError::MissingBrace(name)),
            },
            '-' | '+' | '?' => self.conditional(&name, modifier, false),
            '#' | '%' => self.trimmed(&name, modifier),
            '/' => self.replaced(&name),
            other => Err(ExpandError::UnknownModifier(other.to_string())),
        }
    }

    /// Parses the word up to the closing brace.
    fn word(&mut self, name: &str, raw_escapes: bool) -> Result<String, ExpandError> {
        match self.until(Some('}'), raw_escapes) {
            Ok((word, _)) => Ok(word),
            Err(ExpandError::MissingBrace(inner)) if inner.is_empty() => {
                Err(ExpandError::MissingBrace(name.to_string()))
            }
            Err(error) => Err(error),
        }
    }

    fn conditional(&mut self, name: &str, modifier: char, empty_is_unset: bool) -> Result<String, ExpandError> {
        let word = self.word(name, false)?;
        let value = self.value(name)?;
        if value.is_none() && self.lexer.keep_unset {
            let colon = if empty_is_unset { ":" } else { "" };
            return Ok(format!("${{{name}{colon}{modifier}{word}}}"));
        }
        let is_unset = value.is_none();
        let present = value.filter(|value| !(empty_is_unset && value.is_empty()));
        match (modifier, present) {
            ('-', Some(value)) | ('?', Some(value)) => Ok(value),
            ('-', None) => Ok(word),
            ('+', Some(_)) => Ok(word),
            ('+', None) => Ok(String::new()),
            _ => Err(ExpandError::Required {
                name: name.to_string(),
                message: match (word.is_empty(), is_unset) {
                    (false, _) => word,
                    (true, true) => "is not allowed to be unset".to_string(),
                    (true, false) => "is not allowed to be empty".to_string(),
                },
            }),
        }
    }

    /// `#` and `%` strip the shortest match; `##` and `%%` strip the longest.
    fn trimmed(&mut self, name: &str, modifier: char) -> Result<String, ExpandError> {
        let word = self.word(name, true)?;
        let Some(value) = self.value(name)? else {
            return Ok(self.unset_substitution(format!("${{{name}{modifier}{word}}}")));
        };
        let (word, longest) = match word.strip_prefix(modifier) {
            Some(word) => (word, true),
            None => (word.as_str(), false),
        };
        let pattern = Pattern::parse(word)?;
        let mut work = WORK_MAX;
        let result = if modifier == '#' {
            pattern.without_prefix(&value, longest, &mut work)
        } else {
            pattern.without_suffix(&value, longest, &mut work)
        };
        self.budget.charge_comparisons(WORK_MAX - work)?;
        result
    }

    fn replaced(&mut self, name: &str) -> Result<String, ExpandError> {
        let all = self.peek() == Some('/');
        if all {
            self.position += 1;
        }
        let pattern = match self.until(Some('/'), true) {
            Ok((pattern, _)) => pattern,
            Err(ExpandError::MissingBrace(_)) => return Err(ExpandError::MissingSlash(name.to_string())),
            Err(error) => return Err(error),
        };
        let replacement = self.word(name, true)?;
        let Some(value) = self.value(name)? else {
            return Ok(self.unset_substitution(format!("${{{name}/{pattern}/{replacement}}}")));
        };
        let mut work = WORK_MAX;
        let result = Pattern::parse(&pattern)?.replaced(&value, &replacement, all, &mut work);
        self.budget.charge_comparisons(WORK_MAX - work)?;
        result
    }

    /// Returns the result of a substitution whose variable is unset.
    fn unset_substitution(&self, written: String) -> String {
        if self.lexer.keep_unset { written } else { String::new() }
    }

    /// Parses a variable name: letters, digits and `_`; only digits; or a special shell parameter.
    fn name(&mut self) -> String {
        let start = self.position;
        match self.peek() {
            Some(first) if first.is_numeric() => {
                while self.peek().is_some_and(char::is_numeric) {
                    self.position += 1;
                }
            }
            Some('@' | '*' | '#' | '?' | '-' | '$' | '!') => self.position += 1,
            _ => {
                while self.peek().is_some_and(|next| next.is_alphanumeric() || next == '_') {
                    self.position += 1;
                }
            }
        }
        self.characters[start..self.position].iter().collect()
    }

    fn value(&mut self, name: &str) -> Result<Option<String>, ExpandError> {
        self.budget.charge_search(self.variables.count())?;
        let value = self.variables.value(name).map(ToString::to_string);
        self.budget.charge_bytes(value.as_ref().map_or(0, String::len))?;
        let seen = if value.is_some() {
            &mut self.matched
        } else {
            &mut self.unmatched
        };
        if !seen.contains(name) {
            seen.insert(name.to_string());
        }
        Ok(value)
    }
}
