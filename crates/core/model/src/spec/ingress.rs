//! HTTP ingress rules: which external requests are routed to a service, and how they are proxied.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::text_serde::serde_as_text;
use crate::{ByteSize, DataId, DurationMs, Name};

/// Default timeout for the start of a response, as nginx's `proxy_read_timeout`.
pub const INGRESS_TIMEOUT: DurationMs = DurationMs::secs(60);
/// Default number of retries against another replica.
pub const INGRESS_RETRIES: u32 = 2;
/// Maximum number of retries that a rule may set.
pub const INGRESS_RETRIES_MAX: u32 = 10;
/// The default ACME directory: Let's Encrypt.
pub const ACME_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// Longest host name (RFC 1035, 2.3.4).
pub const HOST_LENGTH_MAX: usize = 253;

/// A rule that routes requests for a host and path to the service's replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IngressRule {
    /// The hosts to match.
    pub host: HostPattern,
    /// The paths to match.
    pub path: PathPattern,
    /// The container port; may be absent only with a redirect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The upstream protocol.
    #[serde(default, skip_serializing_if = "UpstreamProtocol::is_default")]
    pub protocol: UpstreamProtocol,
    /// If set, the rule is also served over HTTPS with this certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<IngressTls>,
    /// Name of the sticky-session cookie.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sticky: Option<String>,
    /// Timeout for the start of a response.
    #[serde(default = "timeout_default")]
    pub timeout: DurationMs,
    /// Number of retries for requests that are safe to retry.
    #[serde(default = "retries_default")]
    pub retries: u32,
    /// Redirects requests instead of proxying them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect: Option<IngressRedirect>,
    /// Maximum request body size; unlimited when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body_max: Option<ByteSize>,
}

const fn timeout_default() -> DurationMs {
    INGRESS_TIMEOUT
}

const fn retries_default() -> u32 {
    INGRESS_RETRIES
}

impl IngressRule {
    /// A rule with the defaults.
    #[must_use]
    pub const fn new(host: HostPattern, path: PathPattern, port: Option<u16>) -> Self {
        Self {
            host,
            path,
            port,
            protocol: UpstreamProtocol::Http,
            tls: None,
            sticky: None,
            timeout: INGRESS_TIMEOUT,
            retries: INGRESS_RETRIES,
            redirect: None,
            body_max: None,
        }
    }

    /// Returns the secrets that the rule references.
    pub fn secrets(&self) -> impl Iterator<Item = &SecretRef> {
        let tls = self.tls.iter();
        tls.flat_map(|tls| std::iter::once(&tls.secret).chain(&tls.key))
    }

    /// Returns the secret references mutably, so that their ids can be resolved.
    pub fn secrets_mut(&mut self) -> impl Iterator<Item = &mut SecretRef> {
        let tls = self.tls.iter_mut();
        tls.flat_map(|tls| std::iter::once(&mut tls.secret).chain(&mut tls.key))
    }
}

impl fmt::Display for IngressRule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{}", self.host, self.path)
    }
}

/// The protocol between the ingress and replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpstreamProtocol {
    /// HTTP/1.1
    #[default]
    Http,
    /// Cleartext HTTP/2 with prior knowledge, as gRPC requires.
    H2c,
}

impl UpstreamProtocol {
    /// Whether it is HTTP/1.1.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::Http
    }
}

/// The source of a TLS certificate and key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IngressTls {
    /// Certificate chain in PEM, with the key unless that has a secret of its own.
    pub secret: SecretRef,
    /// The key in PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<SecretRef>,
    /// If set, the cluster obtains the certificate via ACME, stores it in the secret and renews it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acme: Option<Acme>,
}

/// An ACME CA (RFC 8555).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Acme {
    /// The ACME directory URL.
    pub directory: String,
    /// Contact address for certificate problems.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
}

/// A secret of the application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretRef {
    /// Key in the application's `secrets`.
    pub source: Name,
    /// The version of its content, filled in by the control plane at `apply`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<DataId>,
}

/// A redirect with status 308 (RFC 9110, 15.4.9), which preserves method and body.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IngressRedirect {
    /// Redirect HTTP to the same URL over HTTPS; HTTPS requests are served.
    Https,
    /// Redirect to this origin, such as `https://www.example.com`, preserving path and query.
    To(String),
}

/// The error for an invalid host or path pattern.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {what} '{text}': {hint}")]
pub struct PatternError {
    text: String,
    what: &'static str,
    hint: &'static str,
}

