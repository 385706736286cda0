//! Wall-clock time that does not jump while the agent runs.
//!
//! Replica deadlines are absolute timestamps because they are persisted. Setting the system clock back an hour would
//! extend a backoff by an hour, so this clock adds the monotonic elapsed time to the wall-clock time at startup.

use std::sync::Arc;

use arc_swap::ArcSwap;
use gantry_env::{ClockHistory, Env};
use gantry_model::{DurationMs, Timestamp};

/// A steady clock.
#[derive(Clone)]
pub struct Clock {
    env: Arc<dyn Env>,
    started_at: Timestamp,
    offset: DurationMs,
    history: Arc<ArcSwap<ClockHistory>>,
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
            history: Arc::default(),
        }
    }

    /// Returns the current time.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.started_at.after(self.env.monotonic() - self.offset)
    }

    /// Returns the machine's time, which follows a correction. It is for times that are compared with those of files or other machines.
    #[must_use]
    pub fn wall(&self) -> Timestamp {
        self.env.now()
    }

    /// Returns the history of [`Self::wall`], which measures the ages of whatever is deleted by age.
    #[must_use]
    pub fn history(&self) -> Arc<ClockHistory> {
        self.history.load_full()
    }

    /// Returns how far a time must be behind [`Self::wall`] to have an age of `period` in the history.
    #[must_use]
    pub fn stretch(&self, period: DurationMs) -> DurationMs {
        period + self.wall().since(self.history().now_for(period))
    }

    /// Adds the current time to `history`, and publishes that. Returns whether the machine's clock was stepped.
    pub(crate) fn observe(&self, history: &mut ClockHistory) -> bool {
        let is_stepped = history.observe(self.env.now(), self.env.monotonic());
        self.history.store(Arc::new(history.clone()));
        is_stepped
    }

    /// Sleeps until `at`, or forever if it is `None`.
    pub async fn sleep_until(&self, at: Option<Timestamp>) {
        match at {
            Some(at) => tokio::time::sleep(at.since(self.now()).to_std()).await,
            None => std::future::pending().await,
        }
    }
}
