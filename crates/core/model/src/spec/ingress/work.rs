//! Bounds the work that rules do for one request.
//!
//! A search cannot be interrupted, so its worst case is charged before it starts. A step is one state of an automaton for one byte.

use std::cell::Cell;

/// Maximum steps for a request: enough for 1,000 expressions of 40 states with a path of 200 bytes.
pub const REQUEST_STEPS_MAX: u64 = 10_000_000;
/// By how many bytes a replacement may lengthen a text: twice the longest replacement.
pub(super) const GROWTH_BYTES_MAX: usize = 8 << 10;

/// Why a rule was not evaluated. The request must be refused, because the next rule may have fewer protections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WorkError {
    /// The request has used up its steps.
    #[error("matching the request takes too much work: shorten its URL and headers, or simplify the site's rules")]
    Steps,
    /// The result of a replacement is too long.
    #[error("the route's replacement adds more than {GROWTH_BYTES_MAX} bytes to the URL: shorten either")]
    Growth,
    /// The rule's namespace has used up its share of the CPU.
    #[error("this site's rules have used up their share of the CPU: try again later")]
    Share,
}

/// Decides whether work is done.
pub trait Meter {
    /// Runs `work`, which takes at most `steps`.
    ///
    /// # Errors
    /// Fails without running it if that would exceed a limit.
    fn run<T>(&self, steps: u64, work: impl FnOnce() -> T) -> Result<T, WorkError>;
}

/// A number of steps that remain; by default, [`REQUEST_STEPS_MAX`].
#[derive(Debug)]
pub struct StepBudget(Cell<u64>);

impl StepBudget {
    /// Returns a budget of this many steps.
    #[must_use]
    pub const fn new(steps: u64) -> Self {
        Self(Cell::new(steps))
    }

    /// Returns the steps that remain.
    #[must_use]
    pub fn remaining(&self) -> u64 {
        self.0.get()
    }
}

impl Default for StepBudget {
    fn default() -> Self {
        Self::new(REQUEST_STEPS_MAX)
    }
}

impl Meter for StepBudget {
    fn run<T>(&self, steps: u64, work: impl FnOnce() -> T) -> Result<T, WorkError> {
        self.0.set(self.remaining().checked_sub(steps).ok_or(WorkError::Steps)?);
        Ok(work())
    }
}
