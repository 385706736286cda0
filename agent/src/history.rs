//! Moves finished log files into the node's history, writes its measurements, and keeps it within its limits.
//!
//! **Invariant:** the history gives way before the disk is under pressure, and its failures are no condition of the node.

use std::io;
use std::sync::Arc;

use gantry_history::Retention;
use gantry_history::usage::MINUTE;
use gantry_model::{ByteSize, DurationMs, Timestamp};

use crate::config::HistoryConfig;
use crate::host::blocking;
use crate::node::context::Shared;
use crate::pressure::disk_reserve_bytes;

/// The pause between two rounds. With the files that a shim keeps, a container may write 10 MiB a second.
const INTERVAL: DurationMs = DurationMs::secs(2);

/// The time for which a round compresses logs. It bounds how long a quiet log waits for the next round during a flood.
const ROUND_TIME_MAX: DurationMs = DurationMs::secs(1);

/// The interval between expiries, each of which lists all files, while the history is within its size.
const EXPIRY_INTERVAL: DurationMs = DurationMs::secs(600);

/// The least time between two warnings about lost lines.
const WARNING_INTERVAL: DurationMs = DurationMs::secs(600);

/// The history shrinks once less than this multiple of the threshold for disk pressure is available.
const RESERVES_KEPT: u64 = 2;

/// The state between rounds.
struct Keeper {
    shared: Arc<Shared>,
    config: HistoryConfig,
    /// The number of the minute in which the measurements were last written.
    flushed_minute: u64,
    expire_at: Timestamp,
    /// The size at the last expiry, plus what has been archived since.
    size: ByteSize,
    has_failed: bool,
    /// Whether the last round has left files.
    is_behind: bool,
    /// When the next loss of lines is worth a warning.
    warn_at: Timestamp,
}

/// Runs until the future is dropped.
pub(crate) async fn keep(shared: Arc<Shared>, config: HistoryConfig) {
    let clock = shared.clock.clone();
    let mut keeper = Keeper {
        shared,
        config,
        flushed_minute: 0,
        expire_at: Timestamp::ZERO,
        size: ByteSize(0),
        has_failed: false,
        is_behind: false,
        warn_at: Timestamp::ZERO,
    };
    let mut pause = INTERVAL;
    loop {
        tokio::time::sleep(pause.to_std()).await;
        let start = clock.now();
        keeper = blocking(move || keeper.round()).await;
        // A flood of logs takes at most half a core.
        let worked = clock.now().since(start);
        pause = if keeper.is_behind { worked } else { INTERVAL.max(worked) };
    }
}

/// Writes the measurements of the current minute too, before the agent exits.
pub(crate) async fn flush(shared: &Arc<Shared>) {
    if shared.disk.may_write_history()
        && let Err(error) = shared.on_disk(|disk| disk.history.usage.flush(None)).await
    {
        tracing::warn!(%error, "failed to write the last measurements");
    }
}

impl Keeper {
    fn round(mut self) -> Self {
        let now = self.shared.clock.wall();
        let is_new_minute = std::mem::replace(&mut self.flushed_minute, now.0 / MINUTE.0) != now.0 / MINUTE.0;
        let shared = Arc::clone(&self.shared);
        let usage = &shared.disk.history.usage;
        if is_new_minute {
            usage.trim(now);
        }
        if !shared.disk.may_write_history() {
            return self;
        }
        let mut outcome = self.archive();
        if is_new_minute {
            outcome = outcome.and(usage.flush(Some(now)));
        }
        if shared.clock.now() >= self.expire_at {
            self.expire_at = shared.clock.now().after(EXPIRY_INTERVAL.min(self.config.retention));
            outcome = outcome.and(usage.compact(now));
            self.expire();
        } else if self.size > self.size_max() {
            self.expire();
        }
        let had_failed = std::mem::replace(&mut self.has_failed, outcome.is_err());
        if let Some(error) = outcome.err().filter(|_| !had_failed) {
            tracing::warn!(%error, "failed to write the history of logs and usage");
        }
        self
    }

    /// Continues after a failure, and returns the first.
    fn archive(&mut self) -> io::Result<()> {
        let disk = &self.shared.disk;
        let retained = disk.retained_logs();
        let mut logs = retained.directories();
        for replica in self.shared.cluster_view.load_full().replicas.values() {
            let containers = replica.spec.template.all();
            let unlimited = containers.filter(|container| !container.spec.log.has_limit());
            logs.extend(unlimited.map(|container| disk.log_directory(replica, &container.name)));
        }
        let archived = disk.history.archive(&logs, ROUND_TIME_MAX);
        for log in logs.iter().filter(|log| log.is_removed) {
            retained.forget(log);
        }
        self.size += archived.written;
        self.is_behind = archived.is_behind;
        let now = self.shared.clock.now();
        if let Some(source) = archived.overflowing.filter(|_| now >= self.warn_at) {
            self.warn_at = now.after(WARNING_INTERVAL);
            tracing::warn!(
                namespace = source.namespace,
                service = source.service,
                "a container logs faster than the node compresses, and may lose lines"
            );
        }
        archived.error.map_or(Ok(()), Err)
    }

    fn expire(&mut self) {
        let HistoryConfig { retention, .. } = self.config;
        let now = self.shared.clock.history().now_for(retention);
        let size_max = self.size_max();
        self.size = self.shared.disk.history.expire(Retention {
            oldest: Timestamp(now.0.saturating_sub(retention.0)),
            // The margin spares a full history an expiry in each round.
            size_max: ByteSize(size_max.0 - size_max.0 / 20),
        });
    }

    /// Returns the configured size, or less if the disk is almost full.
    fn size_max(&self) -> ByteSize {
        let dir = self.shared.disk.data_dir();
        let Ok(stat) = rustix::fs::statvfs(dir) else {
            return self.config.size_max.unwrap_or(self.size);
        };
        let [available, total] = [stat.f_bavail, stat.f_blocks].map(|blocks| blocks.saturating_mul(stat.f_frsize));
        let room = (self.size.0.saturating_add(available)).saturating_sub(RESERVES_KEPT * disk_reserve_bytes(dir));
        ByteSize(self.config.size_max.map_or(total / 10, |size| size.0).min(room))
    }
}
