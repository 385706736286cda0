//! The limiter, through which every request of every listener passes. See `docs/reference/limits.md`.
//!
//! **Invariant:** a request counts against its caller's [`Share`] from before its body is read until the last byte of its response has
//! left the process. It is refused rather than queued if it does not fit.
//! **Invariant:** the listener applies the limiter, not a router, so no route can be added without it. An unknown one gets the lowest limits.
//! Out of scope: authorization. An account only decides who pays for a request.

mod cpu;
mod refusal;
mod request;
mod response;
mod route;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use futures::FutureExt;
use futures::future::{BoxFuture, pending, ready};
use futures::task::AtomicWaker;
use gantry_env::{Env, System};
use gantry_model::object::Role;
use gantry_model::{ApiError, ErrorCode};
use gantry_pki::Peer;
use hyper::StatusCode;
use hyper::http::request::Parts;
use tokio_util::sync::CancellationToken;

pub(crate) use self::cpu::Executor;
use self::cpu::Scheduler;
pub use self::refusal::OVERLOADED_CAUSE;
use self::refusal::Refusal;
use self::route::Route;
use crate::connection_table::{ConnectionTable, Slot};
pub use crate::ledger::{Account, Class, Reservation, Share};
use crate::ledger::{Ledger, OpenRequest, lock};
use crate::limits::{
    ANONYMOUS_CONNECTIONS_MAX, CERTIFIED_STREAM_WINDOW_BYTES, NODES_PER_SCALE_STEP, SMALL_STREAM_WINDOW_BYTES,
    USER_CONNECTIONS_MAX,
};
use crate::{Caller, Revocations, reverse_tunnel};

/// Interval at which write deadlines and the size of the cluster are checked.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// What the limiter needs to know about the cluster.
pub trait Accounts: Send + Sync + 'static {
    /// Returns the account of a request whose credential is valid in the local state. It is not called for the certificates of members
    /// and admins.
    fn identify(&self, _caller: &Caller, _request: &Parts) -> Option<Account> {
        None
    }

    /// Returns whether a recovery has lost the identity of an admin's or an agent's certificate, which then counts as anonymous.
    fn is_lost(&self, _id: &str) -> bool {
        false
    }

    /// Returns the number of nodes, with which the limits grow.
    fn nodes(&self) -> usize;
}

/// Marks the response of a request that has changed nothing, so that the client can be asked to repeat it.
#[derive(Debug, Clone, Copy)]
pub struct Repeatable;

/// The limiter of one process.
pub(crate) struct Limiter {
    accounts: Option<Box<dyn Accounts>>,
    revocations: Revocations,
    ledger: Arc<Ledger>,
    scheduler: Arc<Scheduler>,
    /// The number of file descriptors that each of the two tables may take.
    descriptors_max: usize,
    /// Established connections without a valid credential.
    anonymous: ConnectionTable,
    /// Those that have left `anonymous` with a user's credential.
    users: ConnectionTable,
}

/// An established connection.
pub(crate) struct Connection {
    /// Cancelled to close the connection with all its requests.
    pub(crate) abort: CancellationToken,
    /// Runs its tasks. The account of the latest request pays for TLS and HTTP.
    pub(crate) executor: Executor,
    /// The HTTP/2 flow control window of a stream, as far as it is counted.
    pub(crate) window_bytes: u32,
    /// What the open request bodies may have in those windows.
    windows: Mutex<Option<request::Windows>>,
    /// The account of requests without a valid credential.
    anonymous: Account,
    /// `None` for members and admins, who are never evicted.
    slot: Mutex<Option<Slot>>,
    /// The request that has taken the connection over, such as a WebSocket.
    upgrade: OnceLock<Arc<Ticket>>,
}

/// An admitted request. Its bodies and the unsent parts of its response keep it alive.
struct Ticket {
    route: Route,
    share: Share,
    /// Closes the connection.
    abort: CancellationToken,
    _request: Reservation,
    _open: OpenRequest,
    /// Covers the largest request message so far, because decoders keep their buffers.
    message: Mutex<Reservation>,
    /// Why the request body was cut off. It replaces whatever the handler makes of that.
    failure: OnceLock<Refusal>,
    failed: AtomicWaker,
}

