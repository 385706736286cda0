//! Parses the rule of a Traefik router, in the syntax of version 2 or 3, into alternatives that are each one ingress match.

use gantry_model::spec::{Conditions, HostPattern, PathPattern, RegexScope, ValueMatch};
use gantry_traefik::escape;

/// Maximum number of alternatives, which multiply with each `&&`.
const ALTERNATIVES_MAX: usize = 256;
const DEPTH_MAX: usize = 16;

/// Requirements that a request must all meet.
#[derive(Clone, Default)]
pub(super) struct Match {
    pub(super) host: Option<HostPattern>,
    pub(super) path: Option<PathPattern>,
    pub(super) conditions: Conditions,
}

/// Why the ingress cannot express a rule.
#[derive(Debug, thiserror::Error)]
pub(super) enum RuleError {
    #[error("invalid syntax before '{rest}'")]
    Syntax { rest: String },
    #[error("the ingress has no negation")]
    Negation,
    #[error("it has more than {ALTERNATIVES_MAX} alternatives")]
    TooManyAlternatives,
    #[error("&& joins two matchers of the {0}")]
    RepeatedMatcher(&'static str),
    #[error("the ingress cannot match {name}(`{value}`)")]
    UnsupportedMatcher { name: String, value: String },
}

type Parsed = Result<Vec<Match>, RuleError>;

/// Returns the alternatives of a rule, or the reason why the ingress cannot express it.
pub(super) fn parse(rule: &str) -> Parsed {
    let mut parser = Parser { rest: rule };
    let alternatives = parser.any(0)?;
    match parser.rest.trim() {
        "" => Ok(alternatives),
        _ => Err(parser.syntax_error()),
    }
}

struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn take(&mut self, token: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn syntax_error(&self) -> RuleError {
        RuleError::Syntax {
            rest: self.rest.trim().to_string(),
        }
    }

    fn any(&mut self, depth: usize) -> Parsed {
        let mut alternatives = self.all(depth)?;
        while self.take("||") {
            alternatives.extend(self.all(depth)?);
            check_count(alternatives.len())?;
        }
        Ok(alternatives)
    }

    fn all(&mut self, depth: usize) -> Parsed {
        let mut alternatives = self.term(depth)?;
        while self.take("&&") {
            let others = self.term(depth)?;
            check_count(alternatives.len() * others.len())?;
            let pairs = alternatives
                .iter()
                .flat_map(|first| others.iter().map(move |second| first.and(second)));
            alternatives = pairs.collect::<Parsed>()?;
        }
        Ok(alternatives)
    }

    fn term(&mut self, depth: usize) -> Parsed {
        if self.take("!") {
            return Err(RuleError::Negation);
        }
        let alternatives = if depth < DEPTH_MAX && self.take("(") {
            self.any(depth + 1)?
        } else {
            let (name, rest) = self.rest.split_once('(').ok_or_else(|| self.syntax_error())?;
            self.rest = rest;
            let mut values = vec![self.string()?];
            while self.take(",") {
                values.push(self.string()?);
            }
            check_count(values.len())?;
            matcher(name.trim(), &values)?
        };
        match self.take(")") {
            true => Ok(alternatives),
            false => Err(self.syntax_error()),
        }
    }

    fn string(&mut self) -> Result<&'a str, RuleError> {
        let quote = ["`", "\""].into_iter().find(|quote| self.take(quote));
        let parts = quote.and_then(|quote| self.rest.split_once(quote));
        // Escapes have a meaning only between double quotes.
        let parts = parts.filter(|(value, _)| quote == Some("`") || !value.contains('\\'));
        let (value, rest) = parts.ok_or_else(|| self.syntax_error())?;
        self.rest = rest;
        Ok(value)
    }
}

fn check_count(count: usize) -> Result<(), RuleError> {
    match count <= ALTERNATIVES_MAX {
        true => Ok(()),
        false => Err(RuleError::TooManyAlternatives),
    }
}

impl Match {
    fn and(&self, other: &Self) -> Result<Self, RuleError> {
        let mut both = self.clone();
        both.host = only(self.host.as_ref(), other.host.as_ref(), "host")?;
        both.path = only(self.path.as_ref(), other.path.as_ref(), "path")?;
        let conditions = &mut both.conditions;
        conditions.method = only(conditions.method.as_ref(), other.conditions.method.as_ref(), "method")?;
        conditions.headers.extend_from_slice(&other.conditions.headers);
        conditions.query.extend_from_slice(&other.conditions.query);
        Ok(both)
    }
}

fn only<T: Clone>(first: Option<&T>, second: Option<&T>, what: &'static str) -> Result<Option<T>, RuleError> {
    match first.and(second) {
        Some(_) => Err(RuleError::RepeatedMatcher(what)),
        None => Ok(first.or(second).cloned()),
    }
}

