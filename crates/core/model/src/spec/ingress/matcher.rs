//! Defines which rule gets a request: of those whose [`Matcher`] finds no mismatch, the one with the lowest [`Precedence`].
//!
//! The proxy's index, its fuzz test and `gantry explain` all use these two.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::expression::{Expression, RegexError, RegexScope, compile_regex};
use super::pattern::{HostPattern, PathPattern};
use super::work::{Meter, WorkError};
use crate::boxed_or_default::{is_default, static_default};
use crate::{BoxedOrDefault, Name, Timestamp};

/// The steps for looking up a header or a query parameter, besides those for its bytes.
const LOOKUP_STEPS: u64 = 4;

/// What a request must have besides a host and path. The default accepts all requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Conditions {
    /// The method, in upper case.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// Headers, with names in lower case. The values of a repeated header are joined with commas.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<ValueMatch>,
    /// Query parameters, which are decoded. Of a repeated parameter, the first counts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub query: Vec<ValueMatch>,
    /// Whether a request that a rewrite has rerouted does not match.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skips_rerouted: bool,
    /// A higher priority wins over any path. Among rules with the same one above zero, paths do not count either.
    #[serde(skip_serializing_if = "is_default")]
    pub priority: u32,
}

static_default!(Conditions);

impl Conditions {
    /// Empties the values that headers and query parameters must have, and keeps their names.
    pub fn clear_values(&mut self) {
        for condition in self.headers.iter_mut().chain(&mut self.query) {
            condition.value.clear();
        }
    }
}

impl fmt::Display for Conditions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let headers = self.headers.iter().map(|header| format!("header {header}"));
        let query = self.query.iter().map(|parameter| format!("query {parameter}"));
        let mut parts: Vec<String> = self.method.iter().cloned().chain(headers).chain(query).collect();
        parts.extend(self.skips_rerouted.then(|| "not rerouted".to_string()));
        parts.extend((self.priority > 0).then(|| format!("priority {}", self.priority)));
        formatter.write_str(&parts.join(", "))
    }
}

/// A header or query parameter that must be present with a value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ValueMatch {
    /// The name.
    pub name: String,
    /// The value.
    pub value: String,
    /// Whether `value` is a regular expression for the whole value.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_regex: bool,
}

impl ValueMatch {
    /// Compiles the value, if it is a regular expression.
    ///
    /// # Errors
    /// Fails if it is invalid or too large.
    pub fn regex(&self) -> Result<Option<Expression>, RegexError> {
        let compile = || compile_regex(&self.value, RegexScope::Whole);
        self.is_regex.then(compile).transpose()
    }

    fn accepts(&self, regex: Option<&Expression>, value: Option<&[u8]>, meter: &impl Meter) -> Result<bool, WorkError> {
        match (regex, value) {
            (Some(regex), Some(value)) => regex.is_match(value, meter),
            _ => Ok(value == Some(self.value.as_bytes())),
        }
    }
}

impl fmt::Display for ValueMatch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operator = if self.is_regex { '~' } else { '=' };
        write!(formatter, "{}{operator}{}", self.name, self.value)
    }
}

/// The parts of a request that rules match.
pub trait HttpRequest {
    /// The host in lower case, without a port.
    fn host(&self) -> &str;
    /// The [normalized](crate::url_path::normalize) path.
    fn path(&self) -> &str;
    /// The method.
    fn method(&self) -> &str;
    /// The values of the header with this lower-case name, joined with commas.
    fn header(&self, name: &str) -> Option<Cow<'_, [u8]>>;
    /// The query as it was sent, without `?`.
    fn query(&self) -> &str;
    /// Whether a rewrite has rerouted it.
    fn is_rerouted(&self) -> bool {
        false
    }
}

/// A request that is only described.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlainRequest {
    /// See [`HttpRequest::host`].
    pub host: String,
    /// See [`HttpRequest::path`].
    pub path: String,
    /// See [`HttpRequest::method`].
    pub method: String,
    /// Names in any case, and values.
    pub headers: Vec<(String, String)>,
    /// See [`HttpRequest::query`].
    pub query: String,
}

