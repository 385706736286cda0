//! A server's Raft settings and timing. Heartbeats and elections are timed on Raft's `clock`.

use std::path::PathBuf;

use gantry_model::ServerId;
use gantry_model::object::ELECTION_TIMEOUT_MIN;
use gantry_model::version::VersionRange;
use openraft::{Config, SnapshotPolicy};

use crate::keyring::Keyring;

/// Settings of one server.
#[derive(Debug, Clone)]
pub struct Options {
    /// Server id; fixed for the lifetime of the directory.
    pub id: ServerId,
    /// The address at which other servers reach this one.
    pub address: String,
    /// The Raft directory; created if missing.
    pub dir: PathBuf,
    /// The file that records what the server has acknowledged. Outside `dir`, it also reveals the loss of that whole directory.
    pub watermark: PathBuf,
    /// The ID of this boot of the machine. A disk can be rolled back between two boots.
    pub boot: String,
    /// The keys that encrypt the directory.
    pub keys: Keyring,
    /// The cluster versions that this server supports.
    pub versions: VersionRange,
    /// Whether the server has run before, so that a missing log is a lost one.
    pub has_run: bool,
    /// Whether a damaged log, snapshot or watermark is repaired. Otherwise the server refuses to start, and changes no file.
    pub repairs_damage: bool,
    /// Interval between heartbeats. At 150 ms, four fit into the shortest lease, so one lost packet does not depose a
    /// leader.
    pub heartbeat_ms: u64,
    /// Minimum election timeout, on top of the lease (`election_max_ms`).
    pub election_min_ms: u64,
    /// Maximum election timeout, and the length of the leader's lease. A leader killed at its last heartbeat is
    /// replaced after lease + election timeout: 1.25 to 1.5 s with 500 and 750.
    pub election_max_ms: u64,
    /// Entries between two snapshots.
    pub snapshot_every: u64,
    /// Entries retained before a snapshot, so that a slightly lagging server needs no snapshot.
    pub keep_entries: u64,
    /// How long a proposal or a linearizable read waits for a leader and a quorum.
    pub deadline_ms: u64,
    /// The deadline of a membership change, which may wait for a server to catch up.
    pub change_deadline_ms: u64,
}

/// Entries of one append between servers; their bytes are bounded by [`crate::wire::APPEND_BYTES_MAX`] as well.
const APPEND_ENTRIES_MAX: u64 = 1000;

/// Entries deleted at once after a snapshot: each purge writes one range deletion.
const PURGE_ENTRIES_MIN: u64 = 256;

/// Backoff for an unreachable server: short at first, then twice a second, since that server may be needed for the
/// quorum.
const BACKOFF: &str = "100ms 200ms ...500ms";

/// Timeout of a snapshot transfer.
const SNAPSHOT_TRANSFER_MS_MAX: u64 = 600_000;

impl Options {
    /// Returns the default options for a server.
    #[must_use]
    pub fn new(id: ServerId, address: impl Into<String>, dir: impl Into<PathBuf>) -> Self {
        let dir = dir.into();
        Self {
            id,
            address: address.into(),
            watermark: dir.join("watermark"),
            dir,
            boot: String::new(),
            keys: Keyring::default(),
            versions: VersionRange::CURRENT,
            has_run: false,
            repairs_damage: true,
            heartbeat_ms: 150,
            election_min_ms: 500,
            election_max_ms: ELECTION_TIMEOUT_MIN.0,
            snapshot_every: 20_000,
            keep_entries: 5_000,
            deadline_ms: 10_000,
            change_deadline_ms: 30_000,
        }
    }

    pub(crate) fn config(&self) -> Result<Config, openraft::ConfigError> {
        Config {
            cluster_name: "gantry".to_string(),
            heartbeat_interval: self.heartbeat_ms,
            election_timeout_min: self.election_min_ms,
            election_timeout_max: self.election_max_ms,
            enable_pre_vote: Some(true),
            // A follower that lost entries receives them again; `recovery` guards its votes meanwhile.
            allow_log_reversion: Some(true),
            // A leader that lost entries would write others under the same term and index.
            enable_leader_restore: Some(false),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            max_in_snapshot_log_to_keep: self.keep_entries,
            replication_lag_threshold: self.snapshot_every.saturating_add(self.keep_entries),
            purge_batch_size: PURGE_ENTRIES_MIN.min(self.snapshot_every),
            max_payload_entries: APPEND_ENTRIES_MAX,
            install_snapshot_timeout: SNAPSHOT_TRANSFER_MS_MAX,
            backoff: Some(BACKOFF.to_string()),
            ..Config::default()
        }
        .validate()
    }
}
