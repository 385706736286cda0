//! gRPC messages as bytes. They are never decoded here, so the server sees exactly what the browser sent.

use axum::body::Body;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures::stream;
use gantry_model::ApiError;
use gantry_rpc::status::from_error;
use http_body_util::{BodyExt, StreamBody};
use hyper::HeaderMap;
use hyper::body::Frame;
use tonic::Status;

/// A gRPC frame starts with a compression flag and a four-byte length.
const HEADER_BYTES: usize = 5;

/// Returns the frame of a message. The caller limits its size.
pub(crate) fn framed(message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX).to_be_bytes();
    [&[0_u8][..], &length[..], message].concat().into()
}

/// Reads the messages of a server's response.
pub(crate) struct Messages {
    body: Body,
    pending: BytesMut,
    /// A call that fails before its first message has its status in the headers.
    early_status: Option<Status>,
}

impl Messages {
    pub(crate) fn of(response: Response) -> Self {
        Self {
            early_status: Status::from_header_map(response.headers()),
            body: response.into_body(),
            pending: BytesMut::new(),
        }
    }

    /// Returns the next message, or the status that ends the call, which may be `OK`. Cancel-safe.
    pub(crate) async fn receive(&mut self) -> Result<Bytes, Status> {
        if let Some(status) = self.early_status.take() {
            return Err(status);
        }
        loop {
            if let Some(&[_, length @ ..]) = self.pending.first_chunk::<HEADER_BYTES>()
                && let Some(end) = HEADER_BYTES.checked_add(u32::from_be_bytes(length) as usize)
                && end <= self.pending.len()
            {
                return Ok(self.pending.split_to(end).freeze().slice(HEADER_BYTES..));
            }
            let frame = self.body.frame().await.and_then(Result::ok).ok_or_else(interrupted)?;
            if let Some(trailers) = frame.trailers_ref() {
                return Err(Status::from_header_map(trailers).unwrap_or_else(interrupted));
            }
            if let Some(data) = frame.data_ref() {
                self.pending.extend_from_slice(data);
            }
        }
    }

    /// Returns a body of whole messages that ends with a status, even if the connection to the server breaks.
    pub(crate) fn into_body(self) -> Body {
        let frames = stream::unfold(Some(self), |messages| async move {
            let mut messages = messages?;
            Some(match messages.receive().await {
                Ok(message) => (Ok::<_, Status>(Frame::data(framed(&message))), Some(messages)),
                Err(status) => {
                    let mut trailers = HeaderMap::new();
                    let added = status.add_header(&mut trailers);
                    (added.map(|()| Frame::trailers(trailers)), None)
                }
            })
        });
        Body::new(StreamBody::new(frames))
    }
}

fn interrupted() -> Status {
    from_error(&ApiError::unavailable("server", "the connection was lost"))
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn a_broken_response_ends_with_a_status_after_its_last_whole_message() {
        const SENT: &[u8] = &[0, 0, 0, 0, 2, 7, 8, 0, 0, 0, 0, 2, 9];
        for size in 1..=SENT.len() {
            let chunks = SENT.chunks(size).map(Bytes::from_static).map(Ok::<_, Status>);
            let messages = Messages::of(Response::new(Body::from_stream(stream::iter(chunks))));
            let received = messages.into_body().collect().await.unwrap();
            let status = received.trailers().and_then(Status::from_header_map);
            assert_eq!(status.map(|status| status.code()), Some(Code::Unavailable));
            assert_eq!(received.to_bytes(), framed(&[7, 8]));
        }
    }
}
