//! Both directions of a session as gRPC frames, bypassing tonic's buffers (see [`FrameDecoder`]).

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use gantry_env::Env;
use gantry_model::ApiError;
use gantry_proto::internal::AgentMessage;
use gantry_proto::{FrameDecoder, decode_frame};
use gantry_rpc::status::to_error;
use gantry_rpc::{KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, REQUEST_BYTES_MAX};
use http_body_util::{BodyExt, StreamBody};
use hyper::Response;
use hyper::body::Frame;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use tokio::sync::mpsc;
use tonic::body::Body;
use tonic::{Code, Status};

/// The longest pause between two messages to an agent, which would otherwise send an HTTP/2 ping.
const SILENCE_MAX: Duration = KEEPALIVE_INTERVAL.saturating_sub(KEEPALIVE_TIMEOUT);

/// The gRPC frame of an empty message, which an agent ignores.
const KEEPALIVE: &[u8] = &[0; 5];

/// The stream of messages from an agent.
pub struct Incoming {
    body: Body,
    unread: Bytes,
    frames: FrameDecoder,
}

impl Incoming {
    pub fn new(body: Body) -> Self {
        Self {
            body,
            unread: Bytes::new(),
            frames: FrameDecoder::default(),
        }
    }

    /// Returns the next message, or `None` at the end of the stream. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<AgentMessage>, ApiError> {
        self.next_frame().await?.as_ref().map(decode_frame).transpose()
    }

    /// Like [`Self::next`], without decoding the message.
    pub async fn next_frame(&mut self) -> Result<Option<Bytes>, ApiError> {
        loop {
            if let Some(frame) = self.frames.read(&mut self.unread, REQUEST_BYTES_MAX)? {
                return Ok(Some(frame));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => self.unread = frame.into_data().unwrap_or_default(),
                Some(Err(status)) if status.code() != Code::Cancelled => return Err(to_error(&status, "session")),
                Some(Err(_)) | None => return Ok(None),
            }
        }
    }

    /// Returns the bytes after the last complete frame that was read.
    pub fn into_data(self) -> impl Stream<Item = Bytes> + Send + 'static {
        let unread = (!self.unread.is_empty()).then_some(self.unread);
        stream::iter(unread).chain(data_of(self.body))
    }
}

/// Returns the bytes of a body, up to its end or its first error.
pub fn data_of(body: Body) -> impl Stream<Item = Bytes> + Send + 'static {
    body.into_data_stream().scan((), |_, data| ready(data.ok()))
}

pub fn request_body(data: impl Stream<Item = Bytes> + Send + 'static) -> Body {
    Body::new(StreamBody::new(data.map(Frame::data).map(Ok::<_, Status>)))
}

/// Returns the messages, and an empty one after each pause. Those are sent on whole seconds, so they wake an idle leader once per
/// second, whereas each ping of each agent would wake it.
pub fn with_keepalives(
    messages: mpsc::Receiver<Bytes>,
    env: Arc<dyn Env>,
) -> impl Stream<Item = Bytes> + Send + 'static {
    stream::unfold(messages, move |mut messages| {
        let pause = SILENCE_MAX.saturating_sub(Duration::from_millis(env.monotonic().0 % 1000));
        async move {
            let next = tokio::time::timeout(pause, messages.recv()).await;
            Some((next.unwrap_or(Some(Bytes::from_static(KEEPALIVE)))?, messages))
        }
    })
}

/// Returns a response that streams gRPC frames and then succeeds.
pub fn response(data: impl Stream<Item = Bytes> + Send + 'static) -> Response<Body> {
    let end = async {
        Frame::trailers(HeaderMap::from_iter([(
            Status::GRPC_STATUS,
            HeaderValue::from(Code::Ok as i32),
        )]))
    };
    let frames = data.map(Frame::data).chain(stream::once(end));
    let mut response = Response::new(Body::new(StreamBody::new(frames.map(Ok::<_, Status>))));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_is_filled_with_an_empty_message() {
        let (sender, receiver) = mpsc::channel(1);
        let env = Arc::new(gantry_env::Seeded::new(1, gantry_model::Timestamp(1)));
        let mut messages = with_keepalives(receiver, env).boxed();
        let empty = gantry_proto::encode_frames(gantry_proto::internal::ServerMessage::default());
        assert_eq!(messages.next().await, Some(empty));
        sender.try_send(Bytes::from_static(b"next")).unwrap();
        drop(sender);
        assert_eq!(messages.collect::<Vec<_>>().await, [Bytes::from_static(b"next")]);
    }
}
