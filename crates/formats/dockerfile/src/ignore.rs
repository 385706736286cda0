//! `.dockerignore` parsing and matching.
//!
//! **Invariant:** the last rule that matches a path or one of its parent directories wins. Unlike in `.gitignore`, `!`
//! can re-include a file whose directory is excluded.

use crate::limits::IGNORE_BYTES_MAX;

/// The rules of one ignore file, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IgnoreRules {
    rules: Vec<Rule>,
}

/// What is wrong with a pattern of an ignore file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// The line has only a `!`.
    #[error("a pattern must follow '!'")]
    EmptyException,
    /// The last backslash escapes nothing.
    #[error("trailing '\\'")]
    TrailingBackslash,
    /// A character class has no end.
    #[error("unclosed '['")]
    UnclosedClass,
    /// A character class has no members.
    #[error("empty character class")]
    EmptyClass,
    /// A range has no end, or ends before it begins.
    #[error("invalid character range")]
    InvalidRange,
}

/// An ignore file parse error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IgnoreError {
    /// Longer than [`IGNORE_BYTES_MAX`].
    #[error("the ignore file is longer than {IGNORE_BYTES_MAX} bytes")]
    TooLong,
    /// A malformed pattern, such as a lone `!` or an unclosed bracket.
    #[error("line {line}: invalid pattern '{pattern}': {reason}")]
    BadPattern {
        /// 1-based line number.
        line: usize,
        /// The pattern as written.
        pattern: String,
        /// Why the pattern is invalid.
        reason: PatternError,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Rule {
    /// `!`: re-includes matching paths.
    is_exception: bool,
    /// Tokens for the whole path; `/` is an ordinary token.
    tokens: Vec<Token>,
    /// The normalized pattern, with its `!`.
    pattern: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Token {
    Literal(char),
    /// `?`
    AnyChar,
    /// `*`
    Star,
    /// `**/`: zero or more directories.
    Dirs,
    /// A trailing `**`, or the `**` in `**.log`: matches anything.
    Rest,
    /// `[a-z]`
    Class {
        ranges: Vec<(char, char)>,
        negated: bool,
    },
}

impl IgnoreRules {
    /// Parses an ignore file.
    ///
    /// # Errors
    /// Returns an error if a line is not a valid pattern.
    pub fn parse(text: &str) -> Result<Self, IgnoreError> {
        if text.len() > IGNORE_BYTES_MAX {
            return Err(IgnoreError::TooLong);
        }
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let mut rules = Vec::new();
        for (index, line) in text.lines().enumerate() {
            if line.starts_with('#') || line.trim().is_empty() {
                continue;
            }
            let rule = Rule::parse(line.trim()).map_err(|reason| IgnoreError::BadPattern {
                line: index + 1,
                pattern: line.trim().to_string(),
                reason,
            })?;
            rules.push(rule);
        }
        Ok(Self { rules })
    }

    /// Parses `--exclude` patterns, which have the same syntax.
    ///
    /// # Errors
    /// Returns an error if a pattern is invalid.
    pub fn from_patterns<'p>(patterns: impl IntoIterator<Item = &'p str>) -> Result<Self, IgnoreError> {
        let rule = |(index, pattern): (usize, &str)| {
            Rule::parse(pattern.trim()).map_err(|reason| IgnoreError::BadPattern {
                line: index + 1,
                pattern: pattern.to_string(),
                reason,
            })
        };
        let rules = patterns.into_iter().enumerate().map(rule).collect::<Result<_, _>>()?;
        Ok(Self { rules })
    }

    /// Returns the normalized patterns in order.
    pub fn patterns(&self) -> impl Iterator<Item = &str> {
        self.rules.iter().map(|rule| rule.pattern.as_str())
    }

    /// Whether there are no rules.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Whether any rule re-includes paths, in which case excluded directories must still be walked.
    #[must_use]
    pub fn has_exceptions(&self) -> bool {
        self.rules.iter().any(|rule| rule.is_exception)
    }

    /// Whether a relative, `/`-separated path is excluded. The context root is never excluded.
    #[must_use]
    pub fn is_ignored(&self, path: &str) -> bool {
        let path = path.trim_matches('/');
        if path.is_empty() || path == "." {
            return false;
        }
        let characters: Vec<char> = path.chars().collect();
        let mut ends: Vec<usize> = (0..characters.len())
            .filter(|index| characters[*index] == '/')
            .collect();
        ends.push(characters.len());
        let mut ignored = false;
        for rule in &self.rules {
            if rule.is_exception == ignored && rule.matches(&characters, &ends) {
                ignored = !rule.is_exception;
            }
        }
        ignored
    }

    /// Returns the ignore file names, relative to the Dockerfile's directory and to the context respectively. The first
    /// that exists is used.
    #[must_use]
    pub fn file_names(dockerfile_name: &str) -> [String; 2] {
        [format!("{dockerfile_name}.dockerignore"), ".dockerignore".to_string()]
    }
}

impl Rule {
    fn parse(line: &str) -> Result<Self, PatternError> {
        let (is_exception, pattern) = match line.strip_prefix('!') {
            Some(pattern) => (true, pattern.trim()),
            None => (false, line),
        };
        if pattern.is_empty() {
            return Err(PatternError::EmptyException);
        }
        let cleaned = clean(pattern);
        Ok(Self {
            is_exception,
            tokens: tokens(&cleaned)?,
            pattern: format!("{}{cleaned}", if is_exception { "!" } else { "" }),
        })
    }

    /// Whether the rule matches the path or a parent directory, that is, a prefix ending at one of `ends`.
    fn matches(&self, path: &[char], ends: &[usize]) -> bool {
        if matches!(self.tokens.first(), Some(Token::Literal(first)) if path.first() != Some(first)) {
            return false;
        }
        // reached[n]: the tokens so far match the first n characters.
        let mut reached = vec![false; path.len() + 1];
        reached[0] = true;
        for token in &self.tokens {
            reached = token.step(&reached, path);
            if !reached.contains(&true) {
                return false;
            }
        }
        ends.iter().any(|end| reached[*end])
    }
}

impl Token {
    fn step(&self, reached: &[bool], path: &[char]) -> Vec<bool> {
        let mut next = vec![false; reached.len()];
        match self {
            Self::Rest => {
                let first = reached.iter().position(|reached| *reached).unwrap_or(reached.len());
                next[first..].fill(true);
            }
            Self::Star => {
                let mut inside = false;
                for index in 0..reached.len() {
                    inside = reached[index] || (inside && path[index - 1] != '/');
                    next[index] = inside;
                }
            }
            Self::Dirs => {
                let mut inside = false;
                for index in 0..reached.len() {
                    let after_slash = index > 0 && path[index - 1] == '/';
                    next[index] = reached[index] || (inside && after_slash);
                    inside |= reached[index];
                }
            }
            Self::Literal(_) | Self::AnyChar | Self::Class { .. } => {
                for (index, character) in path.iter().enumerate() {
                    next[index + 1] = reached[index] && self.accepts(*character);
                }
            }
        }
        next
    }

    fn accepts(&self, character: char) -> bool {
        match self {
            Self::Literal(expected) => *expected == character,
            Self::AnyChar => character != '/',
            Self::Class { ranges, negated } => {
                let inside = ranges.iter().any(|(low, high)| (*low..=*high).contains(&character));
                inside != *negated
            }
            Self::Star | Self::Dirs | Self::Rest => false,
        }
    }
}

/// Normalizes a pattern: removes `.`, resolvable `..`, and repeated, leading and trailing slashes.
fn clean(pattern: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in pattern.split('/') {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    if parts.is_empty() {
        ".".to_string()
    } else {
        parts.join("/")
    }
}

fn tokens(pattern: &str) -> Result<Vec<Token>, PatternError> {
    let characters: Vec<char> = pattern.chars().collect();
    let mut tokens = Vec::new();
    let mut position = 0;
    // `**.log`: Docker treats the rest as a path suffix if it contains no wildcards.
    if let Some(end) = pattern.strip_prefix("**")
        && !end.starts_with('/')
        && !end.contains(['*', '?', '[', ']', '\\'])
    {
        tokens.push(Token::Rest);
        position = 2;
    }
    while let Some(character) = characters.get(position).copied() {
        position += 1;
        match character {
            '*' if characters.get(position) == Some(&'*') => {
                position += 1;
                if characters.get(position) == Some(&'/') {
                    position += 1;
                }
                let at_end = position >= characters.len();
                tokens.push(if at_end { Token::Rest } else { Token::Dirs });
            }
            '*' => tokens.push(Token::Star),
            '?' => tokens.push(Token::AnyChar),
            '[' => tokens.push(class(&characters, &mut position)?),
            '\\' => {
                let escaped = characters.get(position).ok_or(PatternError::TrailingBackslash)?;
                tokens.push(Token::Literal(*escaped));
                position += 1;
            }
            other => tokens.push(Token::Literal(other)),
        }
    }
    Ok(tokens)
}

/// After `[`.
fn class(characters: &[char], position: &mut usize) -> Result<Token, PatternError> {
    let mut next = || {
        let character = characters.get(*position).copied().ok_or(PatternError::UnclosedClass);
        *position += 1;
        character
    };
    let mut first = next()?;
    let negated = first == '^';
    if negated {
        first = next()?;
    }
    let mut ranges = Vec::new();
    let mut low = first;
    loop {
        if low == ']' {
            return if ranges.is_empty() {
                Err(PatternError::EmptyClass)
            } else {
                Ok(Token::Class { ranges, negated })
            };
        }
        if low == '\\' {
            low = next()?;
        }
        let mut after = next()?;
        let mut high = low;
        if after == '-' {
            high = next()?;
            if high == '\\' {
                high = next()?;
            }
            if high == ']' || high < low {
                return Err(PatternError::InvalidRange);
            }
            after = next()?;
        }
        ranges.push((low, high));
        low = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_matching_rule_wins() {
        for (rules, path, expected) in [
            ("node_modules", "node_modules", true),
            ("node_modules", "node_modules/a/b", true),
            ("node_modules", "src/node_modules", false),
            ("/node_modules/", "node_modules/a", true),
            ("**/node_modules", "node_modules", true),
            ("**/node_modules", "a/b/node_modules/c", true),
            ("**/node_modules", "a/xnode_modules", false),
            ("*.log", "a.log", true),
            ("*.log", "dir/a.log", false),
            ("**/*.log", "dir/a.log", true),
            ("**/*.log", "a.log", true),
            ("*/*.log", "dir/a.log", true),
            ("*/*.log", "a.log", false),
            ("a/**", "a", false),
            ("a/**", "a/b/c", true),
            ("a/**/z", "a/z", true),
            ("a/**/z", "a/b/c/z", true),
            ("a/**/z", "a/b/cz", false),
            ("*\n!keep", "keep", false),
            ("*\n!keep", "other", true),
            ("*\n!keep", "keep/file", false),
            ("docs\n!docs/README.md", "docs/README.md", false),
            ("docs\n!docs/README.md", "docs/other", true),
            ("!a\na", "a", true),
            ("a?c", "abc", true),
            ("a?c", "a/c", false),
            ("[a-c]x", "bx", true),
            ("[^a-c]x", "bx", false),
            ("[^a-c]x", "dx", true),
            (r"\*", "*", true),
            (r"\*", "a", false),
            ("# comment\n\n  a  ", "a", true),
            ("#a", "#a", false),
            ("./a/../b", "b", true),
            (".", "anything", false),
            ("**", "anything/at/all", true),
            ("*", "a/b", true),
            (".git", ".gitignore", false),
            ("**.log", "dir/a.log", true),
            ("**.l?g", "dir/a.log", false),
            ("temp*", "temporary/x", true),
        ] {
            let parsed = IgnoreRules::parse(rules).expect(rules);
            assert_eq!(parsed.is_ignored(path), expected, "{rules:?} on {path}");
        }
        assert!(!IgnoreRules::parse("**").expect("valid").is_ignored("."));
    }

    #[test]
    fn invalid_patterns_report_their_line() {
        for (text, line) in [("a\n!", 2), ("[a", 1), ("a\nb\n[]", 3), ("[c-a]", 1), ("a\\", 1)] {
            let error = IgnoreRules::parse(text).expect_err(text);
            assert!(error.to_string().starts_with(&format!("line {line}:")), "{error}");
        }
    }

    #[test]
    fn detects_exceptions() {
        assert!(IgnoreRules::parse("a\n!b").expect("valid").has_exceptions());
        assert!(!IgnoreRules::parse("a").expect("valid").has_exceptions());
        assert!(IgnoreRules::parse("\n# x\n").expect("valid").is_empty());
    }
}
