//! Counts responses until they have been sent.
//!
//! hyper takes bytes long before the client does. Each part therefore owns its accounting, which ends when hyper drops the part.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures::FutureExt;
use futures::future::{BoxFuture, poll_fn};
use gantry_env::{Env, System};
use gantry_model::{ApiError, DurationMs, ErrorCode};
use hyper::HeaderMap;
use hyper::body::{Body as _, Frame};
use hyper::header::{HeaderValue, X_CONTENT_TYPE_OPTIONS};
use tokio_util::sync::CancellationToken;

use super::refusal::Refusal;
use super::route::{Output, Protocol};
use super::{Class, Repeatable, Reservation, Share, Ticket};
use crate::http::add_security_headers;
use crate::ledger::{Unsent, WriteDeadline};
use crate::limits::{REQUEST_BYTES, WRITE_TIMEOUT, transfer_time};

/// The capacity up to which the buffer of tonic's encoder is not counted. It combines small messages to 32 KiB.
const ENCODER_BYTES_FREE: usize = 64 << 10;

type Polled = Option<Result<Frame<Bytes>, axum::Error>>;

/// Checks that a handler's response fits into the share. Most are complete by now, so that they cannot wait for room.
pub(super) fn limit(response: Response, ticket: &Arc<Ticket>) -> Result<Response, Refusal> {
    if response.body().is_end_stream() || ticket.share.account().class == Class::Server {
        return Ok(response);
    }
    let (head, mut body) = response.into_parts();
    let first = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).now_or_never();
    let data = first
        .as_ref()
        .and_then(|polled| polled.as_ref()?.as_ref().ok()?.data_ref());
    let bytes = data.map_or(0, |data| ticket.cost_of(data));
    if bytes > REQUEST_BYTES && !ticket.share.admits_response(bytes) {
        let mut error = ticket.share.overloaded();
        if !ticket.route.is_safe && head.extensions.get::<Repeatable>().is_none() {
            let reason = format!("was processed, but its response is discarded: {error}");
            error = ApiError::new(ErrorCode::Timeout, "request", reason).hint("check the result before you repeat it");
        }
        return Err(error.into());
    }
    let limited = Limited {
        body: Some(body),
        first: first.map(|polled| ticket.track(polled)),
        encoder: ticket.share.empty_reservation(),
        ticket: ticket.clone(),
        waiting: None,
    };
    Ok(Response::from_parts(head, Body::new(limited)))
}

/// Completes the head of a response, which keeps the request counted until it has been sent.
pub(super) fn finish(mut response: Response, ticket: Arc<Ticket>) -> Response {
    let unsent = (ticket.share.account().class != Class::Server).then(|| ticket.unsent(0));
    attach_to_head(response.headers_mut(), (ticket, unsent));
    response
}

/// Returns the response for a request that was not admitted; `None` if the client does not even read those.
pub(super) fn refuse(
    refusal: &Refusal,
    protocol: Protocol,
    share: &Share,
    abort: &CancellationToken,
) -> Option<Response> {
    let counted = share.count_refusal()?;
    let deadline = WriteDeadline {
        due: due(0),
        may_pause: false,
        share: share.clone(),
        abort: abort.clone(),
    };
    let guard = Arc::new((counted, Unsent::new(0, deadline)));
    let mut response = refusal.to_response(protocol);
    attach_to_head(response.headers_mut(), guard.clone());
    if let Some(Some(Ok(frame))) = poll_fn(|context| Pin::new(response.body_mut()).poll_frame(context)).now_or_never()
        && let Ok(data) = frame.into_data()
    {
        *response.body_mut() = Body::from(attach(data, guard));
    }
    Some(response)
}

/// Adds the security headers, one of which owns the guard.
fn attach_to_head(headers: &mut HeaderMap, guard: impl Send + 'static) {
    add_security_headers(headers);
    let bytes = attach(Bytes::from_static(b"nosniff"), guard);
    let mut value = HeaderValue::from_maybe_shared(bytes).expect("the value is ASCII");
    // Otherwise the HPACK table would keep the value for as long as the connection lasts.
    value.set_sensitive(true);
    headers.insert(X_CONTENT_TYPE_OPTIONS, value);
}

