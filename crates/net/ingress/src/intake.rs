//! Estimates how much of what a client has sent is still in memory.
//!
//! Hyper and rustls do not report the size of their buffers, and HTTP/2 receives a request body whether or not anything reads it. The
//! estimate therefore compares what the socket has received with what requests have taken.

use std::cell::Cell;

use crate::limits::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES};

/// The input of one connection. Positions count the bytes that its socket has received.
#[derive(Default)]
pub(crate) struct Intake {
    received: Cell<u64>,
    /// The position at which a request last took its head or a part of its body.
    parsed: Cell<u64>,
    /// The most that has arrived without that. A read buffer keeps the size that it has once needed.
    unparsed_bytes_max: Cell<u64>,
    /// The position up to which no request body is in memory.
    forwarded: Cell<u64>,
    /// The sum of the [windows](Self::window) of the bodies that wait for a replica, as opposed to their client.
    blocked_bytes: Cell<u64>,
}

impl Intake {
    /// Returns how much of a body of this length can be in memory.
    pub(crate) fn window(length: Option<u64>) -> u64 {
        length.unwrap_or(u64::MAX).min(STREAM_WINDOW_BYTES.into())
    }

    /// Must be called before the connection reads. The bodies have then had their turn to take what it has read before.
    pub(crate) fn before_read(&self) {
        if self.blocked_bytes.get() == 0 {
            self.forwarded.set(self.received.get());
        }
    }

    /// Notes the position of the socket, and returns whether it has changed.
    pub(crate) fn advance(&self, received: u64) -> bool {
        let unparsed_bytes = received - self.parsed.get();
        self.unparsed_bytes_max
            .set(self.unparsed_bytes_max.get().max(unparsed_bytes));
        self.received.replace(received) != received
    }

    /// Notes that a request has taken its head or a part of its body.
    pub(crate) fn mark_parsed(&self) {
        self.parsed.set(self.received.get());
    }

    /// Notes that a body may wait for its replica from now on.
    pub(crate) fn block(&self, window: u64) {
        self.blocked_bytes.set(self.blocked_bytes.get() + window);
    }

    /// Reverts [`Self::block`] for a body that has passed on `forwarded_bytes` since.
    pub(crate) fn unblock(&self, window: u64, forwarded_bytes: u64) {
        self.blocked_bytes.set(self.blocked_bytes.get() - window);
        self.forwarded.set(self.forwarded.get() + forwarded_bytes);
    }

    /// Returns the size of the read buffer, which the size limit of a head bounds.
    pub(crate) fn buffer_bytes(&self, head_bytes: u64) -> u64 {
        self.unparsed_bytes_max.get().min(head_bytes)
    }

    /// Returns how much of the request bodies waits for replicas.
    pub(crate) fn backlog_bytes(&self) -> u64 {
        let bytes = self.received.get().saturating_sub(self.forwarded.get());
        bytes.min(self.blocked_bytes.get()).min(CONNECTION_WINDOW_BYTES.into())
    }
}
