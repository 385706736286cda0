//! Normalizes the path of a request, so that a rule cannot be bypassed by another spelling of its path.
//!
//! Rules are matched against the normalized path, and the replica receives that path. Encoded slashes and path parameters are kept,
//! because applications such as GitLab and RabbitMQ depend on them. Since other servers decode or drop them, [`readings`] lists what
//! those would see. A rule that forwards the client's spelling instead must also match all of its [`raw_readings`].

use std::borrow::Cow;
use std::fmt::Write as _;

/// The reason why a path is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// The path does not start with a slash.
    #[error("path does not start with a slash")]
    Relative,
    /// A percent sign is not followed by two hexadecimal digits, or encodes a null byte.
    #[error("path has an invalid percent-encoding")]
    Encoding,
    /// There are more `..` segments than others before them.
    #[error("path escapes the root")]
    Root,
    /// A `..` is a segment only for some servers, as in `/a/..%2Fb` and `/a/..;/b`.
    #[error("path has an ambiguous '..' segment")]
    Ambiguous,
}

/// Normalizes a path without its query (RFC 3986, 6.2.2): decodes unreserved characters, writes other encodings in upper case, encodes
/// bytes that are not ASCII, merges slashes and removes dot segments. It does not allocate for a plain path.
///
/// # Errors
/// Fails if the path is malformed, or if servers would disagree on where it leads.
pub fn normalize(raw: &str) -> Result<Cow<'_, str>, PathError> {
    if !raw.starts_with('/') {
        return Err(PathError::Relative);
    }
    let mut previous = 0;
    let is_plain = raw.bytes().all(|byte| {
        let follows_slash = std::mem::replace(&mut previous, byte) == b'/';
        byte.is_ascii() && !is_ambiguous(byte) && !(follows_slash && matches!(byte, b'/' | b'.'))
    });
    if is_plain {
        return Ok(Cow::Borrowed(raw));
    }
    let path = resolve(&decode(raw, is_unreserved)?)?;
    if has_parent_segment(&path) {
        return Err(PathError::Ambiguous);
    }
    Ok(Cow::Owned(path))
}

/// Returns whether any server would find a `..` segment in a path.
#[must_use]
pub fn has_parent_segment(path: &str) -> bool {
    let has_segment = |path: String| without_parameters(&path).split('/').any(|segment| segment == "..");
    (path.contains("..") || path.contains('%')) && has_segment(decode_reserved(path))
}

/// Returns the other paths that servers take a normalized path for: those that decode reserved characters such as `%2F`, treat
/// backslashes as slashes, or drop `;parameters`. A request must not avoid the protection of a rule that matches one of them.
#[must_use]
pub fn readings(path: &str) -> Vec<String> {
    if !path.bytes().any(is_ambiguous) {
        return Vec::new();
    }
    let decoded = decode_reserved(path);
    let stripped = without_parameters(path);
    let all = [
        without_parameters(&decoded),
        decode_reserved(&stripped),
        decoded,
        stripped,
    ];
    let mut readings: Vec<String> = all.iter().filter_map(|reading| resolve(reading).ok()).collect();
    readings.sort_unstable();
    readings.dedup();
    readings.retain(|reading| reading != path);
    readings
}

/// Returns what servers take a path for that is not normalized: with and without decoding it, dropping parameters and merging slashes.
///
/// Returns `None` if they cannot be listed. Servers resolve dot segments at different stages, URL parsers read what follows two leading
/// slashes as a host, and some servers trim characters that are not ASCII.
#[must_use]
pub fn raw_readings(raw: &str) -> Option<Vec<String>> {
    let decoded = decode_reserved(raw);
    if !raw.starts_with('/') || !raw.is_ascii() || decoded.starts_with("//") {
        return None;
    }
    let mut readings = vec![decode_reserved(&without_parameters(raw))];
    for spelling in [raw.to_string(), decode(raw, is_unreserved).ok()?, decoded] {
        readings.extend([without_parameters(&spelling), spelling]);
    }
    if readings.iter().any(|reading| has_dot_segment(reading)) {
        return None;
    }
    let merged: Vec<String> = readings.iter().filter_map(|reading| resolve(reading).ok()).collect();
    readings.extend(merged);
    readings.sort_unstable();
    readings.dedup();
    Some(readings)
}

