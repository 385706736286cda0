//! Scheduled backups into a directory of this server.
//!
//! **Invariant:** a server deletes only backups that have its own id in their name, and only after it has read a new one back. A
//! restored server has a new id, so it never deletes the backups of its predecessors.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use gantry_env::{WriteOptions, write_atomic};
use gantry_leader::admission::Decision;
use gantry_leader::record_once;
use gantry_model::event::EventKind;
use gantry_model::{ApiError, DurationMs, ObjectKind, ObjectRef, ServerId, Timestamp};
use gantry_proto::api::BackupScheduleReport;
use gantry_rpc::task::spawn_blocking;
use gantry_state::{NewEvent, State, Transaction};
use tokio_util::sync::CancellationToken;

use super::{Protection, Recipient, internal, is_encrypted, record, take};
use crate::context::Context;

/// Delay before a failed backup is retried, unless the interval is shorter.
const RETRY_DELAY: DurationMs = DurationMs::secs(60);

/// The time in a file name, in UTC.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// Where and how often a server writes backups.
#[derive(Debug, Clone)]
pub struct BackupSchedule {
    /// The directory, which is created if missing.
    pub dir: PathBuf,
    /// The time between two backups.
    pub interval: DurationMs,
    /// The number of this server's backups to retain.
    pub keep: NonZeroUsize,
    /// The keys to encrypt to.
    pub recipients: Vec<Recipient>,
}

/// Writes backups until `stop`, if the server has a schedule.
pub(crate) async fn run_schedule(context: Arc<Context>, schedule: Option<BackupSchedule>, stop: CancellationToken) {
    let Some(schedule) = schedule else { return };
    let publish = |failure: String| {
        let interval_ms = schedule.interval.0;
        context
            .backup_schedule
            .store(Some(Arc::new(BackupScheduleReport { interval_ms, failure })));
    };
    publish(String::new());
    let work = async {
        // A server that is joining, or the first one of a new cluster, has nothing to back up yet.
        let mut revision = context.raft.revision();
        while context.raft.state().cluster().is_none() && revision.changed().await.is_ok() {}
        let stored = own_backups(&schedule.dir, context.server).unwrap_or_default();
        let newest = stored.into_iter().rfind(|(at, _)| !at.is_ahead_of(context.env.now()));
        let age = newest.map_or(schedule.interval, |(at, _)| context.env.now().since(at));
        let mut delay = schedule.interval.saturating_sub(age);
        loop {
            tokio::time::sleep(delay.to_std()).await;
            delay = schedule.interval;
            let result = back_up(&context, &schedule).await;
            publish(result.as_ref().err().map(ToString::to_string).unwrap_or_default());
            if let Err(error) = result {
                report(&context, format!("scheduled backup failed: {error}")).await;
                delay = delay.min(RETRY_DELAY);
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

async fn back_up(context: &Context, schedule: &BackupSchedule) -> Result<(), ApiError> {
    let taken = take(context, Protection::Recipients(schedule.recipients.clone())).await?;
    if !is_encrypted(&taken.file) {
        tracing::warn!("the backup holds the CA key and all secrets unencrypted; set --backup-recipient");
    }
    let own = schedule.clone();
    let server = context.server;
    let taken_at = taken.taken_at;
    let stored = spawn_blocking(move || store(&own, server, taken_at, &taken.file));
    let (path, from_future) = stored.await.map_err(internal)?.map_err(|error| {
        let object = format!("backup directory {}", schedule.dir.display());
        ApiError::internal(object, error.to_string())
            .hint("check its free space, and that the server's user may write to it: `chown gantry-server: DIR`")
    })?;
    tracing::info!(path = %path.display(), "wrote a backup");
    if let Some(other) = from_future {
        let message = format!(
            "backup {} is named after a time in the future, so it is kept besides the others: correct the clock, or delete the file",
            other.display()
        );
        report(context, message).await;
    }
    record(context, taken_at).await
}

async fn report(context: &Context, message: String) {
    tracing::warn!("{message}");
    let decide = |state: &State| {
        let event = NewEvent::new(
            ObjectRef::new(ObjectKind::Server, context.server.to_string()),
            EventKind::Warning,
            message.as_str(),
        );
        Ok(Decision::from(Transaction::new(
            context.env.now(),
            Vec::from_iter(record_once(state, event)),
        )))
    };
    if let Err(error) = context.commit(decide).await {
        tracing::debug!(%error, "failed to record an event");
    }
}

/// Writes a backup, reads it back, and deletes the oldest ones beyond the retention. Returns its path, and that of a backup with a later
/// time, if there is one. Blocking.
fn store(
    schedule: &BackupSchedule,
    server: ServerId,
    taken_at: Timestamp,
    file: &[u8],
) -> io::Result<(PathBuf, Option<PathBuf>)> {
    let time = jiff::Timestamp::from_millisecond(taken_at.0.cast_signed()).map_err(io::Error::other)?;
    let name = format!("gantry-{server}-{}.backup", time.strftime(TIME_FORMAT));
    let path = schedule.dir.join(name);
    fs::create_dir_all(&schedule.dir)?;
    write_atomic(&path, file, WriteOptions::PRIVATE)?;
    if fs::read(&path)? != file {
        fs::remove_file(&path)?;
        return Err(io::Error::other("the file differs from what was written"));
    }
    // One clock or the other was wrong, so a later backup neither counts nor is deleted.
    let all = own_backups(&schedule.dir, server)?.into_iter();
    let (earlier, mut later): (Vec<_>, Vec<_>) = all.partition(|(at, _)| *at <= taken_at);
    for (_, old) in earlier.into_iter().rev().skip(schedule.keep.get()) {
        fs::remove_file(old)?;
    }
    Ok((path, later.pop().map(|(_, other)| other)))
}

/// Returns the server's backups in the directory, oldest first.
fn own_backups(dir: &Path, server: ServerId) -> io::Result<Vec<(Timestamp, PathBuf)>> {
    let prefix = format!("gantry-{server}-");
    let taken_at = |path: &Path| {
        let name = path.file_name()?.to_str()?;
        let text = name.strip_prefix(&prefix)?.strip_suffix(".backup")?;
        let time = jiff::civil::DateTime::strptime(TIME_FORMAT, text).ok()?;
        let time = jiff::tz::Offset::UTC.to_timestamp(time).ok()?;
        u64::try_from(time.as_millisecond()).ok().map(Timestamp)
    };
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        found.extend(taken_at(&path).map(|at| (at, path)));
    }
    found.sort();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_keeps_the_newest_backups_and_other_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let schedule = BackupSchedule {
            dir: dir.path().to_path_buf(),
            interval: DurationMs::secs(1),
            keep: 2.try_into().expect("not zero"),
            recipients: Vec::new(),
        };
        let write = |server, secs: u64| {
            store(&schedule, ServerId(server), Timestamp(secs * 1000), b"backup").expect("stored");
            let found = own_backups(dir.path(), ServerId(server)).expect("listed");
            Vec::from_iter(found.into_iter().map(|(at, _)| at.0 / 1000))
        };
        fs::write(dir.path().join("notes"), "").expect("written");
        assert_eq!(write(2, 1), [1]);
        assert_eq!(write(1, 10), [10]);
        assert_eq!(write(1, 20), [10, 20]);
        assert_eq!(write(1, 30), [20, 30]);
        assert_eq!(write(1, 5), [5, 20, 30], "the clock was set back");
        assert_eq!(write(1, 6), [5, 6, 20, 30]);
        assert_eq!(write(1, 7), [6, 7, 20, 30]);
        assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 6);
    }
}
