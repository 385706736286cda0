//! The copies of volumes in `volumes/`, and the only way in which one leaves the disk. Everything here blocks.
//!
//! **Invariant:** a volume is first [retired](retire) by a rename, which needs no free space. Only a retired copy is [purged](purge).
//! The modification time of its directory is when it was retired.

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
    if RetiredName::parse(&copy) != Some(name) {
        fs::write(dir.join(NAME), name.volume)?;
    }
    metadata::ensure_lineage(dir)?;
    let at = at.unwrap_or_else(|| System.now());
    File::open(dir)?.set_modified(UNIX_EPOCH + Duration::from_millis(at.millis()))?;
    rename_new(dir, &volumes.join(copy))
}

/// Removes a retired copy and its files. Succeeds if it does not exist.
pub(crate) fn purge(volumes: &Path, copy: RetiredName<'_>) -> io::Result<()> {
    let dir = volumes.join(copy.kind.copy_name(copy.id, copy.volume));
    // The limit of a project without files has no effect, so a failure does not prevent the removal.
    let _ = quota::lift(&dir.join("_data"));
    let unique = System.random_u64();
    let hidden = volumes.join(format!("{PURGING}{}", MoveId(unique)));
    match rename_new(&dir, &hidden) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        // A file system that has no room for the new name gets some from the removal.
        Err(error) if error.kind() == io::ErrorKind::StorageFull => gantry_sys::tree::remove_all(&dir),
        renamed => renamed.and_then(|()| gantry_sys::tree::remove_all(&hidden)),
    }
}

/// Completes the purges that the previous agent has begun.
pub(crate) fn resume_purges(volumes: &Path) -> io::Result<()> {
    let entries = fs::read_dir(volumes).into_iter().flatten().flatten();
    let mut begun = entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(PURGING.as_bytes()));
    begun.try_for_each(|entry| gantry_sys::tree::remove_all(entry.path()))
}

/// Renames a directory unless the new name exists.
pub(crate) fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    Ok(renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?)
}

/// Describes the copy with this name in `dir`.
pub(crate) fn describe(dir: &Path, name: &str) -> io::Result<VolumeCopy> {
    let status = fs::metadata(dir)?;
    let retired = RetiredName::parse(name);
    let (volume, at) = match retired {
        None => (name.to_string(), status.created().unwrap_or(UNIX_EPOCH)),
        Some(retired) => {
            let full = fs::read_to_string(dir.join(NAME))
                .ok()
                .filter(|full| full.starts_with(retired.volume));
            (full.unwrap_or_else(|| retired.volume.to_string()), status.modified()?)
        }
    };
    Ok(VolumeCopy {
        volume,
        kind: CopyKind::of(name),
        lineage: match retired {
            None => metadata::ensure_lineage(dir)?,
            Some(_) => metadata::lineage(dir)?,
        },
        at: timestamp(at),
        user: metadata::user(dir),
    })
}

/// Returns the selected copies in `volumes` by name. A volume with driver options, or whose creation has only begun, is not among them.
pub(crate) fn select(volumes: &Path, is_selected: impl Fn(&str) -> bool) -> BTreeMap<String, VolumeCopy> {
    let entries = fs::read_dir(volumes).into_iter().flatten().flatten();
    let describe = |entry: fs::DirEntry| {
        let name = entry
            .file_name()
            .into_string()
            .ok()
            .filter(|name| !name.starts_with('.') && is_selected(name))?;
        let has_data = || entry.path().join("_data").exists() && !metadata::has_device(&entry.path());
        if CopyKind::of(&name) == CopyKind::Current && !has_data() {
            return None;
        }
        let copy = describe(&entry.path(), &name).ok()?;
        Some((name, copy))
    };
    entries.filter_map(describe).collect()
}

/// Returns the deleted copies with their times, oldest first.
pub(crate) fn deleted(volumes: &Path) -> Vec<(Timestamp, String)> {
    let entries = fs::read_dir(volumes).into_iter().flatten().flatten();
    let deletion = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok();
        let name = name.filter(|name| CopyKind::of(name) == CopyKind::Deleted)?;
        Some((timestamp(entry.metadata().ok()?.modified().ok()?), name))
    };
    let mut deleted: Vec<_> = entries.filter_map(deletion).collect();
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
            File::open(volumes.join(name))?.set_modified(UNIX_EPOCH + Duration::from_millis(now.millis()))?;
        }
    }
    Ok(())
}

/// Leaves out what does not fit into a node's facts: first deleted copies, and then the volumes that no service has mounted.
pub(crate) fn limit(copies: BTreeMap<String, VolumeCopy>) -> BTreeMap<String, VolumeCopy> {
    /// The encoded size of an ancestor, and of the rest of a copy without its names.
    const STEP_BYTES: usize = 16;
    const FIXED_BYTES: usize = 160;
    let mut ordered: Vec<_> = copies.into_iter().collect();
    ordered.sort_by_key(|(_, copy)| (copy.kind == CopyKind::Deleted, copy.user.is_empty()));
    let mut bytes = 0;
    let fits = |(name, copy): &(String, VolumeCopy)| {
        bytes += FIXED_BYTES + 2 * name.len() + copy.user.len() + STEP_BYTES * copy.lineage.ancestors.len();
        bytes <= REPORT_BYTES_MAX
    };
    ordered.into_iter().take_while(fits).collect()
}

/// Returns the labels of the retired copy in `dir`.
pub(super) fn labels(dir: &Path, name: &str) -> Option<BTreeMap<String, String>> {
    let copy = RetiredName::parse(name).and_then(|_| describe(dir, name).ok())?;
    let time = |at: Timestamp| jiff::Timestamp::from_millisecond(i64::try_from(at.millis()).ok()?).ok();
    let expiry = (copy.kind != CopyKind::Standby).then(|| copy.at.after(COPY_RETENTION));
    let expiry = expiry.and_then(time).map(|at| ("gantry.expires", at.to_string()));
    let labels = [("gantry.copy-of", copy.volume)].into_iter().chain(expiry);
    Some(labels.map(|(key, value)| (key.to_string(), value)).collect())
}
