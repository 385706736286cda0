//! Request and response bodies: reading the first message ahead of the handler, and aborting an open call.

use std::future::ready;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt, StreamExt, stream};
use gantry_rpc::REQUEST_BYTES_MAX;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::HeaderMap;
use hyper::body::Frame;
use tonic::Status;

/// A gRPC frame starts with a compression flag and a four-byte length.
const HEADER_BYTES: usize = 5;

/// Completes with the reason when the caller of an open call loses access.
pub type AccessLost = Shared<BoxFuture<'static, Status>>;

/// Returns the first message of a request, and a body that yields the same bytes as the original. The limiter bounds its size and time.
pub async fn peek(mut body: Body) -> Result<(Bytes, Body), Status> {
    let mut buffer = Bytes::new();
    let end = loop {
        if let Some(end) = message_end(&buffer)? {
            break end;
        }
        let frame = body.frame().await.and_then(Result::ok);
        let data = frame.and_then(|frame| frame.into_data().ok());
        let data = data.ok_or_else(|| Status::invalid_argument("missing request message"))?;
        // The limiter passes whole messages, which need no copy.
        buffer = if buffer.is_empty() {
            data
        } else {
            [buffer, data].concat().into()
        };
    };
    let message = buffer.slice(HEADER_BYTES..end);
    let first = stream::once(ready(Ok::<_, axum::Error>(Frame::data(buffer))));
    Ok((message, Body::new(StreamBody::new(first.chain(BodyStream::new(body))))))
}

/// Returns where the first message ends, or `None` if it is incomplete.
fn message_end(buffer: &[u8]) -> Result<Option<usize>, Status> {
    let Some(&[is_compressed, length @ ..]) = buffer.first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes(length) as usize;
    if is_compressed != 0 {
        return Err(Status::unimplemented("compressed messages are not supported"));
    }
    // The calls of `Manifests` do not pass the limiter.
    if length > REQUEST_BYTES_MAX {
        // The wording is tonic's, which `status::to_error` recognizes.
        return Err(Status::out_of_range(format!(
            "message length too large: found {length} bytes, the limit is: {REQUEST_BYTES_MAX} bytes"
        )));
    }
    Ok(Some(HEADER_BYTES + length).filter(|end| *end <= buffer.len()))
}

type LastFrame = fn(Status) -> Result<Frame<Bytes>, axum::Error>;

/// Returns a request body that fails when access is lost.
pub fn guard_request(body: Body, lost: AccessLost) -> Body {
    guard(body, lost, |status| Err(axum::Error::new(status)))
}

/// Returns a response body that ends with the reason when access is lost.
pub fn guard_response(body: Body, lost: AccessLost) -> Body {
    guard(body, lost, |status| {
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers).map_err(axum::Error::new)?;
        Ok(Frame::trailers(trailers))
    })
}

fn guard(body: Body, lost: AccessLost, last_frame: LastFrame) -> Body {
    Body::new(Guarded {
        open: Some((body, lost)),
        last_frame,
    })
}

struct Guarded {
    /// `None` after the abort, which drops the body and so cancels its source.
    open: Option<(Body, AccessLost)>,
    last_frame: LastFrame,
}

impl hyper::body::Body for Guarded {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        let Some((body, lost)) = &mut this.open else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(status) = lost.poll_unpin(context) {
            this.open = None;
            return Poll::Ready(Some((this.last_frame)(status)));
        }
        hyper::body::Body::poll_frame(Pin::new(body), context)
    }

    fn is_end_stream(&self) -> bool {
        let open = self.open.as_ref();
        open.is_none_or(|(body, _)| hyper::body::Body::is_end_stream(body))
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn peeking_returns_the_first_message_and_keeps_the_body() {
        const SENT: &[u8] = &[0, 0, 0, 0, 2, 7, 8, 0, 0, 0, 0, 1, 9];
        for size in 1..=SENT.len() {
            let chunks = SENT.chunks(size).map(Bytes::from_static).map(Ok::<_, axum::Error>);
            let (message, body) = peek(Body::from_stream(stream::iter(chunks))).await.expect("valid");
            assert_eq!(message, [7_u8, 8].as_slice());
            assert_eq!(body.collect().await.expect("readable").to_bytes(), SENT);
        }
    }

    #[tokio::test]
    async fn compressed_oversized_and_truncated_messages_are_rejected() {
        for (sent, code) in [
            (vec![1_u8, 0, 0, 0, 0], Code::Unimplemented),
            (vec![0, 255, 0, 0, 0], Code::OutOfRange),
            (vec![0, 0, 0, 0, 2, 7], Code::InvalidArgument),
        ] {
            assert_eq!(peek(Body::from(sent)).await.expect_err("invalid").code(), code);
        }
    }

    #[tokio::test]
    async fn no_data_follows_the_loss_of_access() {
        let lost = ready(Status::permission_denied("lost")).boxed().shared();
        assert!(guard_request(Body::from("data"), lost.clone()).collect().await.is_err());
        let response = guard_response(Body::from("data"), lost).collect().await.expect("ends");
        let status = response.trailers().and_then(Status::from_header_map);
        assert_eq!(status.map(|status| status.code()), Some(Code::PermissionDenied));
        assert!(response.to_bytes().is_empty());
    }
}