/// A host pattern: `shop.example.com`, `*.example.com` for any single label, or `*` for all hosts. Lower case, without
/// a port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum HostPattern {
    /// Exactly this host.
    Exact(String),
    /// Any single label followed by this domain.
    Wildcard(String),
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
            Self::Any => true,
        }
    }
}

impl fmt::Display for HostPattern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(host) => formatter.write_str(host),
            Self::Wildcard(parent) => write!(formatter, "*.{parent}"),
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
        let (host, is_wildcard) = match lower.strip_prefix("*.") {
            Some(parent) => (parent, true),
            None => (lower.as_str(), false),
        };
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        let label = |label: &str| !label.is_empty() && label.len() <= 63 && label.bytes().all(allowed);
        if host.len() > HOST_LENGTH_MAX || !host.split('.').all(label) {
            return Err(PatternError {
                text: text.to_string(),
                what: "host",
                hint: "expected a name such as shop.example.com, *.example.com for any one subdomain label, or * for all hosts",
            });
        }
        let host = host.to_string();
        Ok(if is_wildcard {
            Self::Wildcard(host)
        } else {
            Self::Exact(host)
        })
    }
}

/// A path pattern: `/api` for a prefix match, or `=/api` for an exact match.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PathPattern {
    /// A prefix of whole segments, without a trailing slash; the empty string matches all paths.
    Prefix(String),
    /// Exactly this path.
    Exact(String),
}

impl PathPattern {
    /// All paths.
    #[must_use]
    pub const fn all() -> Self {
        Self::Prefix(String::new())
    }

    /// Returns whether the pattern matches a path, given without the query.
    #[must_use]
    pub fn matches(&self, path: &str) -> bool {
        match self {
            Self::Exact(own) => own == path,
            Self::Prefix(own) => path
                .strip_prefix(own.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
        }
    }
}

impl fmt::Display for PathPattern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Prefix(path) if path.is_empty() => formatter.write_str("/"),
            Self::Prefix(path) => formatter.write_str(path),
            Self::Exact(path) => write!(formatter, "={path}"),
        }
    }
}

impl FromStr for PathPattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        let (path, is_exact) = match text.strip_prefix('=') {
            Some(path) => (path, true),
            None => (text, false),
        };
        let plain = |byte: u8| byte.is_ascii_graphic() && !b"?#\"<>\\^`{|}".contains(&byte);
        let has_dot_segment = path.split('/').any(|segment| segment == "." || segment == "..");
        if !path.starts_with('/') || !path.bytes().all(plain) || has_dot_segment {
            return Err(PatternError {
                text: text.to_string(),
                what: "path",
                hint: "expected /api for a prefix match, or =/api for an exact match",
            });
        }
        let path = if is_exact { path } else { path.trim_end_matches('/') };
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
            ("*", "anything", true),
        ] {
            let pattern: HostPattern = pattern.parse().expect("valid host");
            assert_eq!(pattern.matches(host), matches, "{pattern} {host}");
            assert_eq!(pattern.to_string().parse(), Ok(pattern));
        }
        for text in ["", "*.", "a..b", "a b", "a:80", "*.*", "http://a"] {
            assert!(text.parse::<HostPattern>().is_err(), "{text}");
        }
    }

    #[test]
    fn paths_match_whole_segments() {
        for (pattern, path, matches) in [
            ("/", "/", true),
            ("/", "/api", true),
            ("/api", "/api", true),
            ("/api/", "/api/v1", true),
            ("/api", "/apis", false),
            ("=/api", "/api", true),
            ("=/api", "/api/", false),
            ("=/", "/", true),
        ] {
            let pattern: PathPattern = pattern.parse().expect("valid path");
            assert_eq!(pattern.matches(path), matches, "{pattern} {path}");
            assert_eq!(pattern.to_string().parse(), Ok(pattern));
        }
        for text in ["", "api", "/a?b", "/a/../b", "= /a", "/a b"] {
            assert!(text.parse::<PathPattern>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_rule_round_trips() {
        let mut rule = IngressRule::new(HostPattern::Any, PathPattern::all(), Some(80));
        rule.redirect = Some(IngressRedirect::To("https://a".into()));
        let text = serde_json::to_string(&rule).expect("rule serializes");
        assert_eq!(serde_json::from_str::<IngressRule>(&text).ok(), Some(rule), "{text}");
    }
}
