//! The filters of a rule: redirects, rewrites, header changes, mirrors and CORS.

use std::borrow::Cow;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::backend::{HeaderChanges, Mirror, WeightedBackend};
use super::compression::Compression;
use super::computed::{ComputedHeader, ConditionalRewrite, DirectResponse};
use super::expression::{Expression, RegexError, RegexScope, compile_regex};
use super::page::ErrorPage;
use super::pattern::PathPattern;
use super::work::{Meter, WorkError};
use crate::DurationMs;
use crate::boxed_or_default::{is_default, static_default};

/// The statuses that a redirect can have.
pub const REDIRECT_STATUSES: [u16; 5] = [301, 302, 303, 307, 308];

/// How a rule changes requests and responses, or answers requests itself. The default changes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Filters {
    /// The answer to every request, for a rule that cannot be carried out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fixed_response: Option<FixedResponse>,
    /// Whether a request without TLS is redirected to the same URL over HTTPS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub requires_https: bool,
    /// Like `requires_https`, but only while a rule of the same namespace asks for a certificate for the request's host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub prefers_https: bool,
    /// Whether a rule without `tls` asks for the cluster's default certificate. It is reported as failed if its host gets none.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub wants_default_certificate: bool,
    /// The status of that redirect, instead of 308. One of [`REDIRECT_STATUSES`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub https_status: Option<u16>,
    /// Whether a `GET` request is redirected with 301 instead of 308, and with 302 instead of 307.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_legacy_get_statuses: bool,
    /// The first of these that matches applies, instead of `respond` and `rewrite_path`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rewrites: Vec<ConditionalRewrite>,
    /// The answer to a request that the protections have admitted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub respond: Option<DirectResponse>,
    /// The first of these that matches answers the request.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub url_redirects: Vec<UrlRedirect>,
    /// The answer to all other requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redirect: Option<Redirect>,
    /// The `Host` that the backend receives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rewrite_host: Option<String>,
    /// The path that the backend receives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rewrite_path: Option<PathRewrite>,
    /// Whether `X-Forwarded-Prefix` is the first group of that rewrite's regular expression. Without a match, the header is removed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub forwards_prefix: bool,
    /// Changes of the request's headers.
    #[serde(skip_serializing_if = "is_default")]
    pub request_headers: HeaderChanges,
    /// Changes of the response's headers.
    #[serde(skip_serializing_if = "is_default")]
    pub response_headers: HeaderChanges,
    /// Headers that are set after those changes, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub computed_headers: Vec<ComputedHeader>,
    /// The value of `Strict-Transport-Security`, which only responses over HTTPS get (RFC 6797, 7.2). If the rule asks for a
    /// certificate, the other rules of its namespace for the host inherit the value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hsts: Option<String>,
    /// The backends that get copies of the changed request.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<Mirror>,
    /// The backend that gets the requests of another while that does not exist, or has no replica and does not sleep.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fallback: Option<WeightedBackend>,
    /// The first of these with the status of a response replaces that response.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub error_pages: Vec<ErrorPage>,
    /// If set, the responses of backends are compressed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,
    /// If set, the ingress answers preflight requests and adds the CORS headers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cors: Option<Cors>,
}

static_default!(Filters);

impl Filters {
    /// Returns whether a conditional rewrite or a direct response may keep a path from the backends.
    #[must_use]
    pub const fn intercepts(&self) -> bool {
        self.respond.is_some() || !self.rewrites.is_empty()
    }

    /// Iterates over the mirrors, the fallback and the backends of the error pages.
    pub fn backends(&self) -> impl Iterator<Item = &WeightedBackend> {
        let mirrors = self.mirrors.iter().map(|mirror| &mirror.backend);
        let pages = self.error_pages.iter().filter_map(|page| page.backend.as_ref());
        mirrors.chain(&self.fallback).chain(pages)
    }

    /// Like [`Self::backends`], for resolving them.
    pub fn backends_mut(&mut self) -> impl Iterator<Item = &mut WeightedBackend> {
        let mirrors = self.mirrors.iter_mut().map(|mirror| &mut mirror.backend);
        let pages = self.error_pages.iter_mut().filter_map(|page| page.backend.as_mut());
        mirrors.chain(&mut self.fallback).chain(pages)
    }

