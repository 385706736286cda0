//! Keeps expensive decisions off the async workers, which also serve Raft's peers, node leases and all other requests.
//!
//! **Invariant:** a permit is held only during a computation, never during a Raft round, so it does not limit a user's write rate.

use std::sync::Arc;

use gantry_auth::GROUP_MASTERS;
use gantry_model::ApiError;
use gantry_rpc::limiter::Share;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

use crate::context::current_call::Call;

/// Expensive decisions that run at once, each for a different user.
const RUNNING_MAX: usize = 4;

/// How long a decision may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cost {
    /// It is known to be short, and runs on the async worker.
    Low,
    /// It may be long, and is isolated.
    High,
}

impl Cost {
    /// Returns the cost to assume if nothing is known about the request: low for the cluster's own writes, and for callers
    /// with host access, who can stop a server anyway.
    pub(crate) fn of_caller() -> Self {
        let is_trusted = |call: Arc<Call>| {
            call.has_host_access
                || call.principal.is_in(GROUP_MASTERS)
                || call.principal.name.starts_with("system:node:")
        };
        if Call::current().is_none_or(is_trusted) {
            Self::Low
        } else {
            Self::High
        }
    }
}

/// Runs expensive decisions in order of arrival, one per user at a time. The limiter bounds the requests that wait.
#[derive(Debug)]
pub struct Isolation {
    running: Semaphore,
}

impl Default for Isolation {
    fn default() -> Self {
        Self {
            running: Semaphore::new(RUNNING_MAX),
        }
    }
}

impl Isolation {
    /// Runs `decide` for the current call. It does not start if the call is cancelled while it waits.
    ///
    /// # Errors
    /// Returns the error of `decide`.
    pub(crate) async fn run<T>(&self, cost: Cost, decide: impl FnOnce() -> Result<T, ApiError>) -> Result<T, ApiError> {
        if cost == Cost::Low {
            return decide();
        }
        self.run_as(&Call::current_share(), decide).await
    }

    async fn run_as<T>(&self, share: &Share, decide: impl FnOnce() -> Result<T, ApiError>) -> Result<T, ApiError> {
        let _turn = share.turn().await;
        let _running = self.running.acquire().await.expect("the semaphore is never closed");
        if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            return decide();
        }
        // Another thread takes over this worker. Unlike `spawn_blocking`, this keeps borrows and the current call.
        tokio::task::block_in_place(decide)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use futures::FutureExt;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_long_decision_delays_only_its_user() {
        let isolation = Arc::new(Isolation::default());
        let (start, started) = tokio::sync::oneshot::channel();
        let (finish, finished) = mpsc::channel();
        let shared = Arc::clone(&isolation);
        let alice = Share::default();
        let share = alice.clone();
        let long = tokio::spawn(async move {
            let decide = move || {
                start.send(()).expect("the test waits");
                Ok(finished.recv_timeout(Duration::from_secs(30)))
            };
            shared.run_as(&share, decide).await
        });
        started.await.expect("it starts");
        let second = isolation.run_as(&alice, || Ok(()));
        assert_eq!(second.now_or_never(), None);
        let other = tokio::spawn(async move { isolation.run_as(&Share::default(), || Ok(())).await });
        assert_eq!(other.await.expect("no panic"), Ok(()));
        finish.send(()).expect("it is still running");
        assert_eq!(long.await.expect("no panic"), Ok(Ok(())));
    }
}
