//! The copies of volumes in `volumes/`, and the only way in which one leaves the disk. Everything here blocks.
//!
//! **Invariant:** a volume is first [retired](retire) by a rename, which needs no free space. Only a retired copy is [purged](purge).
//! The modification time of its directory is when it was retired.
//!
//! # Example
//!
//! A user deletes `shop_data`:
//!
//! 1. [`retire`] renames its directory to `deleted.ID.shop_data`. No container can mount it now, but all its data is there, and
//!    [`select`] reports it. If that name exists, the rename fails, and nothing is overwritten.
//! 2. A day later, or sooner on a full disk, [`purge`] renames it to `.purging.ID` and removes its files.
//! 3. If the agent crashes during the removal, no listing shows what is left, and [`resume_purges`] removes it after the restart.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use gantry_env::{Env, System};
use gantry_model::volume_copy::{COPY_RETENTION, CopyKind, RetiredName, VolumeCopy};
use gantry_model::{MoveId, Timestamp};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{metadata, quota, timestamp};

/// File with the volume's name, in a copy whose own name is too short for it.
const NAME: &str = "name";

/// First part of the name of a copy that is being purged. No listing shows it, so a part of a copy never passes for the whole.
const PURGING: &str = ".purging.";

/// The reported copies fill at most this much of the limit of a node's facts.
const REPORT_BYTES_MAX: usize = gantry_model::limits::NODE_FACTS_BYTES_MAX / 4;

/// Moves the volume in `dir` into `volumes`, under the name of a retired copy. `at` is the time of its last write, if that is not now.
/// The caller flushes the directories.
pub(crate) fn retire(dir: &Path, volumes: &Path, name: RetiredName<'_>, at: Option<Timestamp>) -> io::Result<()> {
    let copy = name.kind.copy_name(name.id, name.volume);
    let is_name_cut = RetiredName::parse(&copy) != Some(name);
    if is_name_cut {
        fs::write(dir.join(NAME), name.volume)?;
    }
    metadata::ensure_lineage(dir)?;
    // Before the rename, so that a retired copy never has an older time, which would shorten its retention.
    set_time(dir, at.unwrap_or_else(|| System.now()))?;
    rename_new(dir, &volumes.join(copy))
}

/// Sets the time from which the retention period of the copy in `dir` counts.
fn set_time(dir: &Path, at: Timestamp) -> io::Result<()> {
    File::open(dir)?.set_modified(UNIX_EPOCH + Duration::from_millis(at.millis()))
}

/// Removes a retired copy and its files. Succeeds if it does not exist.
pub(crate) fn purge(volumes: &Path, copy: RetiredName<'_>) -> io::Result<()> {
    let dir = volumes.join(copy.kind.copy_name(copy.id, copy.volume));
    // The limit of a project without files has no effect, so a failure does not prevent the removal.
    let _ = quota::lift(&dir.join("_data"));
    let unique = System.random_u64();
    let hidden = volumes.join(format!("{PURGING}{}", MoveId(unique)));
    match rename_new(&dir, &hidden) {
        Ok(()) => gantry_sys::tree::remove_all(&hidden),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        // A file system that has no room for the new name gets some from the removal.
        Err(error) if error.kind() == io::ErrorKind::StorageFull => gantry_sys::tree::remove_all(&dir),
        Err(error) => Err(error),
    }
}

/// Completes the purges that the previous agent has begun.
pub(crate) fn resume_purges(volumes: &Path) -> io::Result<()> {
    for entry in readable_entries(volumes) {
        if entry.file_name().as_encoded_bytes().starts_with(PURGING.as_bytes()) {
            gantry_sys::tree::remove_all(entry.path())?;
        }
    }
    Ok(())
}

/// Iterates over the entries of a directory, and skips what cannot be read. There are none if it does not exist yet.
fn readable_entries(dir: &Path) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(dir).into_iter().flatten().filter_map(Result::ok)
}

/// Renames a directory unless the new name exists.
pub(crate) fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    Ok(renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?)
}

/// Describes the copy with this name in `dir`.
pub(crate) fn describe(dir: &Path, name: &str) -> io::Result<VolumeCopy> {
    let status = fs::metadata(dir)?;
    let Some(retired) = RetiredName::parse(name) else {
        return Ok(VolumeCopy {
            volume: name.to_string(),
            kind: CopyKind::Current,
            at: timestamp(status.created().unwrap_or(UNIX_EPOCH)),
            lineage: metadata::ensure_lineage(dir)?,
            user: metadata::user(dir),
        });
    };
    Ok(VolumeCopy {
        volume: full_name(dir, retired),
        kind: retired.kind,
        at: timestamp(status.modified()?),
        // Only read: a write to the directory would change its time, and so its retention period.
        lineage: metadata::lineage(dir)?,
        user: metadata::user(dir),
    })
}

