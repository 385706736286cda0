//! Cancellation and progress, shared with other threads.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::{Error, Result};

/// The counters of one side of a pass.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// Names below the root.
    pub entries: u64,
    /// File data that the pass has covered, changed or not. Approaches [`Usage::bytes`](crate::Usage::bytes).
    pub scanned_bytes: u64,
    /// File data that was read from the local file system.
    pub read_bytes: u64,
    /// File data that went over the stream.
    pub transferred_bytes: u64,
}

/// A handle to cancel and observe an operation. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct Control(Arc<(Mutex<State>, Condvar)>);

#[derive(Debug, Default)]
struct State {
    is_cancelled: bool,
    progress: Progress,
}

impl Control {
    /// Makes the operation fail with [`Error::Cancelled`]. To interrupt a blocked read or write, also close the stream.
    pub fn cancel(&self) {
        self.state().is_cancelled = true;
        self.0.1.notify_all();
    }

    /// Returns whether [`cancel`](Self::cancel) was called.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.state().is_cancelled
    }

    /// Returns the counters of the current or last pass.
    #[must_use]
    pub fn progress(&self) -> Progress {
        self.state().progress
    }

    pub(crate) fn check(&self) -> Result<()> {
        if self.is_cancelled() {
            Err(Error::Cancelled)
        } else {
            Ok(())
        }
    }

    /// Waits for `duration`, or fails as soon as the operation is cancelled.
    pub(crate) fn sleep(&self, duration: Duration) -> Result<()> {
        drop(
            self.0
                .1
                .wait_timeout_while(self.state(), duration, |state| !state.is_cancelled),
        );
        self.check()
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.state().progress);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
