//! Routes requests to the leader, and retries those that are idempotent.
//!
//! **Invariant:** a request with an unknown outcome is retried only if it declares itself idempotent. "Not the leader"
//! is returned before anything is appended, so trying another server after it never executes a request twice.

use std::future::Future;
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::{DurationMs, ServerId};
use openraft::async_runtime::WatchReceiver as _;

use crate::leadership::address_of;
use crate::replicated::Inner;
use crate::transport::{Peer, TransportError};
use crate::types::ServerAddress;
use crate::wire::{Attempt, LeaderHint, Request, Response};

/// Delay before the next attempt to find the leader.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A request that only the leader can handle.
pub trait LeaderRequest: Clone + Send + Sync + 'static {
    /// Set for idempotent requests, which are retried if a leader does not respond within this time.
    const RETRY_AFTER: Option<Duration>;
    type Response: Send;
    type Failure: Send;

    /// Returns the request to send to another server.
    fn forwarded(self, timeout_ms: u64) -> Request;

    /// Returns the attempt in that server's response, or `None` if it answers another kind of request.
    fn attempt_in(response: Response) -> Option<Attempt<Self::Response, Self::Failure>>;

    /// Attempts the request on this server, which may not be the leader.
    fn attempt(
        self,
        inner: &Inner,
        timeout: Duration,
    ) -> impl Future<Output = Attempt<Self::Response, Self::Failure>> + Send;
}

/// The result of a routed request.
pub enum Routed<A, F> {
    Done(A),
    Failed(F),
    /// Definitely not executed.
    NoLeader,
    Unknown(String),
    /// Definitely not executed: this server has stopped.
    Stopped(String),
}

/// The time after which no more attempts are made.
#[derive(Debug, Clone, Copy)]
pub struct Deadline {
    at: DurationMs,
}

impl Deadline {
    pub fn after(duration: Duration) -> Self {
        let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let at = DurationMs(System.monotonic().0.saturating_add(millis));
        Self { at }
    }

    pub fn remaining(self) -> Duration {
        Duration::from_millis(self.at.0.saturating_sub(System.monotonic().0))
    }
}

impl Inner {
    /// Routes a request to the current leader until it succeeds, definitely fails or times out.
    pub async fn route_to_leader<R: LeaderRequest>(
        &self,
        request: R,
        timeout: Duration,
    ) -> Routed<R::Response, R::Failure> {
        let deadline = Deadline::after(timeout);
        let mut hint: Option<LeaderHint> = None;
        loop {
            if let Some(reason) = self.stopped() {
                return Routed::Stopped(reason);
            }
            let left = deadline.remaining();
            if left.is_zero() {
                return Routed::NoLeader;
            }
            let left = R::RETRY_AFTER.map_or(left, |longest| left.min(longest));
            let hinted = hint.is_some();
            let next = match hint.take().or_else(|| self.known_leader()) {
                None => None,
                Some(leader) => match self.attempt_at(&leader, request.clone(), left).await {
                    Attempt::Done(response) => return Routed::Done(response),
                    Attempt::Failed(failure) => return Routed::Failed(failure),
                    Attempt::Unknown(reason) if R::RETRY_AFTER.is_none() => return Routed::Unknown(reason),
                    Attempt::Unknown(_) => None,
                    // Two former leaders may name each other as the leader, so only one hint is followed without a
                    // delay.
                    Attempt::Redirect(next) => next.filter(|next| !hinted && next.id != leader.id),
                },
            };
            if next.is_none() {
                tokio::time::sleep(RETRY_DELAY.min(deadline.remaining())).await;
            }
            hint = next;
        }
    }

    async fn attempt_at<R: LeaderRequest>(
        &self,
        leader: &LeaderHint,
        request: R,
        timeout: Duration,
    ) -> Attempt<R::Response, R::Failure> {
        if leader.id == self.options.id.0 {
            return request.attempt(self, timeout).await;
        }
        let peer = Peer {
            id: ServerId(leader.id),
            address: leader.server.address.clone(),
        };
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let call = self.transport.call(&peer, request.forwarded(timeout_ms), timeout);
        match tokio::time::timeout(timeout, call).await {
            Err(_) => Attempt::Unknown(format!("server {} did not respond in time", peer.id)),
            Ok(Err(TransportError::NotSent(_))) => Attempt::Redirect(None),
            Ok(Err(TransportError::Lost(reason))) => Attempt::Unknown(reason),
            Ok(Ok(response)) => {
                R::attempt_in(response).unwrap_or_else(|| Attempt::Unknown("unexpected response".to_string()))
            }
        }
    }

    pub fn known_leader(&self) -> Option<LeaderHint> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let id = metrics.current_leader?;
        let address = address_of(&metrics, id)?;
        Some(LeaderHint {
            id,
            server: ServerAddress { address },
        })
    }
}
