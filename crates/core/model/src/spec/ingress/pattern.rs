//! Patterns for hosts and paths.

use std::fmt;
use std::str::FromStr;

use super::expression::RegexScope;
use crate::text_serde::serde_as_text;

/// Longest host name (RFC 1035, 2.3.4).
pub const HOST_LENGTH_MAX: usize = 253;

/// The error for an invalid host or path pattern.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {what} '{text}': {hint}")]
pub struct PatternError {
    text: String,
    what: &'static str,
    hint: &'static str,
}

/// A host pattern: `shop.example.com`, `*.example.com` for any single label, `**.example.com` for one or more labels, or `*` for all
/// hosts. Lower case, without a port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum HostPattern {
    /// Exactly this host.
    Exact(String),
    /// Any single label followed by this domain.
    Wildcard(String),
    /// One or more labels followed by this domain.
    Suffix(String),
    /// Any host.
    Any,
}

impl HostPattern {
    /// Returns whether the pattern matches a host, given in lower case and without a port.
    #[must_use]
    pub fn matches(&self, host: &str) -> bool {
        match self {
            Self::Exact(own) => own == host,
            Self::Wildcard(parent) => host
                .split_once('.')
                .is_some_and(|(label, rest)| !label.is_empty() && rest == parent),
            Self::Suffix(parent) => host
                .strip_suffix(parent.as_str())
                .and_then(|labels| labels.strip_suffix('.'))
                .is_some_and(|labels| !labels.is_empty()),
            Self::Any => true,
        }
    }

    /// Returns whether the pattern matches every host that `inner` matches.
    #[must_use]
    pub fn covers(&self, inner: &Self) -> bool {
        match (self, inner) {
            (_, Self::Exact(host)) => self.matches(host),
            (Self::Any, _) => true,
            (Self::Suffix(parent), Self::Wildcard(domain) | Self::Suffix(domain)) => {
                domain == parent || self.matches(domain)
            }
            (Self::Exact(_) | Self::Wildcard(_) | Self::Suffix(_), _) => self == inner,
        }
    }

    /// Returns the pattern's rank among those that match one host. A higher rank is more specific: an exact host, then a longer
    /// domain, then a single label.
    #[must_use]
    pub const fn specificity(&self) -> usize {
        match self {
            Self::Exact(_) => usize::MAX,
            Self::Wildcard(parent) => 2 * parent.len() + 1,
            Self::Suffix(parent) => 2 * parent.len(),
            Self::Any => 0,
        }
    }

    /// Returns all patterns that match a host, in order of decreasing specificity.
    #[must_use]
    pub fn all_matching(host: &str) -> Vec<Self> {
        let mut patterns = vec![Self::Exact(host.to_string())];
        for (count, (dot, _)) in host.match_indices('.').enumerate().filter(|(_, (dot, _))| *dot > 0) {
            let parent = &host[dot + 1..];
            patterns.extend((count == 0).then(|| Self::Wildcard(parent.to_string())));
            patterns.push(Self::Suffix(parent.to_string()));
        }
        patterns.push(Self::Any);
        patterns
    }
}

impl fmt::Display for HostPattern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(host) => formatter.write_str(host),
            Self::Wildcard(parent) => write!(formatter, "*.{parent}"),
            Self::Suffix(parent) => write!(formatter, "**.{parent}"),
            Self::Any => formatter.write_str("*"),
        }
    }
}

impl FromStr for HostPattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        let lower = text.to_ascii_lowercase();
        if lower == "*" {
            return Ok(Self::Any);
        }
        let (host, pattern): (&str, fn(String) -> Self) = match lower.split_once('.') {
            Some(("*", parent)) => (parent, Self::Wildcard),
            Some(("**", parent)) => (parent, Self::Suffix),
            Some(_) | None => (&lower, Self::Exact),
        };
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        let label = |label: &str| !label.is_empty() && label.len() <= 63 && label.bytes().all(allowed);
        if host.len() > HOST_LENGTH_MAX || !host.split('.').all(label) {
            return Err(PatternError {
                text: text.to_string(),
                what: "host",
                hint: "expected a name such as shop.example.com, *.example.com for one subdomain label, **.example.com for any number, or * for all hosts",
            });
        }
        Ok(pattern(host.to_string()))
    }
}

/// A pattern for [normalized](crate::url_path::normalize) paths: `/api` for a prefix, `=/api` for an exact path, and a regular expression
/// after `~` for the start of a path, `~*` for its start in any case, or `=~` for all of it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PathPattern {
    /// A prefix of whole segments, without a trailing slash; the empty string matches all paths.
    Prefix(String),
    /// Exactly this path.
    Exact(String),
    /// A regular expression. Its scope is not [`RegexScope::Anywhere`].
    Regex(String, RegexScope),
}

/// The marks that precede a regular expression in a path pattern, longest first.
const REGEX_MARKS: [(&str, RegexScope); 3] = [
    ("=~", RegexScope::Whole),
    ("~*", RegexScope::StartIgnoringCase),
    ("~", RegexScope::Start),
];