    /// Returns the status of the redirect to HTTPS for a request with this method.
    #[must_use]
    pub fn https_status_for(&self, method: &str) -> u16 {
        self.status_for(method, self.https_status.unwrap_or(308))
    }

    /// Returns the status that a request with this method gets from a redirect with `status`.
    #[must_use]
    pub fn status_for(&self, method: &str, status: u16) -> u16 {
        match (self.has_legacy_get_statuses && method == "GET", status) {
            (true, 307) => 302,
            (true, 308) => 301,
            _ => status,
        }
    }
}

/// An error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FixedResponse {
    /// The status, from 400 to 599.
    pub status: u16,
    /// Why the rule is not served. It is for the rule's owner, and is not sent to clients.
    pub reason: String,
}

/// The scheme of a URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scheme {
    /// `http`
    Http,
    /// `https`
    Https,
}

impl Scheme {
    /// Returns the port of a URL without one.
    #[must_use]
    pub const fn default_port(self) -> u16 {
        match self {
            Self::Http => 80,
            Self::Https => 443,
        }
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Http => "http",
            Self::Https => "https",
        })
    }
}

/// A redirect to the request's URL with some parts replaced. The query is kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Redirect {
    /// The new scheme.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheme: Option<Scheme>,
    /// The new host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The new port. If absent, it is the default port of `scheme`, or without that the listener's port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The new path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PathRewrite>,
    /// One of [`REDIRECT_STATUSES`].
    pub status: u16,
}

impl Redirect {
    /// Returns a redirect that replaces nothing yet.
    #[must_use]
    pub const fn with_status(status: u16) -> Self {
        Self {
            scheme: None,
            host: None,
            port: None,
            path: None,
            status,
        }
    }

    /// Returns the start of the location, such as `https://example.com:8443`, given a request's scheme and host and the listener's port.
    #[must_use]
    pub fn origin(&self, scheme: Scheme, host: &str, listener_port: u16) -> String {
        let port = self.port.or(self.scheme.map(Scheme::default_port));
        let port = port.unwrap_or(listener_port);
        let scheme = self.scheme.unwrap_or(scheme);
        let origin = match self.host.as_deref().unwrap_or(host) {
            address if address.contains(':') => format!("{scheme}://[{address}]"),
            name => format!("{scheme}://{name}"),
        };
        if port == scheme.default_port() {
            origin
        } else {
            format!("{origin}:{port}")
        }
    }
}

/// A redirect for the requests whose URL matches a regular expression.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UrlRedirect {
    /// Searched for in `SCHEME://HOST[:PORT]/PATH[?QUERY]`.
    pub pattern: String,
    /// Replaces the first match; `${1}` is the first group.
    pub location: String,
    /// One of [`REDIRECT_STATUSES`].
    pub status: u16,
}

impl UrlRedirect {
    /// Compiles the pattern.
    ///
    /// # Errors
    /// Fails if it is invalid or too large.
    pub fn regex(&self) -> Result<Expression, RegexError> {
        compile_regex(&self.pattern, RegexScope::Anywhere)
    }

    /// Returns the location for a URL, or `None` if it does not match. `regex` is the result of [`Self::regex`].
    ///
    /// # Errors
    /// Fails if `meter` refuses the work, or the text would grow by more than 8 KiB.
    pub fn apply(&self, regex: &Expression, url: &str, meter: &impl Meter) -> Result<Option<String>, WorkError> {
        regex.replace(url, &self.location, meter)
    }
}

/// A change of a path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PathRewrite {
    /// Replaces all of it.
    Full(String),
    /// Replaces the prefix that the rule has matched. Trailing slashes of the replacement do not count.
    Prefix(String),
    /// Replaces the first match of a regular expression, if any.
    Regex {
        /// Searched for anywhere in the path.
        pattern: String,
        /// `${1}` is the first group. It may contain `?` and a query, which then precedes that of the request.
        replacement: String,
    },
}

impl PathRewrite {
    /// Compiles the regular expression, if there is one.
    ///
    /// # Errors
    /// Fails if it is invalid or too large.
    pub fn regex(&self) -> Result<Option<Expression>, RegexError> {
        match self {
            Self::Regex { pattern, .. } => compile_regex(pattern, RegexScope::Anywhere).map(Some),
            Self::Full(_) | Self::Prefix(_) => Ok(None),
        }
    }

