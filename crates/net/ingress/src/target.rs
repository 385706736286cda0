//! Extracts the host and path of a request.
//!
//! **Invariant:** ambiguous requests are rejected, never guessed: multiple hosts, an invalid host, or a path that
//! escapes the root.

use std::borrow::Cow;

use hyper::header::HOST;
use hyper::{HeaderMap, Uri, Version};

/// An invalid request target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TargetError {
    #[error("request must have exactly one host")]
    Hosts,
    #[error("invalid host")]
    Host,
    #[error("path escapes the root")]
    Path,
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
    let number = port.strip_prefix(':').unwrap_or("");
    let is_port = port.is_empty() || (port.len() <= 6 && number.bytes().all(|byte| byte.is_ascii_digit()));
    let is_address = text.starts_with('[');
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) || (is_address && byte == b':');
    if host.is_empty() || !is_port || !host.bytes().all(allowed) {
        return Err(TargetError::Host);
    }
    let mut host = Cow::Borrowed(host.strip_suffix('.').unwrap_or(host));
    if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
        host.to_mut().make_ascii_lowercase();
    }
    Ok(host)
}

/// Returns the path that is matched against rules, with literal and percent-encoded dot segments removed (RFC 3986,
/// 5.2.4). The original path is forwarded.
pub(crate) fn path(raw: &str) -> Result<Cow<'_, str>, TargetError> {
    let has_dot_segments = raw.contains("/.") || raw.contains("%2e") || raw.contains("%2E");
    if !has_dot_segments {
        return Ok(Cow::Borrowed(raw));
    }
    let decoded = raw.replace("%2e", ".").replace("%2E", ".");
    let mut kept: Vec<&str> = Vec::new();
    let mut ends_in_dir = false;
    for segment in decoded.split('/').skip(1) {
        ends_in_dir = matches!(segment, "." | "..");
        match segment {
            "." => {}
            ".." => {
                kept.pop().ok_or(TargetError::Path)?;
            }
            segment => kept.push(segment),
        }
    }
    let mut path = String::with_capacity(raw.len());
    for segment in &kept {
        path.push('/');
        path.push_str(segment);
    }
    if path.is_empty() || ends_in_dir {
        path.push('/');
    }
    Ok(Cow::Owned(path))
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

    #[test]
    fn dot_segments_cannot_bypass_rules() {
        for (raw, expect) in [
            ("/a/b", Ok("/a/b")),
            ("/a/../b", Ok("/b")),
            ("/a/%2e%2E/b", Ok("/b")),
            ("/a/./b/", Ok("/a/b/")),
            ("/a/..", Ok("/")),
            ("/a/b/..", Ok("/a/")),
            ("/.well-known/x", Ok("/.well-known/x")),
            ("/..", Err(TargetError::Path)),
            ("/a/../../b", Err(TargetError::Path)),
        ] {
            assert_eq!(path(raw).map(Cow::into_owned), expect.map(str::to_string), "{raw}");
        }
    }
}
