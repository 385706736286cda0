//! The way of a response to its client: its share of the [budget](crate::budget), and its deadline.
//!
//! Hyper drops a body once it has taken the last part, which may then wait in a buffer for a client that does not read. The parts
//! therefore refer to their [`Delivery`], which lasts until the last one has been written.
//!
//! **Invariant:** only a response whose parts wait for the client can expire. One that waits for its replica may be idle for any time.

use std::cell::{Cell, OnceCell, RefCell};
use std::io;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use hyper::body::{Body, Frame, SizeHint};
use hyper::http::request::Parts;
use hyper::rt::Executor;
use tokio::task::AbortHandle;

use crate::budget::{Account, Exceeded, REQUEST_BYTES};
use crate::client::{Client, InFlight};
use crate::limits::{READ_BYTES_MAX, READ_BYTES_MIN, READ_BYTES_PER_SECOND_MIN};
use crate::response_body::ServerBody;
use crate::slots::Reservation;

/// How often the responses of a connection are checked within the send timeout.
const CHECKS_PER_TIMEOUT: u32 = 6;
/// Maximum number of unwritten parts of a response, as in hyper's HTTP/1 queue. HTTP/2 counts only their bytes.
const CHUNKS_MAX: usize = 16;
/// The large buffers of a response: one is being written, one waits for that, and one is being filled.
const LARGE_BUFFERS_BYTES: u64 = 3 * READ_BYTES_MAX as u64;

/// A request from its arrival until its body has been forwarded and its response written, or until the end of an upgraded connection.
pub(crate) struct Delivery {
    in_flight: InFlight,
    /// Set once the request has been admitted.
    reservation: OnceCell<Reservation>,
    /// The number of parts that hyper has not written completely.
    chunks: Cell<usize>,
    /// Wakes the body when it may hand over another part.
    waker: Cell<Option<Waker>>,
    /// What has been written since the last check.
    written_bytes: Cell<u64>,
    /// For how much longer the client may take nothing; `None` unless a part was waiting at the last check.
    time_left: Cell<Option<Duration>>,
    /// The task of an HTTP/2 stream.
    task: Cell<Option<AbortHandle>>,
}

impl Delivery {
    fn new(client: &Rc<Client>) -> Self {
        Self {
            in_flight: InFlight::new(client),
            reservation: OnceCell::new(),
            chunks: Cell::new(0),
            waker: Cell::new(None),
            written_bytes: Cell::new(0),
            time_left: Cell::new(None),
            task: Cell::new(None),
        }
    }

    pub(crate) const fn client(&self) -> &Rc<Client> {
        &self.in_flight.client
    }

    /// Reserves the memory of the request and of what its rule adds, unless that has been done.
    pub(crate) fn admit(&self, namespace: &Account, request: &Parts, added_bytes: u64) -> Result<(), Exceeded> {
        if self.reservation.get().is_none() {
            // The head is copied for the replica.
            let bytes = REQUEST_BYTES + 2 * head_bytes(request) + added_bytes;
            let reservation = self.client().slot.reserve(namespace, bytes)?;
            self.reservation.get_or_init(|| reservation);
        }
        Ok(())
    }

    /// Returns `None` until the request has been admitted.
    pub(crate) fn reservation(&self) -> Option<&Reservation> {
        self.reservation.get()
    }

    /// Reserves more for an admitted request. Returns `false` if its shares have no room.
    pub(crate) fn grow(&self, bytes: u64) -> bool {
        let reservation = self.reservation.get().filter(|own| own.usage().may_grow(bytes));
        reservation.inspect(|own| own.extend(bytes)).is_some()
    }

    /// Reserves the memory of large buffers, if there is plenty.
    fn reserve_large_buffers(&self) -> bool {
        let Some(reservation) = self.reservation.get() else {
            return false;
        };
        let can_spare = reservation.usage().can_spare(LARGE_BUFFERS_BYTES);
        if can_spare {
            reservation.extend(LARGE_BUFFERS_BYTES);
        }
        can_spare
    }

    fn is_excessive(&self) -> bool {
        let reservation = self.reservation.get();
        reservation.is_some_and(|reservation| reservation.usage().is_excessive())
    }

    /// Notes that `period` has passed, and returns whether the response has expired.
    ///
    /// A client that reads slowly takes nothing until it has read what the connection has sent before, so it gets the time for that.
    /// A client that has used up its share gets no such time, and must keep up a minimum rate.
    fn check(&self, period: Duration, timeout: Duration) -> bool {
        let written_bytes = self.written_bytes.take();
        let before = self.time_left.take();
        if self.chunks.get() == 0 {
            return false;
        }
        let time_left = match before {
            Some(before) if written_bytes == 0 => before.saturating_sub(period),
            Some(_) | None => timeout + self.client().activity.read_time(),
        };
        self.time_left.set(Some(time_left));
        let is_slow =
            before.is_some() && Duration::from_millis(1000 * written_bytes / READ_BYTES_PER_SECOND_MIN) < period;
        time_left.is_zero() || (is_slow && self.is_excessive())
    }

