//! Opens the repositories that servers name.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gantry_model::{ApiError, ErrorCode, Name};
use gantry_proto::api::BackupObstacle;
use gantry_proto::internal::{SnapshotList, VolumeRepository};
use gantry_volume_backup::{Credentials, Error, Location};
use tokio_util::sync::CancellationToken;

use super::Moves;
use super::repository_process::{History, IfMissing, Open, RepositoryError, RepositoryProcess};
use crate::drivers::volumes::metadata;
use crate::host::on_own_thread;
use crate::network::dialer;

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
        let repository = match self.open_repository(&request, IfMissing::Fail).await {
            Err(error) if error.code == ErrorCode::NotFound && request.id.is_empty() => {
                return Ok(SnapshotList::default());
            }
            opened => opened?,
        };
        in_repository(&request.volume, move || repository.list()).await
    }

    /// Opens the repository that the server expects, and compares its snapshots with the volume. `if_missing` applies if none is expected.
    pub(super) async fn history(
        &self,
        request: &VolumeRepository,
        if_missing: IfMissing,
    ) -> Result<Result<(Arc<RepositoryProcess>, History), BackupObstacle>, ApiError> {
        let is_known = !request.id.is_empty();
        let if_missing = if is_known { IfMissing::Fail } else { if_missing };
        let repository = match self.open_repository(request, if_missing).await {
            Err(error) if error.code == ErrorCode::NotFound => return Ok(Err(BackupObstacle::MissingRepository)),
            Ok(other) if is_known && other.id() != request.id => return Ok(Err(BackupObstacle::OtherRepository)),
            opened => opened?,
        };
        let dir = self.store.volume(&request.volume);
        let of_csi = super::csi_lineage::lineage(request);
        let is_restored = request.is_restored;
        let read = move || {
            let lineage = (of_csi.is_none() && dir.exists())
                .then(|| metadata::ensure_lineage(&dir))
                .transpose();
            let lineage = lineage.map_err(|cause| Error::Io {
                action: "read the identity of",
                path: dir,
                cause,
            })?;
            let mut history = repository.history(of_csi.or(lineage))?;
            history.is_new_volume &= !is_restored;
            Ok((Arc::new(repository), history))
        };
        in_repository(&request.volume, read).await.map(Ok)
    }

    pub(super) async fn open_repository(
        &self,
        request: &VolumeRepository,
        if_missing: IfMissing,
    ) -> Result<RepositoryProcess, ApiError> {
        let name = &request.volume;
        check_name(name)?;
        let location: Location = request
            .location
            .parse()
            .map_err(|error: Error| to_api_error(name, error.into()))?;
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
        let open = Open {
            location: request.location.clone(),
            credentials,
            series: name.clone(),
            if_missing,
            is_read_only: request.is_for_clone,
            isolation: dialer::isolation(&self.shared, &request.namespace),
        };
        let dialer = self.dialer.clone();
        let helpers = self
            .replicas
            .helpers()
            .for_namespace(Name::new(&request.namespace).ok());
        let checked = move || match &location {
            Location::Directory(path) if is_within(path, &excluded) => Err(Error::Invalid {
                what: "backup location",
                value: location.to_string(),
                expected: "a path without '..', outside the volume and the agent's data directory",
            }
            .into()),
            Location::Directory(_) | Location::S3 { .. } => RepositoryProcess::open(&helpers, &open, dialer),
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
    operation: impl FnOnce() -> Result<T, RepositoryError> + Send + 'static,
) -> Result<T, ApiError> {
    let outcome = on_own_thread("backup", operation).await.map_err(|error| {
        let reason = format!("failed to access the repository: {error}");
        volume_error(ErrorCode::Internal, volume, reason)
    })?;
    outcome.map_err(|error| to_api_error(volume, error))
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

fn to_api_error(volume: &str, error: RepositoryError) -> ApiError {
    volume_error(error.code, volume, error.reason)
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
