//! Session affinity: the sticky cookie, and the parts of a request whose hash selects a replica.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::boxed_or_default::static_default;
use crate::{BoxedOrDefault, DurationMs};

/// The cookie of session affinity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StickyCookie {
    /// Its name.
    pub name: String,
    /// Its path, instead of the [directory](super::PathPattern::directory) of the rule's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Its lifetime; the browser's session when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age: Option<DurationMs>,
    /// Its other attributes.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub attributes: BoxedOrDefault<CookieAttributes>,
}

impl StickyCookie {
    /// Returns a session cookie for the rule's path.
    pub fn named(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            path: None,
            max_age: None,
            attributes: BoxedOrDefault::default(),
        }
    }
}

/// Who may read a cookie, and with which requests it is sent. The default is `HttpOnly; SameSite=Lax`, and `Secure` over HTTPS.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CookieAttributes {
    /// The domain whose hosts all receive the cookie; only the request's host when absent.
    pub domain: Option<String>,
    /// Whether requests from other sites have the cookie.
    pub same_site: SameSite,
    /// Whether the cookie is `Secure`; only if it is set over HTTPS when absent.
    pub is_secure: Option<bool>,
    /// Whether `HttpOnly` is left out.
    pub allows_scripts: bool,
    /// Whether the cookie is `Partitioned`: browsers keep one for each site that embeds the host.
    pub is_partitioned: bool,
}

static_default!(CookieAttributes);

/// The `SameSite` attribute of a cookie.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SameSite {
    /// Of the requests from other sites, only navigations have the cookie.
    #[default]
    Lax,
    /// No request from another site has the cookie.
    Strict,
    /// All requests have the cookie. Browsers require `Secure` with this.
    None,
    /// The attribute is left out, and the browser decides.
    Omitted,
}

/// A part of a request that is hashed to select a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HashSource {
    /// The header with this name, in lower case.
    Header(String),
    /// The first cookie with this name.
    Cookie(String),
    /// The first query parameter with this name in any case, without decoding.
    Query(String),
    /// The client's address, as trusted proxies report it.
    Client,
    /// The host, without a port.
    Host,
    /// The normalized path, before any rewrite.
    Path,
    /// The whole query.
    QueryString,
}

impl fmt::Display for HashSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name) => write!(formatter, "header {name}"),
            Self::Cookie(name) => write!(formatter, "cookie {name}"),
            Self::Query(name) => write!(formatter, "query parameter {name}"),
            Self::Client => formatter.write_str("client address"),
            Self::Host => formatter.write_str("host"),
            Self::Path => formatter.write_str("path"),
            Self::QueryString => formatter.write_str("query"),
        }
    }
}