    /// Returns the new form of a path that has matched a pattern. It starts with `/`. `regex` is the result of [`Self::regex`].
    ///
    /// # Errors
    /// Fails if `meter` refuses the work, or the text would grow by more than 8 KiB.
    pub fn apply<'a>(
        &'a self,
        regex: Option<&Expression>,
        matched: &PathPattern,
        path: &'a str,
        meter: &impl Meter,
    ) -> Result<Cow<'a, str>, WorkError> {
        let rewritten = match self {
            Self::Full(replacement) => Cow::Borrowed(replacement.as_str()),
            Self::Prefix(replacement) => {
                let rest = match matched {
                    PathPattern::Prefix(prefix) => path.strip_prefix(prefix.as_str()).unwrap_or(path),
                    PathPattern::Exact(_) | PathPattern::Regex(..) => "",
                };
                match replacement.trim_end_matches('/') {
                    "" => Cow::Borrowed(rest),
                    start => Cow::Owned([start, rest].concat()),
                }
            }
            Self::Regex { replacement, .. } => {
                let replaced = regex.map(|regex| regex.replace(path, replacement, meter));
                replaced.transpose()?.flatten().map_or(Cow::Borrowed(path), Cow::Owned)
            }
        };
        if rewritten.starts_with('/') {
            Ok(rewritten)
        } else {
            Ok(Cow::Owned(format!("/{rewritten}")))
        }
    }
}

/// Which other origins may read responses, as the Fetch Standard defines. In the lists of methods and headers, `*` stands for all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cors {
    /// `*`, or `SCHEME://HOST[:PORT]` with a host that may be `*` or start with `*.` for one or more labels.
    pub origins: Vec<String>,
    /// The methods that they may use.
    pub methods: Vec<String>,
    /// The request headers that they may send.
    pub headers: Vec<String>,
    /// The response headers that they may read.
    pub exposed_headers: Vec<String>,
    /// Whether they may send cookies and other credentials.
    pub allows_credentials: bool,
    /// How long a browser may cache the response to a preflight request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_age: Option<DurationMs>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::StepBudget;

    #[test]
    fn paths_are_rewritten() {
        let prefix = |text: &str| PathRewrite::Prefix(text.to_string());
        let regex = |pattern: &str, replacement: &str| PathRewrite::Regex {
            pattern: pattern.to_string(),
            replacement: replacement.to_string(),
        };
        for (matched, rewrite, path, expected) in [
            ("/to/", prefix("/new/"), "/to", "/new"),
            ("/to", prefix("/new"), "/to/", "/new/"),
            ("/to", prefix("/"), "/to/a", "/a"),
            ("/to", prefix(""), "/to", "/"),
            ("/", prefix("/new"), "/a", "/new/a"),
            ("/to", PathRewrite::Full("/new".to_string()), "/to/a", "/new"),
            ("/", regex("^/app(/|$)(.*)", "/${2}"), "/app/a/b", "/a/b"),
            ("/", regex("^/app", ""), "/apple", "/le"),
            ("/", regex("^/app", ""), "/other", "/other"),
        ] {
            let compiled = rewrite.regex().expect("valid expression");
            let matched = matched.parse().expect("valid path");
            assert_eq!(
                rewrite
                    .apply(compiled.as_ref(), &matched, path, &StepBudget::default())
                    .unwrap(),
                expected,
                "{rewrite:?} {path}"
            );
        }
    }

    #[test]
    fn a_redirect_keeps_the_port_only_with_the_scheme() {
        let mut redirect = Redirect::with_status(302);
        assert_eq!(redirect.origin(Scheme::Http, "a.test", 8080), "http://a.test:8080");
        assert_eq!(redirect.origin(Scheme::Http, "::1", 80), "http://[::1]");
        redirect.scheme = Some(Scheme::Https);
        assert_eq!(redirect.origin(Scheme::Http, "a.test", 8080), "https://a.test");
        redirect.port = Some(80);
        assert_eq!(redirect.origin(Scheme::Http, "a.test", 8080), "https://a.test:80");
    }
}