fn has_dot_segment(path: &str) -> bool {
    path.split('/').any(|segment| matches!(segment, "." | ".."))
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

const fn is_ambiguous(byte: u8) -> bool {
    matches!(byte, b'%' | b';' | b'\\')
}

/// Decodes the bytes that `is_decoded` selects, and encodes the other encoded or non-ASCII bytes in upper case.
fn decode(raw: &str, is_decoded: impl Fn(u8) -> bool) -> Result<String, PathError> {
    let mut path = String::with_capacity(raw.len());
    let mut bytes = raw.bytes();
    while let Some(mut byte) = bytes.next() {
        let mut is_literal = byte.is_ascii();
        if byte == b'%' {
            let mut digit = || u8::try_from(char::from(bytes.next()?).to_digit(16)?).ok();
            let value = digit().zip(digit()).map(|(high, low)| (high << 4) | low);
            byte = value.filter(|value| *value != 0).ok_or(PathError::Encoding)?;
            is_literal = is_decoded(byte);
        }
        if is_literal {
            path.push(char::from(byte));
        } else {
            // Writing to a string cannot fail.
            let _ = write!(path, "%{byte:02X}");
        }
    }
    Ok(path)
}

fn decode_reserved(path: &str) -> String {
    let decoded = decode(path, |byte| byte.is_ascii_graphic() && !b"%?#".contains(&byte));
    decoded.as_deref().unwrap_or(path).replace('\\', "/")
}

fn without_parameters(path: &str) -> String {
    let names: Vec<&str> = path
        .split('/')
        .filter_map(|segment| segment.split(';').next())
        .collect();
    names.join("/")
}

/// Removes empty segments and dot segments (RFC 3986, 5.2.4).
fn resolve(path: &str) -> Result<String, PathError> {
    let mut kept = Vec::new();
    let mut is_directory = false;
    for segment in path.split('/') {
        is_directory = matches!(segment, "" | "." | "..");
        if segment == ".." {
            kept.pop().ok_or(PathError::Root)?;
        } else if !is_directory {
            kept.push(segment);
        }
    }
    kept.extend(is_directory.then_some(""));
    Ok(kept.into_iter().flat_map(|segment| ["/", segment]).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equivalent_spellings_have_one_normal_form() {
        for (raw, expected) in [
            ("/", "/"),
            ("/a/b", "/a/b"),
            ("/a/../b", "/b"),
            ("/a/%2e%2E/b", "/b"),
            ("/a/./b/", "/a/b/"),
            ("/a/..", "/"),
            ("/a/b/..", "/a/"),
            ("//a///b//", "/a/b/"),
            ("/%61dmin/%7e", "/admin/~"),
            ("/a%2fb%20c", "/a%2Fb%20c"),
            ("/%252e%252e/a", "/%252e%252e/a"),
            ("/caf\u{e9}", "/caf%C3%A9"),
            ("/.well-known/a..b/...", "/.well-known/a..b/..."),
            ("/a;v=1/b", "/a;v=1/b"),
        ] {
            assert_eq!(normalize(raw).as_deref(), Ok(expected), "{raw}");
            assert_eq!(normalize(expected).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn malformed_and_ambiguous_paths_are_rejected() {
        for (raw, expected) in [
            ("a", PathError::Relative),
            ("/a%", PathError::Encoding),
            ("/%%32e", PathError::Encoding),
            ("/a%00", PathError::Encoding),
            ("/..", PathError::Root),
            ("/a/../../b", PathError::Root),
            ("/a/..%2fb", PathError::Ambiguous),
            ("/a%2F%2e%2e/b", PathError::Ambiguous),
            ("/a/..;x/b", PathError::Ambiguous),
            ("/a/..%3Bx/b", PathError::Ambiguous),
            ("/a\\..\\b", PathError::Ambiguous),
            ("/a%5c..%5cb", PathError::Ambiguous),
        ] {
            assert_eq!(normalize(raw), Err(expected), "{raw}");
        }
    }

    #[test]
    fn raw_readings_cover_partial_normalization() {
        assert_eq!(raw_readings("/%61//b").unwrap(), ["/%61//b", "/%61/b", "/a//b", "/a/b"]);
        for raw in [
            "",
            "//a",
            "/%2fa",
            "/a/./b",
            "/a/%2E%2e/b",
            "/a/.;x/b",
            "/a%2f./b",
            "/caf\u{e9}",
        ] {
            assert_eq!(raw_readings(raw), None, "{raw}");
        }
    }

    #[test]
    fn readings_cover_decoding_and_parameters_in_both_orders() {
        for (path, expected) in [
            ("/a/b", &[][..]),
            ("/a%20b", &[]),
            ("/a%2Fb", &["/a/b"]),
            ("/%2Fa\\b", &["/a/b"]),
            ("/%40a", &["/@a"]),
            ("/;x/a;y", &["/a"]),
            ("/a;x%2Fy/b", &["/a/b", "/a/y/b", "/a;x/y/b"]),
        ] {
            assert_eq!(readings(path), expected, "{path}");
        }
    }
}
