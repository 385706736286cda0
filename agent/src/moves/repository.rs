//! Opens the repositories that servers name, and converts between their types and those of the API.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gantry_dialer::Dialer;
use gantry_model::volume_copy::Lineage;
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::{BackupObstacle, VolumeSnapshot};
use gantry_proto::internal::{SnapshotList, VolumeRepository};
use gantry_volume_backup::{Credentials, Error, Location, Repository, Snapshot};
use tokio_util::sync::CancellationToken;

use super::Moves;
use crate::drivers::volumes::metadata;
use crate::host::on_own_thread;
use crate::network::dialer;

/// Tag with the space that the volume occupied, in bytes. The size of a snapshot includes holes.
pub(super) const TAG_ALLOCATED: &str = "gantry.allocated=";

/// Tag with one label of the volume, as `KEY=VALUE`.
pub(super) const TAG_LABEL: &str = "gantry.label=";

/// The prefix of the tag with the volume's identity.
pub(super) const TAG_IDENTITY: &str = "gantry.identity=";

/// The prefix of the tag with the step and the checkpoint of the volume's lineage, as `STEP:CHECKPOINT`.
pub(super) const TAG_CHECKPOINT: &str = "gantry.checkpoint=";

/// Returns whether a snapshot was taken of later data than a volume with this lineage has.
fn is_later(snapshot: &Snapshot, lineage: &Lineage) -> bool {
    let prefix = format!("{TAG_CHECKPOINT}{}:", lineage.step);
    let checkpoint = snapshot.tags.iter().find_map(|tag| tag.strip_prefix(&prefix));
    checkpoint.and_then(|text| text.parse::<u64>().ok()) > Some(lineage.checkpoint)
}

/// Returns the identity of the volume that a snapshot is of, unless another program has made it.
pub(super) fn identity_of(snapshot: &Snapshot) -> Option<&str> {
    snapshot.tags.iter().find_map(|tag| tag.strip_prefix(TAG_IDENTITY))
}

/// [`Repository::open`] or [`Repository::open_or_create`].
type Open = fn(&Location, &Credentials, &Dialer) -> Result<Repository, Error>;

/// A repository with the snapshots that have a volume's name.
pub(super) struct History {
    pub(super) repository: Arc<Repository>,
    /// The latest snapshot of this very volume.
    pub(super) latest: Option<Snapshot>,
    /// Whether there are only snapshots of earlier volumes, whose data may exist nowhere else.
    pub(super) is_new_volume: bool,
    /// Whether the volume has been rolled back to before one of its snapshots.
    pub(super) is_rolled_back: bool,
}

impl Moves {
    /// Serves `NodeAgent.ListSnapshots`. A repository that does not exist yet has none.
    pub(crate) async fn list_snapshots(&self, request: VolumeRepository) -> Result<SnapshotList, ApiError> {
        let moves = self.clone();
        let volume = request.volume.clone();
        let namespace = request.namespace.clone();
        let read = async move { moves.read_snapshots(request).await };
        self.readers.run(&namespace, &volume, read).await
    }

    async fn read_snapshots(&self, request: VolumeRepository) -> Result<SnapshotList, ApiError> {
        let repository = match self.open_repository(&request, Repository::open).await {
            Err(error) if error.code == ErrorCode::NotFound && request.id.is_empty() => {
                return Ok(SnapshotList::default());
            }
            opened => opened?,
        };
        let series = request.volume.clone();
        let found = in_repository(&request.volume, move || repository.snapshots(Some(&series))).await?;
        let snapshots = found.iter().map(to_proto).collect();
        Ok(SnapshotList { snapshots })
    }

    /// Opens the repository that the server expects, and compares its snapshots with the volume. `open` applies if none is expected.
    pub(super) async fn history(
        &self,
        request: &VolumeRepository,
        open: Open,
    ) -> Result<Result<History, BackupObstacle>, ApiError> {
        let is_known = !request.id.is_empty();
        let open: Open = if is_known { Repository::open } else { open };
        let repository = match self.open_repository(request, open).await {
            Err(error) if error.code == ErrorCode::NotFound => return Ok(Err(BackupObstacle::MissingRepository)),
            Ok(other) if is_known && other.id() != request.id => return Ok(Err(BackupObstacle::OtherRepository)),
            opened => opened?,
        };
        let series = request.volume.clone();
        let dir = self.store.volume(&request.volume);
        let read = move || {
            let lineage = dir.exists().then(|| metadata::ensure_lineage(&dir)).transpose();
            let lineage = lineage.map_err(|cause| Error::Io {
                action: "read the identity of",
                path: dir,
                cause,
            })?;
            let own = lineage.as_ref().map(|lineage| lineage.uid.to_string());
            let mut snapshots = repository.snapshots(Some(&series))?;
            snapshots.retain(|snapshot| identity_of(snapshot).is_some());
            let latest = snapshots
                .iter()
                .rfind(|snapshot| identity_of(snapshot) == own.as_deref());
            Ok(History {
                repository: Arc::new(repository),
                latest: latest.cloned(),
                is_new_volume: latest.is_none() && !snapshots.is_empty(),
                is_rolled_back: lineage.is_some_and(|own| snapshots.iter().any(|snapshot| is_later(snapshot, &own))),
            })
        };
        in_repository(&request.volume, read).await.map(Ok)
    }

