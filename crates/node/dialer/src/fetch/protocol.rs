//! The frames between a [`Fetcher`](super::Fetcher) and a worker.
//!
//! ```text
//! client:  PLAIN or TLS             REQUEST            DATA...
//! worker:                CONNECTED           ACCEPTED           RESPONSE  DATA...  LAST_DATA
//! ```
//!
//! Further requests follow. The worker may send `FAILED` with a reason instead of any frame, and then exits.

use std::io;

use gantry_worker::frame::{self, Frame, HEADER_BYTES};
use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, Request, Response, StatusCode};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub(super) const PLAIN: u8 = 0;
pub(super) const TLS: u8 = 1;
pub(super) const CONNECTED: u8 = 2;
/// The server responded to the handshake with plain HTTP.
pub(super) const NOT_TLS: u8 = 3;
pub(super) const REQUEST: u8 = 4;
/// The connection is still open. Until this frame, a request can be moved to another.
pub(super) const ACCEPTED: u8 = 5;
pub(super) const RESPONSE: u8 = 6;
pub(super) const RESPONSE_WITHOUT_BODY: u8 = 7;
pub(super) const DATA: u8 = 8;
pub(super) const LAST_DATA: u8 = 9;
pub(super) const FAILED: u8 = 10;

pub(super) async fn read(channel: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
    let mut header = [0; HEADER_BYTES];
    channel.read_exact(&mut header).await.map_err(frame::lost)?;
    let (tag, mut payload) = frame::allocate(header)?;
    channel.read_exact(&mut payload).await.map_err(frame::lost)?;
    Ok((tag, payload))
}

pub(super) async fn write(channel: &mut (impl AsyncWrite + Unpin), tag: u8, payload: &[u8]) -> io::Result<()> {
    let bytes = frame::encode(tag, payload);
    channel.write_all(&bytes).await.map_err(frame::lost)
}

/// Returns the error for a frame that the client has not expected.
pub(super) fn unexpected((tag, payload): Frame) -> io::Error {
    match tag {
        FAILED => io::Error::other(frame::text(&payload)),
        _ => frame::invalid(),
    }
}

/// `path` is the target in the request line, and `length` the size of the body.
pub(super) fn encode_request<B>(request: &Request<B>, path: &str, length: u64) -> Vec<u8> {
    let length = length.to_le_bytes();
    let start = [request.method().as_str().as_bytes(), path.as_bytes(), &length[..]];
    frame::join(start.into_iter().chain(header_fields(request.headers())))
}

/// Returns a request whose body is the size of the real one.
pub(super) fn decode_request(payload: &[u8]) -> io::Result<Request<u64>> {
    let fields = frame::split(payload)?;
    let [method, path, length, headers @ ..] = &fields[..] else {
        return Err(frame::invalid());
    };
    let length = <[u8; 8]>::try_from(*length).map_err(io::Error::other)?;
    let request = Request::builder().method(*method).uri(*path);
    let mut request = request.body(u64::from_le_bytes(length)).map_err(io::Error::other)?;
    *request.headers_mut() = decode_headers(headers).ok_or_else(frame::invalid)?;
    Ok(request)
}

pub(super) fn encode_response<B>(response: &Response<B>) -> Vec<u8> {
    let status = response.status();
    let start = [status.as_str().as_bytes()];
    frame::join(start.into_iter().chain(header_fields(response.headers())))
}

pub(super) fn decode_response(payload: &[u8]) -> io::Result<Response<()>> {
    let fields = frame::split(payload)?;
    let (status, headers) = fields.split_first().ok_or_else(frame::invalid)?;
    let mut response = Response::new(());
    *response.status_mut() = StatusCode::from_bytes(status).map_err(|_| frame::invalid())?;
    *response.headers_mut() = decode_headers(headers).ok_or_else(frame::invalid)?;
    Ok(response)
}

fn header_fields(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    headers
        .iter()
        .flat_map(|(name, value)| [name.as_str().as_bytes(), value.as_bytes()])
}

fn decode_headers(fields: &[&[u8]]) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for pair in fields.chunks(2) {
        let [name, value] = pair else { return None };
        let name = HeaderName::from_bytes(name).ok()?;
        headers.try_append(name, HeaderValue::from_bytes(value).ok()?).ok()?;
    }
    Some(headers)
}
