//! The bodies of requests, with their size limit and idle timeout.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::Sleep;

use crate::client::{Client, InFlight};
use crate::grpc::Position;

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
    pub(crate) response: Cell<ResponseState>,
    /// Whether the response has made progress since the idle timer last expired.
    pub(crate) is_response_active: Cell<bool>,
}

/// How far the response to a request with a body is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ResponseState {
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
