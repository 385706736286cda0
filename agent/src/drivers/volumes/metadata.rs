//! The files next to a volume's data directory that move with it, and those that describe an old copy.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::{fs, io};

use gantry_env::{Env, System, WriteOptions, write_atomic};
use gantry_model::{DurationMs, Timestamp};
use gantry_proto::internal::MovedVolume;

use super::{DEVICE, LABELS, TARGET, USED, shipped, timestamp};

/// The files that move. [`DEVICE`] is not among them, because it would let the source mount any path of the target.
const MOVED_FILES: [&str; 4] = [LABELS, TARGET, IDENTITY, shipped::ORIGINAL];

/// The file with a random text that distinguishes a volume from a later one of the same name. Moves and restores keep it.
pub(crate) const IDENTITY: &str = "identity";

/// How long the source keeps its copy of a volume that has moved.
const OLD_COPY_RETENTION: DurationMs = DurationMs::secs(24 * 3600);

/// Returns whether the volume in `dir` has driver options.
pub(crate) fn has_device(dir: &Path) -> bool {
    dir.join(DEVICE).exists()
}

/// Returns the identity of the volume in `dir`, if it has one.
pub(crate) fn identity(dir: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(dir.join(IDENTITY)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some),
    }
}

/// Returns the identity of the volume in `dir`, which gets one before its first backup or standby copy.
pub(crate) fn ensure_identity(dir: &Path) -> io::Result<String> {
    static CREATING: Mutex<()> = Mutex::new(());
    let _creating = CREATING.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(identity) = identity(dir)? {
        return Ok(identity);
    }
    let identity = format!("{:016x}", System.random_u64());
    write_atomic(&dir.join(IDENTITY), identity.as_bytes(), WriteOptions::PRIVATE)?;
    fs::File::open(dir)?.sync_all().map(|()| identity)
}

/// Reads the metadata of the volume in `dir`.
pub(crate) fn read(dir: &Path, name: String) -> io::Result<MovedVolume> {
    let mut files = BTreeMap::new();
    for file in MOVED_FILES {
        match fs::read(dir.join(file)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            content => drop(files.insert(file.to_string(), content?.into())),
        }
    }
    Ok(MovedVolume {
        purpose: shipped::purpose(dir)?,
        name,
        files,
        ..MovedVolume::default()
    })
}

/// Writes the metadata of a complete copy, and marks it as the most recently used volume of its name. The caller flushes it.
pub(crate) fn write(dir: &Path, volume: &MovedVolume) -> io::Result<()> {
    for file in MOVED_FILES {
        match volume.files.get(file) {
            Some(content) => fs::write(dir.join(file), content)?,
            // An earlier standby copy may have had it.
            None if dir.join(file).try_exists()? => fs::remove_file(dir.join(file))?,
            None => {}
        }
    }
    fs::write(dir.join(USED), "null")?;
    shipped::adopt(dir, &volume.name, &volume.purpose)
}

/// Reads the labels of the volume in `dir`. A backup needs no ID mapping, because owners are stored as containers see them.
pub(crate) fn labels(dir: &Path) -> io::Result<BTreeMap<String, String>> {
    match fs::read(dir.join(LABELS)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
        text => Ok(serde_json::from_slice(&text?).unwrap_or_default()),
    }
}

/// Like [`write`], for a volume that is restored from a backup.
pub(crate) fn write_restored(dir: &Path, labels: &BTreeMap<String, String>, identity: Option<&str>) -> io::Result<()> {
    identity.map_or(Ok(()), |identity| fs::write(dir.join(IDENTITY), identity))?;
    if !labels.is_empty() {
        fs::write(dir.join(LABELS), serde_json::to_vec(labels)?)?;
    }
    fs::write(dir.join(USED), "null")
}

/// Returns when the old copy in `dir` is removed.
pub(super) fn expiry(dir: &Path) -> Option<Timestamp> {
    let retired_at = fs::metadata(dir).and_then(|found| found.modified()).ok()?;
    Some(timestamp(retired_at).after(OLD_COPY_RETENTION))
}

/// Returns the labels of the old copy in `dir`.
pub(super) fn old_copy_labels(dir: &Path, original: &str) -> BTreeMap<String, String> {
    let time = |at: Timestamp| jiff::Timestamp::from_second(i64::try_from(at.millis() / 1000).ok()?).ok();
    let expires = expiry(dir).and_then(time).map(|at| ("gantry.expires", at.to_string()));
    let labels = [("gantry.moved-from", original.to_string())].into_iter().chain(expires);
    labels.map(|(key, value)| (key.to_string(), value)).collect()
}
