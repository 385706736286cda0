//! Checks a volume's snapshots in their repository, and verifies one by restoring it.
//!
//! **Invariant:** neither changes the volume, nor anything in the repository except for a lock.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::{BackupObstacle, SnapshotVerification};
use gantry_proto::internal::{BackUpVolumeReply, CheckBackupsRequest, VolumeRepository};
use gantry_rpc::task;
use gantry_volume_backup::{Comparison, Coverage, Error, Snapshot};
use gantry_volume_sync::Usage;

use super::Moves;
use super::backup::{Turn, blocked};
use super::csi::VolumeData;
use super::repository::{in_repository, volume_error, with_flag};
use super::repository_process::{IfMissing, RepositoryError, RepositoryProcess};
use super::restore::usage;
use super::store::MoveStore;
use crate::drivers::volumes::gate::Activity;

impl Moves {
    /// Serves `NodeAgent.CheckBackups`.
    pub(crate) async fn check_backups(&self, request: CheckBackupsRequest) -> Result<BackUpVolumeReply, ApiError> {
        let coverage = if request.is_complete {
            Coverage::All
        } else {
            Coverage::Sample
        };
        let target = request.repository.unwrap_or_default();
        let moves = self.clone();
        let name = target.volume.clone();
        let turn = self.take_turn(&target).await?;
        // The turn must last as long as the check's thread, even if the caller disconnects.
        let task = task::spawn(async move { turn.run(moves.run_check(&turn, &target, coverage)).await });
        let crashed = |_| Err(volume_error(ErrorCode::Internal, &name, "the check crashed"));
        task.await.unwrap_or_else(crashed)
    }

    async fn run_check(
        &self,
        turn: &Turn,
        target: &VolumeRepository,
        coverage: Coverage,
    ) -> Result<BackUpVolumeReply, ApiError> {
        let mut reply = BackUpVolumeReply::default();
        let (repository, history) = match self.history(target, IfMissing::Fail).await? {
            Ok(opened) => opened,
            // The first backup creates it.
            Err(BackupObstacle::MissingRepository) if target.id.is_empty() => return Ok(reply),
            Err(obstacle) => return Ok(blocked(reply, obstacle)),
        };
        reply.repository_id = repository.id().to_string();
        if history.is_new_volume {
            return Ok(blocked(reply, BackupObstacle::NewVolume));
        }
        let is_cancelled = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_cancelled);
        let check = in_repository(&target.volume, move || repository.check(coverage, &flag));
        reply.damage = with_flag(&turn.cancel, &is_cancelled, check).await?.unwrap_or_default();
        Ok(reply)
    }

    /// Restores a snapshot to a scratch directory, and compares that with the volume.
    pub(super) async fn verify(
        &self,
        repository: &Arc<RepositoryProcess>,
        snapshot: &Snapshot,
        turn: &Turn,
        (activity, data): (Arc<Activity>, VolumeData),
    ) -> Result<SnapshotVerification, ApiError> {
        let store = self.store.clone();
        let repository = Arc::clone(repository);
        let saved = snapshot.clone();
        let own_activity = Arc::clone(&activity);
        let work = in_repository(&snapshot.series, move || {
            let result = restore_and_compare(&store, &repository, &saved, &data.root(), &own_activity.is_cancelled);
            if let Err(error) = store.remove_scratch(&saved.series) {
                tracing::warn!(%error, volume = saved.series, "failed to remove the scratch directory of a backup");
            }
            result
        });
        let result = with_flag(&turn.cancel, &activity.is_cancelled, work).await;
        let comparison = result.map_err(|mut error| {
            error.reason = format!("snapshot {} was saved, but not verified: {}", snapshot.id, error.reason);
            error
        })?;
        Ok(SnapshotVerification {
            identical_files: comparison.identical_files,
            changed_files: comparison.changed_files,
        })
    }
}

fn restore_and_compare(
    store: &MoveStore,
    repository: &RepositoryProcess,
    snapshot: &Snapshot,
    data: &Path,
    cancel: &AtomicBool,
) -> Result<Comparison, RepositoryError> {
    let restored = create_copy_directory(store, snapshot).map_err(|cause| Error::Io {
        action: "create a second copy of",
        path: data.to_path_buf(),
        cause,
    })?;
    repository.restore(snapshot, &restored, cancel)?;
    repository.compare(snapshot, &restored, data, cancel)
}

fn create_copy_directory(store: &MoveStore, snapshot: &Snapshot) -> io::Result<PathBuf> {
    // The restored root gets the volume's permissions, so it is inside the private directory.
    let copy = store.create_scratch(&snapshot.series)?.join("restored");
    fs::create_dir(&copy)?;
    check_space(&copy, snapshot)?;
    Ok(copy)
}

/// Fails if the copy would put the node under disk pressure.
fn check_space(dir: &Path, snapshot: &Snapshot) -> io::Result<()> {
    let reserve = Usage {
        bytes: crate::pressure::disk_reserve_bytes(dir),
        inodes: 0,
    };
    let free = gantry_volume_sync::available(dir).map_err(io::Error::other)?;
    match usage(snapshot).with_overhead().fits_in(free.saturating_sub(reserve)) {
        true => Ok(()),
        false => Err(io::Error::new(io::ErrorKind::StorageFull, "not enough disk space")),
    }
}
