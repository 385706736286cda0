//! The keys of the mappings in an ingress rule.

use crate::yaml::support::Key;
use crate::yaml::support::Support::Supported;

pub(crate) const INGRESS: &[Key] = &[
    ("host", Supported),
    ("path", Supported),
    ("port", Supported),
    ("protocol", Supported),
    ("tls", Supported),
    ("sticky", Supported),
    ("hash_by", Supported),
    ("body_buffer", Supported),
    ("transport", Supported),
    ("timeout", Supported),
    ("retries", Supported),
    ("redirect", Supported),
    ("body_max", Supported),
    ("method", Supported),
    ("headers", Supported),
    ("query", Supported),
    ("weight", Supported),
    ("backends", Supported),
    ("backend_tls", Supported),
    ("mirror", Supported),
    ("hsts", Supported),
    ("fallback", Supported),
    ("error_pages", Supported),
    ("passthrough", Supported),
    ("rewrite", Supported),
    ("priority", Supported),
    ("skip_rerouted", Supported),
    ("computed_headers", Supported),
    ("rewrites", Supported),
    ("respond", Supported),
    ("raw_path", Supported),
    ("request_id", Supported),
    ("request_headers", Supported),
    ("response_headers", Supported),
    ("compress", Supported),
    ("cors", Supported),
    ("allow", Supported),
    ("deny", Supported),
    ("rate_limit", Supported),
    ("basic_auth", Supported),
    ("forward_auth", Supported),
    ("request_timeout", Supported),
    ("backend_timeout", Supported),
];
pub(crate) const INGRESS_STICKY: &[Key] = &[
    ("cookie", Supported),
    ("path", Supported),
    ("max_age", Supported),
    ("domain", Supported),
    ("same_site", Supported),
    ("secure", Supported),
    ("http_only", Supported),
    ("partitioned", Supported),
];
pub(crate) const INGRESS_TRANSPORT: &[Key] = &[
    ("connect_timeout", Supported),
    ("send_timeout", Supported),
    ("idle_timeout", Supported),
    ("retry_statuses", Supported),
    ("retry_timeout", Supported),
];
pub(crate) const INGRESS_BACKEND: &[Key] = &[("service", Supported), ("port", Supported), ("weight", Supported)];
pub(crate) const INGRESS_BACKEND_TLS: &[Key] = &[
    ("server_name", Supported),
    ("ca", Supported),
    ("verify", Supported),
    ("certificate", Supported),
];
pub(crate) const INGRESS_MIRROR: &[Key] = &[("service", Supported), ("port", Supported), ("percent", Supported)];
pub(crate) const INGRESS_FALLBACK: &[Key] = &[("service", Supported), ("port", Supported)];
pub(crate) const INGRESS_ERROR_PAGE: &[Key] = &[
    ("status", Supported),
    ("config", Supported),
    ("service", Supported),
    ("port", Supported),
    ("path", Supported),
];
pub(crate) const INGRESS_REWRITE: &[Key] = &[
    ("host", Supported),
    ("path", Supported),
    ("prefix", Supported),
    ("regex", Supported),
    ("replacement", Supported),
];
pub(crate) const INGRESS_COMPUTED_HEADER: &[Key] = &[
    ("name", Supported),
    ("value", Supported),
    ("in", Supported),
    ("append", Supported),
];
pub(crate) const INGRESS_CONDITIONAL_REWRITE: &[Key] = &[
    ("regex", Supported),
    ("replacement", Supported),
    ("status", Supported),
    ("reroute", Supported),
];
pub(crate) const INGRESS_RESPOND: &[Key] = &[("status", Supported), ("body", Supported), ("content_type", Supported)];
pub(crate) const INGRESS_REDIRECT: &[Key] = &[
    ("scheme", Supported),
    ("host", Supported),
    ("port", Supported),
    ("path", Supported),
    ("prefix", Supported),
    ("regex", Supported),
    ("location", Supported),
    ("status", Supported),
];
pub(crate) const INGRESS_HEADERS: &[Key] = &[("remove", Supported), ("set", Supported), ("add", Supported)];
pub(crate) const INGRESS_COMPRESS: &[Key] = &[
    ("encodings", Supported),
    ("size_min", Supported),
    ("types", Supported),
    ("excluded_types", Supported),
];
pub(crate) const INGRESS_CORS: &[Key] = &[
    ("origins", Supported),
    ("methods", Supported),
    ("headers", Supported),
    ("expose", Supported),
    ("credentials", Supported),
    ("max_age", Supported),
];
pub(crate) const INGRESS_RATE_LIMIT: &[Key] = &[
    ("requests", Supported),
    ("period", Supported),
    ("burst", Supported),
    ("exempt", Supported),
];
pub(crate) const INGRESS_BASIC_AUTH: &[Key] = &[
    ("secret", Supported),
    ("realm", Supported),
    ("user_header", Supported),
    ("strip", Supported),
];
pub(crate) const INGRESS_FORWARD_AUTH: &[Key] = &[
    ("url", Supported),
    ("sign_in", Supported),
    ("request_headers", Supported),
    ("response_headers", Supported),
];
