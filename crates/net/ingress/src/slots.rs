//! Counts a worker's connections, to limit them and to wait for their end.

use std::cell::Cell;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::budget::{Account, Usage};
use crate::context::{ClientLoad, Shared};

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
    /// Its [`network`], and the account of its requests.
    client: Option<(IpAddr, Account)>,
    is_upgraded: Cell<bool>,
}

impl Slot {
    /// Counts the connection for its client. Returns `false` if the client has reached its limit.
    pub(crate) fn admit(&mut self, address: IpAddr) -> bool {
        let client = network(address);
        let common = &self.slots.common;
        let mut by_client = self.slots.by_client();
        let load = by_client.entry(client).or_default();
        if load.connections >= common.limits.connections_per_client {
            common.rejected_connections.fetch_add(1, Relaxed);
            return false;
        }
        load.connections += 1;
        self.client = Some((client, load.requests.clone()));
        true
    }

    /// Charges a request to the node, a namespace and the client.
    pub(crate) fn charge(&self, namespace: &Account, bytes: u64) {
        self.slots.common.requests.add(bytes);
        namespace.add(bytes);
        self.account().add(bytes);
    }

    /// Reverts [`Self::charge`].
    pub(crate) fn release(&self, namespace: &Account, bytes: u64) {
        self.slots.common.requests.subtract(bytes);
        namespace.subtract(bytes);
        self.account().subtract(bytes);
    }

    /// Returns what has been charged to the node, a namespace and the client.
    pub(crate) fn usage(&self, namespace: &Account) -> Usage {
        let common = &*self.slots.common;
        Usage {
            limit: common.limits.request_bytes,
            node: common.requests.bytes(),
            namespace: namespace.bytes(),
            client: self.account().bytes(),
        }
    }

    fn account(&self) -> &Account {
        let (_, account) = self.client.as_ref().expect("only an admitted connection has requests");
        account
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

/// Returns what counts as one client. An IPv6 host can use any address of its /64 network (RFC 8981).
fn network(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
    }
}
