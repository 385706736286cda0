//! Both directions of `Session.Open`, bypassing tonic's buffers (see [`FrameDecoder`]). Tonic handles all other calls of the
//! service.

use std::convert::Infallible;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use gantry_model::ApiError;
use gantry_proto::FrameDecoder;
use gantry_proto::internal::AgentMessage;
use gantry_proto::internal::session_server::{SERVICE_NAME, SessionServer};
use gantry_rpc::status::to_error;
use gantry_rpc::{REQUEST_BYTES_MAX, WithLimits};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::{Request, Response};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::{Code, Status};

use super::SessionService;

const OPEN: &str = "/gantry.internal.v1.Session/Open";

/// The stream of messages from an agent.
#[derive(Default)]
pub struct Incoming {
    body: Body,
    unread: Bytes,
    frames: FrameDecoder,
}

impl Incoming {
    /// Returns the next message, or `None` at the end of the stream. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<AgentMessage>, ApiError> {
        loop {
            if let Some(message) = self.frames.read(&mut self.unread, REQUEST_BYTES_MAX)? {
                return Ok(Some(message));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => self.unread = frame.into_data().unwrap_or_default(),
                Some(Err(status)) if status.code() != Code::Cancelled => return Err(to_error(&status, "session")),
                Some(Err(_)) | None => return Ok(None),
            }
        }
    }
}

fn response(messages: mpsc::Receiver<Bytes>) -> Response<Body> {
    let end = async {
        Frame::trailers(HeaderMap::from_iter([(
            Status::GRPC_STATUS,
            HeaderValue::from(Code::Ok as i32),
        )]))
    };
    let frames = ReceiverStream::new(messages).map(Frame::data).chain(stream::once(end));
    let mut response = Response::new(Body::new(StreamBody::new(frames.map(Ok::<_, Status>))));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    response
}

impl NamedService for SessionService {
    const NAME: &'static str = SERVICE_NAME;
}

impl tower::Service<Request<Body>> for SessionService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let service = self.clone();
        if request.uri().path() != OPEN {
            return SessionServer::new(service).with_limits().call(request);
        }
        let request = tonic::Request::from_http(request).map(|body| Incoming {
            body,
            ..Incoming::default()
        });
        Box::pin(async move {
            Ok(service
                .open_session(request)
                .await
                .map_or_else(Status::into_http, response))
        })
    }
}
