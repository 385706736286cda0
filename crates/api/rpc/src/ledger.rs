//! Counts the memory that requests hold, for each account and for each class of accounts.
//!
//! **Invariant:** classes do not borrow from each other, so users can take nothing from members and admins.
//! **Invariant:** an account takes at most as much as it leaves free in its pool, so floods leave room for others. If many floods leave
//! too little, the largest account loses its oldest requests, and cannot take their room back.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use gantry_model::{ApiError, ByteSize, DurationMs};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::limits::{ANONYMOUS_CONNECTIONS_MAX, CONNECTION_BYTES, FLOOD_BYTES_MAX, USER_CONNECTIONS_MAX};
use crate::status;

/// An account that has less than this fraction of its pool unsent never waits for the clients of others.
const SMALL_UNSENT_DIVISOR: usize = 512;

/// An account gets this much even from a full pool: enough for an enrolment or a health check. Connection limits bound the sum.
const GUARANTEED_BYTES: usize = 160 << 10;

/// No account is evicted for one that asks for more than this fraction of the pool.
const EVICTING_DIVISOR: usize = 8;

/// Streams pause while this fraction of a limit is unsent.
const UNSENT_DIVISOR: usize = 8;

/// Unsent refusals of one account and of one class, at about 3 KiB each. Beyond them, connections are closed without a response.
const REFUSALS_PER_ACCOUNT_MAX: usize = 512;
const REFUSALS_MAX: usize = 2048;

/// A group of accounts that share one pool of memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Class {
    /// Addresses without a valid credential.
    Anonymous,
    /// Users and registry tokens.
    User,
    /// The service accounts of a namespace. They use the pool of users, but never its last quarter: an editor may have many namespaces.
    Namespace,
    /// Users who can stop the servers anyway.
    Admin,
    /// Nodes.
    Agent,
    /// The reverse tunnels of nodes. Users and other nodes cause them, so they must take nothing from sessions.
    Tunnel,
    /// Servers, and so Raft.
    Server,
}

/// Who pays for a request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Account {
    pub(crate) class: Class,
    name: Arc<str>,
}

impl Account {
    /// Creates an account. Errors show its name, such as `user alice`.
    #[must_use]
    pub fn new(class: Class, name: &str) -> Self {
        Self {
            class,
            name: name.into(),
        }
    }

    pub(crate) fn with_class(self, class: Class) -> Self {
        Self { class, ..self }
    }
}

/// The limits of a class in bytes.
#[derive(Clone, Copy)]
struct Limits {
    pool: usize,
    account: usize,
}

impl Class {
    /// Returns the class whose pool this one uses.
    pub(crate) const fn pool(self) -> Self {
        match self {
            Self::Namespace => Self::User,
            Self::Anonymous | Self::User | Self::Admin | Self::Agent | Self::Tunnel | Self::Server => self,
        }
    }

    /// Returns whether this is a class of members or admins, who are never evicted or throttled.
    pub(crate) const fn is_reserved(self) -> bool {
        matches!(self, Self::Admin | Self::Agent | Self::Tunnel | Self::Server)
    }

    /// One user can send the largest message, which counts twice.
    const fn limits(self, scale: usize) -> Limits {
        let mebibyte = scale << 20;
        match self {
            Self::Anonymous => Limits {
                pool: 8 << 20,
                account: 4 << 20,
            },
            Self::User => Limits {
                pool: 68 * mebibyte,
                account: 34 * mebibyte,
            },
            Self::Namespace => Limits {
                pool: 51 * mebibyte,
                account: 25 * mebibyte,
            },
            Self::Admin => Limits {
                pool: 2048 * mebibyte,
                account: 1024 * mebibyte,
            },
            Self::Agent => Limits {
                pool: 1024 * mebibyte,
                account: 128 << 20,
            },
            Self::Tunnel => Limits {
                pool: 1024 * mebibyte,
                account: 256 << 20,
            },
            Self::Server => Limits {
                pool: usize::MAX,
                account: usize::MAX,
            },
        }
    }
}

const _: () = {
    let pool_bytes = Class::Anonymous.limits(1).pool + Class::User.limits(1).pool;
    assert!(pool_bytes + (ANONYMOUS_CONNECTIONS_MAX + USER_CONNECTIONS_MAX) * CONNECTION_BYTES <= FLOOD_BYTES_MAX);
};

#[derive(Default)]
struct Usage {
    /// All bytes, including the unsent ones.
    bytes: AtomicUsize,
    /// The bytes of responses that wait for the client.
    unsent: AtomicUsize,
    refusals: AtomicUsize,
}

/// The accounts of one process.
#[derive(Default)]
pub(crate) struct Ledger {
    scale: AtomicUsize,
    /// By class.
    pools: [Usage; 7],
    balances: Mutex<HashMap<Account, Weak<Balance>>>,
    deadlines: Mutex<HashMap<u64, WriteDeadline>>,
    /// Numbers the deadlines and the requests.
    next_number: AtomicU64,
}

