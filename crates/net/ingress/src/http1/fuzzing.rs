//! The HTTP/1.1 response parser without a socket, for `tests/fuzz`.

use bytes::BytesMut;
use hyper::Method;

use super::decode::{Decoder, SectionScanner};
use super::head::Head;

/// A complete response, as the ingress would forward it.
#[derive(Debug, PartialEq, Eq)]
pub struct ParsedResponse {
    /// The final status code.
    pub status: u16,
    /// The body without its framing.
    pub body: Vec<u8>,
    /// Whether the connection would be reused for another request.
    pub keep_alive: bool,
}

/// Parses `input` as everything that a replica sends before it closes the connection, in reads of `read_size` bytes (at
/// least 1).
///
/// Returns `None` if the response is malformed or incomplete.
#[must_use]
pub fn parse_response(input: &[u8], read_size: usize, method: &Method) -> Option<ParsedResponse> {
    let mut reads = input.chunks(read_size);
    let mut buffer = BytesMut::new();
    let mut scanner = SectionScanner::default();
    let mut head = loop {
        buffer.extend_from_slice(reads.next()?);
        if let Some(head) = Head::parse(&mut buffer, &mut scanner, method).ok()? {
            break head;
        }
    };
    let mut body = Vec::new();
    while !head.decoder.is_done() {
        if let Some(frame) = head.decoder.decode(&mut buffer).ok()? {
            body.extend(frame.into_data().unwrap_or_default());
        } else if !head.decoder.is_done() {
            match reads.next() {
                Some(read) => buffer.extend_from_slice(read),
                None if head.decoder == Decoder::UntilClosed => break,
                None => return None,
            }
        }
    }
    Some(ParsedResponse {
        status: head.response.status().as_u16(),
        body,
        keep_alive: head.keep_alive && buffer.is_empty() && reads.next().is_none(),
    })
}
