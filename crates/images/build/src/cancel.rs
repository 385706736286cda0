//! Build cancellation.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use nix::sys::eventfd::{EfdFlags, EventFd};

use crate::error::{BuildError, Result};

/// A cancellation token shared by all clones: a flag to check between steps, and a descriptor to poll while waiting.
#[derive(Debug, Clone)]
pub struct Cancel {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    is_set: AtomicBool,
    event: EventFd,
}

impl Cancel {
    /// Creates an unset token.
    ///
    /// # Errors
    /// Returns an error if the process is out of file descriptors.
    pub fn new() -> Result<Self> {
        let event = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK);
        let inner = Inner {
            is_set: AtomicBool::new(false),
            event: event.map_err(BuildError::errno("create", "an eventfd"))?,
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Cancels the build.
    pub fn set(&self) {
        self.inner.is_set.store(true, Ordering::Release);
        // The write fails only if the counter overflows, which takes 2⁶⁴ calls.
        let _ = self.inner.event.write(1);
    }

    /// Whether the build was cancelled.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.inner.is_set.load(Ordering::Acquire)
    }

    pub(crate) fn check(&self) -> Result<()> {
        if self.is_set() {
            Err(BuildError::Cancelled)
        } else {
            Ok(())
        }
    }

    /// Returns the cancellation if that has caused the error, by killing a helper.
    pub(crate) fn root_cause(&self, error: BuildError) -> BuildError {
        let is_of_helper = matches!(error, BuildError::Image(_) | BuildError::Provider(_));
        self.check().err().filter(|_| is_of_helper).unwrap_or(error)
    }

    /// Waits until `poll` returns a value. It is called again whenever `changed` is notified.
    pub(crate) fn wait_for<S, T>(
        &self,
        state: &Mutex<S>,
        changed: &Condvar,
        mut poll: impl FnMut(&mut S) -> Option<T>,
    ) -> Result<T> {
        /// How often a waiter checks for cancellation.
        const POLL_INTERVAL: Duration = Duration::from_millis(100);
        // Every update is a single operation, so poisoned state is still consistent.
        let mut state = state.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            if let Some(value) = poll(&mut *state) {
                return Ok(value);
            }
            self.check()?;
            state = changed
                .wait_timeout(state, POLL_INTERVAL)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
    }

    /// Returns a descriptor that becomes readable on cancellation.
    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.inner.event.as_fd()
    }
}
