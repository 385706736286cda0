//! Extracts the host and path of a request.
//!
//! **Invariant:** ambiguous requests are rejected, never guessed: multiple hosts, an invalid host, or a path whose
//! meaning depends on the server.

use std::borrow::Cow;
use std::net::Ipv6Addr;

use gantry_model::spec::{HOST_LENGTH_MAX, HttpRequest, WorkError};
use gantry_model::url_path::{self, PathError};
use hyper::header::{HOST, HeaderValue};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Uri, Version};

/// An invalid request target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TargetError {
    #[error("request must have exactly one host")]
    Hosts,
    #[error("invalid host")]
    Host,
    #[error(transparent)]
    Path(#[from] PathError),
    #[error("path can be read as that of a protected route")]
    Protected,
    #[error("a header or path that the route computes from the request is invalid")]
    Computed,
    #[error(transparent)]
    Work(#[from] WorkError),
}

/// The extension of a request that a rewrite has rerouted.
#[derive(Clone)]
pub(crate) struct Rerouted {
    pub(crate) count: u8,
    /// The path and query that the client has asked for.
    pub(crate) original: String,
}

/// A request with its normalized host and path.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) parts: &'a Parts,
    pub(crate) host: &'a str,
    pub(crate) path: &'a str,
}

impl HttpRequest for Target<'_> {
    fn host(&self) -> &str {
        self.host
    }

    fn path(&self) -> &str {
        self.path
    }

    fn method(&self) -> &str {
        self.parts.method.as_str()
    }

    fn header(&self, name: &str) -> Option<Cow<'_, [u8]>> {
        // HTTP/2 has the host only there.
        if let ("host", Some(authority)) = (name, self.parts.uri.authority()) {
            return Some(Cow::Borrowed(authority.as_str().as_bytes()));
        }
        let mut values = self.parts.headers.get_all(name).into_iter().map(HeaderValue::as_bytes);
        let mut joined = Cow::Borrowed(values.next()?);
        for value in values {
            joined.to_mut().extend(b",".iter().chain(value));
        }
        Some(joined)
    }

    fn query(&self) -> &str {
        self.parts.uri.query().unwrap_or_default()
    }

    fn is_rerouted(&self) -> bool {
        self.parts.extensions.get::<Rerouted>().is_some()
    }
}

/// A request with another path.
pub(crate) struct WithPath<'a, R> {
    pub(crate) request: &'a R,
    pub(crate) path: &'a str,
}

impl<R: HttpRequest> HttpRequest for WithPath<'_, R> {
    fn host(&self) -> &str {
        self.request.host()
    }

    fn path(&self) -> &str {
        self.path
    }

    fn method(&self) -> &str {
        self.request.method()
    }

    fn header(&self, name: &str) -> Option<Cow<'_, [u8]>> {
        self.request.header(name)
    }

    fn query(&self) -> &str {
        self.request.query()
    }

    fn is_rerouted(&self) -> bool {
        self.request.is_rerouted()
    }
}

/// Returns what an expression of nginx sees in a normalized path with encoded bytes, such as `/a b` for `/a%20b`.
///
/// A byte that is not ASCII becomes DEL, which is in the same classes. The second reading covers line feeds: PCRE's `$` also matches
/// before a final one, and its search continues after others, where a leading `.*` would stop.
pub(crate) fn decoded_readings(path: &str) -> Vec<String> {
    const DEL: u8 = 0x7f;
    if !path.contains('%') {
        return Vec::new();
    }
    let mut decoded = String::with_capacity(path.len());
    for byte in percent_encoding::percent_decode_str(path) {
        if byte == b'/' && decoded.ends_with("/.") {
            decoded.pop();
        } else if byte != b'/' || !decoded.ends_with('/') {
            decoded.push(char::from(byte.min(DEL)));
        }
    }
    if decoded.ends_with("/.") {
        decoded.pop();
    }
    let one_line = decoded.strip_suffix('\n').unwrap_or(&decoded).replace('\n', "\r");
    let mut readings = vec![decoded, one_line];
    readings.dedup();
    readings
}

