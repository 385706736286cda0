//! Recognizes gRPC calls and the boundaries of their messages, between which a stream may be idle. Messages are not decoded.

use hyper::header::CONTENT_TYPE;
use hyper::http::request::Parts;
use hyper::{StatusCode, Version};

/// A message starts with a compression flag and a four-byte length.
const HEADER_BYTES: u8 = 5;

/// Returns whether a request is a gRPC call. gRPC-Web is none: it has no request streams.
pub(crate) fn is_call(request: &Parts) -> bool {
    let suffix = || {
        request
            .headers
            .get(CONTENT_TYPE)?
            .as_bytes()
            .strip_prefix(b"application/grpc")
    };
    request.version == Version::HTTP_2 && matches!(suffix(), Some([] | [b'+' | b';', ..]))
}

/// Returns the gRPC status code for an error of the ingress itself, or `None` for other responses.
pub(crate) const fn status_code(status: StatusCode) -> Option<u16> {
    const DEADLINE_EXCEEDED: u16 = 4;
    const PERMISSION_DENIED: u16 = 7;
    const RESOURCE_EXHAUSTED: u16 = 8;
    const UNIMPLEMENTED: u16 = 12;
    const INTERNAL: u16 = 13;
    const UNAVAILABLE: u16 = 14;
    const UNAUTHENTICATED: u16 = 16;
    Some(match status.as_u16() {
        ..400 => return None,
        400 => INTERNAL,
        401 => UNAUTHENTICATED,
        403 => PERMISSION_DENIED,
        404 => UNIMPLEMENTED,
        408 | 504 => DEADLINE_EXCEEDED,
        413 | 429 => RESOURCE_EXHAUSTED,
        _ => UNAVAILABLE,
    })
}

/// The position in a stream of messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Position {
    /// After `read` bytes of a header, of which `length` has the last four.
    Header { read: u8, length: u32 },
    /// Within a message.
    Message { left: usize },
}

impl Position {
    /// Before the first message, and after each.
    pub(crate) const BOUNDARY: Self = Self::Header { read: 0, length: 0 };

    /// Moves past the next bytes of the stream.
    pub(crate) fn advance(&mut self, mut data: &[u8]) {
        while let Some((byte, rest)) = data.split_first() {
            let next = match *self {
                Self::Header { read, length } => {
                    data = rest;
                    let length = (length << 8) | u32::from(*byte);
                    match read + 1 {
                        HEADER_BYTES => Self::Message { left: length as usize },
                        read => Self::Header { read, length },
                    }
                }
                Self::Message { left } => {
                    let count = left.min(data.len());
                    data = data.split_at(count).1;
                    Self::Message { left: left - count }
                }
            };
            *self = match next {
                Self::Message { left: 0 } => Self::BOUNDARY,
                Self::Header { .. } | Self::Message { .. } => next,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundaries_are_found_wherever_a_stream_is_split() {
        let stream = [&[1, 0, 0, 1, 2][..], &[7; 258], &[0; 5], &[0, 0, 0, 0, 1, 9]].concat();
        for end in 0..=stream.len() {
            for size in [1, 3, 1000] {
                let mut position = Position::BOUNDARY;
                stream[..end].chunks(size).for_each(|chunk| position.advance(chunk));
                assert_eq!(
                    position == Position::BOUNDARY,
                    [0, 263, 268, 274].contains(&end),
                    "{end}"
                );
            }
        }
    }
}
