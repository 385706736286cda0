//! Proxied bodies: request bodies with their limits, and response bodies with their upstream connection.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::Sleep;

use crate::activity::InFlight;
use crate::connection::Client;
use crate::grpc::Position;
use crate::http1::ResponseBody;
use crate::request::AccessRecord;
use crate::upstream::Lease;

/// An error in a request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("request body exceeds the route's size limit")]
    TooLarge,
    #[error("timed out reading the request body")]
    TimedOut,
    #[error("client aborted the request body")]
    Aborted,
}

/// The externally observable state of a request body.
#[derive(Debug, Default)]
pub(crate) struct BodyProgress {
    pub(crate) error: Cell<Option<BodyError>>,
    pub(crate) ended: Cell<bool>,
    response: Cell<ResponseState>,
    /// Whether the response has made progress since the idle timer last expired.
    is_response_active: Cell<bool>,
}

/// How far the response to a request with a body is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum ResponseState {
    #[default]
    Awaited,
    Open,
    Ended,
}

/// The limits of a request body.
#[derive(Clone, Copy)]
pub(crate) struct BodyLimits {
    pub(crate) bytes_max: u64,
    pub(crate) idle_timeout: Duration,
    /// Whether the body is that of a gRPC call to a replica that speaks HTTP/2.
    pub(crate) is_grpc: bool,
}

/// The body of a request.
#[derive(Default)]
pub(crate) enum ClientBody {
    #[default]
    Empty,
    Streaming(Box<Streaming>),
}

/// The state of a streaming [`ClientBody`].
pub(crate) struct Streaming {
    inner: Incoming,
    left: u64,
    idle_timeout: Duration,
    idle_timer: Option<Pin<Box<Sleep>>>,
    progress: Rc<BodyProgress>,
    /// Set for a gRPC call.
    position: Option<Position>,
    _in_flight: InFlight,
}

impl ClientBody {
    /// Wraps a body with a size limit and an idle timeout.
    pub(crate) fn new(inner: Incoming, limits: BodyLimits, client: &Rc<Client>) -> Self {
        if inner.is_end_stream() {
            return Self::Empty;
        }
        Self::Streaming(Box::new(Streaming {
            inner,
            left: limits.bytes_max,
            idle_timeout: limits.idle_timeout,
            idle_timer: None,
            progress: Rc::default(),
            position: limits.is_grpc.then_some(Position::BOUNDARY),
            _in_flight: InFlight::new(client),
        }))
    }

    /// Returns whether the response has started and not ended.
    pub(crate) fn is_response_open(&self) -> bool {
        matches!(self, Self::Streaming(streaming) if streaming.progress.response.get() == ResponseState::Open)
    }

    /// Returns the body's progress, or `None` for an empty body.
    pub(crate) fn progress(&self) -> Option<Rc<BodyProgress>> {
        match self {
            Self::Empty => None,
            Self::Streaming(streaming) => Some(Rc::clone(&streaming.progress)),
        }
    }
}

impl Streaming {
    fn fail(&self, error: BodyError) -> BodyError {
        self.progress.error.set(Some(error));
        error
    }

    /// Returns whether the body is a stream that may be idle, like a WebSocket, as opposed to an upload that has stalled. The client
    /// must owe no bytes that it has announced. A gRPC server often sends its response head only with its first message.
    fn may_be_idle(&self) -> bool {
        match (self.progress.response.get(), self.position) {
            (ResponseState::Awaited | ResponseState::Open, Some(position)) => position == Position::BOUNDARY,
            (ResponseState::Open, None) => self.inner.size_hint().exact().is_none(),
            (ResponseState::Awaited, None) | (ResponseState::Ended, _) => false,
        }
    }

    /// Is ready after a whole idle timeout without progress in either direction, unless the body may be idle.
    fn poll_timeout(&mut self, context: &mut Context<'_>) -> Poll<()> {
        loop {
            let wait = || Box::pin(tokio::time::sleep(self.idle_timeout));
            ready!(self.idle_timer.get_or_insert_with(wait).as_mut().poll(context));
            self.idle_timer = None;
            if !self.progress.is_response_active.take() && !self.may_be_idle() {
                return Poll::Ready(());
            }
        }
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.inner).poll_frame(context) else {
            ready!(self.poll_timeout(context));
            return Poll::Ready(Some(Err(self.fail(BodyError::TimedOut))));
        };
        self.idle_timer = None;
        let frame = match frame {
            Some(Ok(frame)) => frame,
            Some(Err(_)) => return Poll::Ready(Some(Err(self.fail(BodyError::Aborted)))),
            None => {
                self.progress.ended.set(true);
                return Poll::Ready(None);
            }
        };
        let length = frame.data_ref().map_or(0, |data| data.len() as u64);
        match self.left.checked_sub(length) {
            Some(left) => self.left = left,
            None => return Poll::Ready(Some(Err(self.fail(BodyError::TooLarge)))),
        }
        if let (Some(position), Some(data)) = (&mut self.position, frame.data_ref()) {
            position.advance(data);
        }
        if self.inner.is_end_stream() {
            self.progress.ended.set(true);
        }
        Poll::Ready(Some(Ok(frame)))
    }
}

