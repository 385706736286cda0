//! Parsers for response headers: ranges, pagination links, `Retry-After` and the content digest.

use std::time::{Duration, UNIX_EPOCH};

use gantry_model::{Digest, Timestamp};
use hyper::HeaderMap;
use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HeaderName, LINK, RANGE, RETRY_AFTER};

/// Digest of the manifest or blob (OCI distribution specification).
pub(crate) const DOCKER_CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Returns the lower-case media type without parameters, or an empty string if there is none.
pub(crate) fn media_type(headers: &HeaderMap) -> String {
    let value = text(headers, CONTENT_TYPE).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

pub(crate) fn content_length(headers: &HeaderMap) -> Option<u64> {
    text(headers, CONTENT_LENGTH)?.parse().ok()
}

/// Returns the digest reported by the registry. Digests of other algorithms are ignored.
pub(crate) fn content_digest(headers: &HeaderMap) -> Option<Digest> {
    text(headers, DOCKER_CONTENT_DIGEST)?.parse().ok()
}

/// Returns the first byte and total size from `Content-Range: bytes 5-9/10`.
pub(crate) fn content_range(headers: &HeaderMap) -> Option<(u64, Option<u64>)> {
    let (range, size) = text(headers, CONTENT_RANGE)?.strip_prefix("bytes ")?.split_once('/')?;
    let first = range.split_once('-')?.0.trim().parse().ok()?;
    Some((first, size.trim().parse().ok()))
}

/// Returns the bytes uploaded so far: `Range: 0-9` means 10. Registries send `0-0` for both zero bytes (as Docker's
/// does) and one byte, so it is read as zero. At worst one byte is resent, which the registry rejects with its own
/// count.
pub(crate) fn uploaded(headers: &HeaderMap) -> Option<u64> {
    let range = text(headers, RANGE)?;
    let last: u64 = range
        .trim_start_matches("bytes=")
        .split_once('-')?
        .1
        .trim()
        .parse()
        .ok()?;
    Some(if last == 0 { 0 } else { last + 1 })
}

/// Returns the URL from `Link: <address>; rel="next"`.
pub(crate) fn next_page(headers: &HeaderMap) -> Option<String> {
    let links = headers.get_all(LINK).iter().filter_map(|value| value.to_str().ok());
    links.flat_map(split_links).find_map(|link| {
        let (address, parameters) = link.trim().strip_prefix('<')?.split_once('>')?;
        let is_next = parameters.split(';').any(|parameter| {
            let (key, value) = parameter.trim().split_once('=').unwrap_or_default();
            key.trim().eq_ignore_ascii_case("rel") && value.trim().trim_matches('"').eq_ignore_ascii_case("next")
        });
        is_next.then(|| address.to_string())
    })
}

/// Splits at commas outside of `<…>`.
fn split_links(value: &str) -> Vec<&str> {
    let mut inside = false;
    value
        .split(|character| {
            match character {
                '<' => inside = true,
                '>' => inside = false,
                _ => {}
            }
            character == ',' && !inside
        })
        .collect()
}

/// Parses `Retry-After`, a number or a date, into seconds to wait.
pub(crate) fn retry_after(headers: &HeaderMap, now: Timestamp) -> Option<u64> {
    let value = text(headers, RETRY_AFTER)?.trim();
    if let Ok(seconds) = value.parse() {
        return Some(seconds);
    }
    let date = httpdate::parse_http_date(value).ok()?;
    let at = date.duration_since(UNIX_EPOCH).unwrap_or_default();
    Some(at.saturating_sub(Duration::from_millis(now.0)).as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header_map(name: HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, value.parse().expect("a header value"))])
    }

    #[test]
    fn parses_ranges() {
        assert_eq!(
            content_range(&header_map(CONTENT_RANGE, "bytes 5-9/10")),
            Some((5, Some(10)))
        );
        assert_eq!(
            content_range(&header_map(CONTENT_RANGE, "bytes 5-9/*")),
            Some((5, None))
        );
        assert_eq!(content_range(&header_map(CONTENT_RANGE, "bytes */10")), None);
        assert_eq!(uploaded(&header_map(RANGE, "0-9")), Some(10));
        assert_eq!(uploaded(&header_map(RANGE, "bytes=0-9")), Some(10));
        assert_eq!(uploaded(&header_map(RANGE, "0-0")), Some(0));
        assert_eq!(uploaded(&HeaderMap::new()), None);
    }

    #[test]
    fn parses_next_page_link() {
        let page = |value| next_page(&header_map(LINK, value));
        assert_eq!(
            page(r#"</v2/a/tags/list?last=b&n=1>; rel="next""#).as_deref(),
            Some("/v2/a/tags/list?last=b&n=1")
        );
        assert_eq!(
            page(r#"<a,b>; rel=prev, <c,d>; title="x"; REL=next"#).as_deref(),
            Some("c,d")
        );
        assert_eq!(page("<a>; rel=\"last\""), None);
        assert_eq!(page("nonsense"), None);
    }

    #[test]
    fn retry_after_is_a_number_or_a_date() {
        let wait = |value| retry_after(&header_map(RETRY_AFTER, value), Timestamp(784_111_777_000));
        assert_eq!(wait("120"), Some(120));
        assert_eq!(wait("Sun, 06 Nov 1994 08:49:47 GMT"), Some(10));
        assert_eq!(wait("Sun, 06 Nov 1994 08:00:00 GMT"), Some(0));
        assert_eq!(wait("soon"), None);
    }

    #[test]
    fn media_type_parameters_are_stripped() {
        assert_eq!(
            media_type(&header_map(CONTENT_TYPE, "Text/HTML; charset=utf-8")),
            "text/html"
        );
        assert_eq!(media_type(&HeaderMap::new()), "");
    }
}