impl HttpRequest for PlainRequest {
    fn host(&self) -> &str {
        &self.host
    }

    fn path(&self) -> &str {
        &self.path
    }

    fn method(&self) -> &str {
        &self.method
    }

    fn header(&self, name: &str) -> Option<Cow<'_, [u8]>> {
        let named = self.headers.iter().filter(|(own, _)| own.eq_ignore_ascii_case(name));
        let values: Vec<&str> = named.map(|(_, value)| value.as_str()).collect();
        (!values.is_empty()).then(|| Cow::Owned(values.join(",").into_bytes()))
    }

    fn query(&self) -> &str {
        &self.query
    }
}

/// The first part of a rule that a request does not match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mismatch<'a> {
    /// The host.
    Host(&'a HostPattern),
    /// The path.
    Path(&'a PathPattern),
    /// The method.
    Method(&'a str),
    /// A header.
    Header(&'a ValueMatch),
    /// A query parameter.
    Query(&'a ValueMatch),
    /// The request has been rerouted.
    Rerouted,
}

impl fmt::Display for Mismatch<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host(host) => write!(formatter, "the host does not match {host}"),
            Self::Path(path) => write!(formatter, "the path does not match {path}"),
            Self::Method(method) => write!(formatter, "the method is not {method}"),
            Self::Header(header) => write!(formatter, "no header matches {header}"),
            Self::Rerouted => formatter.write_str("the request has been rerouted"),
            Self::Query(parameter) => write!(formatter, "no query parameter matches {parameter}"),
        }
    }
}

/// The match of a rule, with its regular expressions compiled.
#[derive(Debug, Clone)]
pub struct Matcher {
    host: HostPattern,
    path: PathPattern,
    conditions: BoxedOrDefault<Conditions>,
    path_regex: Option<Expression>,
    /// One entry for each header, then one for each query parameter.
    value_regexes: Vec<Option<Expression>>,
}

impl Matcher {
    /// Compiles a match; see [`IngressRule::matcher`](crate::spec::IngressRule::matcher).
    pub(super) fn new(
        host: &HostPattern,
        path: &PathPattern,
        conditions: &BoxedOrDefault<Conditions>,
    ) -> Result<Self, RegexError> {
        let values = conditions.headers.iter().chain(&conditions.query);
        Ok(Self {
            host: host.clone(),
            path: path.clone(),
            conditions: conditions.clone(),
            path_regex: match path {
                PathPattern::Regex(text, scope) => Some(compile_regex(text, *scope)?),
                PathPattern::Prefix(_) | PathPattern::Exact(_) => None,
            },
            value_regexes: values.map(ValueMatch::regex).collect::<Result<_, _>>()?,
        })
    }

    /// Iterates over the regular expressions.
    pub fn expressions(&self) -> impl Iterator<Item = &Expression> {
        self.path_regex.iter().chain(self.value_regexes.iter().flatten())
    }

    /// Returns whether the request matches.
    ///
    /// # Errors
    /// Fails if `meter` refuses the work.
    pub fn matches(&self, request: &impl HttpRequest, meter: &impl Meter) -> Result<bool, WorkError> {
        Ok(self.mismatch(request, meter)?.is_none())
    }

    /// Returns why the request does not match, or `None` if it does.
    ///
    /// # Errors
    /// Fails if `meter` refuses the work.
    pub fn mismatch(&self, request: &impl HttpRequest, meter: &impl Meter) -> Result<Option<Mismatch<'_>>, WorkError> {
        if !self.host.matches(request.host()) {
            return Ok(Some(Mismatch::Host(&self.host)));
        }
        if !self.matches_path(request.path(), meter)? {
            return Ok(Some(Mismatch::Path(&self.path)));
        }
        let Conditions {
            method,
            headers,
            query,
            skips_rerouted,
            priority: _,
        } = &*self.conditions;
        if *skips_rerouted && request.is_rerouted() {
            return Ok(Some(Mismatch::Rerouted));
        }
        if let Some(method) = method.as_deref().filter(|method| *method != request.method()) {
            return Ok(Some(Mismatch::Method(method)));
        }
        let mut regexes = self.value_regexes.iter();
        for (header, regex) in headers.iter().zip(&mut regexes) {
            let value = meter.run(LOOKUP_STEPS, || request.header(&header.name))?;
            if let Some(Cow::Owned(joined)) = &value {
                // The size of a repeated header is known only once it has been joined.
                meter.run(joined.len() as u64, || ())?;
            }
            if !header.accepts(regex.as_ref(), value.as_deref(), meter)? {
                return Ok(Some(Mismatch::Header(header)));
            }
        }
        for (parameter, regex) in query.iter().zip(regexes) {
            let steps = LOOKUP_STEPS + request.query().len() as u64;
            let value = meter.run(steps, || query_value(request.query(), &parameter.name))?;
            if !parameter.accepts(regex.as_ref(), value.as_deref(), meter)? {
                return Ok(Some(Mismatch::Query(parameter)));
            }
        }
        Ok(None)
    }

    fn matches_path(&self, path: &str, meter: &impl Meter) -> Result<bool, WorkError> {
        Ok(match &self.path {
            PathPattern::Exact(own) => own == path,
            PathPattern::Prefix(own) => path
                .strip_prefix(own.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
            PathPattern::Regex(..) => match &self.path_regex {
                Some(regex) => regex.is_match(path.as_bytes(), meter)?,
                None => false,
            },
        })
    }
}

/// Returns the decoded value of the first parameter with this name.
fn query_value<'a>(query: &'a str, name: &str) -> Option<Cow<'a, [u8]>> {
    let mut pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let (_, value) = pairs.find(|(own, _)| *decode(own) == *name.as_bytes())?;
    Some(decode(value))
}

