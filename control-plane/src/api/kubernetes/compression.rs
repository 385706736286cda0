//! Compresses large responses with gzip.
//!
//! **Invariant:** a small response is passed on unchanged, and so is any response while the caller's share has no room for the compressor.

use std::io::{self, Write};

use axum::body::{Body, BodyDataStream, HttpBody};
use axum::response::Response;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::{StreamExt, stream};
use gantry_rpc::limiter::{Reservation, Share};
use hyper::HeaderMap;
use hyper::header::{ACCEPT_ENCODING, CONTENT_ENCODING, HeaderValue, VARY};

use super::selection::CHUNK_BYTES;

/// The size from which a response is compressed, as in kube-apiserver.
const THRESHOLD_BYTES: usize = 128 << 10;

/// The memory of a compressor: its window, hash table and buffers.
const COMPRESSOR_BYTES: usize = 512 << 10;

/// A body that is compressed as the client reads it.
struct Compressing {
    encoder: GzEncoder<Vec<u8>>,
    /// What has been taken from `rest`, but not compressed yet.
    pending: Bytes,
    rest: BodyDataStream,
    _memory: Reservation,
}

/// Returns whether a request accepts gzip.
pub fn is_accepted(headers: &HeaderMap) -> bool {
    let codings = headers.get(ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
    codings.is_some_and(|codings| codings.split(',').any(|coding| coding.trim() == "gzip"))
}

/// Compresses a response if it is large. Its body must not wait for anything but its reader.
pub async fn compress(response: Response, share: &Share) -> Response {
    let size = response.body().size_hint().exact();
    if size.is_some_and(|size| size < THRESHOLD_BYTES as u64) {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let mut rest = body.into_data_stream();
    let mut memory = share.empty_reservation();
    let mut start = Vec::new();
    while start.len() < THRESHOLD_BYTES {
        let chunk = match rest.next().await {
            Some(Ok(chunk)) => chunk,
            Some(Err(error)) => {
                return Response::from_parts(head, Body::from_stream(stream::iter([Err::<Bytes, _>(error)])));
            }
            None => return Response::from_parts(head, Body::from(start)),
        };
        start.extend_from_slice(&chunk);
        let compressor = if start.len() < THRESHOLD_BYTES {
            0
        } else {
            COMPRESSOR_BYTES
        };
        if memory.grow_to(start.capacity() + compressor).is_err() {
            let whole = stream::iter([Ok(Bytes::from(start))]).chain(rest);
            return Response::from_parts(head, Body::from_stream(whole));
        }
    }
    head.headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    head.headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
    let compressing = Compressing {
        encoder: GzEncoder::new(Vec::new(), Compression::fast()),
        pending: start.into(),
        rest,
        _memory: memory,
    };
    Response::from_parts(head, Body::from_stream(stream::try_unfold(Some(compressing), step)))
}

/// Returns the next part of the body, and the compressor unless that part is the last.
async fn step(next: Option<Compressing>) -> io::Result<Option<(Bytes, Option<Compressing>)>> {
    let Some(mut body) = next else { return Ok(None) };
    while body.encoder.get_ref().is_empty() {
        if body.pending.is_empty() {
            let Some(chunk) = body.rest.next().await else {
                return Ok(Some((body.encoder.finish()?.into(), None)));
            };
            body.pending = chunk.map_err(io::Error::other)?;
        }
        tokio::task::yield_now().await;
        let part = body.pending.split_to(CHUNK_BYTES.min(body.pending.len()));
        body.encoder.write_all(&part)?;
    }
    let part = std::mem::take(body.encoder.get_mut());
    Ok(Some((part.into(), Some(body))))
}