/// Returns the same bytes, which drop the guard when their last reference is dropped.
fn attach(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    struct Owner<G> {
        bytes: Bytes,
        _guard: G,
    }
    impl<G> AsRef<[u8]> for Owner<G> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    Bytes::from_owner(Owner { bytes, _guard: guard })
}

/// Returns the monotonic time by which this many bytes must have been sent.
fn due(bytes: usize) -> DurationMs {
    let timeout = WRITE_TIMEOUT + transfer_time(bytes);
    System.monotonic().saturating_add(DurationMs::secs(timeout.as_secs()))
}

impl Ticket {
    fn cost_of(&self, data: &Bytes) -> usize {
        match self.route.output {
            Output::Shared => 0,
            Output::Prompt | Output::Pausable | Output::Relayed => data.len(),
        }
    }

    fn unsent(&self, bytes: usize) -> Unsent {
        let deadline = WriteDeadline {
            due: due(bytes),
            may_pause: matches!(self.route.output, Output::Pausable | Output::Relayed),
            share: self.share.clone(),
            abort: self.abort.clone(),
        };
        Unsent::new(bytes, deadline)
    }

    /// Makes the data of a frame count until it is dropped.
    fn track(self: &Arc<Self>, polled: Polled) -> Polled {
        let track = |data: Bytes| {
            let unsent = self.unsent(self.cost_of(&data));
            attach(data, (self.clone(), unsent))
        };
        polled.map(|frame| frame.map(|frame| frame.map_data(track)))
    }
}

/// A response body that produces data only while its account has room for it.
struct Limited {
    /// `None` after a failure, which drops the body and so cancels its source.
    body: Option<Body>,
    /// What [`limit`] has already taken from the body.
    first: Option<Polled>,
    /// Covers the largest message of a gRPC stream so far, because the encoder keeps its buffer.
    encoder: Reservation,
    ticket: Arc<Ticket>,
    waiting: Option<BoxFuture<'static, ()>>,
}

impl Limited {
    fn poll_room(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let share = &self.ticket.share;
        if self.waiting.is_some() || !share.has_room() {
            let waiting = self.waiting.get_or_insert_with(|| share.clone().until_room().boxed());
            ready!(waiting.poll_unpin(context));
            self.waiting = None;
        }
        Poll::Ready(())
    }

    fn count_encoder(&mut self, polled: &Polled) -> Result<(), ApiError> {
        let is_stream = self
            .ticket
            .route
            .method
            .is_some_and(|method| method.has_response_stream());
        let frame = polled.as_ref().and_then(|frame| frame.as_ref().ok());
        match frame.and_then(Frame::data_ref) {
            Some(data) if is_stream => self.encoder.grow_to(data.len().saturating_sub(ENCODER_BYTES_FREE)),
            _ => Ok(()),
        }
    }

    /// Returns the last frame. Only gRPC can report an error after the head.
    fn fail(&mut self, refusal: &Refusal) -> Polled {
        self.body = None;
        let status = refusal.to_status();
        let mut trailers = HeaderMap::new();
        let has_trailers = self.ticket.route.protocol == Protocol::Grpc && status.add_header(&mut trailers).is_ok();
        Some(match has_trailers {
            true => Ok(Frame::trailers(trailers)),
            false => Err(axum::Error::new(status)),
        })
    }
}

impl hyper::body::Body for Limited {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Polled> {
        let this = self.get_mut();
        this.ticket.failed.register(context.waker());
        if let Some(refusal) = this.ticket.failure.get().filter(|_| this.body.is_some()).cloned() {
            return Poll::Ready(this.fail(&refusal));
        }
        let polled = match this.first.take() {
            _ if this.body.is_none() => None,
            Some(first) => first,
            None => {
                ready!(this.poll_room(context));
                let body = this.body.as_mut().expect("it was checked above");
                this.ticket.track(ready!(Pin::new(body).poll_frame(context)))
            }
        };
        match this.count_encoder(&polled) {
            Ok(()) => Poll::Ready(polled),
            Err(error) => Poll::Ready(this.fail(&error.into())),
        }
    }

    fn is_end_stream(&self) -> bool {
        let is_consumed = |body: &Body| self.first.is_none() && body.is_end_stream();
        self.body.as_ref().is_none_or(is_consumed)
    }
}