/// Returns the name of the volume that the retired copy in `dir` was. The copy's own name may have only its start.
fn full_name(dir: &Path, retired: RetiredName<'_>) -> String {
    match fs::read_to_string(dir.join(NAME)) {
        // The file may be left from an earlier retirement under another name.
        Ok(full) if full.starts_with(retired.volume) => full,
        Ok(_) | Err(_) => retired.volume.to_string(),
    }
}

/// Returns the selected copies in `volumes` by name. A volume with driver options, or whose creation has only begun, is not among them.
pub(crate) fn select(volumes: &Path, is_selected: impl Fn(&str) -> bool) -> BTreeMap<String, VolumeCopy> {
    let mut copies = BTreeMap::new();
    for entry in readable_entries(volumes) {
        let Ok(name) = entry.file_name().into_string() else {
            continue;
        };
        // Hidden names are the agent's own, such as those of staging directories and of purges.
        if name.starts_with('.') || !is_selected(&name) {
            continue;
        }
        let dir = entry.path();
        if CopyKind::of(&name) == CopyKind::Current && !has_local_data(&dir) {
            continue;
        }
        if let Ok(copy) = describe(&dir, &name) {
            copies.insert(name, copy);
        }
    }
    copies
}

/// Returns whether the volume in `dir` has been created, and keeps its data there instead of on a device or a share.
fn has_local_data(dir: &Path) -> bool {
    dir.join("_data").exists() && !metadata::has_device(dir)
}

/// Returns the deleted copies with their times, oldest first.
pub(crate) fn deleted(volumes: &Path) -> Vec<(Timestamp, String)> {
    let mut deleted = Vec::new();
    for entry in readable_entries(volumes) {
        // A copy whose time is unknown is left out, and so is never purged.
        if let Ok(name) = entry.file_name().into_string()
            && CopyKind::of(&name) == CopyKind::Deleted
            && let Ok(modified) = entry.metadata().and_then(|status| status.modified())
        {
            deleted.push((timestamp(modified), name));
        }
    }
    deleted.sort();
    deleted
}

/// Sets the times of the retired copies that are ahead of `now` back to it, so that their retention periods begin.
pub(crate) fn reset_future_times(volumes: &Path, now: Timestamp) -> io::Result<()> {
    for (name, copy) in select(volumes, |name| CopyKind::of(name) != CopyKind::Current) {
        if copy.at.is_ahead_of(now) {
            tracing::warn!(
                copy = name,
                "the copy of a volume has a time in the future; resetting it"
            );
            set_time(&volumes.join(name), now)?;
        }
    }
    Ok(())
}

/// Leaves out what does not fit into a node's facts: first deleted copies, and then the volumes that no service has mounted.
pub(crate) fn limit(copies: BTreeMap<String, VolumeCopy>) -> BTreeMap<String, VolumeCopy> {
    let mut by_importance: Vec<(String, VolumeCopy)> = copies.into_iter().collect();
    by_importance.sort_by_key(|(_, copy)| (copy.kind == CopyKind::Deleted, copy.user.is_empty()));
    let mut reported = BTreeMap::new();
    let mut bytes = 0;
    for (name, copy) in by_importance {
        bytes += encoded_bytes(&name, &copy);
        if bytes > REPORT_BYTES_MAX {
            break;
        }
        reported.insert(name, copy);
    }
    reported
}

/// Estimates the size of a copy in a report. Its name appears twice: as the key, and as the volume.
fn encoded_bytes(name: &str, copy: &VolumeCopy) -> usize {
    /// The encoded size of an ancestor, and of the rest of a copy without its names.
    const STEP_BYTES: usize = 16;
    const FIXED_BYTES: usize = 160;
    FIXED_BYTES + 2 * name.len() + copy.user.len() + STEP_BYTES * copy.lineage.ancestors.len()
}

/// Returns the labels of the retired copy in `dir`.
pub(super) fn labels(dir: &Path, name: &str) -> Option<BTreeMap<String, String>> {
    if CopyKind::of(name) == CopyKind::Current {
        return None;
    }
    let copy = describe(dir, name).ok()?;
    let mut labels = BTreeMap::from([("gantry.copy-of".to_string(), copy.volume)]);
    // When a standby copy is removed depends on its original.
    if copy.kind != CopyKind::Standby
        && let Ok(expiry_ms) = i64::try_from(copy.at.after(COPY_RETENTION).millis())
        && let Ok(expiry) = jiff::Timestamp::from_millisecond(expiry_ms)
    {
        labels.insert("gantry.expires".to_string(), expiry.to_string());
    }
    Some(labels)
}