    /// Resets the HTTP/2 stream. Returns `false` if hyper has all of the response already, or if it is HTTP/1.
    fn cancel(&self) -> bool {
        let task = self.task.take().filter(|task| !task.is_finished());
        task.inspect(AbortHandle::abort).is_some()
    }
}

fn head_bytes(request: &Parts) -> u64 {
    let mut bytes = request.uri.path_and_query().map_or(0, |target| target.as_str().len());
    for (name, value) in &request.headers {
        bytes += name.as_str().len() + value.len();
    }
    bytes as u64
}

/// The requests of a connection.
pub(crate) struct Deliveries {
    client: Rc<Client>,
    /// In the order of their arrival, with some that have ended.
    all: RefCell<Vec<Weak<Delivery>>>,
}

impl Deliveries {
    pub(crate) fn new(client: &Rc<Client>) -> Self {
        Self {
            client: Rc::clone(client),
            all: RefCell::default(),
        }
    }

    /// Adds a request that has just arrived.
    pub(crate) fn start(&self) -> Rc<Delivery> {
        self.client.slot.mark_parsed();
        let delivery = Rc::new(Delivery::new(&self.client));
        let mut all = self.all.borrow_mut();
        if all.len() == all.capacity() {
            all.retain(|other| other.strong_count() > 0);
        }
        all.push(Rc::downgrade(&delivery));
        delivery
    }

    /// Ends the expired responses of a connection. Completes if that takes the whole connection, which then ends with a reset.
    pub(crate) async fn end_unread(&self, timeout: Duration) -> io::Error {
        let period = timeout / CHECKS_PER_TIMEOUT;
        loop {
            tokio::time::sleep(period).await;
            if !self.cancel_expired(period, timeout) {
                self.client.slot.close_state.abort();
                return io::Error::new(io::ErrorKind::TimedOut, "the client does not read its responses");
            }
        }
    }

    /// Returns whether the connection may stay. A response that cannot be cancelled remains in its client's share while others need the
    /// connection.
    fn cancel_expired(&self, period: Duration, timeout: Duration) -> bool {
        let mut is_needed = false;
        let mut is_stuck = false;
        for delivery in self.all.borrow().iter().filter_map(Weak::upgrade) {
            if !delivery.check(period, timeout) {
                is_needed = true;
            } else if !delivery.cancel() {
                if delivery.is_excessive() {
                    return false;
                }
                is_stuck = true;
            }
        }
        is_needed || !is_stuck
    }
}

/// Runs the HTTP/2 streams of a connection so that each can be cancelled. Hyper does not poll a body while its client takes nothing.
#[derive(Clone)]
pub(crate) struct StreamExecutor(pub(crate) Rc<Deliveries>);

impl<F: Future<Output = ()> + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let task = tokio::task::spawn_local(stream);
        // Hyper has just called the service for this stream.
        if let Some(delivery) = self.0.all.borrow().last().and_then(Weak::upgrade) {
            delivery.task.set(Some(task.abort_handle()));
        }
    }
}

/// The body of a response as hyper gets it.
pub(crate) struct DeliveredBody {
    pub(crate) body: ServerBody,
    delivery: Rc<Delivery>,
    has_large_buffers: bool,
}

impl DeliveredBody {
    pub(crate) const fn new(body: ServerBody, delivery: Rc<Delivery>) -> Self {
        Self {
            body,
            delivery,
            has_large_buffers: false,
        }
    }

    fn chunk(&mut self, bytes: Bytes) -> Chunk {
        let delivery = &self.delivery;
        if !self.has_large_buffers
            && bytes.len() >= READ_BYTES_MIN / 2
            && let Some(reply) = self.body.http1_reply()
            && delivery.reserve_large_buffers()
        {
            reply.allow_large_reads();
            self.has_large_buffers = true;
        }
        delivery.chunks.set(delivery.chunks.get() + 1);
        Chunk {
            bytes,
            delivery: Rc::clone(delivery),
        }
    }
}

impl Body for DeliveredBody {
    type Data = Chunk;
    type Error = <ServerBody as Body>::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, Self::Error>>> {
        if self.delivery.chunks.get() >= CHUNKS_MAX {
            self.delivery.waker.set(Some(context.waker().clone()));
            return Poll::Pending;
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context)).transpose()?;
        Poll::Ready(frame.map(|frame| Ok(frame.map_data(|bytes| self.chunk(bytes)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A part of a response, which reports how much of it has been written.
pub(crate) struct Chunk {
    bytes: Bytes,
    delivery: Rc<Delivery>,
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        let written_bytes = &self.delivery.written_bytes;
        written_bytes.set(written_bytes.get() + count as u64);
        self.delivery.client().activity.add_sent(count as u64);
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        let delivery = &self.delivery;
        delivery.chunks.set(delivery.chunks.get() - 1);
        if delivery.chunks.get() == 0 {
            // The client has kept up, however slow the replica is.
            delivery.time_left.set(None);
        }
        if let Some(waker) = delivery.waker.take() {
            waker.wake();
        }
    }
}
