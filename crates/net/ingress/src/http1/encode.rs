//! Serializes a request.
//!
//! **Invariant:** everything written comes from hyper's types, which contain no line breaks, and no spaces in a target.
//! A request has exactly one framing, chosen here and enforced on its body.

use hyper::body::Body;
use hyper::header::TRAILER;
use hyper::{HeaderMap, Method};

use crate::headers::{self, Outgoing};
use crate::limits::TRAILERS_MAX;
use crate::request_body::{BodyError, ClientBody};

/// Initial capacity of the head buffer, enough for a typical browser request.
const HEAD_BYTES: usize = 1024;

/// The framing of a request body.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Encoder {
    /// This many bytes remain.
    Length(u64),
    /// Chunked, with the trailer names announced in the head.
    Chunked(Vec<String>),
}

/// Returns the serialized request head and the encoder for its body. The last request of a connection announces that.
pub(super) fn head(request: &Outgoing<'_>, body: &ClientBody, is_last: bool) -> (Vec<u8>, Encoder) {
    let mut bytes = Vec::with_capacity(HEAD_BYTES);
    let [path, mark, query] = request.target();
    for part in [request.parts.method.as_str(), " ", path, mark, query, " HTTP/1.1\r\n"] {
        bytes.extend_from_slice(part.as_bytes());
    }
    field(&mut bytes, "host", &[request.host()]);
    request.fields(|name, value| field(&mut bytes, name, value));
    if let Some(protocol) = request.upgrade {
        field(&mut bytes, "connection", &[b"upgrade"]);
        field(&mut bytes, "upgrade", &[protocol.as_bytes()]);
    } else if is_last {
        field(&mut bytes, "connection", &[b"close"]);
    }
    let encoder = Encoder::of(request, body);
    match encoder {
        Encoder::Length(0) if !request.implies_body() => {}
        Encoder::Length(length) => field(&mut bytes, "content-length", &[length.to_string().as_bytes()]),
        Encoder::Chunked(_) => field(&mut bytes, "transfer-encoding", &[b"chunked"]),
    }
    bytes.extend_from_slice(b"\r\n");
    (bytes, encoder)
}

fn field(bytes: &mut Vec<u8>, name: &str, value: &[&[u8]]) {
    bytes.extend_from_slice(name.as_bytes());
    bytes.extend_from_slice(b": ");
    for piece in value {
        bytes.extend_from_slice(piece);
    }
    bytes.extend_from_slice(b"\r\n");
}

impl Encoder {
    fn of(request: &Outgoing<'_>, body: &ClientBody) -> Self {
        match body.size_hint().exact() {
            Some(length) => Self::Length(length),
            // A server that does not expect chunks with these methods would parse them as the next request.
            None if matches!(request.parts.method, Method::GET | Method::HEAD) => Self::Length(0),
            None => {
                let announced = request.parts.headers.get_all(TRAILER).iter().flat_map(headers::tokens);
                let names = announced.take(TRAILERS_MAX).map(str::to_ascii_lowercase);
                // A removed header must not arrive as a trailer.
                let is_kept = |name: &String| !request.edits.iter().any(|edits| edits.removes(name));
                Self::Chunked(names.filter(is_kept).collect())
            }
        }
    }

    pub(super) const fn is_done(&self) -> bool {
        matches!(self, Self::Length(0))
    }

    /// Appends the framing that precedes `count` body bytes, and returns the framing that follows them.
    pub(super) fn frame_data(&mut self, count: usize, bytes: &mut Vec<u8>) -> Result<&'static [u8], BodyError> {
        match self {
            Self::Length(left) => *left = left.checked_sub(count as u64).ok_or(BodyError::Aborted)?,
            // An empty chunk would terminate the body.
            Self::Chunked(_) if count == 0 => {}
            Self::Chunked(_) => {
                bytes.extend_from_slice(format!("{count:x}\r\n").as_bytes());
                return Ok(b"\r\n");
            }
        }
        Ok(b"")
    }

    /// Appends the end of the body.
    pub(super) fn end(&mut self, trailers: Option<&HeaderMap>, bytes: &mut Vec<u8>) -> Result<(), BodyError> {
        let announced = match std::mem::replace(self, Self::Length(0)) {
            Self::Length(0) => return Ok(()),
            Self::Length(_) => return Err(BodyError::Aborted),
            Self::Chunked(announced) => announced,
        };
        bytes.extend_from_slice(b"0\r\n");
        for (name, value) in trailers.into_iter().flatten() {
            if headers::is_allowed_in_trailers(name.as_str())
                && announced.iter().any(|trailer| trailer == name.as_str())
            {
                field(bytes, name.as_str(), &[value.as_bytes()]);
            }
        }
        bytes.extend_from_slice(b"\r\n");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_length_is_enforced() {
        let mut bytes = Vec::new();
        assert_eq!(Encoder::Length(3).frame_data(4, &mut bytes), Err(BodyError::Aborted));
        assert_eq!(Encoder::Length(3).end(None, &mut bytes), Err(BodyError::Aborted));
    }

    #[test]
    fn empty_data_does_not_terminate_chunked_body() {
        let mut encoder = Encoder::Chunked(Vec::new());
        let mut bytes = Vec::new();
        assert_eq!(encoder.frame_data(0, &mut bytes), Ok(&b""[..]));
        assert_eq!(encoder.frame_data(26, &mut bytes), Ok(&b"\r\n"[..]));
        assert_eq!(bytes, b"1a\r\n");
    }
}
