//! Keeps expensive decisions off the async workers, which also serve Raft's peers, node leases and all other requests.
//!
//! **Invariant:** a permit is held only during a computation, never during a Raft round, so it does not limit a user's write rate.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use gantry_auth::GROUP_MASTERS;
use gantry_kube_translate::rbac::SERVICE_ACCOUNT_PREFIX;
use gantry_model::{ApiError, ErrorCode};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

use crate::call::Call;

/// Expensive decisions that run at once, each for a different user.
const RUNNING_MAX: usize = 4;

/// Expensive decisions of one user that run or wait. Each keeps its request and a view of the state in memory.
const USER_PENDING_MAX: usize = 256;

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

/// Runs expensive decisions in order of arrival, one per user at a time.
#[derive(Debug)]
pub struct Isolation {
    running: Semaphore,
    /// One permit per user. Each pending decision holds a reference.
    users: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

impl Default for Isolation {
    fn default() -> Self {
        Self {
            running: Semaphore::new(RUNNING_MAX),
            users: Mutex::default(),
        }
    }
}

impl Isolation {
    /// Runs `decide` for the current call. It does not start if the call is cancelled while it waits.
    ///
    /// # Errors
    /// Returns the error of `decide`, or [`ErrorCode::Exhausted`] if the user has too many pending decisions.
    pub(crate) async fn run<T>(&self, cost: Cost, decide: impl FnOnce() -> Result<T, ApiError>) -> Result<T, ApiError> {
        if cost == Cost::Low {
            return decide();
        }
        let user = Call::current().map(|call| user_of(&call.authenticated).to_string());
        self.run_as(user.unwrap_or_default(), decide).await
    }

    async fn run_as<T>(&self, user: String, decide: impl FnOnce() -> Result<T, ApiError>) -> Result<T, ApiError> {
        let queue = self.queue_of(user)?;
        let _turn = queue.acquire().await.expect("the semaphore is never closed");
        let _running = self.running.acquire().await.expect("the semaphore is never closed");
        if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            return decide();
        }
        // Another thread takes over this worker. Unlike `spawn_blocking`, this keeps borrows and the current call.
        tokio::task::block_in_place(decide)
    }

    fn queue_of(&self, user: String) -> Result<Arc<Semaphore>, ApiError> {
        let mut users = self.users.lock().unwrap_or_else(PoisonError::into_inner);
        users.retain(|_, queue| Arc::strong_count(queue) > 1);
        let queue = users.entry(user).or_insert_with(|| Arc::new(Semaphore::new(1)));
        if Arc::strong_count(queue) > USER_PENDING_MAX {
            let reason = format!("exceeds the limit of {USER_PENDING_MAX} pending requests per user");
            return Err(ApiError::new(ErrorCode::Exhausted, "request", reason).hint("send fewer requests at once"));
        }
        Ok(Arc::clone(queue))
    }
}

/// Returns whose turn a caller takes. The service accounts of a namespace are one user, because an editor can create any number.
fn user_of(name: &str) -> &str {
    let account = name
        .rsplit_once(':')
        .filter(|_| name.starts_with(SERVICE_ACCOUNT_PREFIX));
    account.map_or(name, |(namespace, _)| namespace)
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
        let long = tokio::spawn(async move {
            let decide = move || {
                start.send(()).expect("the test waits");
                Ok(finished.recv_timeout(Duration::from_secs(30)))
            };
            shared.run_as("alice".to_string(), decide).await
        });
        started.await.expect("it starts");
        let second = isolation.run_as("alice".to_string(), || Ok(()));
        assert_eq!(second.now_or_never(), None);
        let other = tokio::spawn(async move { isolation.run_as("bob".to_string(), || Ok(())).await });
        assert_eq!(other.await.expect("no panic"), Ok(()));
        finish.send(()).expect("it is still running");
        assert_eq!(long.await.expect("no panic"), Ok(Ok(())));
    }

    #[tokio::test]
    async fn impersonation_and_further_service_accounts_gain_no_turn() {
        let isolation = Isolation::default();
        let mut turns = Vec::new();
        for user in ["alice", "system:serviceaccount:shop:a"] {
            let queue = isolation.queue_of(user_of(user).to_string()).expect("there is room");
            turns.push(queue.try_acquire_owned().expect("it is free"));
        }
        for (authenticated, runs) in [
            ("alice", false),
            ("system:serviceaccount:shop:b", false),
            ("system:serviceaccount:bank:a", true),
            ("bob", true),
        ] {
            let call = Arc::new(Call {
                principal: gantry_auth::Principal::admin("impersonated"),
                authenticated: authenticated.to_string(),
                credential: String::new(),
                has_host_access: false,
                is_shared_only: false,
                audit: None,
                audited_namespace: None,
                created_name: Mutex::default(),
                replica: None,
                is_synchronized: false,
                is_recorded: false.into(),
            });
            let decided = call.scope(isolation.run(Cost::High, || Ok(()))).now_or_never();
            assert_eq!(decided.is_some(), runs, "{authenticated}");
        }
    }

    #[test]
    fn pending_decisions_are_limited_per_user() {
        let isolation = Isolation::default();
        let join = |user: &str| isolation.queue_of(user.to_string());
        let pending: Vec<_> = (0..USER_PENDING_MAX)
            .map(|_| join("alice").expect("there is room"))
            .collect();
        assert!(join("alice").is_err() && join("bob").is_ok());
        drop(pending);
        assert!(join("alice").is_ok());
    }
}
