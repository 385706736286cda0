//! The protections of a rule: address lists, rate limits and authentication.
//!
//! **Invariant:** a rule whose protection cannot be enforced, for example without its secret, keeps its requests and answers an error.

use serde::{Deserialize, Serialize};

use super::backend::WeightedBackend;
use super::tls::SecretRef;
use crate::DurationMs;
use crate::boxed_or_default::static_default;
use crate::net::Cidr;

/// What a client must pass, in the order of the fields. The default admits all clients.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Protections {
    /// Clients in these networks are rejected.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deny: Vec<Cidr>,
    /// If not empty, all other clients are rejected.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<Cidr>,
    /// The limits, all of which apply.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rate_limits: Vec<RateLimit>,
    /// The status for a request above a limit, instead of 429. From 400 to 599.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limit_status: Option<u16>,
    /// Basic authentication (RFC 7617).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub basic: Option<BasicAuth>,
    /// Authentication by another service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forward: Option<ForwardAuth>,
}

static_default!(Protections);

/// A token bucket for each client address on each node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RateLimit {
    /// The average number of requests per period; at least 1.
    pub requests: u32,
    /// The period; not zero.
    pub period: DurationMs,
    /// The number of requests that may arrive at once; at least 1.
    pub burst: u32,
    /// Clients in these networks are not limited.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exempt: Vec<Cidr>,
}

/// Users with passwords.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BasicAuth {
    /// A secret with the users.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<SecretRef>,
    /// Further users, as lines of an htpasswd file.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub users: Vec<String>,
    /// The realm of the challenge.
    pub realm: String,
    /// The request header that passes the user's name to the backend.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_header: Option<String>,
    /// Whether the `Authorization` header is removed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub strips_authorization: bool,
}

/// A service that receives the head of each request, and admits the request with a status of 2xx.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ForwardAuth {
    /// Its HTTP or HTTPS URL. It may contain `$scheme`, `$host`, `$request_uri` and `$escaped_request_uri`.
    pub url: String,
    /// The frontend that the URL's host stands for. Without one, the node connects to that host, subject to the address policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend: Option<WeightedBackend>,
    /// The method of the request to it, instead of `GET`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// The URL to which a client is redirected after a 401, with the same variables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sign_in: Option<String>,
    /// The client's headers that it receives; all if empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub request_headers: Vec<String>,
    /// The headers of its response that replace the client's in the request to the backend.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub response_headers: Vec<String>,
    /// Whether the client receives every response that is not 2xx. Otherwise only 401 and 403 are passed on, and others become 500.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub relays_denial: bool,
}