    pub(super) async fn open_repository(&self, request: &VolumeRepository, open: Open) -> Result<Repository, ApiError> {
        let name = &request.volume;
        check_name(name)?;
        let location: Location = request.location.parse().map_err(|error| to_api_error(name, &error))?;
        let given = request.credentials.clone().unwrap_or_default();
        let some = |text: String| (!text.is_empty()).then_some(text);
        let credentials = Credentials {
            password: given.password,
            access_key_id: some(given.access_key_id),
            secret_access_key: some(given.secret_access_key),
            region: some(given.region),
        };
        let data_dir = self.volumes.data_dir();
        let volume = self.store.volume(name);
        let excluded = [volume.join("_data"), volume, data_dir.join("volumes"), data_dir.into()];
        let isolated = dialer::isolated(&self.dialer, &self.shared, &request.namespace);
        let dialer = isolated.unwrap_or_else(|| self.dialer.clone());
        let checked = move || match &location {
            Location::Directory(path) if is_within(path, &excluded) => Err(Error::Invalid {
                what: "backup location",
                value: location.to_string(),
                expected: "a path without '..', outside the volume and the agent's data directory",
            }),
            Location::Directory(_) | Location::S3 { .. } => open(&location, &credentials, &dialer),
        };
        in_repository(name, checked).await
    }
}

/// Fails unless `name` can only refer to a volume.
pub(super) fn check_name(name: &str) -> Result<(), ApiError> {
    match name.is_empty() || name.contains('/') || name.starts_with('.') {
        true => Err(volume_error(ErrorCode::Invalid, name, "invalid volume name")),
        false => Ok(()),
    }
}

/// Returns whether `path`, which need not exist, may be in one of the directories, also through a symlink or a bind mount of it.
fn is_within(path: &Path, directories: &[PathBuf]) -> bool {
    let id = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let excluded: Vec<_> = directories.iter().filter_map(|dir| id(dir)).collect();
    let existing = path
        .ancestors()
        .find_map(|ancestor| ancestor.canonicalize().ok())
        .unwrap_or_default();
    path.components().any(|part| part == Component::ParentDir)
        || existing
            .ancestors()
            .filter_map(id)
            .any(|ancestor_id| excluded.contains(&ancestor_id))
}

/// Runs an operation on a thread of its own, since it may take hours. A panic becomes an error.
pub(super) async fn in_repository<T: Send + 'static>(
    volume: &str,
    operation: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, ApiError> {
    let outcome = on_own_thread("backup", operation).await.map_err(|error| {
        let reason = format!("failed to access the repository: {error}");
        volume_error(ErrorCode::Internal, volume, reason)
    })?;
    outcome.map_err(|error| to_api_error(volume, &error))
}

/// Awaits `work` to its end, and sets `flag` if it is cancelled before.
pub(super) async fn with_flag<T>(cancel: &CancellationToken, flag: &AtomicBool, work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    if let Some(outcome) = cancel.run_until_cancelled(&mut work).await {
        return outcome;
    }
    flag.store(true, Ordering::SeqCst);
    work.await
}

pub(super) fn volume_error(code: ErrorCode, volume: &str, reason: impl Into<String>) -> ApiError {
    ApiError::new(code, format!("volume {volume}"), reason.into())
}

/// Only a server that cannot reach this node sees `Unavailable`, so that it does not mistake the repository for the node.
fn to_api_error(volume: &str, error: &Error) -> ApiError {
    let code = match error {
        Error::Invalid { .. }
        | Error::MissingCredential { .. }
        | Error::WrongPassword { .. }
        | Error::Denied { .. }
        | Error::Refused { .. }
        | Error::AmbiguousSnapshot { .. }
        | Error::WrongContent { .. } => ErrorCode::Invalid,
        Error::NoRepository { .. } | Error::NoSnapshot { .. } => ErrorCode::NotFound,
        Error::Io { cause, .. } if cause.kind() == std::io::ErrorKind::StorageFull => ErrorCode::Exhausted,
        _ => ErrorCode::Conflict,
    };
    volume_error(code, volume, error.to_string())
}

pub(super) fn to_proto(snapshot: &Snapshot) -> VolumeSnapshot {
    VolumeSnapshot {
        id: snapshot.id.clone(),
        volume: snapshot.series.clone(),
        taken_at_ms: snapshot.time,
        files: snapshot.files,
        size_bytes: snapshot.bytes,
        added_bytes: snapshot.added_bytes,
        volume_uid: identity_of(snapshot).unwrap_or_default().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_in_the_data_directory_is_found_by_any_path() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        fs::create_dir_all(at("agent/volumes")).unwrap();
        std::os::unix::fs::symlink(at("agent/volumes"), at("link")).unwrap();
        for inside in ["agent", "agent/new/repository", "link/new", "new/../agent"] {
            assert!(is_within(&at(inside), &[at("agent")]), "{inside}");
        }
        assert!(!is_within(&at("agent-backups/new"), &[at("agent")]));
    }
}