/// Decodes `application/x-www-form-urlencoded` text. An invalid escape stands for itself.
fn decode(text: &str) -> Cow<'_, [u8]> {
    let mut rest = text.as_bytes();
    if !text.contains(['%', '+']) {
        return Cow::Borrowed(rest);
    }
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let mut decoded = Vec::with_capacity(rest.len());
    while let [first, tail @ ..] = rest {
        if let [b'%', high, low, after @ ..] = rest
            && let Some((high, low)) = digit(*high).zip(digit(*low))
        {
            decoded.extend(u8::try_from(high * 16 + low));
            rest = after;
        } else {
            decoded.push(if *first == b'+' { b' ' } else { *first });
            rest = tail;
        }
    }
    Cow::Owned(decoded)
}

/// The service or route that has a rule. Of two equal matches, that with the lower source wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RuleSource {
    /// Its creation time.
    pub created_at: Timestamp,
    /// Its namespace.
    pub namespace: Name,
    /// Its name.
    pub name: Name,
}

/// The rank of a rule among those that match a request, as in the Gateway API. The lowest wins; fields are compared in order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Precedence {
    /// See [`HostPattern::specificity`].
    pub host: Reverse<usize>,
    /// See [`Conditions::priority`].
    pub priority: Reverse<u32>,
    /// See [`PathPattern::specificity`].
    pub path: Reverse<usize>,
    /// Whether the rule has a method.
    pub method: Reverse<bool>,
    /// The number of headers.
    pub headers: Reverse<usize>,
    /// The number of query parameters.
    pub query: Reverse<usize>,
    /// The service or route.
    pub source: RuleSource,
    /// The rule's position in it.
    pub index: usize,
}

