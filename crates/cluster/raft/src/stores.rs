//! Opens a server's log and snapshot, and decides what to do if they lack what it has acknowledged. See `docs/design/faults.md`.
//!
//! For example, the watermark records that entry 41 was acknowledged, and a changed bit makes the log end at 30. With other voters, the
//! server starts from entry 30 and is recovering until the leader has sent it the rest. As the only voter it refuses to start, and
//! changes no file. With a watermark of 30, the rest would have been a torn write, and either server would just start.
//!
//! **Invariant:** the recovery is required durably before a file is changed, and an unreadable file is kept until it has ended.

use std::path::Path;

use tokio::task::spawn_blocking;

use crate::dir::{Dir, VersionFile};
use crate::log_store::{self, Extent, LogStore, OpenedLog};
use crate::options::Options;
use crate::recovery::Recovery;
use crate::snapshot::{LoadedSnapshot, Snapshots};
use crate::types::LogId;
use crate::watermark::{Record, Watermark};
use crate::{Damage, OpenError};

/// The open files of a server.
pub struct Stores {
    pub log: OpenedLog,
    pub snapshots: Snapshots,
    pub loaded: LoadedSnapshot,
    pub version: VersionFile,
    pub recovery: Recovery,
    pub damage: Option<Damage>,
}

/// What to do about lost entries that no other server is known to have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnLoss {
    Refuse,
    /// Continue with what remains, because an operator has asked for that.
    Accept,
}

/// Acknowledged data that is gone.
struct Loss {
    damage: Damage,
    remainder: Remainder,
}

/// What can still be used after a loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Remainder {
    /// The snapshot, if any, and a log that reaches this entry.
    Log(Option<LogId>),
    /// A snapshot up to this entry.
    Snapshot(LogId),
    Nothing,
}

impl Stores {
    /// Locks, checks and opens the directory.
    ///
    /// # Errors
    /// [`OpenError::Lost`] if acknowledged data is gone and neither a peer nor `on_loss` allows to go on.
    pub async fn open(options: Options, on_loss: OnLoss) -> Result<Self, OpenError> {
        let opened = spawn_blocking(move || Self::open_blocking(&options, on_loss)).await;
        opened.map_err(|error| OpenError::Raft(error.to_string()))?
    }

    fn open_blocking(options: &Options, on_loss: OnLoss) -> Result<Self, OpenError> {
        let failed = |source| OpenError::io(&options.dir, source);
        let version = VersionFile::open(&options.dir, options.versions)?;
        let dir = Dir::open(&options.dir)?;
        let recorded = read_watermark(options)?;
        let log = unless_corrupt(log_store::inspect(&dir.log, options.id, &options.keys))?;
        let mut snapshots = unless_corrupt(Snapshots::open(&dir.snapshots, options.keys.clone()))?;
        let snapshot_end = snapshots.as_ref().map(|(_, loaded)| loaded.meta.last_log_id);
        let loss = find_loss(&dir, log.as_ref(), snapshot_end, recorded.as_ref());

        let damage = match &loss {
            Some(loss) => judge(loss, recorded.as_ref(), on_loss)?,
            None => missing_watermark(options, log.as_ref(), recorded.as_ref()),
        };
        if let Some(damage) = damage.as_ref().filter(|_| !options.repairs_damage) {
            return Err(OpenError::Unrepaired(damage.clone()));
        }
        let has_no_log = !matches!(log, Ok(Some(_)));
        if damage.is_some() || (options.has_run && has_no_log) {
            Recovery::require(&options.dir).map_err(failed)?;
        }
        match loss.map(|loss| loss.remainder) {
            None | Some(Remainder::Log(_)) => {}
            Some(Remainder::Snapshot(_)) => dir.set_aside_log().map_err(failed)?,
            Some(Remainder::Nothing) => {
                dir.set_aside_all().map_err(failed)?;
                snapshots = Ok(Snapshots::open(&dir.snapshots, options.keys.clone())?);
            }
        }
        let (snapshots, loaded) = snapshots.map_err(|damage| OpenError::corrupt(&damage.path, damage.reason))?;

        let mut record = recorded.unwrap_or_else(|| Record::new(options.id));
        let recovery = Recovery::open(&options.dir, &record, &options.boot).map_err(failed)?;
        // A server that is restarted during its precaution must repeat it.
        if !recovery.is_precaution {
            record.boot.clone_from(&options.boot);
        }
        let watermark = Watermark::create(&options.watermark, record).and_then(|watermark| {
            watermark.record_members(&loaded.meta.last_membership)?;
            Ok(watermark)
        });
        let watermark = watermark.map_err(|source| OpenError::io(&options.watermark, source))?;
        Ok(Self {
            log: LogStore::open(dir, watermark, options.keys.clone()).map_err(failed)?,
            snapshots,
            loaded,
            version,
            recovery,
            damage,
        })
    }
}

