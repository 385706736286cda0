//! What visitors see instead of an error, and while a site is in maintenance.

use serde::{Deserialize, Serialize};

use super::backend::WeightedBackend;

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