impl PathPattern {
    /// All paths.
    #[must_use]
    pub const fn all() -> Self {
        Self::Prefix(String::new())
    }

    /// Returns the pattern's rank among those that match one path. A higher rank is more specific: an exact path, then the longer text,
    /// as in nginx. Of an expression for the whole path, only the literal text at its start counts.
    #[must_use]
    pub fn specificity(&self) -> usize {
        match self {
            Self::Exact(_) => usize::MAX,
            Self::Prefix(path) => 2 * path.len(),
            Self::Regex(text, RegexScope::Whole) => 2 * literal_start(text).len() + 1,
            Self::Regex(text, _) => 2 * text.len() + 1,
        }
    }

    /// Returns a path that all matching paths start with, for the `Path` of a cookie.
    #[must_use]
    pub fn directory(&self) -> &str {
        match self {
            Self::Prefix(path) | Self::Exact(path) if !path.is_empty() => path,
            Self::Prefix(_) | Self::Exact(_) | Self::Regex(..) => "/",
        }
    }
}

/// Returns the text of a regular expression up to its first operator.
fn literal_start(text: &str) -> &str {
    let text = text.strip_prefix('^').unwrap_or(text);
    let end = text.find(['.', '[', '(', '{', '*', '+', '?', '|', '$']);
    &text[..end.unwrap_or(text.len())]
}

impl fmt::Display for PathPattern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Prefix(path) if path.is_empty() => formatter.write_str("/"),
            Self::Prefix(path) => formatter.write_str(path),
            Self::Exact(path) => write!(formatter, "={path}"),
            Self::Regex(text, scope) => {
                let mark = REGEX_MARKS.iter().find(|(_, marked)| marked == scope);
                write!(formatter, "{}{text}", mark.map_or("~", |(mark, _)| mark))
            }
        }
    }
}

impl FromStr for PathPattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        // Validation compiles an expression. Stored rules are parsed much more often.
        for (mark, scope) in REGEX_MARKS {
            if let Some(expression) = text.strip_prefix(mark) {
                return Ok(Self::Regex(expression.to_string(), scope));
            }
        }
        let (path, is_exact) = match text.strip_prefix('=') {
            Some(path) => (path, true),
            None => (text, false),
        };
        let plain = |byte: u8| byte.is_ascii_graphic() && !b"?#\"<>\\^`{|}".contains(&byte);
        let has_dot_segment = path.split('/').any(|segment| segment == "." || segment == "..");
        let is_valid = path.starts_with('/') && path.bytes().all(plain) && !has_dot_segment;
        let Some(path) = crate::url_path::normalize(path).ok().filter(|_| is_valid) else {
            return Err(PatternError {
                text: text.to_string(),
                what: "path",
                hint: "expected /api for a prefix match, =/api for an exact match, or ~ and a regular expression",
            });
        };
        let path: &str = if is_exact { &path } else { path.trim_end_matches('/') };
        let path = path.to_string();
        Ok(if is_exact {
            Self::Exact(path)
        } else {
            Self::Prefix(path)
        })
    }
}

serde_as_text!(HostPattern);
serde_as_text!(PathPattern);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_match_whole_labels() {
        for (pattern, host, matches) in [
            ("shop.example.com", "shop.example.com", true),
            ("Shop.Example.com", "shop.example.com", true),
            ("shop.example.com", "a.shop.example.com", false),
            ("*.example.com", "shop.example.com", true),
            ("*.example.com", "example.com", false),
            ("*.example.com", "a.b.example.com", false),
            ("*.example.com", ".example.com", false),
            ("**.example.com", "a.b.example.com", true),
            ("**.example.com", "example.com", false),
            ("**.example.com", "badexample.com", false),
            ("*", "anything", true),
        ] {
            let pattern: HostPattern = pattern.parse().expect("valid host");
            assert_eq!(pattern.matches(host), matches, "{pattern} {host}");
            assert_eq!(
                HostPattern::all_matching(host).contains(&pattern),
                matches,
                "{pattern} {host}"
            );
            assert_eq!(pattern.to_string().parse(), Ok(pattern));
        }
        for text in ["", "*.", "a..b", "a b", "a:80", "*.*", "http://a"] {
            assert!(text.parse::<HostPattern>().is_err(), "{text}");
        }
    }

    #[test]
    fn paths_are_stored_in_normal_form() {
        for (text, stored) in [
            ("/", "/"),
            ("/api/", "/api"),
            ("=/api/", "=/api/"),
            ("/a//%7Eb", "/a/~b"),
            ("~/a(.*)", "~/a(.*)"),
            ("~*/a", "~*/a"),
            ("=~/a", "=~/a"),
        ] {
            assert_eq!(text.parse::<PathPattern>().expect("valid path").to_string(), stored);
        }
        for text in ["", "api", "/a?b", "/a/../b", "= /a", "/a b"] {
            assert!(text.parse::<PathPattern>().is_err(), "{text}");
        }
    }
}