fn matcher(name: &str, values: &[&str]) -> Parsed {
    let lower = name.to_ascii_lowercase();
    let value_match = |key: &str, value: &str| {
        let is_regex = lower.ends_with("regexp");
        ValueMatch {
            name: key.to_string(),
            value: if is_regex {
                format!(".*(?:{value}).*")
            } else {
                value.to_string()
            },
            is_regex,
        }
    };
    let mut found = Match::default();
    match (lower.as_str(), values) {
        ("header" | "headers" | "headerregexp" | "headersregexp", [key, value]) => {
            found.conditions.headers = vec![value_match(&key.to_ascii_lowercase(), value)];
        }
        ("query" | "queryregexp", [key, value]) if !key.contains('=') => {
            found.conditions.query = vec![value_match(key, value)];
        }
        ("query", pairs) => {
            let pairs = pairs.iter().map(|&pair| pair.split_once('=').unwrap_or((pair, "")));
            found.conditions.query = pairs.map(|(key, value)| value_match(key, value)).collect();
        }
        _ => return values.iter().map(|value| simple_matcher(name, value)).collect(),
    }
    Ok(vec![found])
}

/// Reads one of the values of a matcher that accepts any of them.
fn simple_matcher(name: &str, value: &str) -> Result<Match, RuleError> {
    let invalid = || RuleError::UnsupportedMatcher {
        name: name.to_string(),
        value: value.to_string(),
    };
    let is_path = value.starts_with('/') && !value.contains('{');
    let start = |expression: String| Some(PathPattern::Regex(expression, RegexScope::Start));
    let mut found = Match::default();
    match name.to_ascii_lowercase().as_str() {
        "host" | "hostheader" => found.host = Some(value.parse().map_err(|_| invalid())?),
        "hostregexp" => found.host = Some(host_regex(value).ok_or_else(invalid)?),
        "path" if is_path => found.path = Some(format!("={value}").parse().map_err(|_| invalid())?),
        "pathprefix" if value == "/" => found.path = Some(PathPattern::all()),
        // The prefix may end inside a segment.
        "pathprefix" if is_path => found.path = start(escape(value)),
        "pathregexp" => {
            let anchored = value.strip_prefix('^').filter(|_| !value.contains('|'));
            found.path = start(anchored.map_or_else(|| format!(".*(?:{value})"), str::to_string));
        }
        "method" => found.conditions.method = Some(value.to_ascii_uppercase()),
        _ => return Err(invalid()),
    }
    Ok(found)
}

/// Returns the pattern for an expression of all hosts, of the subdomains of a domain, or of one host.
fn host_regex(text: &str) -> Option<HostPattern> {
    let text = text
        .trim_start_matches("(?i)")
        .trim_start_matches('^')
        .trim_end_matches('$');
    let (first, domain) = match text.strip_prefix('{') {
        // Version 2 writes `{NAME:EXPRESSION}.example.com`.
        Some(variable) => {
            let (variable, rest) = variable.split_once('}')?;
            let expression = variable.split_once(':').map_or("[^.]+", |(_, expression)| expression);
            (expression, rest.trim_start_matches('.').to_string())
        }
        None => {
            let (first, rest) = text.split_once(r"\.").unwrap_or((text, ""));
            (first, rest.replace(r"\.", "."))
        }
    };
    let label = match first {
        ".+" | ".*" if domain.is_empty() => return Some(HostPattern::Any),
        ".+" | ".*" => "**",
        "[^.]+" | "[a-z0-9-]+" | "[a-zA-Z0-9-]+" => "*",
        literal if literal.contains(['*', '.']) => return None,
        literal => literal,
    };
    format!("{label}.{domain}").parse().ok()
}

#[cfg(test)]
mod tests {
    use gantry_model::spec::IngressRule;

    use super::*;

    #[test]
    fn a_rule_becomes_its_alternatives_or_is_refused() {
        for (rule, expect) in [
            ("Host(`a.b`) && PathPrefix(`/v1.0`)", Some(r"a.b~/v1\.0")),
            ("Host(\"a.b\") && Path(`/x`)", Some("a.b=/x")),
            (
                "(Host(`a`) || Host(`b`)) && Path(`/x`, `/y`)",
                Some("a=/x a=/y b=/x b=/y"),
            ),
            ("Host(`a`) || Host(`b`) && PathRegexp(`^/x+`)", Some("a/ b~/x+")),
            (r"PathRegexp(`\.(js|css)$`)", Some(r"*~.*(?:\.(js|css)$)")),
            (
                "Method(`post`) && Header(`X-A`, `)&&`) && Query(`q`, `1`)",
                Some("*/ [POST, header x-a=)&&, query q=1]"),
            ),
            (
                r"HostRegexp(`^.+\.a\.b$`) || HostRegexp(`{name}.a.b`)",
                Some("**.a.b/ *.a.b/"),
            ),
            ("HostRegexp(`{any:.+}`)", Some("*/")),
            (r"HostRegexp(`^(a|b)\.c$`)", None),
            ("Path(`/{id:[0-9]+}`)", None),
            ("Host(`a`) && Host(`b`)", None),
            ("Host(`a`) && ClientIP(`10.0.0.0/8`)", None),
            ("!Host(`a`)", None),
            ("Host(a)", None),
            ("Host(`a`))", None),
            ("", None),
            ("(", None),
        ] {
            let show = |found: Match| {
                let host = found.host.unwrap_or(HostPattern::Any);
                let mut rule = IngressRule::new(host, found.path.unwrap_or(PathPattern::all()), None);
                rule.conditions = found.conditions.into();
                rule.to_string()
            };
            let shown = parse(rule).map(|all| all.into_iter().map(show).collect::<Vec<_>>().join(" "));
            assert_eq!(shown.ok().as_deref(), expect, "{rule}");
        }
    }
}
