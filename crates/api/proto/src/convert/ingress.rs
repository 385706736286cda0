//! Conversions of ingress rules.

use gantry_model::spec;

use super::long_name;
use crate::api;

message! { spec::IngressRule => api::IngressRule {
    host,
    path = spec::PathPattern::all(),
    conditions, is_stream, backends, protections, filters, conventions, tls, sticky,
    timeout as timeout_ms = spec::INGRESS_TIMEOUT,
    hash_by, transport,
    body_buffer as body_buffer_bytes,
    request_timeout as request_timeout_ms,
    backend_timeout as backend_timeout_ms,
    retries = spec::INGRESS_RETRIES,
    body_max as body_max_bytes,
} }
message! { spec::Conditions => api::MatchConditions }
message! { spec::ProxyConventions => api::ProxyConventions }
message! { spec::ValueMatch => api::ValueMatch }
message! { spec::StickyCookie => api::StickyCookie }
message! { spec::CookieAttributes => api::CookieAttributes }
enumeration! { spec::SameSite => api::SameSite { Lax, Strict, None, Omitted } default Lax }
oneof! { spec::HashSource => api::HashSource, kind: api::hash_source::Kind {
    Header(header), Cookie(cookie), Query(query), Client, Host, Path, QueryString,
} }
message! { spec::BackendTransport => api::BackendTransport }

message! { spec::WeightedBackend => api::WeightedBackend {
    target, weight = 1, protocol, tls, request_headers, response_headers,
} }
message! { spec::BackendRef => api::BackendRef }
message! { spec::ResolvedBackend => api::ResolvedBackend }
enumeration! { spec::UpstreamProtocol => api::UpstreamProtocol { Http, H2c } default Http }
message! { spec::BackendTls => api::BackendTls }
oneof! { spec::BackendTrust => api::BackendTrust, kind: api::backend_trust::Kind {
    System, Pem(pem), Secret(secret), Unverified,
} default spec::BackendTrust::System }
oneof! { spec::SubjectAltName => api::SubjectAltName, kind: api::subject_alt_name::Kind { Dns(dns), Uri(uri) } }

message! { spec::Protections => api::Protections }
message! { spec::RateLimit => api::RateLimit }
message! { spec::BasicAuth => api::BasicAuth }
message! { spec::ForwardAuth => api::ForwardAuth }

message! { spec::Filters => api::RequestFilters }
message! { spec::HeaderChanges => api::HeaderChanges }
enumeration! { spec::HeaderTarget => api::HeaderTarget { Request, Authentication, Response, Success } default Request }
message! { spec::ComputedHeader => api::ComputedHeader }
message! { spec::ConditionalRewrite => api::ConditionalRewrite }
message! { spec::DirectResponse => api::DirectResponse }
message! { spec::FixedResponse => api::FixedResponse }
enumeration! { spec::Scheme => api::UrlScheme { Http, Https } }
message! { spec::Redirect => api::Redirect }
message! { spec::UrlRedirect => api::UrlRedirect }
oneof! { spec::PathRewrite => api::PathRewrite, kind: api::path_rewrite::Kind {
    Full(full), Prefix(prefix), Regex { pattern, replacement } in api::path_rewrite::Regex,
} }
message! { spec::ErrorPage => api::ErrorPage }
message! { spec::Maintenance => api::SiteMaintenance }
message! { spec::Mirror => api::RequestMirror }
message! { spec::Compression => api::Compression }
enumeration! { spec::ContentEncoding => api::ContentEncoding { Zstd, Brotli, Gzip } }
message! { spec::Cors => api::Cors }

message! { spec::IngressTls => api::IngressTls }
message! { spec::SecretRef => api::SecretRef { source => long_name, namespace, id } }
message! { spec::Acme => api::Acme }
message! { spec::AcmeDns => api::AcmeDns { secret => long_name, domain } }