impl Body for ClientBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &mut *self {
            Self::Empty => Poll::Ready(None),
            Self::Streaming(streaming) => streaming.poll(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Streaming(streaming) => streaming.inner.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Streaming(streaming) => streaming.inner.size_hint(),
        }
    }
}

/// The body of a replica's response.
pub(crate) enum ReplicaBody {
    Http1(ResponseBody),
    Http2(Incoming),
}

/// The body of a response to the client, from a replica or generated locally.
pub(crate) struct ServerBody {
    kind: Kind,
    sent: u64,
    /// Written when the body completes or is dropped.
    record: Option<Box<AccessRecord>>,
    /// The request's body, whose timeout depends on the response.
    request_body: Option<Rc<BodyProgress>>,
    in_flight: Option<InFlight>,
}

enum Kind {
    /// The fully buffered remainder of the body.
    Buffered(Bytes),
    Http1(Box<ResponseBody>, Lease),
    Http2 {
        inner: Box<Incoming>,
        _lease: Lease,
    },
}

impl ServerBody {
    const fn new(kind: Kind) -> Self {
        Self {
            kind,
            sent: 0,
            record: None,
            request_body: None,
            in_flight: None,
        }
    }

    pub(crate) const fn text(text: Bytes) -> Self {
        Self::new(Kind::Buffered(text))
    }

    pub(crate) fn from_replica(body: ReplicaBody, lease: Lease) -> Self {
        Self::new(match body {
            ReplicaBody::Http1(mut reply) => match reply.take_buffered() {
                Some(whole) => {
                    lease.finish(reply);
                    Kind::Buffered(whole)
                }
                None => Kind::Http1(Box::new(reply), lease),
            },
            ReplicaBody::Http2(inner) => Kind::Http2 {
                inner: Box::new(inner),
                _lease: lease,
            },
        })
    }

    /// Returns whether the body is fully buffered.
    pub(crate) const fn is_buffered(&self) -> bool {
        matches!(self.kind, Kind::Buffered(_))
    }

    pub(crate) fn record(&mut self, record: Box<AccessRecord>) {
        self.record = Some(record);
    }

    /// Reports the progress of this response to the body of its request.
    pub(crate) fn report_to(&mut self, request_body: Rc<BodyProgress>) {
        request_body.response.set(ResponseState::Open);
        self.request_body = Some(request_body);
    }

    /// Keeps the request in flight until this body is dropped.
    pub(crate) fn hold(&mut self, in_flight: InFlight) {
        self.in_flight = Some(in_flight);
    }
}

impl Drop for ServerBody {
    fn drop(&mut self) {
        if let Some(record) = self.record.take() {
            record.write(self.sent);
        }
        if let Some(request_body) = &self.request_body {
            request_body.response.set(ResponseState::Ended);
        }
        if let Some(in_flight) = &self.in_flight {
            in_flight.add_sent(self.sent);
        }
    }
}

impl Body for ServerBody {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = match &mut self.kind {
            Kind::Buffered(rest) => (!rest.is_empty()).then(|| Frame::data(std::mem::take(rest))),
            Kind::Http1(reply, _) => ready!(reply.poll_frame(context)).transpose()?,
            Kind::Http2 { inner, .. } => ready!(Pin::new(&mut **inner).poll_frame(context)).transpose()?,
        };
        if self.is_end_stream()
            && let Kind::Http1(reply, lease) = std::mem::replace(&mut self.kind, Kind::Buffered(Bytes::new()))
        {
            lease.finish(*reply);
        }
        if let Some(request_body) = &self.request_body {
            request_body.is_response_active.set(true);
        }
        self.sent += frame
            .as_ref()
            .and_then(Frame::data_ref)
            .map_or(0, |data| data.len() as u64);
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        match &self.kind {
            Kind::Buffered(rest) => rest.is_empty(),
            Kind::Http1(reply, _) => reply.is_done(),
            Kind::Http2 { inner, .. } => inner.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.kind {
            Kind::Buffered(rest) => SizeHint::with_exact(rest.len() as u64),
            Kind::Http1(reply, _) => reply.size_hint(),
            Kind::Http2 { inner, .. } => inner.size_hint(),
        }
    }
}
