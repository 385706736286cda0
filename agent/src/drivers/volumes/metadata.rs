//! The files next to a volume's data directory that move with it.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::UNIX_EPOCH;
use std::{fs, io};

use gantry_env::{Env, System, WriteOptions, sync_dir, write_atomic};
use gantry_model::Uid;
use gantry_model::volume_copy::{ANCESTORS_MAX, Lineage};
use gantry_proto::internal::MovedVolume;
use sha2::{Digest, Sha256};

use super::{DEVICE, LABELS, TARGET, USED, shipped};

/// The files that move. [`DEVICE`] is not among them, because it would let the source mount any path of the target.
const MOVED_FILES: [&str; 5] = [LABELS, TARGET, LINEAGE, USED, shipped::ORIGINAL];

/// The file with the [`Lineage`].
pub(crate) const LINEAGE: &str = "lineage.json";

/// The file with the lineage that a staged copy gets when it is activated.
const NEXT_LINEAGE: &str = "lineage.next.json";

/// Longest name of a user that is reported: a namespace and a service.
const USER_BYTES_MAX: usize = 2 * gantry_model::LONG_NAME_LENGTH_MAX + 1;

/// Held while a lineage is written or read, so that none is reported before it is durable.
static WRITING: Mutex<()> = Mutex::new(());

/// Returns whether the volume in `dir` has driver options.
pub(crate) fn has_device(dir: &Path) -> bool {
    dir.join(DEVICE).exists()
}

/// Returns the service that last mounted the volume in `dir`, as `NAMESPACE/NAME`; empty if none has.
pub(super) fn user(dir: &Path) -> String {
    let text = fs::read(dir.join(USED)).ok();
    let user: Option<String> = text.and_then(|text| serde_json::from_slice(&text).ok());
    user.filter(|user| user.len() <= USER_BYTES_MAX).unwrap_or_default()
}

/// Returns the JSON of a lineage, and its checksum on a second line.
fn encode_lineage(lineage: &Lineage) -> io::Result<Vec<u8>> {
    let json = serde_json::to_string(lineage)?;
    Ok(format!("{json}\n{}", checksum(&json)).into_bytes())
}

fn checksum(json: &str) -> String {
    format!("{:x}", base16ct::HexDisplay(&Sha256::digest(json)[..8]))
}

fn parse_lineage(text: &[u8]) -> Option<Lineage> {
    let (json, stored) = str::from_utf8(text).ok()?.split_once('\n')?;
    let lineage: Lineage = serde_json::from_str(json).ok()?;
    (stored.trim_end() == checksum(json) && lineage.ancestors.len() <= ANCESTORS_MAX).then_some(lineage)
}

/// Fails if the copy in `dir` has a lineage that is unreadable.
pub(crate) fn check_lineage(dir: &Path) -> Result<(), gantry_model::ApiError> {
    crate::data_dir::check::content(&dir.join(LINEAGE), |text| parse_lineage(text).is_some())
}

