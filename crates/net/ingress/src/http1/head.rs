//! Parses a response head: the headers to forward, the body framing, and connection reuse (RFC 9112, 6.3 and 9.3).
//!
//! **Invariant:** parsing is pure and independent of how the bytes were split into reads.

use std::mem::MaybeUninit;

use bytes::{Buf, Bytes, BytesMut};
use hyper::ext::ReasonPhrase;
use hyper::header::{CONNECTION, CONTENT_LENGTH, HeaderName, HeaderValue, TRANSFER_ENCODING, UPGRADE};
use hyper::{HeaderMap, Method, Response, StatusCode};

use super::Malformed;
use super::decode::{Decoder, SectionScanner, number};
use crate::edits;
use crate::limits::RESPONSE_HEADERS_MAX;

/// A parsed response head.
#[derive(Debug)]
pub(super) struct Head {
    /// The response without hop-by-hop headers. It has `Content-Length` only if there is no body to derive it from.
    pub(super) response: Response<()>,
    pub(super) decoder: Decoder,
    /// Whether the connection can be reused after the body.
    pub(super) keep_alive: bool,
}

impl Head {
    /// Consumes the final head once it is complete, skipping interim responses such as 100 Continue.
    pub(super) fn parse(
        bytes: &mut BytesMut,
        scanner: &mut SectionScanner,
        method: &Method,
    ) -> Result<Option<Self>, Malformed> {
        while let Some(text) = scanner.candidate(bytes)? {
            let mut fields = [const { MaybeUninit::uninit() }; RESPONSE_HEADERS_MAX];
            let mut parsed = httparse::Response::new(&mut []);
            let read =
                httparse::ParserConfig::default().parse_response_with_uninit_headers(&mut parsed, text, &mut fields);
            let httparse::Status::Complete(length) = read.map_err(|_| Malformed::Syntax)? else {
                continue;
            };
            let is_interim = matches!(parsed.code, Some(100 | 102..=199));
            let head = (!is_interim).then(|| Self::from_parsed(&parsed, &text[..length], method));
            bytes.advance(length);
            *scanner = SectionScanner::default();
            if head.is_some() {
                return head.transpose();
            }
        }
        Ok(None)
    }

    fn from_parsed(parsed: &httparse::Response<'_, '_>, text: &[u8], method: &Method) -> Result<Self, Malformed> {
        let status = StatusCode::from_u16(parsed.code.unwrap_or_default()).map_err(|_| Malformed::Syntax)?;
        let mut response = Response::new(());
        *response.status_mut() = status;
        if parsed.reason != status.canonical_reason()
            && let Ok(reason) = ReasonPhrase::try_from(parsed.reason.unwrap_or_default().as_bytes())
        {
            response.extensions_mut().insert(reason);
        }
        let mut framing = Framing {
            is_http_10: parsed.version == Some(0),
            ..Framing::default()
        };
        *response.headers_mut() = forwarded_headers(parsed.headers, text, status, &mut framing)?;
        let decoder = framing.decoder(status, method);
        if let Some(length) = framing.length.filter(|_| decoder.is_done()) {
            response.headers_mut().insert(CONTENT_LENGTH, length.into());
        }
        Ok(Self {
            response,
            keep_alive: decoder != Decoder::UntilClosed && framing.keep_alive(status),
            decoder,
        })
    }
}