impl Precedence {
    /// Returns what a rule with this precedence has over one with a higher precedence, such as `a more specific path`.
    #[must_use]
    pub fn advantage_over(&self, other: &Self) -> &'static str {
        let criteria = [
            (self.host != other.host, "a more specific host"),
            (self.priority != other.priority, "a higher priority"),
            (self.path != other.path, "a more specific path"),
            (self.method != other.method, "a method"),
            (self.headers != other.headers, "more headers"),
            (self.query != other.query, "more query parameters"),
            (self.source.created_at != other.source.created_at, "an older route"),
            (self.source != other.source, "a route whose name comes first"),
        ];
        let deciding = criteria.into_iter().find(|(differs, _)| *differs);
        deciding.map_or("an earlier position in the route", |(_, advantage)| advantage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{IngressRule, StepBudget};

    fn rule(host: &str, path: &str) -> IngressRule {
        IngressRule::new(host.parse().unwrap(), path.parse().unwrap(), None)
    }

    fn value(name: &str, value: &str, is_regex: bool) -> ValueMatch {
        ValueMatch {
            name: name.to_string(),
            value: value.to_string(),
            is_regex,
        }
    }

    fn request(path: &str) -> PlainRequest {
        PlainRequest {
            host: "a.b.test".to_string(),
            path: path.to_string(),
            method: "GET".to_string(),
            ..PlainRequest::default()
        }
    }

    #[test]
    fn paths_match_by_their_kind() {
        for (pattern, path, matches) in [
            ("/", "/api", true),
            ("/api/", "/api", true),
            ("/api", "/api/v1", true),
            ("/api", "/apis", false),
            ("=/api", "/api", true),
            ("=/api", "/api/", false),
            ("~/a.i", "/apis", true),
            ("~/api", "/v1/api", false),
            ("~/api", "/API", false),
            ("~*/api", "/API", true),
            ("=~/a.i", "/api", true),
            ("=~/a.i", "/apis", false),
        ] {
            let matcher = rule("*", pattern).matcher().unwrap();
            assert_eq!(
                matcher.matches(&request(path), &StepBudget::default()),
                Ok(matches),
                "{pattern} {path}"
            );
        }
    }

    #[test]
    fn the_first_mismatch_is_reported() {
        let mut rule = rule("**.test", "/api");
        rule.conditions.method = Some("POST".to_string());
        rule.conditions.headers = vec![value("x-version", "v[0-9]", true)];
        rule.conditions.query = vec![value("q", "a b", false)];
        let matcher = rule.matcher().unwrap();
        let reason = |request: &PlainRequest| {
            matcher
                .mismatch(request, &StepBudget::default())
                .unwrap()
                .map(|mismatch| mismatch.to_string())
        };
        assert_eq!(reason(&request("/")).unwrap(), "the path does not match /api");
        let mut request = request("/api");
        assert_eq!(reason(&request).unwrap(), "the method is not POST");
        request.method = "POST".to_string();
        request.headers = vec![("X-Version".to_string(), "v10".to_string())];
        assert_eq!(reason(&request).unwrap(), "no header matches x-version~v[0-9]");
        request.headers[0].1 = "v1".to_string();
        request.query = "q=%&q=a+b".to_string();
        assert_eq!(reason(&request).unwrap(), "no query parameter matches q=a b");
        request.query = "r&%71=%61+b".to_string();
        assert_eq!(reason(&request), None);
    }

    #[test]
    fn precedence_compares_a_tuple() {
        let with = |change: fn(&mut Conditions)| {
            let mut rule = rule("*", "/");
            change(&mut rule.conditions);
            rule
        };
        let ranked = [
            rule("a.b.test", "/"),
            rule("*.b.test", "/"),
            rule("**.b.test", "/"),
            rule("**.test", "=/api/v1"),
            rule("*", "=/api/v1"),
            rule("*", "~*/api(/|$)(.*)"),
            rule("*", "/api/v1"),
            rule("*", "=~/api/.*"),
            rule("*", "/api"),
            rule("*", "=~/[^/]+/version1"),
            with(|conditions| conditions.method = Some("GET".to_string())),
            with(|conditions| conditions.headers = vec![value("a", "b", false)]),
            with(|conditions| conditions.query = vec![value("a", "b", false)]),
            rule("*", "/"),
        ];
        let source = |created_at| RuleSource {
            created_at: Timestamp(created_at),
            namespace: Name::new("shop").unwrap(),
            name: Name::new("web").unwrap(),
        };
        for pair in ranked.windows(2) {
            assert!(
                pair[0].precedence(source(2), 1) < pair[1].precedence(source(1), 0),
                "{}",
                pair[0]
            );
        }
        let older = ranked[0].precedence(source(1), 1);
        let newer = ranked[0].precedence(source(2), 0);
        assert!(older < newer);
        assert_eq!(older.advantage_over(&newer), "an older route");
    }
}
