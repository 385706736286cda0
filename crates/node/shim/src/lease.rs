//! The node's lease, which the agent writes to a file for the shims of containers that must not outlive it.
//!
//! The agent stops these containers itself when the lease expires. The shim is the last resort if no agent is running:
//! it kills its container once the agent's grace period has also passed.
//!
//! All times use `CLOCK_BOOTTIME`, which all processes share and which includes time spent suspended.

use std::fs;
use std::path::{Path, PathBuf};

use gantry_sys::process::pidfd_send_signal;
use nix::poll::PollTimeout;
use nix::sys::signal::Signal;
use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::container::Container;
use crate::plan::LeasePlan;
use crate::{Failure, record};

/// Maximum interval between checks. After a suspend the clock has advanced, but pending timeouts have not.
const CHECK_INTERVAL_MS: u16 = 1_000;

/// The lease as written by the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRecord {
    /// Identifies the boot that `until_ms` refers to.
    pub boot: String,
    /// When the lease expires, in milliseconds since boot.
    pub until_ms: u64,
}

impl LeaseRecord {
    /// Reads the record. Returns `None` if it is missing or unreadable.
    #[must_use]
    pub fn read(file: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(file).ok()?).ok()
    }

    /// Writes the record atomically. It is only valid until the next reboot, so it is not synced to disk.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, dir: &Path, name: &str) -> Result<(), Failure> {
        record::write(dir, name, self)
    }
}

/// Fails if the container's lease has expired, so that it is not started.
pub(crate) fn check(plan: Option<&LeasePlan>) -> Result<(), Failure> {
    let Some(plan) = plan else { return Ok(()) };
    let until_ms = LeaseRecord::read(&plan.file).map_or(0, |lease| lease.until_ms);
    if since_boot_ms() < until_ms {
        return Ok(());
    }
    Err(Failure::with_reason(
        "start",
        "the container",
        "the node has lost its lease",
    ))
}

/// Returns the milliseconds since boot, including time spent suspended.
#[must_use]
pub fn since_boot_ms() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME).unwrap_or(nix::sys::time::TimeSpec::new(0, 0));
    let seconds = now.tv_sec();
    let nanoseconds = now.tv_nsec();
    u64::try_from(seconds).unwrap_or(0) * 1_000 + u64::try_from(nanoseconds).unwrap_or(0) / 1_000_000
}

/// Kills a container whose lease has expired.
#[derive(Debug)]
pub(crate) struct Fence {
    file: PathBuf,
    grace_ms: u64,
    /// The container's deadline, as of the last read of the lease file.
    deadline_ms: u64,
}

impl Fence {
    pub(crate) fn new(plan: &LeasePlan) -> Self {
        Self {
            file: plan.file.clone(),
            grace_ms: plan.grace_ms,
            deadline_ms: 0,
        }
    }

    /// Returns how long the shim may wait for other events.
    pub(crate) fn timeout(&self) -> PollTimeout {
        let left = self.deadline_ms.saturating_sub(since_boot_ms());
        PollTimeout::from(
            u16::try_from(left)
                .unwrap_or(CHECK_INTERVAL_MS)
                .clamp(1, CHECK_INTERVAL_MS),
        )
    }

    /// Kills the container if its deadline has passed.
    pub(crate) fn enforce(&mut self, container: &Container) {
        let now_ms = since_boot_ms();
        if self.is_expired(now_ms) {
            // On failure, the next check retries.
            let _ = pidfd_send_signal(&container.pidfd, Signal::SIGKILL as i32);
            self.deadline_ms = now_ms + u64::from(CHECK_INTERVAL_MS);
        }
    }

    fn is_expired(&mut self, now_ms: u64) -> bool {
        if now_ms < self.deadline_ms {
            return false;
        }
        if let Some(lease) = LeaseRecord::read(&self.file) {
            self.deadline_ms = lease.until_ms.saturating_add(self.grace_ms);
        }
        now_ms >= self.deadline_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_runs_until_lease_and_grace_period_expire() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let renew = |until_ms| {
            let boot = "one".to_string();
            let written = LeaseRecord { boot, until_ms }.write(dir.path(), "lease");
            written.expect("write the lease");
        };
        let mut fence = Fence::new(&LeasePlan {
            file: dir.path().join("lease"),
            grace_ms: 100,
        });
        renew(1_000);
        assert!(!fence.is_expired(1_099));
        renew(2_000);
        assert!(!fence.is_expired(1_100), "the lease was renewed");
        fs::remove_file(dir.path().join("lease")).expect("the file exists");
        assert!(!fence.is_expired(2_099), "the last known deadline still applies");
        assert!(fence.is_expired(2_100));
    }

    #[test]
    fn missing_lease_expires_immediately() {
        let mut fence = Fence::new(&LeasePlan {
            file: PathBuf::from("/nonexistent"),
            grace_ms: 100,
        });
        assert!(fence.is_expired(1));
    }
}
