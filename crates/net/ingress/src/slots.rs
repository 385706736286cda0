//! Counts a worker's connections, to limit them and to wait for their end.
//!
//! A connection is idle unless it has an admitted request: also during its handshake, and while it sends a head. No idle connection is
//! refused for its memory, since thousands of users may share an address. Old ones are closed instead, as in nginx.
//!
//! **Invariant:** what a connection has [buffered](Intake) counts either for its worker's idle connections, or, while it has a
//! [`Reservation`], for its client and the namespace of the latest one. A connection is closed if that grows beyond their shares.

use std::cell::{Cell, OnceCell, RefCell};
use std::cmp::Reverse;
use std::collections::HashMap;
use std::future::poll_fn;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError};

use tokio::sync::Notify;
use tokio::task::AbortHandle;

use crate::budget::{Account, CONNECTION_BYTES, Exceeded, Usage};
use crate::context::Shared;
use crate::headers::Origin;
use crate::intake::Intake;
use crate::socket::CloseState;

/// Buffered input is charged in multiples of this, so that an ordinary request changes no shared counter for it.
const CHARGE_STEP_BYTES: u64 = 16 << 10;
/// The fraction of the memory for idle connections that is freed at once, since that sorts all of them.
const FREED_DIVISOR: u64 = 8;

/// The connections of one worker.
pub(crate) struct Slots {
    common: Arc<Shared>,
    /// With some that have been closed.
    all: RefCell<Vec<Weak<Slot>>>,
    connections: Cell<usize>,
    upgraded: Cell<usize>,
    connections_max: usize,
    idle_bytes: Cell<u64>,
    idle_bytes_max: u64,
    /// Orders the moments at which connections become idle.
    sequence: Cell<u64>,
    freed: Notify,
}

