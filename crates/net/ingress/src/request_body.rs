//! The bodies of requests, with their size limit and idle timeout.

use std::any::Any;
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::Version;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Sleep;

use crate::buffered_body::BufferedBody;
use crate::grpc::Position;
use crate::slots::{Backlog, Slot};

/// How many frames a mirror may be behind the request that it copies.
const COPY_QUEUE_LEN: usize = 256;

/// An error in a request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("request body exceeds the route's size limit")]
    TooLarge,
    #[error("timed out reading the request body")]
    TimedOut,
    #[error("client aborted the request body")]
    Aborted,
    #[error("no room to buffer the request body: retry later, or send a Content-Length")]
    NoRoom,
    #[error("the ingress was replaced while it buffered the request body")]
    Draining,
    #[error("failed to read the buffered request body")]
    Unreadable,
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

/// The body of a request.
#[derive(Default)]
pub(crate) enum ClientBody {
    #[default]
    Empty,
    Streaming(Box<Streaming>),
    /// The copy of another body, for a mirror.
    Copy(Box<BodyCopy>),
}

/// A frame with its share of the mirrors' memory, or `None` at the end of the body.
type CopiedFrame = Option<(Frame<Bytes>, OwnedSemaphorePermit)>;

/// The receiving end of a copy. It fails if the original fails, or if it falls too far behind.
pub(crate) struct BodyCopy {
    frames: mpsc::Receiver<CopiedFrame>,
    length: Option<u64>,
    progress: Rc<BodyProgress>,
}

/// The sending end of a copy.
struct Tee {
    frames: mpsc::Sender<CopiedFrame>,
    /// Has a permit for each byte that may be queued.
    memory: Arc<Semaphore>,
}

impl Tee {
    /// Queues a frame without waiting. Returns `None` if there is no room.
    fn send(&self, frame: &Frame<Bytes>) -> Option<()> {
        let bytes = u32::try_from(frame.data_ref().map_or(0, Bytes::len)).ok()?;
        let permit = Arc::clone(&self.memory).try_acquire_many_owned(bytes).ok()?;
        let copy = match frame.data_ref() {
            // A shared slice would keep the connection's whole read buffer alive.
            Some(data) => Frame::data(Bytes::copy_from_slice(data)),
            None => Frame::trailers(frame.trailers_ref()?.clone()),
        };
        self.frames.try_send(Some((copy, permit))).ok()
    }
}

/// The state of a streaming [`ClientBody`].
pub(crate) struct Streaming {
    inner: Incoming,
    version: Version,
    /// What has been taken from `inner` in advance.
    buffered: Option<Box<BufferedBody>>,
    left: u64,
    idle_timeout: Duration,
    idle_timer: Option<Pin<Box<Sleep>>>,
    progress: Rc<BodyProgress>,
    /// Set for a gRPC call.
    position: Option<Position>,
    tees: Vec<Tee>,
    backlog: Backlog,
    /// An upload may continue after its response.
    _request: Rc<dyn Any>,
}

impl ClientBody {
    /// Wraps a body with an idle timeout. Unless it is empty, it keeps `request` alive, and with that its reservation.
    pub(crate) fn new(
        inner: Incoming,
        version: Version,
        idle_timeout: Duration,
        slot: &Rc<Slot>,
        request: Rc<dyn Any>,
    ) -> Self {
        if inner.is_end_stream() {
            return Self::Empty;
        }
        Self::Streaming(Box::new(Streaming {
            backlog: Backlog::new(slot, inner.size_hint().exact()),
            inner,
            version,
            buffered: None,
            left: u64::MAX,
            idle_timeout,
            idle_timer: None,
            progress: Rc::default(),
            position: None,
            tees: Vec::new(),
            _request: request,
        }))
    }

    /// Limits the size of an unread body, and fails if it is known to be larger.
    pub(crate) fn limit(&mut self, bytes_max: u64) -> Result<(), BodyError> {
        if let Self::Streaming(streaming) = self {
            streaming.left = bytes_max;
        }
        if self.size_hint().lower() > bytes_max {
            return Err(BodyError::TooLarge);
        }
        Ok(())
    }

    /// Returns whether there is a client's body that has not been buffered.
    pub(crate) fn is_unbuffered(&self) -> bool {
        matches!(self, Self::Streaming(streaming) if streaming.buffered.is_none())
    }

    /// Takes the client's next data for [`Self::prepend`], or `None` at its end. It is cancel-safe.
    pub(crate) async fn receive(&mut self) -> Result<Option<Bytes>, BodyError> {
        let Self::Streaming(streaming) = self else {
            return Ok(None);
        };
        let frame = poll_fn(|context| streaming.poll_client(context)).await.transpose()?;
        Ok(frame.and_then(|frame| frame.into_data().ok()))
    }