/// Returns `None` if the file is missing or damaged.
pub(crate) fn stored_lineage(dir: &Path) -> io::Result<Option<Lineage>> {
    match fs::read(dir.join(LINEAGE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => Ok(parse_lineage(&text?)),
    }
}

/// Returns the lineage of the copy in `dir`. Until one is stored, which a full disk may prevent, it derives from the directory.
pub(crate) fn lineage(dir: &Path) -> io::Result<Lineage> {
    let _writing = WRITING.lock().unwrap_or_else(PoisonError::into_inner);
    stored_lineage(dir)?.map_or_else(|| derived_lineage(dir), Ok)
}

fn derived_lineage(dir: &Path) -> io::Result<Lineage> {
    let status = fs::metadata(dir)?;
    let created = status.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    // Inode numbers are reused, so they alone do not distinguish a volume from its successor.
    let nanoseconds = created.map_or_else(
        || System.random_u64(),
        |at| at.as_secs() << 30 | u64::from(at.subsec_nanos()),
    );
    Ok(Lineage::new(Uid(nanoseconds ^ status.ino().reverse_bits())))
}

/// Like [`lineage`], and stores it if there is room. A new volume is flushed too, so that a loss of power does not undo its report.
pub(crate) fn ensure_lineage(dir: &Path) -> io::Result<Lineage> {
    let _writing = WRITING.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(lineage) = stored_lineage(dir)? {
        return Ok(lineage);
    }
    let lineage = derived_lineage(dir)?;
    let path = dir.join(LINEAGE);
    if path.exists() {
        tracing::warn!(path = %path.display(), "the lineage of a volume is damaged, and starts again");
    }
    let written = write_atomic(&path, &encode_lineage(&lineage)?, WriteOptions::PRIVATE);
    let flushed = dir.ancestors().take(3).try_for_each(sync_dir);
    if let Err(error) = written.and(flushed) {
        tracing::debug!(%error, dir = %dir.display(), "failed to store the lineage of a volume");
    }
    Ok(lineage)
}

/// Raises the [checkpoint](Lineage::checkpoint) of the volume in `dir`. A failure is only logged, because the data of a failing disk
/// must still be copied.
pub(crate) fn raise_checkpoint(dir: &Path) {
    let raised = update_lineage(dir, |own| Lineage {
        checkpoint: own.checkpoint.saturating_add(1),
        ..own.clone()
    });
    if let Err(error) = raised {
        tracing::warn!(%error, dir = %dir.display(), "failed to raise the checkpoint of a volume");
    }
}

/// Durably changes the lineage of the copy in `dir`.
pub(crate) fn update_lineage(dir: &Path, change: impl FnOnce(&Lineage) -> Lineage) -> io::Result<()> {
    let _writing = WRITING.lock().unwrap_or_else(PoisonError::into_inner);
    let path = dir.join(LINEAGE);
    let current = stored_lineage(dir)?.map_or_else(|| derived_lineage(dir), Ok)?;
    let mut content = encode_lineage(&change(&current))?;
    match write_atomic(&path, &content, WriteOptions::PRIVATE) {
        // The longest lineage fits into the block that the file already has.
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            let mut file = fs::File::options().write(true).open(path).map_err(|_| error)?;
            // Padded instead of truncated, so that one write replaces it.
            content.resize(content.len().max(file.metadata()?.len() as usize), b' ');
            file.write_all(&content)?;
            file.sync_all()
        }
        written => written,
    }
}

/// Stores a lineage for [`take_next_lineage`], without changing that of the copy in `dir`. The caller flushes it.
pub(crate) fn write_next_lineage(dir: &Path, next: &Lineage) -> io::Result<()> {
    fs::write(dir.join(NEXT_LINEAGE), encode_lineage(next)?)
}

/// Durably gives the copy in `dir` its next lineage. Returns whether it had one.
pub(crate) fn take_next_lineage(dir: &Path) -> io::Result<bool> {
    // The caller derives a damaged one again.
    if fs::read(dir.join(NEXT_LINEAGE)).is_ok_and(|text| parse_lineage(&text).is_none()) {
        return fs::remove_file(dir.join(NEXT_LINEAGE)).map(|()| false);
    }
    match fs::rename(dir.join(NEXT_LINEAGE), dir.join(LINEAGE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        renamed => renamed.and_then(|()| sync_dir(dir)).map(|()| true),
    }
}

/// Returns the lineage of a volume that a source offers.
pub(crate) fn offered_lineage(volume: &MovedVolume) -> Option<Lineage> {
    parse_lineage(volume.files.get(LINEAGE)?)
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
    files.insert(LINEAGE.to_string(), encode_lineage(&ensure_lineage(dir)?)?.into());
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
    if !volume.files.contains_key(USED) {
        fs::write(dir.join(USED), "null")?;
    }
    shipped::record_purpose(dir, &volume.name, &volume.purpose)
}

/// Reads the labels of the volume in `dir`. A backup needs no ID mapping, because owners are stored as containers see them.
pub(crate) fn labels(dir: &Path) -> io::Result<BTreeMap<String, String>> {
    match gantry_env::read_checksummed(&dir.join(LABELS)) {
        // Damaged labels are a condition of the node, and must not keep the data from being backed up.
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => {
            Ok(BTreeMap::new())
        }
        text => Ok(serde_json::from_slice(&text?).unwrap_or_default()),
    }
}

/// Like [`write`], for a volume that is restored from a backup.
pub(crate) fn write_restored(dir: &Path, labels: &BTreeMap<String, String>, identity: Option<&str>) -> io::Result<()> {
    let random = Uid(System.random_u64());
    // A snapshot does not record its step, so it supersedes only what the leader names.
    let lineage = Lineage {
        uid: identity.and_then(|uid| uid.parse().ok()).unwrap_or(random),
        ..Lineage::new(random)
    };
    fs::write(dir.join(LINEAGE), encode_lineage(&lineage)?)?;
    if !labels.is_empty() {
        fs::write(
            dir.join(LABELS),
            gantry_env::with_checksum(&serde_json::to_vec(labels)?),
        )?;
    }
    fs::write(dir.join(USED), "null")
}
