//! What visitors see instead of an error, and while a site is in maintenance.

use serde::{Deserialize, Serialize};

use super::backend::WeightedBackend;
use super::pattern::HostPattern;
use crate::DurationMs;
use crate::net::Cidr;

/// Maximum size of a stored page, in bytes: room for styles and a small inline logo. Each rule has its own copy.
pub const PAGE_BYTES_MAX: usize = 64 << 10;

/// A page that replaces the responses with some statuses, whether a backend or the ingress gives them. gRPC calls never get one.
///
/// It has at most one of `html` and `backend`. With neither, or if the backend fails, the built-in page is sent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ErrorPage {
    /// The statuses, each from 400 to 599.
    pub statuses: Vec<u16>,
    /// The page itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub html: Option<String>,
    /// The backend that has the page. It gets a `GET` request with the client's headers, `X-Code`, `X-Format` and `X-Original-URI`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend: Option<WeightedBackend>,
    /// The path and query of that request, instead of `/` and the client's query. `{status}` stands for the status that the client
    /// gets, `{originalStatus}` for the replaced one, and `{url}` for the client's path and query, percent-encoded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The status that the client gets, instead of the replaced one. From 200 to 599.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// Whether the client gets the status of the backend's response instead.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub relays_status: bool,
}

impl ErrorPage {
    /// Parses a status such as `404`, or a range such as `500-599`. Returns `None` unless all are from 400 to 599.
    #[must_use]
    pub fn parse_statuses(text: &str) -> Option<Vec<u16>> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let first: u16 = first.trim().parse().ok()?;
        let last: u16 = last.trim().parse().ok()?;
        (400 <= first && first <= last && last <= 599).then(|| (first..=last).collect())
    }
}

/// Makes all rules of a namespace answer the requests for a host with 503.
///
/// It is stored in a route of its own, so that applying the site's services, Ingresses and routes does not end it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Maintenance {
    /// The hosts. If the patterns of several match a request, the most specific one applies.
    pub host: HostPattern,
    /// Clients in these networks are served as usual.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<Cidr>,
    /// The value of `Retry-After`, which is rounded up to seconds; not zero.
    pub retry_after: DurationMs,
    /// The page, instead of the rule's [`ErrorPage`] for 503 or the built-in one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub html: Option<String>,
}

impl Maintenance {
    /// Returns the name that the route must have, so that a namespace has at most one for a pattern.
    #[must_use]
    pub fn route_name(host: &HostPattern) -> String {
        format!("maintenance-{host}").replace('*', "_")
    }

    /// Describes its effect, such as `status 503, except for 192.0.2.0/24`.
    #[must_use]
    pub fn action(&self) -> String {
        let networks: Vec<String> = self.allow.iter().map(ToString::to_string).collect();
        let separator = if networks.is_empty() { "" } else { ", except for " };
        format!("status 503{separator}{}", networks.join(", "))
    }
}