/// Returns the host in lower case, without port and trailing dot. Empty for an HTTP/1.0 request without a host.
pub(crate) fn host<'a>(version: Version, uri: &'a Uri, headers: &'a HeaderMap) -> Result<Cow<'a, str>, TargetError> {
    let mut hosts = headers.get_all(HOST).iter();
    let header = hosts.next();
    let more = hosts.next();
    if more.is_some() {
        return Err(TargetError::Hosts);
    }
    let header = header.map(|header| header.to_str().map_err(|_| TargetError::Host));
    let header = header.transpose()?.map(normalize_host).transpose()?;
    match (uri.authority(), header) {
        // RFC 9112, 3.2.2 ignores the header for a request in absolute form, but a mismatch indicates an attack.
        (Some(authority), header) => {
            let authority = normalize_host(authority.as_str())?;
            match header {
                Some(header) if header != authority => Err(TargetError::Hosts),
                _ => Ok(authority),
            }
        }
        (None, Some(header)) => Ok(header),
        (None, None) if version == Version::HTTP_10 => Ok(Cow::Borrowed("")),
        (None, None) => Err(TargetError::Hosts),
    }
}

fn normalize_host(text: &str) -> Result<Cow<'_, str>, TargetError> {
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => rest.split_once(']').ok_or(TargetError::Host)?,
        None => text.find(':').map_or((text, ""), |colon| text.split_at(colon)),
    };
    let is_number = |digits: &str| digits.len() <= 5 && digits.bytes().all(|byte| byte.is_ascii_digit());
    let is_port = port.is_empty() || port.strip_prefix(':').is_some_and(is_number);
    // The host is forwarded as it was written, so it must have no other reading than the one that is matched.
    let is_address = text.starts_with('[');
    if is_address && host.parse::<Ipv6Addr>().is_err() {
        return Err(TargetError::Host);
    }
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) || (is_address && byte == b':');
    // It may have a trailing dot.
    if !(1..=HOST_LENGTH_MAX + 1).contains(&host.len()) || !is_port || !host.bytes().all(allowed) {
        return Err(TargetError::Host);
    }
    let mut host = Cow::Borrowed(host.strip_suffix('.').unwrap_or(host));
    if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
        host.to_mut().make_ascii_lowercase();
    }
    Ok(host)
}

/// Returns the normalized path, which is matched against rules and forwarded. That of `CONNECT` is the root.
pub(crate) fn path(uri: &Uri) -> Result<Cow<'_, str>, TargetError> {
    match uri.path() {
        "" => Ok(Cow::Borrowed("/")),
        raw => Ok(url_path::normalize(raw)?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host_of(version: Version, uri: &str, hosts: &[&str]) -> Result<String, TargetError> {
        let mut headers = HeaderMap::new();
        for host in hosts {
            headers.append(HOST, host.parse().expect("a value"));
        }
        host(version, &uri.parse().expect("a target"), &headers).map(Cow::into_owned)
    }

    #[test]
    fn host_is_normalized_or_rejected() {
        let http_11 = Version::HTTP_11;
        for (uri, hosts, expect) in [
            ("/", &["Shop.Example.com:8080"][..], Ok("shop.example.com")),
            ("/", &["shop.example.com."], Ok("shop.example.com")),
            ("/", &["[::1]:80"], Ok("::1")),
            ("http://a.b/x", &["a.b"], Ok("a.b")),
            ("http://a.b/x", &[], Ok("a.b")),
            ("http://a.b/x", &["c.d"], Err(TargetError::Hosts)),
            ("/", &["a", "a"], Err(TargetError::Hosts)),
            ("/", &[], Err(TargetError::Hosts)),
            ("/", &["a b"], Err(TargetError::Host)),
            ("/", &["user@a"], Err(TargetError::Host)),
            ("/", &["a:port"], Err(TargetError::Host)),
            ("/", &["a/b"], Err(TargetError::Host)),
            ("/", &["[a.test]"], Err(TargetError::Host)),
            ("/", &["[::1]a"], Err(TargetError::Host)),
            ("/", &[""], Err(TargetError::Host)),
        ] {
            assert_eq!(
                host_of(http_11, uri, hosts),
                expect.map(str::to_string),
                "{uri} {hosts:?}"
            );
        }
        assert_eq!(host_of(Version::HTTP_10, "/", &[]), Ok(String::new()));
    }
}
