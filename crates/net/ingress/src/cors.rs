//! Cross-origin resource sharing, as the Fetch Standard defines it.
//!
//! **Invariant:** the rule alone decides which origins may read a response. The replica's own CORS headers are replaced.

use gantry_model::spec::Cors;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, HeaderName, HeaderValue, ORIGIN, VARY,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method};

/// Maximum length of an origin, which is parsed for each pattern. A host has at most 253 bytes (RFC 1035).
const ORIGIN_BYTES_MAX: usize = 512;

/// Returns whether a browser asks for the permission to send another request.
pub(crate) fn is_preflight(request: &Parts) -> bool {
    let has = |name: HeaderName| request.headers.contains_key(name);
    request.method == Method::OPTIONS && has(ORIGIN) && has(ACCESS_CONTROL_REQUEST_METHOD)
}

/// Sets the CORS headers of the response to a request.
pub(crate) fn apply(cors: &Cors, request: &Parts, response: &mut HeaderMap) {
    response.remove(ACCESS_CONTROL_ALLOW_ORIGIN);
    response.remove(ACCESS_CONTROL_ALLOW_CREDENTIALS);
    response.remove(ACCESS_CONTROL_EXPOSE_HEADERS);
    response.append(VARY, HeaderValue::from_static("Origin"));
    let is_allowed = |origin: &str| cors.origins.iter().any(|pattern| matches(pattern, origin));
    let origin = request.headers.get(ORIGIN);
    let Some(origin) = origin.filter(|origin| origin.to_str().is_ok_and(is_allowed)) else {
        return;
    };
    // With credentials, browsers take `*` literally.
    let exposed = if cors.allows_credentials && has_wildcard(&cors.exposed_headers) {
        let names = response.keys().map(HeaderName::as_str);
        list(&names.collect::<Vec<_>>())
    } else {
        list(&cors.exposed_headers)
    };
    let mut set = |name: HeaderName, value: Option<HeaderValue>| response.extend(value.map(|value| (name, value)));
    set(ACCESS_CONTROL_ALLOW_ORIGIN, Some(origin.clone()));
    set(ACCESS_CONTROL_EXPOSE_HEADERS, exposed);
    let credentials = cors.allows_credentials.then(|| HeaderValue::from_static("true"));
    set(ACCESS_CONTROL_ALLOW_CREDENTIALS, credentials);
    if is_preflight(request) {
        let allowed = |items: &[String], requested: HeaderName| match has_wildcard(items) {
            true => request.headers.get(requested).cloned(),
            false => list(items),
        };
        set(
            ACCESS_CONTROL_ALLOW_METHODS,
            allowed(&cors.methods, ACCESS_CONTROL_REQUEST_METHOD),
        );
        set(
            ACCESS_CONTROL_ALLOW_HEADERS,
            allowed(&cors.headers, ACCESS_CONTROL_REQUEST_HEADERS),
        );
        set(
            ACCESS_CONTROL_MAX_AGE,
            cors.max_age.map(|age| age.to_std().as_secs().into()),
        );
    }
}

fn has_wildcard(items: &[String]) -> bool {
    items.iter().any(|item| item == "*")
}

fn list(items: &[impl std::borrow::Borrow<str>]) -> Option<HeaderValue> {
    HeaderValue::from_bytes(items.join(", ").as_bytes())
        .ok()
        .filter(|list| !list.is_empty())
}

/// Returns whether an origin matches one of [`Cors::origins`].
fn matches(pattern: &str, origin: &str) -> bool {
    if origin.len() > ORIGIN_BYTES_MAX {
        return false;
    }
    let (Some((scheme, host, port)), Some((own_scheme, own_host, own_port))) = (split(origin), split(pattern)) else {
        return pattern == "*";
    };
    let is_host = match own_host.strip_prefix('*') {
        Some(suffix) => {
            let split = host.split_at_checked(host.len().saturating_sub(suffix.len()));
            let is_label = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
            split.is_some_and(|(labels, rest)| {
                !labels.is_empty() && labels.bytes().all(is_label) && rest.eq_ignore_ascii_case(suffix)
            })
        }
        None => host.eq_ignore_ascii_case(own_host),
    };
    is_host && scheme == own_scheme && port == own_port
}

/// Returns the scheme, host and port of an origin.
fn split(origin: &str) -> Option<(&str, &str, &str)> {
    let (scheme, authority) = origin.split_once("://")?;
    let default_port = if scheme == "https" { "443" } else { "80" };
    let with_port = authority.rsplit_once(':').filter(|_| !authority.ends_with(']'));
    let (host, port) = with_port.unwrap_or((authority, default_port));
    Some((scheme, host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_match_by_scheme_whole_labels_and_port() {
        for (pattern, origin, expected) in [
            ("*", "null", true),
            ("*", "https://a.test:8443", true),
            ("https://a.test", "https://a.test:443", true),
            ("https://A.test:443", "https://a.test", true),
            ("https://a.test", "http://a.test", false),
            ("https://a.test", "https://a.test:8443", false),
            ("https://a.test", "https://a.test.evil", false),
            ("https://a.test", "null", false),
            ("https://*.a.test", "https://b.c.a.test", true),
            ("https://*.a.test", "https://a.test", false),
            ("https://*.a.test", "https://evila.test", false),
            ("https://*.a.test", "https://evil/.a.test", false),
            ("https://*", "https://a.test", true),
            ("https://*", "http://a.test", false),
            ("http://[::1]", "http://[::1]:80", true),
        ] {
            assert_eq!(matches(pattern, origin), expected, "{pattern} {origin}");
        }
    }

    #[test]
    fn an_oversized_origin_matches_nothing() {
        assert!(!matches(
            "https://*",
            &format!("https://{}", "a".repeat(ORIGIN_BYTES_MAX))
        ));
    }
}
