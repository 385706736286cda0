//! Decodes the framing of a response body (RFC 9112, 6 and 7.1).
//!
//! **Invariant:** the decoder is pure, never consumes bytes after the end of the body, and buffers a bounded amount.

use bytes::{Buf, Bytes, BytesMut};
use hyper::HeaderMap;
use hyper::body::Frame;
use hyper::header::{HeaderName, HeaderValue};

use super::Malformed;
use crate::headers;
use crate::limits::{CHUNK_LINE_BYTES_MAX, RESPONSE_HEAD_BYTES_MAX, RESPONSE_HEADERS_MAX};

/// The decoder state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decoder {
    /// Expects exactly this many more bytes.
    Length(u64),
    UntilClosed,
    ChunkSize,
    /// Expects this many more bytes of a chunk, followed by CRLF.
    Chunk(u64),
    Trailers(SectionScanner),
}

impl Decoder {
    pub(super) const DONE: Self = Self::Length(0);

    pub(super) fn is_done(self) -> bool {
        self == Self::DONE
    }

    /// Decodes the next frame. Returns `None` if the body is complete or more bytes are needed.
    pub(super) fn decode(&mut self, bytes: &mut BytesMut) -> Result<Option<Frame<Bytes>>, Malformed> {
        while !bytes.is_empty() {
            *self = match self {
                Self::Length(0) => break,
                Self::Chunk(0) if bytes.len() < 2 => break,
                Self::Chunk(0) if bytes.starts_with(b"\r\n") => {
                    bytes.advance(2);
                    Self::ChunkSize
                }
                Self::Chunk(0) => return Err(Malformed::Chunk),
                Self::Length(left) | Self::Chunk(left) => {
                    let count = bytes.len().min(usize::try_from(*left).unwrap_or(usize::MAX));
                    *left -= count as u64;
                    return Ok(Some(Frame::data(bytes.split_to(count).freeze())));
                }
                Self::UntilClosed => return Ok(Some(Frame::data(bytes.split().freeze()))),
                Self::ChunkSize => match chunk_size(bytes)? {
                    None => break,
                    Some(0) => Self::Trailers(SectionScanner::default()),
                    Some(size) => Self::Chunk(size),
                },
                Self::Trailers(scanner) => {
                    let Some(trailers) = trailers(bytes, scanner)? else {
                        break;
                    };
                    *self = Self::DONE;
                    return Ok((!trailers.is_empty()).then(|| Frame::trailers(trailers)));
                }
            };
        }
        Ok(None)
    }
}

/// Parses a chunk size line. Chunk extensions are discarded.
fn chunk_size(bytes: &mut BytesMut) -> Result<Option<u64>, Malformed> {
    let Some(end) = bytes.iter().take(CHUNK_LINE_BYTES_MAX).position(|byte| *byte == b'\n') else {
        return (bytes.len() < CHUNK_LINE_BYTES_MAX)
            .then_some(None)
            .ok_or(Malformed::Chunk);
    };
    let line = bytes[..end].strip_suffix(b"\r").filter(|line| !line.contains(&b'\r'));
    let digits = line.and_then(|line| line.split(|byte| *byte == b';').next());
    let size = digits.and_then(|digits| number(digits.trim_ascii_end(), 16));
    bytes.advance(end + 1);
    size.map(Some).ok_or(Malformed::Chunk)
}

fn trailers(bytes: &mut BytesMut, scanner: &mut SectionScanner) -> Result<Option<HeaderMap>, Malformed> {
    while let Some(text) = scanner.candidate(bytes)? {
        let mut fields = [httparse::EMPTY_HEADER; RESPONSE_HEADERS_MAX];
        let read = httparse::parse_headers(text, &mut fields).map_err(|_| Malformed::Syntax)?;
        let httparse::Status::Complete((length, fields)) = read else {
            continue;
        };
        let mut trailers = HeaderMap::new();
        for field in fields {
            let name = HeaderName::from_bytes(field.name.as_bytes()).map_err(|_| Malformed::Syntax)?;
            if headers::is_allowed_in_trailers(name.as_str()) {
                trailers.append(
                    name,
                    HeaderValue::from_bytes(field.value).map_err(|_| Malformed::Syntax)?,
                );
            }
        }
        bytes.advance(length);
        return Ok(Some(trailers));
    }
    Ok(None)
}

/// Parses digits only. The standard library would also accept a sign.
pub(super) fn number(digits: &[u8], radix: u32) -> Option<u64> {
    let append = |number: u64, digit: &u8| {
        let digit = char::from(*digit).to_digit(radix)?;
        number.checked_mul(radix.into())?.checked_add(digit.into())
    };
    digits.iter().try_fold(0, append).filter(|_| !digits.is_empty())
}

/// Finds the empty line that ends a header section incrementally. Reparsing after every byte would take quadratic time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SectionScanner {
    /// Number of bytes already known to be incomplete.
    seen: usize,
}