impl Slots {
    /// Returns the slots of one of `workers`, which have equal parts of the limits.
    pub(crate) fn new(common: Arc<Shared>, workers: usize) -> Self {
        Self {
            all: RefCell::default(),
            connections: Cell::new(0),
            upgraded: Cell::new(0),
            connections_max: common.limits.connections.div_ceil(workers),
            idle_bytes: Cell::new(0),
            idle_bytes_max: common.limits.idle_bytes / workers as u64,
            sequence: Cell::new(0),
            freed: Notify::new(),
            common,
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
    pub(crate) fn reserve(self: &Rc<Self>) -> Rc<Slot> {
        self.connections.set(self.connections.get() + 1);
        self.common.connections.fetch_add(1, Relaxed);
        let slot = Rc::new(Slot::new(Rc::clone(self)));
        let mut all = self.all.borrow_mut();
        if all.len() > 2 * self.connections.get() {
            all.retain(|other| other.strong_count() > 0);
        }
        all.push(Rc::downgrade(&slot));
        slot
    }

    /// Counts a connection that needs no more routing.
    fn add_upgraded(&self) {
        self.upgraded.set(self.upgraded.get() + 1);
        self.freed.notify_waiters();
    }

    /// Reverts [`Self::reserve`], and [`Self::add_upgraded`] if that applies.
    fn release(&self, is_upgraded: bool) {
        self.connections.set(self.connections.get() - 1);
        self.upgraded.set(self.upgraded.get() - usize::from(is_upgraded));
        self.common.connections.fetch_sub(1, Relaxed);
        self.freed.notify_waiters();
    }

    /// Returns a number that is greater than the previous one.
    fn next_in_sequence(&self) -> u64 {
        self.sequence.replace(self.sequence.get() + 1)
    }

    /// Changes what a connection takes as an idle one, and makes room for that.
    fn resize_idle(&self, before: u64, after: u64) {
        self.idle_bytes.set(self.idle_bytes.get() - before + after);
        if after > before && self.idle_bytes.get() > self.idle_bytes_max {
            self.close_idle();
        }
    }

    /// Closes the oldest idle connections of the clients that have the most. A trusted proxy counts as one client per connection.
    #[cold]
    fn close_idle(&self) {
        let mut idle: Vec<Rc<Slot>> = self.all.borrow().iter().filter_map(Weak::upgrade).collect();
        idle.retain(|slot| slot.idle_bytes() > 0);
        idle.sort_unstable_by_key(|slot| Reverse(slot.idle_since()));
        let mut by_client: HashMap<IpAddr, u64> = HashMap::new();
        let mut ranked = Vec::with_capacity(idle.len());
        for slot in idle {
            let newer_bytes = slot.untrusted_client().map_or(0, |client| {
                let bytes = by_client.entry(client).or_default();
                std::mem::replace(bytes, *bytes + slot.idle_bytes())
            });
            ranked.push((newer_bytes, slot));
        }
        ranked.sort_by_key(|(newer_bytes, _)| *newer_bytes);
        while self.idle_bytes.get() > self.idle_bytes_max - self.idle_bytes_max / FREED_DIVISOR
            && let Some((_, slot)) = ranked.pop()
        {
            slot.close();
        }
    }
}

/// A connection slot, released on drop.
pub(crate) struct Slot {
    slots: Rc<Slots>,
    pub(crate) close_state: Arc<CloseState>,
    /// The task of the connection.
    task: Cell<Option<AbortHandle>>,
    client: OnceCell<Holder>,
    is_upgraded: Cell<bool>,
    is_closed: Cell<bool>,
    intake: Intake,
    /// What the connection takes besides its input.
    fixed_bytes: Cell<u64>,
    reservations: Cell<usize>,
    /// The namespace of the latest reservation.
    namespace: RefCell<Option<Account>>,
    /// What that namespace and the client have been charged for the input.
    charged_bytes: Cell<u64>,
    /// What it counts for among the worker's idle connections.
    idle_bytes: Cell<u64>,
    idle_since: Cell<u64>,
}

/// The client of a connection.
struct Holder {
    network: IpAddr,
    is_trusted: bool,
    requests: Account,
}

impl Slot {
    fn new(slots: Rc<Slots>) -> Self {
        Self {
            close_state: Arc::default(),
            task: Cell::new(None),
            client: OnceCell::new(),
            is_upgraded: Cell::new(false),
            is_closed: Cell::new(false),
            intake: Intake::default(),
            fixed_bytes: Cell::new(0),
            reservations: Cell::new(0),
            namespace: RefCell::new(None),
            charged_bytes: Cell::new(0),
            idle_bytes: Cell::new(0),
            idle_since: Cell::new(slots.next_in_sequence()),
            slots,
        }
    }

    /// Sets the task that serves the connection, and counts the connection as idle.
    pub(crate) fn start(&self, task: AbortHandle) {
        self.task.set(Some(task));
        self.grow(CONNECTION_BYTES);
    }

    /// Runs the future that serves the connection, and accounts for what it reads.
    pub(crate) async fn meter<F: Future>(&self, mut serving: Pin<&mut F>) -> F::Output {
        poll_fn(|context| {
            self.intake.before_read();
            let polled = serving.as_mut().poll(context);
            if !self.is_upgraded.get() && self.intake.advance(self.close_state.received_bytes()) {
                self.update();
            }
            polled
        })
        .await
    }

    /// Counts the connection for its client. Returns `false` if the client has reached its limit.
    pub(crate) fn admit(&self, origin: &Origin) -> bool {
        let network = network(origin.address);
        let common = &self.slots.common;
        let mut by_client = common.by_client.lock().unwrap_or_else(PoisonError::into_inner);
        let load = by_client.entry(network).or_default();
        if load.connections >= common.limits.connections_per_client && !origin.is_trusted {
            common.rejected_connections.fetch_add(1, Relaxed);
            return false;
        }
        load.connections += 1;
        self.client.get_or_init(|| Holder {
            network,
            is_trusted: origin.is_trusted,
            requests: load.requests.clone(),
        });
        true
    }

    /// Adds the memory of a protocol to that of the connection.
    pub(crate) fn grow(&self, bytes: u64) {
        self.fixed_bytes.set(self.fixed_bytes.get() + bytes);
        self.update();
    }

    /// Notes that a request has taken its head or a part of its body.
    pub(crate) fn mark_parsed(&self) {
        self.intake.advance(self.close_state.received_bytes());
        self.intake.mark_parsed();
    }

    /// Reserves the memory of a request, or of a relayed connection.
    pub(crate) fn reserve(self: &Rc<Self>, namespace: &Account, bytes: u64) -> Result<Reservation, Exceeded> {
        self.usage(namespace).admit(bytes)?;
        if self.namespace.borrow().as_ref() != Some(namespace) {
            self.charge_input(0);
            self.namespace.replace(Some(namespace.clone()));
        }
        self.charge(namespace, bytes);
        self.reservations.set(self.reservations.get() + 1);
        self.update();
        Ok(Reservation {
            slot: Rc::clone(self),
            namespace: namespace.clone(),
            bytes: Cell::new(bytes),
        })
    }

    /// Returns the balances for a request to a namespace.
    pub(crate) fn usage(&self, namespace: &Account) -> Usage {
        let common = &*self.slots.common;
        let client = self.holder();
        Usage {
            limit: common.limits.request_bytes,
            node: common.requests.bytes(),
            namespace: namespace.bytes(),
            client: if client.is_trusted { 0 } else { client.requests.bytes() },
        }
    }

    /// Marks the connection as upgraded or relayed, so that it needs no more routing.
    pub(crate) fn upgraded(&self) {
        if !self.is_upgraded.replace(true) {
            self.slots.add_upgraded();
        }
    }

    const fn idle_bytes(&self) -> u64 {
        self.idle_bytes.get()
    }

    /// Returns when the connection has last become idle, as a position in [`Slots::next_in_sequence`].
    const fn idle_since(&self) -> u64 {
        self.idle_since.get()
    }

    /// Returns the network of the client, unless it is a trusted proxy or not known yet.
    fn untrusted_client(&self) -> Option<IpAddr> {
        let client = self.client.get().filter(|client| !client.is_trusted);
        client.map(|client| client.network)
    }

    /// Ends the task of a connection whose client has left.
    pub(crate) fn disconnect(&self) {
        if let Some(task) = self.task.take() {
            task.abort();
        }
    }

    /// Closes the connection for lack of memory.
    fn close(&self) {
        self.is_closed.set(true);
        self.slots.resize_idle(self.idle_bytes.take(), 0);
        if let Some(task) = self.task.take() {
            self.slots.common.rejected_connections.fetch_add(1, Relaxed);
            task.abort();
        }
    }

    /// Brings the accounts in line with the state of the connection.
    fn update(&self) {
        let buffer_bytes = self.intake.buffer_bytes(self.slots.common.limits.head_bytes as u64);
        let mut idle_bytes = 0;
        if self.reservations.get() > 0 {
            let bytes = buffer_bytes + self.intake.backlog_bytes();
            self.charge_input(bytes - bytes % CHARGE_STEP_BYTES);
        } else {
            self.charge_input(0);
            if !self.is_closed.get() {
                // A buffer grows by doubling.
                idle_bytes = self.fixed_bytes.get() + 2 * buffer_bytes;
            }
        }
        self.slots.resize_idle(self.idle_bytes.replace(idle_bytes), idle_bytes);
    }

    fn charge_input(&self, bytes: u64) {
        let before = self.charged_bytes.replace(bytes);
        if bytes == before {
            return;
        }
        let namespace = self.namespace.borrow();
        let namespace = namespace.as_ref().expect("input is charged only after a reservation");
        if bytes < before {
            return self.release(namespace, before - bytes);
        }
        if !self.usage(namespace).may_grow(bytes - before) {
            self.close_state.abort();
            self.close();
        }
        self.charge(namespace, bytes - before);
    }

    /// Charges the node, a namespace and the client.
    fn charge(&self, namespace: &Account, bytes: u64) {
        self.slots.common.requests.add(bytes);
        namespace.add(bytes);
        self.holder().requests.add(bytes);
    }

    /// Reverts [`Self::charge`].
    fn release(&self, namespace: &Account, bytes: u64) {
        self.slots.common.requests.subtract(bytes);
        namespace.subtract(bytes);
        self.holder().requests.subtract(bytes);
    }

    fn holder(&self) -> &Holder {
        self.client.get().expect("only an admitted connection has requests")
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some(client) = self.client.get() {
            let by_client = self.slots.common.by_client.lock();
            let mut by_client = by_client.unwrap_or_else(PoisonError::into_inner);
            if let Some(load) = by_client.get_mut(&client.network) {
                load.connections -= 1;
                if load.connections == 0 {
                    by_client.remove(&client.network);
                }
            }
        }
        self.slots.resize_idle(self.idle_bytes.get(), 0);
        self.slots.release(self.is_upgraded.get());
    }
}

/// The memory of an admitted request or a relayed connection, released on drop.
pub(crate) struct Reservation {
    slot: Rc<Slot>,
    namespace: Account,
    bytes: Cell<u64>,
}

impl Reservation {
    pub(crate) fn usage(&self) -> Usage {
        self.slot.usage(&self.namespace)
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Reserves more, regardless of the shares.
    pub(crate) fn extend(&self, bytes: u64) {
        self.slot.charge(&self.namespace, bytes);
        self.bytes.set(self.bytes.get() + bytes);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let slot = &self.slot;
        slot.release(&self.namespace, self.bytes.get());
        slot.reservations.set(slot.reservations.get() - 1);
        if slot.reservations.get() == 0 {
            slot.idle_since.set(slot.slots.next_in_sequence());
            slot.update();
        }
    }
}

/// Reports to a connection whether one of its request bodies waits for the client or for the replica, which it does at first.
pub(crate) struct Backlog {
    slot: Rc<Slot>,
    window: u64,
    /// The size of the part that is on its way to the replica; `None` while the body waits for the client.
    taken_bytes: Option<u64>,
}

impl Backlog {
    pub(crate) fn new(slot: &Rc<Slot>, length: Option<u64>) -> Self {
        let mut backlog = Self {
            slot: Rc::clone(slot),
            window: Intake::window(length),
            taken_bytes: None,
        };
        backlog.set_taken(Some(0));
        backlog
    }

    /// Notes that the previous part has been passed on, and the size of the next one, if there is one yet.
    pub(crate) fn set_taken(&mut self, bytes: Option<u64>) {
        let slot = &self.slot;
        if let Some(forwarded_bytes) = std::mem::replace(&mut self.taken_bytes, bytes) {
            slot.intake.unblock(self.window, forwarded_bytes);
        }
        if bytes.is_some() {
            slot.intake.block(self.window);
            slot.mark_parsed();
        }
        slot.update();
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.set_taken(None);
    }
}

/// Returns what counts as one client. An IPv6 host can use any address of its /64 network (RFC 8981).
pub(crate) fn network(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
    }
}
