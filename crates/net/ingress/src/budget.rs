//! Divides the memory for open requests among namespaces and clients.
//!
//! A share is a multiple of what is still free, as for the queues of a switch (Choudhury and Hahne, 1998), so it shrinks when others
//! arrive and no client can take the rest. With 256 MiB:
//!
//! | who floods | takes | leaves |
//! |---|---|---|
//! | one client | 48 MiB, or 1,024 requests | 144 MiB to the other clients of that namespace |
//! | eight clients, one after the other | 173 MiB | 19 MiB, and more once their unread responses are ended |
//! | any number of clients of one namespace | 192 MiB | 64 MiB to the other namespaces |
//!
//! The counters are read and then added to without a lock, so each worker may exceed a share by one request.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// What an HTTP/2 stream was measured to take while its client reads nothing, with small buffers.
pub(crate) const REQUEST_BYTES: u64 = 48 << 10;
/// What an idle HTTP/1 connection was measured to take.
pub(crate) const CONNECTION_BYTES: u64 = 16 << 10;
/// What TLS adds to that.
pub(crate) const TLS_BYTES: u64 = 16 << 10;
/// What HTTP/2 adds to that.
pub(crate) const HTTP2_BYTES: u64 = 8 << 10;
/// How many times the node's free memory a namespace may hold.
const NAMESPACE_FACTOR: u64 = 3;
/// A client may hold this fraction of what is left for a namespace.
const CLIENT_DIVISOR: u64 = 4;
/// The uploads of a client may grow up to this fraction, so that its new requests are refused long before its open ones are ended.
const GROWTH_DIVISOR: u64 = 2;
/// A queue is short while it takes at most this fraction of its share.
const SHORT_QUEUE_DIVISOR: u64 = 8;
/// Large buffers only save system calls, so they are given out only while this fraction of the memory is in use.
const LARGE_NODE_DIVISOR: u64 = 4;
/// Likewise for what one client holds.
const LARGE_CLIENT_DIVISOR: u64 = 16;
/// A client that holds no more than this is not the cause of a shortage: it is enough for a browser with a download.
const MODEST_BYTES: u64 = 2 << 20;

/// The bytes that the open requests of a node, a namespace or a client have reserved. Clones are the same account.
#[derive(Debug, Clone, Default)]
pub(crate) struct Account(Arc<AtomicU64>);

impl Account {
    pub(crate) fn bytes(&self) -> u64 {
        self.0.load(Relaxed)
    }

    pub(crate) fn add(&self, bytes: u64) {
        self.0.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn subtract(&self, bytes: u64) {
        self.0.fetch_sub(bytes, Relaxed);
    }
}

impl PartialEq for Account {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Account {}

/// Bytes that count for a node and a namespace until they are dropped.
pub(crate) struct Charge {
    accounts: [Account; 2],
    bytes: u64,
}

impl Charge {
    pub(crate) fn new(accounts: [Account; 2], bytes: u64) -> Self {
        for account in &accounts {
            account.add(bytes);
        }
        Self { accounts, bytes }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        for account in &self.accounts {
            account.subtract(self.bytes);
        }
    }
}

/// Whose share has no room for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Exceeded {
    #[error("this client has too many open requests")]
    Client,
    #[error("this site has too many open requests")]
    Namespace,
}

/// The balances that decide about a request, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Usage {
    pub(crate) limit: u64,
    pub(crate) node: u64,
    pub(crate) namespace: u64,
    /// Zero for a trusted proxy, which stands for many clients.
    pub(crate) client: u64,
}

impl Usage {
    /// Checks whether there is room for a request of this size.
    pub(crate) const fn admit(self, bytes: u64) -> Result<(), Exceeded> {
        if self.room() < bytes {
            Err(Exceeded::Namespace)
        } else if self.client >= self.room() / CLIENT_DIVISOR {
            Err(Exceeded::Client)
        } else {
            Ok(())
        }
    }

    /// Returns whether the requests that have been admitted may keep this much more.
    pub(crate) const fn may_grow(self, bytes: u64) -> bool {
        bytes <= self.room() && self.client < self.room() / GROWTH_DIVISOR
    }

    /// Returns whether a request may wait in a queue that takes this much with it. A queue has the share of one client. A client that
    /// has used half of its own share may join only a short queue, and so keeps room for its requests to other services.
    pub(crate) const fn may_queue(self, queue_bytes: u64) -> bool {
        let share = self.room() / CLIENT_DIVISOR;
        queue_bytes <= share && (self.client <= share / 2 || queue_bytes <= share / SHORT_QUEUE_DIVISOR)
    }

    /// Returns whether the namespace has used up its share.
    pub(crate) const fn is_exhausted(self) -> bool {
        self.room() == 0
    }

    /// Returns whether there is so much room that a response may have this much more for its buffers.
    pub(crate) const fn can_spare(self, bytes: u64) -> bool {
        self.node + bytes <= self.limit / LARGE_NODE_DIVISOR && self.client + bytes <= self.limit / LARGE_CLIENT_DIVISOR
    }

    /// Returns whether a response may have this much for compression. That is optional, so it stops at half of a client's share, at half
    /// of the node's memory, and at a quarter for one namespace.
    pub(crate) const fn may_compress(self, bytes: u64) -> bool {
        self.node + self.namespace + bytes <= self.limit / 2 && self.client + bytes <= self.room() / CLIENT_DIVISOR / 2
    }

    /// Returns whether the client has used up its share, and holds enough to matter.
    pub(crate) const fn is_excessive(self) -> bool {
        self.client > MODEST_BYTES && self.client >= self.room() / CLIENT_DIVISOR
    }

    /// Returns what is free, less what the namespace must leave to others.
    const fn room(self) -> u64 {
        self.limit.saturating_sub(self.node + self.namespace / NAMESPACE_FACTOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_leaves_room_for_other_clients_and_namespaces() {
        let mut usage = Usage {
            limit: 256 << 20,
            node: 0,
            namespace: 0,
            client: 0,
        };
        let mut taken_mib = Vec::new();
        for _ in 0..100 {
            usage.client = 0;
            while usage.admit(REQUEST_BYTES).is_ok() {
                usage.node += REQUEST_BYTES;
                usage.namespace += REQUEST_BYTES;
                usage.client += REQUEST_BYTES;
            }
            taken_mib.push(usage.node.div_ceil(1 << 20));
        }
        assert_eq!([0, 7, 99].map(|client| taken_mib[client]), [48, 173, 192]);
        assert_eq!(usage.admit(REQUEST_BYTES), Err(Exceeded::Namespace));
        assert!(!usage.is_excessive(), "the last client holds nothing");
        assert!(
            Usage {
                client: 48 << 20,
                ..usage
            }
            .is_excessive()
        );
        assert_eq!(Usage { namespace: 0, ..usage }.admit(REQUEST_BYTES), Ok(()));
    }
}