impl Limiter {
    pub(crate) fn new(accounts: Option<Box<dyn Accounts>>, revocations: Revocations, descriptors_max: usize) -> Self {
        let limiter = Self {
            accounts,
            revocations,
            ledger: Arc::default(),
            scheduler: Scheduler::new(),
            descriptors_max,
            anonymous: ConnectionTable::default(),
            users: ConnectionTable::default(),
        };
        limiter.sweep();
        limiter
    }

    /// Returns the factor by which the limits have grown with the cluster.
    pub(crate) fn scale(&self) -> usize {
        self.ledger.scale()
    }

    /// Enforces the write deadlines and follows the size of the cluster. Never completes.
    pub(crate) async fn maintain(&self) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            self.sweep();
        }
    }

    fn sweep(&self) {
        let nodes = self.accounts.as_ref().map_or(0, |accounts| accounts.nodes());
        self.ledger.set_scale(1 + nodes / NODES_PER_SCALE_STEP);
        self.ledger.sweep(System.monotonic());
        self.scheduler.sweep();
    }

    /// Returns the share of an account.
    pub(crate) fn share(&self, account: Account) -> Share {
        self.ledger.share(account)
    }

    /// Returns an executor for whose tasks the account pays.
    pub(crate) fn executor(&self, account: &Account) -> Executor {
        Executor::new(&self.scheduler, account)
    }

    /// Adds a connection. Without the certificate of a member or an admin, it counts as `anonymous` until a request shows otherwise.
    pub(crate) fn connect(&self, caller: &Caller, anonymous: Account) -> Arc<Connection> {
        let abort = CancellationToken::new();
        let capacity = self.capacity(ANONYMOUS_CONNECTIONS_MAX);
        let reserved = self.reserved_account(caller);
        let insert = || self.anonymous.insert(anonymous.clone(), capacity, abort.clone());
        let slot = reserved.is_none().then(insert);
        let is_certified = |peer: &Peer| peer.role == Role::User && !self.revocations.contains(&peer.id);
        let window_bytes = match caller.peer.as_ref().is_some_and(is_certified) {
            true => CERTIFIED_STREAM_WINDOW_BYTES,
            false => SMALL_STREAM_WINDOW_BYTES,
        };
        Arc::new(Connection {
            abort,
            executor: self.executor(reserved.as_ref().unwrap_or(&anonymous)),
            window_bytes,
            windows: Mutex::default(),
            anonymous,
            slot: Mutex::new(slot),
            upgrade: OnceLock::new(),
        })
    }

    /// Adds a connection that belongs to one member or admin without a certificate.
    pub(crate) fn connect_reserved(&self, account: Account) -> Arc<Connection> {
        Arc::new(Connection {
            abort: CancellationToken::new(),
            executor: self.executor(&account),
            window_bytes: SMALL_STREAM_WINDOW_BYTES,
            windows: Mutex::default(),
            anonymous: account,
            slot: Mutex::default(),
            upgrade: OnceLock::new(),
        })
    }

    /// Identifies the account of a request, and continues with [`Connection::serve`].
    pub(crate) fn serve(
        &self,
        connection: &Arc<Connection>,
        caller: &Caller,
        request: Request,
        handle: impl FnOnce(Request) -> BoxFuture<'static, Response>,
    ) -> BoxFuture<'static, Response> {
        let (mut head, body) = request.into_parts();
        let share = self.share(self.account(connection, caller, &head));
        connection.executor.charge(share.account());
        head.extensions.insert(Caller {
            share: share.clone(),
            ..caller.clone()
        });
        connection.serve(&share, Request::from_parts(head, body), handle)
    }

    /// Returns who pays for a request. The first valid credential also moves the connection out of reach of anonymous floods.
    fn account(&self, connection: &Connection, caller: &Caller, head: &Parts) -> Account {
        let identify = || self.accounts.as_ref()?.identify(caller, head);
        let Some(account) = self.reserved_account(caller).or_else(identify) else {
            return connection.anonymous.clone();
        };
        if account.class == Class::Agent && head.uri.path().starts_with(reverse_tunnel::SERVICE_PATH) {
            return account.with_class(Class::Tunnel);
        }
        let mut slot = lock(&connection.slot);
        if slot.as_ref().is_some_and(|slot| slot.account.class == Class::Anonymous) {
            let capacity = self.capacity(USER_CONNECTIONS_MAX);
            let insert = || self.users.insert(account.clone(), capacity, connection.abort.clone());
            *slot = (account.class.pool() == Class::User).then(insert);
        }
        account
    }

    /// Returns the account of a member's or an admin's certificate.
    fn reserved_account(&self, caller: &Caller) -> Option<Account> {
        let peer = caller.peer.as_ref()?;
        let class = match peer.role {
            Role::Server => Class::Server,
            Role::Agent => Class::Agent,
            Role::Admin => Class::Admin,
            Role::User => return None,
        };
        let accounts = self.accounts.as_ref().filter(|_| class != Class::Server);
        let is_lost = accounts.is_some_and(|accounts| accounts.is_lost(&peer.id));
        (!is_lost && !self.revocations.contains(&peer.id)).then(|| Account::new(class, &peer.object()))
    }

    fn capacity(&self, connections_max: usize) -> usize {
        (connections_max * self.scale()).min(self.descriptors_max)
    }
}