    /// Puts back what [`Self::receive`] has taken. The body then counts as unread.
    pub(crate) fn prepend(&mut self, buffered: BufferedBody) {
        if buffered.is_complete && buffered.bytes() == 0 {
            *self = Self::Empty;
        } else if let Self::Streaming(streaming) = self {
            streaming.idle_timer = None;
            streaming.backlog.set_taken((!buffered.is_complete).then_some(0));
            streaming.buffered = Some(Box::new(buffered));
        }
    }

    /// Marks an unread body as that of a gRPC call to a replica that speaks HTTP/2, which may be idle between its messages.
    pub(crate) fn expect_grpc(&mut self) {
        if let Self::Streaming(streaming) = self {
            streaming.position = Some(Position::BOUNDARY);
        }
    }

    /// Returns a body that receives what is read from this one. Queued bytes take permits of `memory`.
    pub(crate) fn copy(&mut self, memory: &Arc<Semaphore>) -> Self {
        let Self::Streaming(streaming) = self else {
            return Self::Empty;
        };
        let (sender, frames) = mpsc::channel(COPY_QUEUE_LEN);
        streaming.tees.push(Tee {
            frames: sender,
            memory: Arc::clone(memory),
        });
        Self::Copy(Box::new(BodyCopy {
            frames,
            length: streaming.size_hint().exact(),
            progress: Rc::default(),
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
            Self::Copy(copy) => Some(Rc::clone(&copy.progress)),
        }
    }
}

impl BodyCopy {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        Poll::Ready(match ready!(self.frames.poll_recv(context)) {
            Some(Some((frame, _))) => Some(Ok(frame)),
            Some(None) => {
                self.progress.ended.set(true);
                None
            }
            None => Some(Err(BodyError::Aborted)),
        })
    }
}

impl Streaming {
    fn size_hint(&self) -> SizeHint {
        match &self.buffered {
            Some(buffered) => SizeHint::with_exact(buffered.bytes() + self.inner.size_hint().lower()),
            None => self.inner.size_hint(),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.buffered {
            Some(buffered) => buffered.bytes() == 0 && (buffered.is_complete || self.inner.is_end_stream()),
            None => self.inner.is_end_stream(),
        }
    }

    fn end(&mut self) {
        self.progress.ended.set(true);
        for tee in self.tees.drain(..) {
            // Without room for its end, the copy fails.
            let _ = tee.frames.try_send(None);
        }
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
        let frame = match self.buffered.as_deref_mut() {
            Some(buffered) if buffered.bytes() > 0 => {
                let data = ready!(buffered.poll_data(context));
                Some(data.map(Frame::data).map_err(|_| BodyError::Unreadable))
            }
            Some(buffered) if buffered.is_complete => None,
            Some(_) | None => ready!(self.poll_client(context)),
        };
        match &frame {
            Some(Ok(frame)) => {
                self.tees.retain(|tee| tee.send(frame).is_some());
                if self.is_end_stream() || frame.is_trailers() {
                    self.end();
                }
            }
            Some(Err(error)) => self.progress.error.set(Some(*error)),
            None => self.end(),
        }
        Poll::Ready(frame)
    }

    fn poll_client(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.inner).poll_frame(context) else {
            self.backlog.set_taken(None);
            ready!(self.poll_timeout(context));
            return Poll::Ready(Some(Err(BodyError::TimedOut)));
        };
        self.idle_timer = None;
        let frame = match frame {
            Some(Ok(frame)) => frame,
            Some(Err(_)) => return Poll::Ready(Some(Err(BodyError::Aborted))),
            // An HTTP/2 stream that is reset without an error ends like a complete one.
            None if self.version == Version::HTTP_2 && !self.inner.is_end_stream() => {
                return Poll::Ready(Some(Err(BodyError::Aborted)));
            }
            None => return Poll::Ready(None),
        };
        let length = frame.data_ref().map_or(0, |data| data.len() as u64);
        self.backlog.set_taken(Some(length));
        match self.left.checked_sub(length) {
            Some(left) => self.left = left,
            None => return Poll::Ready(Some(Err(BodyError::TooLarge))),
        }
        if let (Some(position), Some(data)) = (&mut self.position, frame.data_ref()) {
            position.advance(data);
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
            Self::Copy(copy) => copy.poll(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Streaming(streaming) => streaming.is_end_stream(),
            Self::Copy(copy) => copy.progress.ended.get(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Streaming(streaming) => streaming.size_hint(),
            Self::Copy(copy) => copy.length.map(SizeHint::with_exact).unwrap_or_default(),
        }
    }
}