/// When a part of a response must have been sent.
pub(crate) struct WriteDeadline {
    /// A monotonic time.
    pub(crate) due: DurationMs,
    /// Whether it applies only while the account's other streams have to wait.
    pub(crate) may_pause: bool,
    pub(crate) share: Share,
    /// Closes the connection, because HTTP/2 offers no way to discard data that is already queued.
    pub(crate) abort: CancellationToken,
}

struct Balance {
    ledger: Arc<Ledger>,
    account: Account,
    usage: Usage,
    /// Wakes the next stream that waits for room.
    sent: Notify,
    turn: tokio::sync::Mutex<()>,
    /// What closes the connection of each open request, oldest first.
    requests: Mutex<BTreeMap<u64, CancellationToken>>,
}

/// An account's part of the memory. The default belongs to no listener and has no limit.
#[derive(Clone)]
pub struct Share(Arc<Balance>);

/// Bytes that count against a share until this is dropped.
#[derive(Debug)]
pub struct Reservation {
    share: Share,
    bytes: usize,
}

/// A part of a response that counts against a share until this is dropped.
pub(crate) struct Unsent {
    share: Share,
    bytes: usize,
    deadline: u64,
}

/// A request that can be evicted until this is dropped.
pub(crate) struct OpenRequest {
    share: Share,
    number: u64,
}

/// A refusal that counts against a share until this is dropped.
pub(crate) struct UnsentRefusal(Share);

impl Ledger {
    pub(crate) fn scale(&self) -> usize {
        self.scale.load(Relaxed).max(1)
    }

    pub(crate) fn set_scale(&self, scale: usize) {
        self.scale.store(scale, Relaxed);
    }

    pub(crate) fn share(self: &Arc<Self>, account: Account) -> Share {
        let mut balances = lock(&self.balances);
        if let Some(balance) = balances.get(&account).and_then(Weak::upgrade) {
            return Share(balance);
        }
        let balance = Arc::new(Balance {
            ledger: self.clone(),
            account: account.clone(),
            usage: Usage::default(),
            sent: Notify::new(),
            turn: tokio::sync::Mutex::new(()),
            requests: Mutex::default(),
        });
        balances.insert(account, Arc::downgrade(&balance));
        Share(balance)
    }

    /// Makes room for an account that wants `bytes`, if that is within an equal share of the pool and the largest account has more. That
    /// one loses the connections of the older half of its requests. Until they have ended, another call selects the same ones.
    fn evict(&self, class: Class, bytes: usize) {
        let pool_bytes = class.limits(self.scale()).pool;
        if bytes > pool_bytes / EVICTING_DIVISOR {
            return;
        }
        let held = |balance: &Arc<Balance>| balance.usage.bytes.load(Relaxed);
        let balances = lock(&self.balances);
        let of_pool = balances
            .iter()
            .filter(|(account, _)| account.class.pool() == class.pool());
        let mut active: Vec<Arc<Balance>> = of_pool.filter_map(|(_, balance)| balance.upgrade()).collect();
        active.retain(|balance| held(balance) > GUARANTEED_BYTES);
        // One share stays free.
        let equal_bytes = pool_bytes / (active.len() + 1);
        let largest = active.into_iter().max_by_key(held);
        if let Some(largest) = largest.filter(|largest| bytes <= equal_bytes && held(largest) > equal_bytes) {
            let requests = lock(&largest.requests);
            let older = requests.values().take(requests.len().div_ceil(2));
            older.for_each(CancellationToken::cancel);
        }
    }

    /// Closes the connections that have missed a write deadline, and forgets idle accounts.
    pub(crate) fn sweep(&self, now: DurationMs) {
        lock(&self.balances).retain(|_, balance| balance.strong_count() > 0);
        for deadline in lock(&self.deadlines).values() {
            if deadline.due <= now && !(deadline.may_pause && deadline.share.has_room()) {
                deadline.abort.cancel();
            }
        }
    }
}

impl Share {
    /// Counts memory that a request holds.
    ///
    /// # Errors
    /// See [`Reservation::resize`].
    pub fn reserve(&self, bytes: usize) -> Result<Reservation, ApiError> {
        let mut reservation = self.empty_reservation();
        reservation.resize(bytes)?;
        Ok(reservation)
    }

    /// Returns a reservation of no bytes.
    #[must_use]
    pub fn empty_reservation(&self) -> Reservation {
        Reservation {
            share: self.clone(),
            bytes: 0,
        }
    }

