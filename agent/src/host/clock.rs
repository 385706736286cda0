//! Wall-clock time that does not jump while the agent runs.
//!
//! Replica deadlines are absolute timestamps because they are persisted. Setting the system clock back an hour would
//! extend a backoff by an hour, so this clock adds the monotonic elapsed time to the wall-clock time at startup.

use std::sync::Arc;

use gantry_env::Env;
use gantry_model::{DurationMs, Timestamp};

/// A steady clock.
#[derive(Clone)]
pub struct Clock {
    env: Arc<dyn Env>,
    started_at: Timestamp,
    offset: DurationMs,
}

impl Clock {
    /// Creates a clock that starts at the current wall-clock time.
    #[must_use]
    pub fn new(env: Arc<dyn Env>) -> Self {
        let started_at = env.now();
        let offset = env.monotonic();
        Self {
            env,
            started_at,
            offset,
        }
    }

    /// Returns the current time.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.started_at.after(self.env.monotonic() - self.offset)
    }

    /// Sleeps until `at`, or forever if it is `None`.
    pub async fn sleep_until(&self, at: Option<Timestamp>) {
        match at {
            Some(at) => tokio::time::sleep(at.since(self.now()).to_std()).await,
            None => std::future::pending().await,
        }
    }
}