/// Sets a stopped server's log and snapshot aside, so that its next start fetches the state from the other servers. Blocking.
///
/// # Errors
/// Fails if the directory is in use or cannot be written. It can be repeated.
pub fn discard_state(options: &Options) -> Result<(), OpenError> {
    let dir = Dir::open(&options.dir)?;
    // Its entries may be of another history, so they are no measure for a leader's log.
    let mut record = Record::new(options.id);
    if let Some(recorded) = read_watermark(options)? {
        record.term = recorded.term;
        // A server that has taken itself for the only voter is wrong about that.
        if !recorded.is_only_voter() {
            record.members = recorded.members;
        }
    }
    let discarded = Recovery::require(&options.dir)
        .and_then(|()| Watermark::create(&options.watermark, record))
        .and_then(|_| dir.set_aside_all());
    discarded.map_err(|source| OpenError::io(&options.dir, source))
}

/// Returns this server's watermark. That of a server that used the directory before it does not count.
fn read_watermark(options: &Options) -> Result<Option<Record>, OpenError> {
    let recorded = Record::read(&options.watermark).map_err(|source| OpenError::io(&options.watermark, source))?;
    Ok(recorded.filter(|record| record.server == options.id))
}

/// Separates corruption, which may be repaired, from the errors that end the start.
fn unless_corrupt<T>(result: Result<T, OpenError>) -> Result<Result<T, Damage>, OpenError> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(OpenError::Corrupt { path, reason }) => Ok(Err(Damage { path, reason })),
        Err(error) => Err(error),
    }
}

/// Compares the log and the snapshot with each other, and with what was acknowledged.
fn find_loss(
    dir: &Dir,
    log: Result<&Option<Extent>, &Damage>,
    snapshot_end: Result<Option<LogId>, &Damage>,
    recorded: Option<&Record>,
) -> Option<Loss> {
    let snapshot_end = match snapshot_end {
        Ok(end) => end,
        Err(damage) => return Some(Loss::new(&damage.path, &damage.reason, Remainder::Nothing)),
    };
    let without_log = snapshot_end.map_or(Remainder::Nothing, Remainder::Snapshot);
    let is_new = snapshot_end.is_none() && recorded.is_none_or(Record::is_blank);
    let log = match log {
        Ok(Some(log)) => log,
        Ok(None) if is_new => return None,
        Ok(None) => return Some(Loss::new(&dir.log, "the directory is missing", without_log)),
        Err(damage) => return Some(Loss::new(&damage.path, &damage.reason, without_log)),
    };
    if snapshot_end < log.purged {
        let reason = format!("no snapshot has the purged entries up to {}", index(log.purged));
        return Some(Loss::new(&dir.snapshots, &reason, Remainder::Nothing));
    }
    let end = log.last.max(snapshot_end);
    let contradicts_snapshot = log.last < snapshot_end && log.last.is_some() && index(log.last) >= index(snapshot_end);
    if contradicts_snapshot || end < log.committed {
        return Some(Loss::new(&dir.log, "it lacks entries that were committed", without_log));
    }
    let recorded = recorded?;
    let reason = if end < recorded.last {
        let acknowledged = index(recorded.last);
        format!(
            "it ends at entry {}, but entry {acknowledged} was acknowledged",
            index(end)
        )
    } else if log.term < recorded.term {
        format!("it lacks the vote in term {}", recorded.term)
    } else {
        return None;
    };
    Some(Loss::new(&dir.log, &reason, Remainder::Log(end)))
}

/// Returns the damage to report, or refuses to start.
fn judge(loss: &Loss, recorded: Option<&Record>, on_loss: OnLoss) -> Result<Option<Damage>, OpenError> {
    // A crash has interrupted the creation of the log.
    if recorded.is_some_and(Record::is_blank) && loss.remainder == Remainder::Nothing {
        return Ok(None);
    }
    let remaining = match loss.remainder {
        Remainder::Log(end) => end,
        Remainder::Snapshot(end) => Some(end),
        Remainder::Nothing => None,
    };
    let may_continue = match on_loss {
        OnLoss::Refuse => recorded.is_some_and(|record| !record.is_only_voter()),
        OnLoss::Accept => remaining.is_some(),
    };
    if may_continue {
        return Ok(Some(loss.damage.clone()));
    }
    Err(OpenError::Lost {
        damage: loss.damage.clone(),
        remaining: remaining.map(|end| end.index),
        is_only_voter: recorded.is_some_and(Record::is_only_voter),
    })
}

/// Returns the damage if a log has no watermark, so that nothing proves it complete.
fn missing_watermark(
    options: &Options,
    log: Result<&Option<Extent>, &Damage>,
    recorded: Option<&Record>,
) -> Option<Damage> {
    let has_log = matches!(log, Ok(Some(_)));
    (has_log && recorded.is_none()).then(|| Damage {
        path: options.watermark.clone(),
        reason: "the file is missing or corrupt".to_string(),
    })
}

impl Loss {
    fn new(path: &Path, reason: &str, remainder: Remainder) -> Self {
        let damage = Damage {
            path: path.to_path_buf(),
            reason: reason.to_string(),
        };
        Self { damage, remainder }
    }
}

fn index(entry: Option<LogId>) -> u64 {
    entry.map_or(0, |entry| entry.index)
}
