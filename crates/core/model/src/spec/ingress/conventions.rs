//! The details of forwarding in which reverse proxies differ, and on which applications come to depend.

use serde::{Deserialize, Serialize};

/// How a rule spells requests and responses. `tests/ingress-differential` compares the presets with their proxies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProxyConventions {
    /// Whether a path that is not rewritten is forwarded as the client has spelled it. That needs a spelling without dot segments
    /// which cannot select another rule, and a rule without forward authentication. Matching always uses the normalized path.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_raw_path: bool,
    /// Whether a request without a usable `X-Request-ID` gets a random one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sets_request_id: bool,
    /// Whether `X-Scheme` and `X-Forwarded-Scheme` repeat `X-Forwarded-Proto`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sets_scheme_headers: bool,
    /// Whether `Forwarded` is left out. Some frameworks prefer it to the `X-Forwarded-*` headers that a rule sets.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub omits_forwarded: bool,
    /// Whether a client's headers are dropped if their names have other characters than letters, digits and hyphens.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_strict_header_names: bool,
    /// Whether a backend's `Server` and `X-Accel-*` headers are removed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub hides_server_headers: bool,
    /// Whether `TRACE` is answered with 405. A backend would echo the headers that the ingress has added.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub refuses_trace: bool,
}

impl ProxyConventions {
    /// The defaults of ingress-nginx.
    pub const NGINX: Self = Self {
        keeps_raw_path: true,
        sets_request_id: true,
        sets_scheme_headers: true,
        omits_forwarded: true,
        has_strict_header_names: true,
        hides_server_headers: true,
        refuses_trace: true,
    };

    /// The defaults of Traefik.
    pub const TRAEFIK: Self = Self {
        keeps_raw_path: false,
        sets_request_id: false,
        sets_scheme_headers: false,
        omits_forwarded: true,
        has_strict_header_names: false,
        hides_server_headers: false,
        refuses_trace: false,
    };
}