impl SectionScanner {
    /// Returns the bytes if they are worth parsing: on the first call, and whenever a new empty line has arrived.
    pub(super) fn candidate<'a>(&mut self, bytes: &'a [u8]) -> Result<Option<&'a [u8]>, Malformed> {
        let text = &bytes[..bytes.len().min(RESPONSE_HEAD_BYTES_MAX)];
        let seen = std::mem::replace(&mut self.seen, text.len());
        let ends = |end: usize| match text[..=end] {
            [.., last, b'\r', b'\n', b'\r', b'\n'] | [.., last, b'\r', b'\n', b'\n'] => last != b'\n',
            [.., last, b'\n', b'\r', b'\n'] | [.., last, b'\n', b'\n'] => last != b'\n',
            [b'\r', b'\n'] => true,
            _ => false,
        };
        if seen < text.len() && (seen == 0 || (seen..text.len()).any(ends)) {
            return Ok(Some(text));
        }
        (text.len() < RESPONSE_HEAD_BYTES_MAX)
            .then_some(None)
            .ok_or(Malformed::TooLarge)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Default, PartialEq)]
    struct Read {
        data: Vec<u8>,
        trailers: HeaderMap,
        /// The bytes after the body, or `None` if the body is incomplete.
        rest: Option<Vec<u8>>,
    }

    fn read(mut decoder: Decoder, text: &[u8], step: usize) -> Result<Read, Malformed> {
        let mut bytes = BytesMut::new();
        let mut read = Read::default();
        for piece in text.chunks(step) {
            bytes.extend_from_slice(piece);
            while let Some(frame) = decoder.decode(&mut bytes)? {
                match frame.into_data() {
                    Ok(data) => read.data.extend(data),
                    Err(frame) => read.trailers = frame.into_trailers().unwrap(),
                }
            }
        }
        read.rest = decoder.is_done().then(|| bytes.to_vec());
        Ok(read)
    }

    #[test]
    fn body_ends_according_to_its_framing() {
        let chunks = "2 ;a=\"b\"\r\nab\r\n01\r\nc\r\n0\r\nsum: 1\r\ncontent-length: 9\r\n\r\nnext";
        for (decoder, text, trailers, rest) in [
            (Decoder::Length(3), "abcnext", 0, Some("next")),
            (Decoder::Length(4), "abc", 0, None),
            (Decoder::UntilClosed, "abc", 0, None),
            (Decoder::ChunkSize, chunks, 1, Some("next")),
            (Decoder::ChunkSize, "3\r\nabc\r\n0\r\n\r", 0, None),
        ] {
            for step in 1..=text.len() {
                let read = read(decoder, text.as_bytes(), step).expect(text);
                let found = (read.data.as_slice(), read.trailers.len(), read.rest.as_deref());
                assert_eq!(
                    found,
                    (&b"abc"[..], trailers, rest.map(str::as_bytes)),
                    "{text} by {step}"
                );
            }
        }
    }

    #[test]
    fn malformed_or_unbounded_chunks_are_rejected() {
        let extension = format!("1;{}", "a".repeat(CHUNK_LINE_BYTES_MAX));
        let trailer = format!("0\r\na: {}", "b".repeat(RESPONSE_HEAD_BYTES_MAX));
        let sizes = [
            "\r\n",
            "+1\r\n",
            " 1\r\n",
            "0x1\r\n",
            "1 1\r\n",
            "10000000000000000\r\n",
        ];
        let lines = ["1\n", "1;a\rb\r\n", "1\r\nab\r\n", "1\r\na\n0", "0\r\na\r\n\r\n"];
        for text in sizes.into_iter().chain(lines).chain([&*extension, &*trailer]) {
            for step in [1, 7, usize::MAX] {
                assert!(read(Decoder::ChunkSize, text.as_bytes(), step).is_err(), "{text:.40}");
            }
        }
    }

    proptest! {
        #[test]
        fn chunked_body_decodes_with_any_read_size(
            chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..300), 0..6),
            rest in any::<Vec<u8>>(),
            step in 1..50_usize,
        ) {
            let framed = |chunk: &Vec<u8>| [format!("{:X}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat();
            let text = [chunks.iter().flat_map(framed).collect(), b"0\r\n\r\n".to_vec(), rest.clone()].concat();
            let read = read(Decoder::ChunkSize, &text, step).unwrap();
            prop_assert_eq!((read.data, read.rest), (chunks.concat(), Some(rest)));
        }

        #[test]
        fn arbitrary_input_decodes_independently_of_read_size(text in "(0\r\n|1\r\na\r\n|a:|\r\n|[01a; \r\n]){0,12}", step in 1..5_usize) {
            let whole = |step| read(Decoder::ChunkSize, text.as_bytes(), step).ok().filter(|read| read.rest.is_some());
            prop_assert_eq!(whole(step), whole(usize::MAX));
        }
    }
}
