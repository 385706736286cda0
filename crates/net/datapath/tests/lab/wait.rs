//! Waits for conditions, so that a busy machine makes a test slower instead of failing it.

use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::DurationMs;

/// Timeout for asynchronous kernel work.
const SETTLE_TIMEOUT: DurationMs = DurationMs(60_000);

/// Waits until the condition holds.
pub fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = System.monotonic().0 + SETTLE_TIMEOUT.0;
    while !condition() {
        assert!(System.monotonic().0 < deadline, "timed out waiting for: {what}");
        // Yield the CPU to the work being waited for.
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Returns the first result that is no timeout.
pub fn repeat_after_timeouts<T, E>(
    attempt: impl Fn() -> Result<T, E>,
    is_timeout: impl Fn(&E) -> bool,
) -> Result<T, E> {
    let mut result = None;
    eventually("an attempt that does not time out", || {
        !result.insert(attempt()).as_ref().is_err_and(&is_timeout)
    });
    result.expect("there was an attempt")
}
