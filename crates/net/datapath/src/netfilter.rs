//! Persistent netfilter netlink sockets.
//!
//! Closing such a socket blocks until the kernel has freed the objects that earlier transactions deleted, which takes
//! 10 ms after each transaction.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use rtnetlink::sys::Socket;
use rtnetlink::sys::protocols::NETLINK_NETFILTER;

use crate::netlink;

/// Sockets that stay open between requests. A scan, a transaction and a few lookups may overlap.
const IDLE_SOCKETS_MAX: usize = 4;

/// Netfilter access for one network namespace. Concurrent callers each get their own socket.
#[derive(Default)]
pub(crate) struct Netfilter(Mutex<Vec<Socket>>);

impl Netfilter {
    /// Runs one request and reads its whole response. On failure the socket is closed, because it may contain a partial
    /// response.
    pub(crate) fn exchange<T>(&self, request: impl FnOnce(&mut Socket) -> io::Result<T>) -> io::Result<T> {
        let cached = self.cached().pop();
        let mut socket = cached.map_or_else(|| netlink::open(NETLINK_NETFILTER), Ok)?;
        let response = request(&mut socket)?;
        let mut idle = self.cached();
        if idle.len() < IDLE_SOCKETS_MAX {
            idle.push(socket);
        }
        Ok(response)
    }

    /// Like [`Self::exchange`], on a thread that may block.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        request: impl FnOnce(&mut Socket) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let netfilter = Arc::clone(self);
        let done = tokio::task::spawn_blocking(move || netfilter.exchange(request)).await;
        done.unwrap_or_else(|panic| Err(io::Error::other(panic)))
    }

    fn cached(&self) -> std::sync::MutexGuard<'_, Vec<Socket>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
