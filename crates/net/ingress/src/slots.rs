//! Counts a worker's connections and HTTP/2 streams, to limit them and to wait for their end.

use std::cell::Cell;
use std::collections::HashMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::context::{ClientLoad, Shared};

/// The limit that a stream would exceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamLimit {
    Client,
    Node,
}

/// The connections of one worker.
pub(crate) struct Slots {
    common: Arc<Shared>,
    connections: Cell<usize>,
    upgraded: Cell<usize>,
    connections_max: usize,
    freed: Notify,
}

impl Slots {
    pub(crate) fn new(common: Arc<Shared>, connections_max: usize) -> Self {
        Self {
            common,
            connections: Cell::new(0),
            upgraded: Cell::new(0),
            connections_max,
            freed: Notify::new(),
        }
    }

    /// Waits until the worker is below its limit.
    pub(crate) async fn available(&self) {
        while self.connections.get() >= self.connections_max {
            self.freed.notified().await;
        }
    }

    /// Waits until all connections are closed, except upgraded ones.
    pub(crate) async fn drained(&self) {
        while self.connections.get() > self.upgraded.get() {
            self.freed.notified().await;
        }
    }

    /// Reserves a connection slot.
    pub(crate) fn reserve(self: &Rc<Self>) -> Slot {
        self.connections.set(self.connections.get() + 1);
        self.common.connections.fetch_add(1, Relaxed);
        Slot {
            slots: Rc::clone(self),
            client: None,
            is_upgraded: Cell::new(false),
        }
    }

    fn by_client(&self) -> MutexGuard<'_, HashMap<IpAddr, ClientLoad>> {
        self.common.by_client.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A connection slot, released on drop.
pub(crate) struct Slot {
    slots: Rc<Slots>,
    /// Its address, and the number of its streams.
    client: Option<(IpAddr, Arc<AtomicUsize>)>,
    is_upgraded: Cell<bool>,
}

impl Slot {
    /// Counts the connection for its client. Returns `false` if the client has reached its limit.
    pub(crate) fn admit(&mut self, client: IpAddr) -> bool {
        let common = &self.slots.common;
        let mut by_client = self.slots.by_client();
        let load = by_client.entry(client).or_default();
        if load.connections >= common.limits.connections_per_client {
            common.rejected_connections.fetch_add(1, Relaxed);
            return false;
        }
        load.connections += 1;
        self.client = Some((client, Arc::clone(&load.streams)));
        true
    }

    /// Counts an HTTP/2 stream, unless it exceeds a limit. A trusted proxy stands for many clients, so only the node's limit
    /// applies to it.
    pub(crate) fn open_stream(&self, is_trusted: bool) -> Result<(), StreamLimit> {
        let common = &self.slots.common;
        let total = common.streams.fetch_add(1, Relaxed);
        let own = self
            .client
            .as_ref()
            .map_or(0, |(_, streams)| streams.fetch_add(1, Relaxed));
        let exceeded = if own >= common.limits.streams_per_client && !is_trusted {
            StreamLimit::Client
        } else if total >= common.limits.streams_total {
            StreamLimit::Node
        } else {
            return Ok(());
        };
        // Otherwise the refusals that one client does not read would use up the node's limit.
        self.close_stream();
        Err(exceeded)
    }

    /// Ends the count of [`Self::open_stream`].
    pub(crate) fn close_stream(&self) {
        self.slots.common.streams.fetch_sub(1, Relaxed);
        if let Some((_, streams)) = &self.client {
            streams.fetch_sub(1, Relaxed);
        }
    }

    /// Marks the connection as upgraded or relayed, so that it needs no more routing.
    pub(crate) fn upgraded(&self) {
        if !self.is_upgraded.replace(true) {
            self.slots.upgraded.set(self.slots.upgraded.get() + 1);
            self.slots.freed.notify_waiters();
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let slots = &self.slots;
        let mut by_client = slots.by_client();
        if let Some((client, _)) = &self.client
            && let Some(load) = by_client.get_mut(client)
        {
            load.connections -= 1;
            if load.connections == 0 {
                by_client.remove(client);
            }
        }
        drop(by_client);
        slots.connections.set(slots.connections.get().saturating_sub(1));
        if self.is_upgraded.get() {
            slots.upgraded.set(slots.upgraded.get().saturating_sub(1));
        }
        slots.common.connections.fetch_sub(1, Relaxed);
        slots.freed.notify_waiters();
    }
}
