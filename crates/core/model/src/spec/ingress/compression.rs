//! Which responses of a rule are compressed, and with which encoding.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ByteSize;

/// The default minimum size, as Traefik's. A smaller response fits in one packet anyway.
const SIZE_MIN: ByteSize = ByteSize(1024);

/// The media types that are compressed unless a rule lists its own: text, and binary formats without compression.
const COMPRESSIBLE_TYPES: [&str; 9] = [
    "text/*",
    "*json",
    "*xml",
    "*yaml",
    "*javascript",
    "*icon",
    "application/wasm",
    "font/otf",
    "font/ttf",
];

/// A content coding (RFC 9110, 8.4.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContentEncoding {
    /// `zstd` (RFC 8878)
    Zstd,
    /// `br` (RFC 7932)
    #[serde(rename = "br")]
    Brotli,
    /// `gzip` (RFC 1952)
    Gzip,
}

impl ContentEncoding {
    /// All encodings, in the default order of preference.
    pub const ALL: [Self; 3] = [Self::Zstd, Self::Brotli, Self::Gzip];

    /// Returns the name in `Accept-Encoding` and `Content-Encoding`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Zstd => "zstd",
            Self::Brotli => "br",
            Self::Gzip => "gzip",
        }
    }
}

impl fmt::Display for ContentEncoding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}

/// The error for a name that is no [`ContentEncoding`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown encoding '{0}': expected zstd, br or gzip")]
pub struct UnknownEncoding(String);

impl FromStr for ContentEncoding {
    type Err = UnknownEncoding;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let found = Self::ALL.into_iter().find(|encoding| encoding.as_str() == text);
        found.ok_or_else(|| UnknownEncoding(text.to_string()))
    }
}

/// The compression of responses. A media type in its lists has no parameters, and may start or end with `*`, which matches any text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Compression {
    /// The encodings on offer. Among those that a client prefers equally, the first is used.
    pub encodings: Vec<ContentEncoding>,
    /// The encoding for a request whose `Accept-Encoding` is missing or `*`. One of `encodings`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_encoding: Option<ContentEncoding>,
    /// A response that is known to be smaller is not compressed.
    pub size_min: ByteSize,
    /// The media types to compress; `*` for all. If empty, text and the common formats that have no compression of their own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub types: Vec<String>,
    /// The exceptions from `types`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub excluded_types: Vec<String>,
}

impl Default for Compression {
    fn default() -> Self {
        Self {
            encodings: ContentEncoding::ALL.to_vec(),
            default_encoding: None,
            size_min: SIZE_MIN,
            types: Vec::new(),
            excluded_types: Vec::new(),
        }
    }
}

impl Compression {
    /// Returns whether responses with this `Content-Type` are compressed. Those of gRPC never are, since it compresses each message.
    #[must_use]
    pub fn covers(&self, content_type: &str) -> bool {
        let media_type = content_type.split(';').next().unwrap_or_default().trim();
        let is_included = if self.types.is_empty() {
            // An event stream would keep an encoder for hours, and save little on each small event.
            is_listed(&COMPRESSIBLE_TYPES, media_type) && !is_listed(&["text/event-stream"], media_type)
        } else {
            is_listed(&self.types, media_type)
        };
        is_included && !is_listed(&self.excluded_types, media_type) && !is_listed(&["application/grpc*"], media_type)
    }

    /// Chooses the encoding for a request with this `Accept-Encoding` (RFC 9110, 12.5.3), or `None` for no compression.
    #[must_use]
    pub fn negotiate(&self, accepted: Option<&str>) -> Option<ContentEncoding> {
        let Some(accepted) = accepted else {
            return self.default_encoding;
        };
        if accepted == "*" && self.default_encoding.is_some() {
            return self.default_encoding;
        }
        let wildcard = quality(accepted, "*").unwrap_or(0.0);
        let mut best = None;
        let mut best_quality = 0.0;
        for encoding in &self.encodings {
            let candidate = quality(accepted, encoding.as_str()).unwrap_or(wildcard);
            if candidate > best_quality {
                best = Some(*encoding);
                best_quality = candidate;
            }
        }
        best.filter(|_| best_quality >= quality(accepted, "identity").unwrap_or(0.0))
    }
}

/// Returns whether one of the patterns matches a media type, ignoring case.
fn is_listed(patterns: &[impl AsRef<str>], media_type: &str) -> bool {
    patterns.iter().any(|pattern| {
        let pattern: &str = pattern.as_ref();
        let literal = pattern.trim_matches('*');
        let compared = if pattern.ends_with('*') {
            media_type.get(..literal.len())
        } else if pattern.starts_with('*') {
            media_type.get(media_type.len().saturating_sub(literal.len())..)
        } else {
            Some(media_type)
        };
        compared.is_some_and(|compared| compared.eq_ignore_ascii_case(literal))
    })
}

/// Returns the weight of a coding in `Accept-Encoding`, if it is listed. A malformed weight refuses the coding.
fn quality(accepted: &str, coding: &str) -> Option<f32> {
    let mut items = accepted
        .split(',')
        .map(|item| item.split_once(';').unwrap_or((item, "q=1")));
    let (_, weight) = items.find(|(name, _)| name.trim().eq_ignore_ascii_case(coding))?;
    let number = weight.trim().trim_start_matches(['q', 'Q', '=']);
    Some(number.parse().unwrap_or(0.0))
}

#[cfg(test)]
mod tests {
    use super::ContentEncoding::{Brotli, Gzip, Zstd};
    use super::*;

    #[test]
    fn the_weights_of_the_client_decide_before_the_order_of_the_rule() {
        let mut settings = Compression::default();
        for (accepted, expected) in [
            ("gzip, deflate, br, zstd", Some(Zstd)),
            ("GZIP", Some(Gzip)),
            ("zstd;q=0.5, gzip ; q=0.8", Some(Gzip)),
            ("*, zstd;q=0", Some(Brotli)),
            ("*", Some(Zstd)),
            ("gzip, identity", Some(Gzip)),
            ("gzip;q=0.5, identity", None),
            ("gzip;q=0.000", None),
            ("gzip;q=high", None),
            ("deflate", None),
            ("", None),
        ] {
            assert_eq!(settings.negotiate(Some(accepted)), expected, "{accepted}");
        }
        assert_eq!(settings.negotiate(None), None);
        settings.default_encoding = Some(Gzip);
        assert_eq!(settings.negotiate(None), Some(Gzip));
        assert_eq!(settings.negotiate(Some("*")), Some(Gzip));
        assert_eq!(settings.negotiate(Some("")), None);
    }

    #[test]
    fn listed_types_replace_the_defaults() {
        let listed = Compression {
            types: vec!["*".to_string()],
            excluded_types: vec!["image/*".to_string()],
            ..Compression::default()
        };
        for (content_type, by_default, if_listed) in [
            ("Text/HTML; charset=utf-8", true, true),
            ("application/problem+json", true, true),
            ("image/svg+xml", true, false),
            ("image/png", false, false),
            ("text/event-stream", false, true),
            ("application/grpc+json", false, false),
            ("", false, true),
        ] {
            assert_eq!(
                Compression::default().covers(content_type),
                by_default,
                "{content_type}"
            );
            assert_eq!(listed.covers(content_type), if_listed, "{content_type}");
        }
    }
}
