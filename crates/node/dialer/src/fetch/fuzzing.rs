//! The decoding of a worker's response without a worker, for `tests/fuzz`.

use std::io;

use hyper::Response;

use super::protocol;

/// Decodes the payload of a frame with the head of a response.
///
/// # Errors
/// Fails if it is invalid.
pub fn decode_response(payload: &[u8]) -> io::Result<Response<()>> {
    protocol::decode_response(payload)
}

/// The inverse of [`decode_response`].
#[must_use]
pub fn encode_response(response: &Response<()>) -> Vec<u8> {
    protocol::encode_response(response)
}
