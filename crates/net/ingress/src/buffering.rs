//! Receives a request body before a replica is chosen. A slow upload then occupies no replica, outlasts a rollout, and arrives with a
//! `Content-Length`.
//!
//! If the [spool](crate::spool) has no room, or the process is being replaced, a body with an announced length is forwarded at once: first
//! what has been received, and then the rest as it arrives.
//!
//! **Invariant:** a body without an announced length is forwarded only once it is complete.

use std::pin::pin;

use bytes::Bytes;
use gantry_model::ByteSize;
use gantry_model::spec::{BODY_BUFFER_MEMORY, IngressRule};
use hyper::Method;
use hyper::body::Body as _;
use hyper::http::request::Parts;

use crate::buffered_body::BufferedBody;
use crate::limits::BUFFERING_DRAIN_TIMEOUT;
use crate::request_body::{BodyError, ClientBody};
use crate::slots::Reservation;
use crate::spool::{BLOCK_BYTES, Owner, READ_BYTES, SpooledBody};
use crate::worker::Worker;

/// What fits into the reservation of every request, whose response has no buffers yet. It is also nginx's default buffer.
const MEMORY_BYTES_MIN: u64 = 16 << 10;
/// A larger body goes to disk whatever its rule allows, because a worker copies it whenever its buffer grows.
const MEMORY_BYTES_MAX: u64 = 4 << 20;

/// Returns how much of a request's body stays in memory, or `None` if the body is not buffered. That of a `GET` or `HEAD` is buffered
/// under any rule if its length is unknown, because these methods are forwarded over HTTP/1 only with a length.
pub(crate) fn memory_max(rule: &IngressRule, request: &Parts, body: &ClientBody) -> Option<ByteSize> {
    let needs_length = matches!(request.method, Method::GET | Method::HEAD) && body.size_hint().exact().is_none();
    rule.body_buffer.or(needs_length.then_some(BODY_BUFFER_MEMORY))
}

/// Receives one body.
pub(crate) struct Buffering<'a> {
    worker: &'a Worker,
    reservation: &'a Reservation,
    owner: Owner,
    memory_bytes_max: u64,
    /// The part of the reservation that is for the body.
    reserved_bytes: u64,
    /// The start of the body.
    spooled: SpooledBody,
    spooled_bytes: u64,
    /// What follows that.
    memory: Vec<u8>,
}

impl<'a> Buffering<'a> {
    pub(crate) fn new(worker: &'a Worker, reservation: &'a Reservation, owner: Owner, memory_max: ByteSize) -> Self {
        Self {
            worker,
            reservation,
            owner,
            memory_bytes_max: memory_max.0.min(MEMORY_BYTES_MAX),
            reserved_bytes: MEMORY_BYTES_MIN,
            spooled: SpooledBody::new(&worker.common.spool),
            spooled_bytes: 0,
            memory: Vec::new(),
        }
    }

    /// Receives an unread body, which then yields the same data without trailers. Hyper answers `Expect: 100-continue` at the first read.
    pub(crate) async fn run(mut self, body: &mut ClientBody) -> Result<(), BodyError> {
        let is_complete = match self.receive(body).await {
            Ok(()) => true,
            Err(BodyError::NoRoom | BodyError::Draining) if body.size_hint().exact().is_some() => body.is_end_stream(),
            Err(error) => return Err(error),
        };
        let buffered = BufferedBody::new(self.spooled, self.spooled_bytes, self.memory.into(), is_complete);
        body.prepend(buffered);
        Ok(())
    }

    async fn receive(&mut self, body: &mut ClientBody) -> Result<(), BodyError> {
        let worker = self.worker;
        let has_length = body.size_hint().exact().is_some();
        let mut drained = pin!(async move {
            worker.closing.cancelled().await;
            if !has_length {
                worker.common.updates_ended.cancelled().await;
                tokio::time::sleep(BUFFERING_DRAIN_TIMEOUT).await;
            }
        });
        loop {
            let data = tokio::select! {
                data = body.receive() => data?,
                () = &mut drained => return Err(BodyError::Draining),
            };
            match data {
                // A shared slice would keep the connection's whole read buffer alive.
                Some(data) => self.memory.extend_from_slice(&data),
                None => return Ok(()),
            }
            self.reserve_memory();
            if self.must_spill() {
                self.spill().await?;
            }
        }
    }

    fn reserve_memory(&mut self) {
        let bytes = self.memory.capacity() as u64 + self.spooled_bytes.min(READ_BYTES);
        if bytes > self.reserved_bytes {
            self.reservation.extend(bytes - self.reserved_bytes);
            self.reserved_bytes = bytes;
        }
    }

    /// Returns whether the memory holds more than the rule allows, or than the node and the client can spare.
    fn must_spill(&self) -> bool {
        let bytes = self.memory.len() as u64;
        bytes > MEMORY_BYTES_MIN && (bytes > self.memory_bytes_max || !self.reservation.usage().can_spare(bytes))
    }

    /// Moves the memory's content to disk. After an error it is still in memory.
    async fn spill(&mut self) -> Result<(), BodyError> {
        let data = Bytes::from(std::mem::take(&mut self.memory));
        if let Err(error) = self.spooled.append(self.owner.clone(), data.clone()).await {
            tracing::debug!(%error, "failed to write a request body to disk");
            self.memory = data.into();
            return Err(BodyError::NoRoom);
        }
        self.spooled_bytes += data.len() as u64;
        self.memory_bytes_max = self.memory_bytes_max.min(BLOCK_BYTES);
        Ok(())
    }
}