/// Waits for the handler until the route's deadline, and returns its response under the limits.
async fn respond(handling: BoxFuture<'static, Response>, ticket: Arc<Ticket>, connection: Arc<Connection>) -> Response {
    let handled = match ticket.route.response_timeout {
        Some(limit) => tokio::time::timeout(limit, handling).await.map_err(|_| {
            let reason = format!("was not processed within {} s; the outcome is unknown", limit.as_secs());
            Refusal::from(ApiError::new(ErrorCode::Timeout, "request", reason))
        }),
        None => Ok(handling.await),
    };
    let handled = ticket.failure.get().cloned().map_or(handled, Err);
    let limited = handled.and_then(|response| response::limit(response, &ticket));
    let response = limited.unwrap_or_else(|refusal| refusal.to_response(ticket.route.protocol));
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        connection.upgrade.get_or_init(|| ticket.clone());
    }
    response::finish(response, ticket)
}

impl Connection {
    /// Admits a request and passes it to `handle`, or refuses it. Either is decided before this returns.
    pub(crate) fn serve(
        self: &Arc<Self>,
        share: &Share,
        request: Request,
        handle: impl FnOnce(Request) -> BoxFuture<'static, Response>,
    ) -> BoxFuture<'static, Response> {
        let (head, body) = request.into_parts();
        let route = Route::of(&head);
        let admitted = Ticket::new(route, share, self).and_then(|ticket| {
            let body = request::limit(&head, body, &ticket, self)?;
            Ok((ticket, body))
        });
        match admitted {
            Ok((ticket, body)) => respond(handle(Request::from_parts(head, body)), ticket, self.clone()).boxed(),
            Err(error) => match response::refuse(&error.into(), route.protocol, share, &self.abort) {
                Some(response) => ready(response).boxed(),
                None => {
                    self.abort.cancel();
                    pending().boxed()
                }
            },
        }
    }

    /// Returns whether the connection is that of a member or an admin.
    pub(crate) fn is_reserved(&self) -> bool {
        lock(&self.slot).is_none()
    }

    pub(crate) fn is_upgraded(&self) -> bool {
        self.upgrade.get().is_some()
    }

    /// Stops counting a connection that has been closed or upgraded.
    pub(crate) fn release_slot(&self) {
        lock(&self.slot).take();
    }
}

impl Ticket {
    fn new(route: Route, share: &Share, connection: &Connection) -> Result<Arc<Self>, ApiError> {
        Ok(Arc::new(Self {
            _request: share.reserve(route.request_bytes(share.account().class))?,
            _open: share.open(&connection.abort),
            message: Mutex::new(share.empty_reservation()),
            route,
            share: share.clone(),
            abort: connection.abort.clone(),
            failure: OnceLock::new(),
            failed: AtomicWaker::new(),
        }))
    }
}

/// Returns the account of a client without a credential. `kind` separates the clients of different listeners, because pods connect
/// from the address of their node.
pub(crate) fn anonymous_account(kind: &str, address: IpAddr) -> Account {
    // An IPv6 host usually controls a whole /64 (RFC 7421).
    let address = match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address @ IpAddr::V4(_) => address,
    };
    Account::new(Class::Anonymous, &format!("{kind} at {address}"))
}
