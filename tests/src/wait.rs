//! Polling for conditions with a deadline, instead of fixed sleeps.

use std::time::{Duration, Instant};

use nix::sys::time::TimeValLike;
use nix::time::{ClockId, clock_gettime};

/// Default timeout for anything that is not slow by design.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// The polling interval is a quarter of the time waited so far, within these bounds. A check usually runs the CLI, which takes 50 ms of
/// CPU time from the concurrent tests.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// The longest polling interval if the deadline is what the test checks.
const PRECISE_POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// Polls `check` until it succeeds, and returns its value.
///
/// # Panics
/// Panics with the last error if `limit` is exceeded.
pub fn within<T>(limit: Duration, what: &str, check: impl FnMut() -> Result<T, String>) -> T {
    poll(limit, PRECISE_POLL_INTERVAL_MAX, what, check)
}

/// Like [`within`], with the default deadline. It may notice the condition half a second late.
///
/// # Panics
/// Panics on timeout.
pub fn until<T>(what: &str, check: impl FnMut() -> Result<T, String>) -> T {
    poll(DEADLINE, POLL_INTERVAL_MAX, what, check)
}

fn poll<T>(limit: Duration, interval_max: Duration, what: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    let started = now();
    loop {
        match check() {
            Ok(found) => return found,
            Err(last) if started.elapsed() > limit => {
                panic!("timed out after {limit:?} waiting until {what}; last seen: {last}")
            }
            Err(_) => std::thread::sleep((started.elapsed() / 4).clamp(POLL_INTERVAL_MIN, interval_max)),
        }
    }
}

/// How long `act` took, in milliseconds.
pub fn elapsed_ms(act: impl FnOnce()) -> u128 {
    let started = now();
    act();
    started.elapsed().as_millis()
}

/// Measures elapsed time.
#[derive(Debug, Clone, Copy)]
pub struct Stopwatch(Instant);

impl Stopwatch {
    /// Starts now.
    #[must_use]
    pub fn start() -> Self {
        Self(now())
    }

    /// Returns the time since the start.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }

    /// Returns the time since the start in milliseconds.
    #[must_use]
    pub fn ms(&self) -> u128 {
        self.elapsed().as_millis()
    }
}

/// Returns milliseconds on the system-wide monotonic clock, which is comparable across processes.
///
/// # Panics
/// Panics if the clock is unavailable.
#[must_use]
pub fn machine_ms() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_MONOTONIC).expect("every Linux has a monotonic clock");
    now.num_milliseconds().unsigned_abs()
}

#[expect(clippy::disallowed_methods, reason = "black-box tests measure real time")]
fn now() -> Instant {
    Instant::now()
}
