//! A client-side pool that sends calls to any responsive server.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use gantry_env::{Env, System};
use gantry_model::{ApiError, ErrorCode};
use tokio::time::error::Elapsed;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::limits::CALL_TIMEOUT;
use crate::{Channels, Credentials, Remote, Revocations, status};

/// Delay before all servers are tried again; an election usually completes within it.
const ROUND_DELAY: Duration = Duration::from_millis(250);

/// Maximum rounds over all servers for a retryable call. With the delays, this covers about two elections.
const ROUNDS_MAX: usize = 12;

/// No round starts later than this, because a server that is waiting for a leader responds late and a user is waiting.
const ROUNDS_MS_MAX: u64 = 5_000;

/// How often a call is repeated while the server refuses it with a retry delay, as in client-go.
const REFUSALS_MAX: usize = 10;

/// Whether a call may safely reach the cluster twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Idempotency {
    /// Repeating the call has no further effect, so it is retried on another server whenever one does not respond.
    Idempotent,
    /// The call is retried on another server only if it definitely was not sent.
    NonIdempotent,
}

/// A client's view of the cluster's servers.
#[derive(Clone)]
pub struct ServerPool {
    inner: Arc<Inner>,
}

struct Inner {
    channels: Channels,
    addresses: ArcSwap<Vec<String>>,
    /// Index of the server that responded last.
    preferred: AtomicUsize,
}

impl ServerPool {
    /// Creates a pool of the servers at the given `host:port` addresses.
    #[must_use]
    pub fn new(addresses: Vec<String>, credentials: Credentials) -> Self {
        Self::with_channels(addresses, Channels::new(credentials))
    }

    /// Like [`ServerPool::new`], sharing the process's channels.
    #[must_use]
    pub fn with_channels(addresses: Vec<String>, channels: Channels) -> Self {
        Self {
            inner: Arc::new(Inner {
                channels,
                addresses: ArcSwap::from_pointee(addresses),
                preferred: AtomicUsize::new(0),
            }),
        }
    }

    /// Returns a pool of the current servers with connections of its own that present no certificate, for calls with a bearer token.
    #[must_use]
    pub fn without_certificate(&self) -> Self {
        Self::with_channels(self.addresses().to_vec(), self.inner.channels.without_certificate())
    }

    /// Returns the revocation list of this process.
    #[must_use]
    pub fn revocations(&self) -> &Revocations {
        self.inner.channels.revocations()
    }

    pub(crate) fn channels(&self) -> &Channels {
        &self.inner.channels
    }

    /// Returns the current addresses.
    #[must_use]
    pub fn addresses(&self) -> Arc<Vec<String>> {
        self.inner.addresses.load_full()
    }

    /// Replaces the addresses, and prefers the first.
    pub fn set_addresses(&self, addresses: Vec<String>) {
        self.inner.addresses.store(Arc::new(addresses));
        self.inner.preferred.store(0, Ordering::Relaxed);
    }

    /// The channel to one address of the pool.
    #[must_use]
    pub fn channel(&self, address: &str) -> Channel {
        self.inner.channels.channel(address, Remote::AnyServer)
    }

    /// Closes the connections to all other servers once their calls have finished. They are reopened on demand.
    pub(crate) fn disconnect_except(&self, kept: &str) {
        for address in self.addresses().iter() {
            if address != kept {
                self.inner.channels.forget(address);
            }
        }
    }

    /// Tries each server in turn until one responds, for at most [`CALL_TIMEOUT`] each. An error about the request
    /// itself counts as a response; an unreachable or leaderless server does not.
    ///
    /// # Errors
    /// Returns the responding server's error, or that of the last server tried. An error that a server sent takes precedence over
    /// connection failures, so that a lost quorum is not reported as a network problem.
    pub async fn call<T, F, Fut>(&self, idempotency: Idempotency, call: F) -> Result<T, ApiError>
    where
        F: Fn(Channel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let mut last = self.no_address();
        let mut sent_by_server = None;
        let started = System.monotonic();
        for round in 0..ROUNDS_MAX {
            if System.monotonic().0.saturating_sub(started.0) > ROUNDS_MS_MAX {
                break;
            }
            if round > 0 {
                tokio::time::sleep(ROUND_DELAY).await;
            }
            let mut should_retry = false;
            for (index, address) in self.in_order() {
                match self.call_at(&address, &call).await {
                    Ok(Ok(response)) => {
                        self.inner.preferred.store(index, Ordering::Relaxed);
                        return Ok(response.into_inner());
                    }
                    Ok(Err(status)) => {
                        let unsent = status::is_unsent(&status);
                        last = status::to_error(&status, &Remote::AnyServer.object(&address));
                        if last.code != ErrorCode::Unavailable || (idempotency == Idempotency::NonIdempotent && !unsent)
                        {
                            return Err(last);
                        }
                        should_retry |= !unsent;
                        if status::is_from_peer(&status) {
                            sent_by_server = Some(last.clone());
                        }
                    }
                    Err(_) if idempotency == Idempotency::NonIdempotent => return Err(timeout(&address)),
                    Err(_) => last = timeout(&address),
                }
            }
            // Unreachable servers are unlikely to be back a moment later, but a leaderless server will soon have a
            // leader.
            if !should_retry {
                break;
            }
        }
        Err(sent_by_server.unwrap_or(last))
    }

    /// Calls one server, again after each refusal with a retry delay. A refused call has had no effect.
    async fn call_at<T, F, Fut>(&self, address: &str, call: &F) -> Result<Result<Response<T>, Status>, Elapsed>
    where
        F: Fn(Channel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let mut refusals = 0;
        loop {
            let delay = {
                let result = tokio::time::timeout(CALL_TIMEOUT, call(self.channel(address))).await?;
                match result.as_ref().err().and_then(status::retry_delay) {
                    Some(delay) if refusals < REFUSALS_MAX => delay.min(CALL_TIMEOUT),
                    Some(_) | None => return Ok(result),
                }
            };
            refusals += 1;
            // Calls that were refused together must not return together.
            let jitter = Duration::from_millis(System.random_below(250));
            tokio::time::sleep(delay + jitter).await;
        }
    }

    /// Returns a channel to a currently reachable server, for calls whose input can be sent only once.
    ///
    /// # Errors
    /// Returns the last server's error if none is reachable.
    pub async fn connect_any(&self) -> Result<Channel, ApiError> {
        let mut last = self.no_address();
        for (index, address) in self.in_order() {
            match self.inner.channels.probe(&address, Remote::AnyServer).await {
                Ok(()) => {
                    self.inner.preferred.store(index, Ordering::Relaxed);
                    return Ok(self.channel(&address));
                }
                Err(failure) => last = failure.to_error(&Remote::AnyServer.object(&address)),
            }
        }
        Err(last)
    }

    /// Returns all addresses, starting with the server that responded last.
    fn in_order(&self) -> Vec<(usize, String)> {
        let addresses = self.addresses();
        let first = self.inner.preferred.load(Ordering::Relaxed);
        (0..addresses.len())
            .map(|offset| (first + offset) % addresses.len())
            .map(|index| (index, addresses[index].clone()))
            .collect()
    }

    /// Returns the error for an empty pool.
    #[must_use]
    pub fn no_address(&self) -> ApiError {
        ApiError::invalid("cluster", "no server address is known").hint("specify one with --server HOST:PORT")
    }
}

fn timeout(address: &str) -> ApiError {
    let reason = format!(
        "no response within {} s; the outcome is unknown",
        CALL_TIMEOUT.as_secs()
    );
    ApiError::new(ErrorCode::Timeout, Remote::AnyServer.object(address), reason)
}
