//! The node's view of its lease, measured from the send time of the last heartbeat that the leader acknowledged. See
//! `gantry_model::fence`.
//!
//! The lease is also written to an in-memory file. The shims of exclusive containers read it to stop them when no agent
//! is running, and a restarted agent continues with the same lease. After a reboot there is no lease.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use gantry_model::DurationMs;
use gantry_model::spec::ServiceSpec;
use gantry_runtime::plan::LeasePlan;
use gantry_runtime::{LeaseRecord, since_boot_ms};

/// Name of the lease file in the run directory.
const FILE: &str = "lease.json";
/// Maximum sleep. Timers pause while the host is suspended, but leases do not.
const POLL_INTERVAL: DurationMs = DurationMs::secs(1);

/// The node's lease.
#[derive(Debug)]
pub struct Lease {
    run_dir: PathBuf,
    boot_id: String,
    /// Expiry time in milliseconds since boot.
    until: AtomicU64,
    is_first: bool,
}

impl Lease {
    /// Loads the previous agent's lease, unless the host has rebooted since.
    #[must_use]
    pub fn open(run_dir: &Path) -> Self {
        let boot_id = gantry_sys::boot_id().unwrap_or_default();
        let known = LeaseRecord::read(&run_dir.join(FILE)).filter(|known| known.boot == boot_id && !boot_id.is_empty());
        Self {
            run_dir: run_dir.to_path_buf(),
            boot_id,
            is_first: known.is_none(),
            until: AtomicU64::new(known.map_or(0, |known| known.until_ms)),
        }
    }

    /// Returns whether no agent has had a session since boot, in which case the kernel has no service state.
    #[must_use]
    pub fn is_first(&self) -> bool {
        self.is_first
    }

    /// Starts a lease for a session whose hello was sent at `sent_ms`.
    pub fn begin(&self, sent_ms: u64, length: DurationMs) {
        let until = sent_ms.saturating_add(length.0);
        self.until.store(until, Ordering::Relaxed);
        self.write(until);
    }

    /// Renews the lease after the leader acknowledged the heartbeat sent at `sent_ms`; 0 means none.
    pub fn renew(&self, sent_ms: u64, length: DurationMs) {
        let until = if sent_ms > 0 {
            sent_ms.saturating_add(length.0)
        } else {
            0
        };
        if self.until.fetch_max(until, Ordering::Relaxed) < until {
            self.write(until);
        }
    }

    /// Writes the lease file. This does not block, since the directory is in memory. A failed write makes the lease
    /// expire early, never late.
    fn write(&self, until_ms: u64) {
        let boot = self.boot_id.clone();
        if let Err(failure) = (LeaseRecord { boot, until_ms }).write(&self.run_dir, FILE) {
            tracing::warn!(%failure, "failed to write the lease file; exclusive replicas stop when the last written lease expires");
        }
    }

    /// Returns whether the node currently holds the lease.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.remaining() > DurationMs::ZERO
    }

    fn remaining(&self) -> DurationMs {
        DurationMs(self.until.load(Ordering::Relaxed).saturating_sub(since_boot_ms()))
    }

    /// Resolves when the lease has expired.
    pub async fn expired(&self) {
        while self.is_held() {
            tokio::time::sleep(self.remaining().min(POLL_INTERVAL).to_std()).await;
        }
    }

    /// Returns the lease enforcement settings for the shims of a replica's containers.
    #[must_use]
    pub fn plan(&self, spec: &ServiceSpec) -> Option<LeasePlan> {
        spec.is_leased().then(|| LeasePlan {
            file: self.run_dir.join(FILE),
            grace_ms: spec.shutdown_time().0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lease_starts_at_heartbeat_send_time_and_survives_an_agent_restart() {
        let dir = tempfile::tempdir().expect("a temp dir");
        let lease = Lease::open(dir.path());
        assert!(lease.is_first() && !lease.is_held(), "there is no lease after a boot");
        let now = since_boot_ms();
        lease.begin(now.saturating_sub(1_000), DurationMs(500));
        assert!(!lease.is_held(), "the response took too long");
        lease.renew(now, DurationMs::secs(60));
        lease.renew(now.saturating_sub(1), DurationMs::secs(60));
        let next = Lease::open(dir.path());
        assert!(next.is_held() && !next.is_first());
        assert_eq!(
            next.until.load(Ordering::Relaxed),
            now + 60_000,
            "the latest expiry wins"
        );
        next.begin(now, DurationMs(30));
        next.expired().await;
        assert!(since_boot_ms() >= now + 30);
    }

    #[test]
    fn lease_from_another_boot_is_ignored() {
        let dir = tempfile::tempdir().expect("a temp dir");
        let record = LeaseRecord {
            boot: "another".to_string(),
            until_ms: u64::MAX,
        };
        record.write(dir.path(), FILE).expect("written");
        let lease = Lease::open(dir.path());
        assert!(lease.is_first() && !lease.is_held());
    }
}