/// Returns the headers to forward, and records the framing headers in `framing`.
fn forwarded_headers(
    fields: &[httparse::Header<'_>],
    text: &[u8],
    status: StatusCode,
    framing: &mut Framing,
) -> Result<HeaderMap, Malformed> {
    // Copy all values at once, so that the connection's buffer is free for the next read.
    let copy = Bytes::copy_from_slice(text);
    let mut forwarded_headers = HeaderMap::with_capacity(fields.len());
    let mut named = Vec::new();
    for field in fields {
        let name = HeaderName::from_bytes(field.name.as_bytes()).map_err(|_| Malformed::Syntax)?;
        let mut tokens = field.value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
        if name == CONTENT_LENGTH {
            tokens.try_for_each(|token| framing.record_length(token))?;
        } else if name == TRANSFER_ENCODING {
            tokens.try_for_each(|token| framing.record_coding(token))?;
        } else if name == CONNECTION {
            named.extend(tokens.filter_map(|token| framing.record_option(token)));
        } else if !edits::is_hop_by_hop(name.as_str()) || (name == UPGRADE && status == StatusCode::SWITCHING_PROTOCOLS)
        {
            let start = field.value.as_ptr().addr() - text.as_ptr().addr();
            let value = HeaderValue::from_maybe_shared(copy.slice(start..start + field.value.len()));
            forwarded_headers.append(name, value.map_err(|_| Malformed::Syntax)?);
        }
    }
    for name in named {
        forwarded_headers.remove(name);
    }
    Ok(forwarded_headers)
}

/// The framing and connection options of a head.
#[derive(Default)]
struct Framing {
    is_http_10: bool,
    length: Option<u64>,
    is_chunked: bool,
    has_close: bool,
    has_keep_alive: bool,
}

impl Framing {
    fn record_length(&mut self, token: &[u8]) -> Result<(), Malformed> {
        let length = number(token, 10).ok_or(Malformed::Length)?;
        match self.length.replace(length) {
            Some(other) if other != length => Err(Malformed::Length),
            Some(_) | None => Ok(()),
        }
    }

    /// Only `chunked` and `identity` are accepted: no other coding was offered, and the client would not be informed of
    /// it.
    fn record_coding(&mut self, token: &[u8]) -> Result<(), Malformed> {
        if token.eq_ignore_ascii_case(b"chunked") && !self.is_http_10 {
            self.is_chunked = true;
        } else if !token.eq_ignore_ascii_case(b"identity") {
            return Err(Malformed::Coding);
        }
        Ok(())
    }

    /// Records a `Connection` option. Returns the header that it marks as hop-by-hop, if any.
    fn record_option(&mut self, token: &[u8]) -> Option<HeaderName> {
        if token.eq_ignore_ascii_case(b"keep-alive") {
            self.has_keep_alive = true;
        } else if token.eq_ignore_ascii_case(b"close") {
            self.has_close = true;
        } else {
            return HeaderName::from_bytes(token).ok().filter(|name| name != UPGRADE);
        }
        None
    }

    fn decoder(&self, status: StatusCode, method: &Method) -> Decoder {
        if method == Method::HEAD || matches!(status.as_u16(), 101 | 204 | 304) {
            Decoder::DONE
        } else if self.is_chunked {
            Decoder::ChunkSize
        } else {
            self.length.map_or(Decoder::UntilClosed, Decoder::Length)
        }
    }

    /// Returns whether the connection can be reused. A server with contradictory framing may send more bytes than
    /// expected.
    fn keep_alive(&self, status: StatusCode) -> bool {
        let announces = self.is_chunked || self.length.is_some_and(|length| length > 0);
        let is_ambiguous =
            (self.is_chunked && self.length.is_some()) || (status == StatusCode::NO_CONTENT && announces);
        let allows_reuse = !self.has_close && (self.has_keep_alive || !self.is_http_10);
        allows_reuse && !is_ambiguous && status != StatusCode::SWITCHING_PROTOCOLS
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::limits::RESPONSE_HEAD_BYTES_MAX;

    fn read(text: &[u8], step: usize, method: &Method) -> Result<Option<Head>, Malformed> {
        let mut bytes = BytesMut::new();
        let mut scanner = SectionScanner::default();
        for piece in text.chunks(step) {
            bytes.extend_from_slice(piece);
            if let Some(head) = Head::parse(&mut bytes, &mut scanner, method)? {
                return Ok(Some(head));
            }
        }
        Ok(None)
    }

    fn text(lines: &str) -> Vec<u8> {
        format!("HTTP/{lines}||").replace('|', "\r\n").into_bytes()
    }

    #[test]
    fn head_determines_framing_and_keep_alive() {
        use Decoder::{ChunkSize, Length, UntilClosed};
        for (lines, expect) in [
            ("1.1 200 OK|Content-Length: 5", Ok((Length(5), true))),
            ("1.1 200|content-length: 5, 5|content-length: 5", Ok((Length(5), true))),
            (
                "1.1 200 OK|content-length: 5|connection: Close, keep-alive",
                Ok((Length(5), false)),
            ),
            (
                "1.1 200 OK|content-length: 5|connection: content-length",
                Ok((Length(5), true)),
            ),
            ("1.0 200 OK|content-length: 5", Ok((Length(5), false))),
            (
                "1.0 200 OK|content-length: 5|connection: keep-alive",
                Ok((Length(5), true)),
            ),
            ("1.1 200 OK", Ok((UntilClosed, false))),
            ("1.1 200 OK|transfer-encoding: identity", Ok((UntilClosed, false))),
            ("1.1 200 OK|transfer-encoding: Chunked", Ok((ChunkSize, true))),
            (
                "1.1 200 OK|transfer-encoding: chunked|content-length: 5",
                Ok((ChunkSize, false)),
            ),
            (
                "1.1 100 Continue||HTTP/1.1 103|link: a||HTTP/1.1 204",
                Ok((Length(0), true)),
            ),
            ("1.1 204|content-length: 5", Ok((Length(0), false))),
            ("1.1 304|content-length: 5", Ok((Length(0), true))),
            ("1.1 101|upgrade: a", Ok((Length(0), false))),
            ("1.1 200 OK|content-length: 5|content-length: 6", Err(Malformed::Length)),
            ("1.1 200 OK|content-length: +5", Err(Malformed::Length)),
            ("1.1 200 OK|content-length:", Err(Malformed::Length)),
            (
                "1.1 200 OK|content-length: 18446744073709551616",
                Err(Malformed::Length),
            ),
            ("1.1 200 OK|transfer-encoding: gzip, chunked", Err(Malformed::Coding)),
            ("1.0 200 OK|transfer-encoding: chunked", Err(Malformed::Coding)),
            ("1.1 200 OK|content-length : 5", Err(Malformed::Syntax)),
            ("1.1 200 OK|a: 1| folded", Err(Malformed::Syntax)),
            ("1.1 200 OK|a: 1\rb: 2", Err(Malformed::Syntax)),
            ("1.1 099 Low", Err(Malformed::Syntax)),
            ("2.0 200 OK", Err(Malformed::Syntax)),
        ] {
            let text = text(lines);
            for step in 1..=text.len() {
                let head = read(&text, step, &Method::GET).map(|head| head.expect(lines));
                assert_eq!(
                    head.map(|head| (head.decoder, head.keep_alive)),
                    expect,
                    "{lines} by {step}"
                );
            }
        }
    }

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let text = text("1.1 200 Fine|a: 1|e:|A: 2|x: 3|connection: X|keep-alive: 4|upgrade: h2|content-length: 5");
        let head = read(&text, 1000, &Method::HEAD).unwrap().unwrap();
        let formatted = format!("{:?}", head.response.headers());
        assert_eq!(formatted, r#"{"a": "1", "a": "2", "e": "", "content-length": "5"}"#);
        assert_eq!(
            head.response.extensions().get(),
            Some(&ReasonPhrase::from_static(b"Fine"))
        );
        assert!(head.decoder.is_done() && head.keep_alive);
    }

    #[test]
    fn head_size_is_limited() {
        let long = text(&format!("1.1 200 OK|a: {}", "b".repeat(RESPONSE_HEAD_BYTES_MAX)));
        let many = text(&format!("1.1 200 OK{}", "|a: b".repeat(RESPONSE_HEADERS_MAX + 1)));
        let blank = b"\r\n".repeat(RESPONSE_HEAD_BYTES_MAX);
        for text in [long, many, blank] {
            for step in [1, 1000, usize::MAX] {
                assert!(read(&text, step, &Method::GET).is_err());
            }
        }
    }

    proptest! {
        #[test]
        fn corrupted_head_parses_independently_of_read_size(
            damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
            step in 1..40_usize,
        ) {
            let mut text = text("1.1 100||HTTP/1.1 200 OK|a: b\nconnection: a, close|content-length: 12|c:");
            for (index, byte) in damage {
                *index.get_mut(&mut text) = byte;
            }
            let formatted = |step| format!("{:?}", read(&text, step, &Method::GET).ok().flatten());
            prop_assert_eq!(formatted(step), formatted(usize::MAX));
        }
    }
}
