//! The bodies of responses, with the upstream connections that they come from.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::Sleep;

use crate::access_record::AccessRecord;
use crate::compressed_body::CompressedBody;
use crate::http1::ResponseBody;
use crate::request_body::{BodyProgress, ResponseState};
use crate::upstream::Lease;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The body of a replica's response.
pub(crate) enum ReplicaBody {
    Http1(ResponseBody),
    Http2(Incoming),
}

/// The error that ends a body at the deadline of its route.
#[derive(Debug, thiserror::Error)]
#[error("the response exceeded the route's timeout")]
struct RouteTimeout;

/// The body of a response to the client, from a replica or generated locally.
pub(crate) struct ServerBody {
    kind: Kind,
    sent: u64,
    /// Written when the body completes or is dropped.
    record: Option<Box<AccessRecord>>,
    /// The request's body, whose timeout depends on the response.
    request_body: Option<Rc<BodyProgress>>,
    deadline: Option<Pin<Box<Sleep>>>,
}

enum Kind {
    /// The fully buffered remainder of the body.
    Buffered(Bytes),
    Http1(Box<ResponseBody>, Lease),
    Http2(Box<Incoming>, Lease),
    Compressed(Box<CompressedBody<ServerBody>>),
}

impl ServerBody {
    const fn new(kind: Kind) -> Self {
        Self {
            kind,
            sent: 0,
            record: None,
            request_body: None,
            deadline: None,
        }
    }

    pub(crate) const fn text(text: Bytes) -> Self {
        Self::new(Kind::Buffered(text))
    }

    pub(crate) fn from_replica(body: ReplicaBody, mut lease: Lease) -> Self {
        Self::new(match body {
            ReplicaBody::Http1(mut reply) => match reply.take_buffered() {
                Some(whole) => {
                    lease.finish(reply);
                    Kind::Buffered(whole)
                }
                None => Kind::Http1(Box::new(reply), lease),
            },
            ReplicaBody::Http2(inner) => {
                if inner.is_end_stream() {
                    lease.complete();
                }
                Kind::Http2(Box::new(inner), lease)
            }
        })
    }

    /// Replaces the body with its compressed form.
    pub(crate) fn compress(&mut self, wrap: impl FnOnce(Self) -> CompressedBody<Self>) {
        let source = std::mem::replace(self, Self::text(Bytes::new()));
        self.kind = Kind::Compressed(Box::new(wrap(source)));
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

    /// Aborts the response if the replica has not completed it by then.
    pub(crate) fn set_deadline(&mut self, deadline: Option<Pin<Box<Sleep>>>) {
        self.deadline = deadline;
    }

    /// Returns the connection of an HTTP/1 replica that has more to send.
    pub(crate) fn http1_reply(&mut self) -> Option<&mut ResponseBody> {
        match &mut self.kind {
            Kind::Http1(reply, _) => Some(reply),
            Kind::Buffered(_) | Kind::Http2(..) | Kind::Compressed(_) => None,
        }
    }

    fn poll_source(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if !self.is_buffered()
            && let Some(deadline) = &mut self.deadline
            && deadline.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Some(Err(RouteTimeout.into())));
        }
        let frame = match &mut self.kind {
            Kind::Buffered(rest) => (!rest.is_empty()).then(|| Frame::data(std::mem::take(rest))),
            Kind::Http1(reply, _) => ready!(reply.poll_frame(context)).transpose()?,
            Kind::Compressed(body) => ready!(body.poll_frame(context))?,
            Kind::Http2(inner, lease) => {
                let frame = ready!(Pin::new(&mut **inner).poll_frame(context)).transpose()?;
                if frame.as_ref().is_none_or(Frame::is_trailers) || inner.is_end_stream() {
                    lease.complete();
                }
                frame
            }
        };
        if self.is_end_stream()
            && let Kind::Http1(reply, lease) = std::mem::replace(&mut self.kind, Kind::Buffered(Bytes::new()))
        {
            lease.finish(*reply);
        }
        if let Some(request_body) = &self.request_body {
            request_body.is_response_active.set(true);
        }
        let length = frame
            .as_ref()
            .and_then(Frame::data_ref)
            .map_or(0, |data| data.len() as u64);
        self.sent += length;
        Poll::Ready(frame.map(Ok))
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
    }
}

impl Body for ServerBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let polled = self.poll_source(context);
        if let Poll::Ready(Some(Err(error))) = &polled
            && let Some(record) = &mut self.record
        {
            record.error = Some(format!("the response is incomplete: {error}"));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        match &self.kind {
            Kind::Buffered(rest) => rest.is_empty(),
            Kind::Http1(reply, _) => reply.is_done(),
            Kind::Http2(inner, _) => inner.is_end_stream(),
            Kind::Compressed(body) => body.is_done(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.kind {
            Kind::Buffered(rest) => SizeHint::with_exact(rest.len() as u64),
            Kind::Http1(reply, _) => reply.size_hint(),
            Kind::Http2(inner, _) => inner.size_hint(),
            Kind::Compressed(_) => SizeHint::new(),
        }
    }
}