    /// Waits until no other request of the account has its turn for an expensive computation. Cancel-safe.
    pub async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.0.turn.lock().await
    }

    pub(crate) fn account(&self) -> &Account {
        &self.0.account
    }

    /// Returns the error for a request that does not fit now.
    pub(crate) fn overloaded(&self) -> ApiError {
        status::overloaded(&self.0.account.name)
    }

    /// Returns whether a response that already exists may wait for the client. An account can always receive one, whatever its size.
    pub(crate) fn admits_response(&self, bytes: usize) -> bool {
        let is_first = self.0.usage.unsent.load(Relaxed) == 0;
        is_first || self.reserve(bytes).is_ok()
    }

    /// Returns whether a stream may produce more.
    pub(crate) fn has_room(&self) -> bool {
        let limits = self.limits();
        let [own, pool] = self.usages().map(|usage| usage.unsent.load(Relaxed));
        let is_small = own < limits.pool / SMALL_UNSENT_DIVISOR;
        is_small || (own < limits.account / UNSENT_DIVISOR && pool < limits.pool / UNSENT_DIVISOR)
    }

    /// Waits for [`Self::has_room`]. An account without room has unsent data of its own, whose departure wakes it.
    pub(crate) async fn until_room(self) {
        while !self.has_room() {
            self.0.sent.notified().await;
        }
        self.0.sent.notify_one();
    }

    /// Registers a request, whose connection `abort` closes.
    pub(crate) fn open(&self, abort: &CancellationToken) -> OpenRequest {
        let number = self.0.ledger.next_number.fetch_add(1, Relaxed);
        lock(&self.0.requests).insert(number, abort.clone());
        OpenRequest {
            share: self.clone(),
            number,
        }
    }

    /// Counts a refusal; `None` if too many are unsent.
    pub(crate) fn count_refusal(&self) -> Option<UnsentRefusal> {
        let [own, pool] = self.usages().map(|usage| usage.refusals.fetch_add(1, Relaxed));
        let counted = UnsentRefusal(self.clone());
        (own == 0 || (own < REFUSALS_PER_ACCOUNT_MAX && pool < REFUSALS_MAX)).then_some(counted)
    }

    fn limits(&self) -> Limits {
        self.0.account.class.limits(self.0.ledger.scale())
    }

    /// Returns the usage of the account and that of its class.
    fn usages(&self) -> [&Usage; 2] {
        [
            &self.0.usage,
            &self.0.ledger.pools[self.0.account.class.pool() as usize],
        ]
    }

    /// Returns whether the account and its class are still within their limits. If not, makes room for the next attempt.
    fn add(&self, bytes: usize) -> bool {
        let limits = self.limits();
        let [own, pool] = self.usages().map(|usage| usage.bytes.fetch_add(bytes, Relaxed) + bytes);
        let fits = own <= GUARANTEED_BYTES || own <= limits.account.min(limits.pool.saturating_sub(pool));
        if !fits && !self.0.account.class.is_reserved() {
            self.0.ledger.evict(self.0.account.class, own);
        }
        fits
    }

    fn subtract(&self, bytes: usize) {
        // Most reservations stay empty, and all cores share the counters.
        if bytes == 0 {
            return;
        }
        for usage in self.usages() {
            usage.bytes.fetch_sub(bytes, Relaxed);
        }
    }
}

impl Default for Share {
    fn default() -> Self {
        Arc::<Ledger>::default().share(Account::new(Class::Server, "this server"))
    }
}

impl fmt::Debug for Share {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Share").field(&self.0.account).finish()
    }
}

impl Reservation {
    /// Changes the number of bytes. Shrinking always succeeds.
    ///
    /// # Errors
    /// [`status::overloaded`] if the bytes do not fit now, and `ErrorCode::Invalid` if they never will. The reservation is then unchanged.
    pub fn resize(&mut self, bytes: usize) -> Result<(), ApiError> {
        let limit = self.share.limits().account;
        if bytes <= self.bytes {
            self.share.subtract(self.bytes - bytes);
        } else if bytes > limit {
            let [needed, limit] = [bytes, limit].map(|bytes| ByteSize(bytes as u64));
            let reason = format!("needs {needed} of memory, but the limit per caller is {limit}");
            return Err(ApiError::invalid("request", reason).hint("split it into several"));
        } else if !self.share.add(bytes - self.bytes) {
            self.share.subtract(bytes - self.bytes);
            return Err(self.share.overloaded());
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Releases all bytes.
    pub fn clear(&mut self) {
        self.share.subtract(std::mem::take(&mut self.bytes));
    }

    /// Like [`Self::resize`], but never shrinks.
    ///
    /// # Errors
    /// See [`Self::resize`].
    pub fn grow_to(&mut self, bytes: usize) -> Result<(), ApiError> {
        self.resize(bytes.max(self.bytes))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.clear();
    }
}

impl Unsent {
    /// Counts bytes that already exist, whether they fit or not.
    pub(crate) fn new(bytes: usize, deadline: WriteDeadline) -> Self {
        let share = deadline.share.clone();
        for usage in share.usages() {
            usage.bytes.fetch_add(bytes, Relaxed);
            usage.unsent.fetch_add(bytes, Relaxed);
        }
        let number = share.0.ledger.next_number.fetch_add(1, Relaxed);
        lock(&share.0.ledger.deadlines).insert(number, deadline);
        Self {
            share,
            bytes,
            deadline: number,
        }
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        lock(&self.share.0.ledger.deadlines).remove(&self.deadline);
        self.share.subtract(self.bytes);
        for usage in self.share.usages() {
            usage.unsent.fetch_sub(self.bytes, Relaxed);
        }
        self.share.0.sent.notify_one();
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        lock(&self.share.0.requests).remove(&self.number);
    }
}

impl Drop for UnsentRefusal {
    fn drop(&mut self) {
        for usage in self.0.usages() {
            usage.refusals.fetch_sub(1, Relaxed);
        }
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
